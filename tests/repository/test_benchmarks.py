"""benchmarks/: the figures in the docs, and the default learning rates, are the stored results."""

import json
import re
import statistics

from benchmarks import measure
from benchmarks.headlines import HEADLINES
from raylm.optim.learning_rate import choose_learning_rate


def test_the_page_is_written_from_the_stored_results() -> None:
    assert measure.PAGE.read_text() == measure.page(), "run: python benchmarks/measure.py --write"


def test_a_linked_figure_is_a_stored_ratio() -> None:
    """Covers links to a script's results whose text starts with a factor or a percentage."""
    text = "".join(file.read_text() for file in [measure.ROOT / "README.md", *measure.ROOT.glob("docs/*.md")])
    quotes = re.findall(r"\[([\d.]+[\u00d7%])[^\]]*\]\((?:docs/)?benchmarks\.md#(\w+)py\)", text)
    assert quotes
    for figure, script in quotes:
        assert script not in measure.list_unmeasured()
        stored = set()
        for sides in measure.stored_results()[script]["result"]["rounds"].values():
            for headline in HEADLINES:
                if headline.script == script and {headline.ours, headline.other} <= set(sides):
                    ratio = statistics.median(measure.list_ratios(headline, sides))
                    stored |= {f"{ratio:.1f}\u00d7", f"{ratio:.2f}\u00d7", f"{ratio:.0%}"}
        assert figure in stored, script


def test_the_readme_quotes_the_stored_scores() -> None:
    readme = " ".join((measure.ROOT / "README.md").read_text().split())
    scores = {}
    for name, row in measure.stored_results()["defaults"]["result"].items():
        scores[name] = row["score (95% interval)"].split()[1].replace(".0%", "%")
    for method in ("lora", "lisa"):
        summary = json.loads((measure.RESULTS / f"real_size/1.7b-{method}.json").read_text())["summary"]
        scores[f"large-{method}"] = f"{100 * summary['exact match']:g}%"
    for quote in (
        "LoRA {banking77-lora}, QLoRA {banking77-qlora}, LISA {banking77-lisa}, full {banking77-full}",
        "LoRA {snips}",
        "DPO {dpo}, KTO {kto}",
        "DPO reached {dpo-triple-rate}",
        "{large-lora} on Banking77 with LoRA, and {large-lisa} with LISA",
    ):
        assert quote.format_map(scores) in readme


def test_the_readme_quotes_every_whole_command() -> None:
    lines = (measure.ROOT / "README.md").read_text().splitlines()
    rows = {cells[0]: cells for line in lines if (cells := [cell.strip() for cell in line.split("|")[1:]])}
    tools = rows["CPU seconds (peak memory)"]
    result = measure.stored_results()["whole_command"]["result"]
    commands = [name for name in result if name.startswith(("LoRA", "LISA"))]
    assert commands
    for name in commands:
        case, tool = name.split(": ")
        costs = result[name]
        mark = "†" if costs["runs"] == 1 else ""
        expected = f"{costs['CPU seconds']:.0f} ({costs['peak memory, MiB'] / 1024:.1f} GiB){mark}"
        assert rows[case][tools.index(tool)] == expected


def test_every_script_is_measured() -> None:
    tools = {"measure", "headlines", "rounds", "optimizer_table", "sft_data", "watching"}
    scripts = {file.stem for file in (measure.ROOT / "benchmarks").glob("[!_]*.py")} - tools
    assert scripts == {*measure.RUNS, "real_size"}
    assert {file.stem for file in measure.RESULTS.iterdir()} <= scripts


def test_the_default_rates_are_the_measured_ones() -> None:
    rows = measure.stored_results()["default_rates"]["result"]
    loss_before = rows.pop("held-out loss before training")
    for name, row in rows.items():
        assert row["learning rate"] == choose_learning_rate(row["method"], "sft", name, 576), name
        assert row["held-out loss"] < loss_before, name
