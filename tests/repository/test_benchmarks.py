"""benchmarks/: the figures in the docs, and the default learning rates, are the stored results."""

import json
import re
import statistics
from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

from benchmarks import commands, measure, model_rates
from benchmarks.charts import draw_comparisons
from benchmarks.headlines import HEADLINES
from benchmarks.rate_trials import CASES, Result, Store, choose_defaults
from benchmarks.steps.cases import CASES as STEP_CASES
from benchmarks.steps.cases import draw_sample
from benchmarks.steps.summary import FASTEST, Measurements, list_seconds, summarize_sides
from benchmarks.sweep_vs_transformers import Sweep, summarize_checkpoints
from benchmarks.timed_commands.cases import CASES as COMMAND_CASES
from raylm.cli import parse
from raylm.optim.learning_rate import choose_learning_rate


def read_prose(page: str) -> str:
    """Returns a page's text on one line."""
    return " ".join((measure.ROOT / page).read_text().split())


def test_the_page_and_its_chart_are_written_from_the_stored_results() -> None:
    assert measure.PAGE.read_text() == measure.page(), "run: python benchmarks/measure.py --write"
    assert measure.CHART.read_text() == measure.chart(), "run: python benchmarks/measure.py --write"


def test_the_chart_has_every_workload_and_counts_less_time_as_better() -> None:
    headline = replace(HEADLINES[0], quantity="seconds, short", better="lower", other="peer")
    quantities = {
        "seconds, short": {"raylm": [1.0, 1.0], "peer": [2.0, 4.0]},
        "seconds, long": {"raylm": [2.0, 2.0], "peer": [1.0, 1.0]},
        "seconds, mixed": {"raylm": [1.0, 1.0], "peer": [1.0, 2.0]},
        "seconds, without this peer": {"raylm": [1.0, 1.0], "another": [1.0, 1.0]},
        "seconds to exit": {"raylm": [1.0, 1.0], "peer": [1.0, 1.0]},
    }
    rows = measure.list_comparisons(headline, quantities)
    assert [(row.advantages, row.outcome) for row in rows] == [
        ([2, 4], "better"),
        ([0.5, 0.5], "worse"),
        ([1, 2], "too close to call"),
    ]
    dots = ElementTree.fromstring("\n".join(draw_comparisons(rows))).findall(".//{*}circle")
    better, worse, close = (float(dot.attrib["cx"]) for dot in dots)
    assert worse < close < better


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


def test_the_readme_quotes_the_stored_score() -> None:
    score = measure.stored_results()["defaults"]["result"]["banking77-lora"]["score (95% interval)"].split()[1]
    assert f"with {score.replace('.0%', '%')} accuracy" in read_prose("README.md")


def compute_speedup(script: str, quantity: str) -> float:
    """Returns how many times as fast raylm was as the peer in the script's first headline."""
    headline = measure.find_headline(script)
    rounds = measure.stored_results()[script]["result"]["rounds"][quantity]
    return statistics.median(measure.list_advantages(headline, rounds))


def test_the_readmes_table_has_the_stored_speeds() -> None:
    steps = measure.stored_results()["training_steps"]["result"]
    timed = measure.stored_results()["commands"]["result"]
    expected = [
        *(steps[f"lora-alpaca: {peer}"]["raylm's speed"] for peer in ("TRL's defaults", "LMFlow's loop")),
        compute_speedup("start_time", "seconds outside the steps"),
        timed["generate-large"]["command's speed"],
        compute_speedup("serve_overhead", "tokens/s, smollm2, 16 streams"),
    ]
    assert re.findall(r"([\d.]+)\u00d7", read_prose("README.md")) == [f"{speedup:.1f}" for speedup in expected]


def test_a_sweeps_checkpoints_are_replayed_only_if_that_predicts_the_measured_count() -> None:
    scores = {"0.001": [3.0, 2.0], "0.002": [2.0, 1.0]}  # three checkpoints in this order, and two in the other
    assert list(summarize_checkpoints(Sweep({"checkpoints": 3}, scores)).values()) == [3 / 4, 2.5 / 4]
    assert list(summarize_checkpoints(Sweep({"checkpoints": 4}, scores)).values()) == [1]


def test_timed_steps_have_new_rows_and_the_default_batch_size() -> None:
    sample = draw_sample(STEP_CASES["lora-tickets"], Path(), num_rounds=3)
    assert [len(rows) for rows in sample.steps] == [5] * 7
    assert len({json.dumps(rows) for rows in sample.steps}) == 7


def make_side(seconds: list[float], **changes: object) -> Measurements:
    setup = {"precision": "bf16", "peak_flops": 10, "threads": 2, "leaks": False, "has_master_weights": True}
    step = {"flops": 5, "tokens": 9, "labels": 3, "loss": 1.0, "shares_passes": True}
    return Measurements(setup | changes, [{**step, "seconds": value} for value in seconds])


def test_steps_are_compared_within_rounds_and_inexact_peers_are_marked() -> None:
    sides = {
        "raylm": make_side([99, 1, 2, 4]),
        "exact": make_side([1, 3, 8, 8]),
        "inexact": make_side([99, 2, 3, 12], leaks=True, precision="fp32"),
    }
    assert list_seconds(sides, steps_per_round=1)[FASTEST] == [2, 3, 12]
    rows = summarize_sides(sides, steps_per_round=1).values()
    assert [(row["raylm's speed"], row["share of peak"], row["differences"]) for row in rows] == [
        (1, "25%", ""),
        (3, "6%", ""),
        (2, None, "attention or state leaks between packed rows; computes in fp32, while raylm chose bf16"),
    ]


def test_measuring_some_cases_again_keeps_the_others() -> None:
    old = {"commit": "a", "machine": "m", "result": {"x": 1, "y": 1, "rounds": {"s, x": 1, "s, y": 1}}}
    new = {"commit": "b", "machine": "m", "result": {"y": 2, "rounds": {"s, y": 2}}}
    result = {"x": 1, "y": 2, "rounds": {"s, x": 1, "s, y": 2}}
    assert measure.merge_results(old, new) == {"commit": "a and b", "machine": "m", "result": result}


def test_commands_measured_at_different_times_share_one_table() -> None:
    for case in COMMAND_CASES.values():
        parse(case.command.split())
    chat = {
        commands.COMMAND: [commands.Timing(seconds, ["a", " b"]) for seconds in (1.0, 2.0, 9.0)],
        commands.CALL: [commands.Timing(8.0, ["a"])],
        commands.PLAIN: [commands.Timing(4.0, ["a", "b"])] * 3,
    }
    runs = {commands.COMMAND: [commands.Timing(1.0)], commands.BASELINE: [commands.Timing(3.0)]}
    old, new = (
        {"commit": "a", "machine": "m", "result": {name: commands.summarize_case(COMMAND_CASES[name], timings, commit)}}
        for name, timings, commit in (("chat", chat, ""), ("runs", runs, "abc"))
    )
    [table] = measure.tables(measure.merge_results(old, new)["result"])
    assert table[2:] == [
        "| chat |  | Transformers | 4 | 2 | 8 | 2 | 0.5 |  | 50.0% | 3 (call: 1) |",
        "| runs |  |  |  | 1 |  |  |  | 3.0 (abc) |  | 1 |",
    ]


def test_every_script_is_measured() -> None:
    tools = {"measure", "charts", "headlines", "rounds", "optimizer_table", "rate_trials", "watching"}
    scripts = {file.stem for file in (measure.ROOT / "benchmarks").glob("[!_]*.py")} - tools
    assert scripts == {*measure.RUNS, "real_size"}
    assert {file.stem for file in measure.RESULTS.iterdir()} <= {*scripts, "gpu"}


def test_the_default_rates_are_the_measured_ones() -> None:
    rows = measure.stored_results()["default_rates"]["result"]
    loss_before = rows.pop("held-out loss before training")
    for name, row in rows.items():
        assert row["learning rate"] == choose_learning_rate(row["method"], "sft", name, 576), name
        assert row["held-out loss"] < loss_before, name


def test_the_walk_is_replayed_from_stored_trials(tmp_path: Path) -> None:
    case = CASES["pythia-snips"]
    store = Store(tmp_path)
    default = replace(choose_defaults(case), learning_rate=0.001)
    losses = {0.001: 0.5, 0.003: None, 0.00033: 0.3, 0.00011: 0.2, 3.7e-05: 0.4}
    tried = []
    for settings in model_rates.walk_rates(case, default, store):
        tried.append(settings.learning_rate)
        loss = losses[settings.learning_rate]
        store.write(Result(case, settings, loss, loss, answers="01", cpu_s=1, commit="", machine=""))
    assert tried == list(losses)
    chosen = model_rates.find_chosen(case, default, store)
    assert chosen is not None
    assert chosen.settings.learning_rate == 0.00011
    assert model_rates.find_chosen(case, replace(default, seed=1), store) is None
