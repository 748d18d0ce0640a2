"""benchmarks/: the page has the stored results, a failed script has no result, and sides take turns."""

import json
import math
import re
import statistics
import subprocess
import sys
import time
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path

import pytest

from benchmarks import default_rates, measure, optimizer_table, real_size
from benchmarks.headlines import HEADLINES, Headline
from benchmarks.rounds import Program, start_sides, take_turns
from benchmarks.watching import Usage, watch
from raylm.optim.learning_rate import choose_learning_rate

SPEED = Headline(
    title="Speed",
    workload="1B, chats",
    script="third",
    quantity="rows/s",
    better="higher",
    other="peer",
    measured="Both read rows.",
    depends_on_cpu="no",
    reason="Reading needs no GPU.",
)
SIDE = """
import sys
from benchmarks.rounds import end_turn
for step in range(int(sys.argv[1])):
    end_turn({"step": step})
sys.exit(sys.argv[2] or None)
"""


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


@pytest.mark.parametrize("loss", [5.0, 18.9, math.nan])
def test_an_optimizer_that_does_not_learn_fails_the_benchmark(loss: float) -> None:
    outcomes = {"adamw": default_rates.Outcome("lora", rate=1e-3, loss=4.9)}
    default_rates.report(5.0, outcomes)
    outcomes["adadelta"] = default_rates.Outcome("lora", rate=10, loss=loss)
    with pytest.raises(SystemExit, match="adadelta"):
        default_rates.report(5.0, outcomes)


def test_there_are_at_most_ten_comparisons_of_three_rounds() -> None:
    assert len(HEADLINES) <= 10
    assert all("--rounds 3" in measure.RUNS[headline.script] for headline in HEADLINES)


@pytest.fixture
def page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The page of a project with five small scripts."""
    programs = {
        "first": """print("starting"); print('{"ratio": 2.5}')""",
        "second": """print('{"tiny": {"tokens/s": 1234.5}}')""",
        "third": """print('{"rounds": {"rows/s": {"raylm": [8, 30, 10], "peer": [4, 10, 2]}}}')""",
        "crashing": "print('{}'); raise SystemExit(1)",
        "silent": "",
    }
    (tmp_path / "benchmarks").mkdir()
    for name, program in programs.items():
        (tmp_path / f"benchmarks/{name}.py").write_text(f'"""The {name} script."""\n{program}')
    monkeypatch.setattr(measure, "RUNS", dict.fromkeys(programs, ""))
    monkeypatch.setattr(measure, "HEADLINES", [SPEED])
    for name, path in {"ROOT": tmp_path, "RESULTS": tmp_path / "results", "PAGE": tmp_path / "page.md"}.items():
        monkeypatch.setattr(measure, name, path)
    return measure.PAGE


@pytest.mark.parametrize("name", ["crashing", "silent"])
def test_a_failed_script_has_no_result(name: str, page: Path) -> None:
    assert not measure.measure(name, "abc")
    assert measure.stored_results() == {}


def test_the_page_names_commits_and_missing_results(page: Path) -> None:
    for name, commit in (("first", "old"), ("second", "new")):
        assert measure.measure(name, commit)
    introduction, first, second = page.read_text().split("\n### ")
    assert "| Speed | 1B, chats | rows/s |  | peer | not measured yet |  | no |  |" in introduction
    assert "Not measured yet: `third.py`, `crashing.py`, `silent.py`." in introduction
    assert "- ratio: 2.5" in first
    assert "commit old" in first
    assert "| tiny | 1,234 |" in second
    assert "commit new" in second
    assert json.loads((measure.RESULTS / "first.json").read_text())["result"] == {"ratio": 2.5}


def test_other_arguments_make_a_result_stale_and_another_commit_does_not(page: Path) -> None:
    assert measure.measure("first", "old")
    assert measure.measure("third", "new")
    assert measure.list_unmeasured() == ["second", "crashing", "silent"]
    measure.RUNS["third"] = "--rows 5"
    assert "third" in measure.list_unmeasured()
    assert "| not measured yet |" in measure.page()


def test_the_ratio_is_the_median_of_the_ratios_of_the_rounds(page: Path) -> None:
    assert measure.measure("third", "abc")
    date = measure.stored_results()["third"]["date"]
    assert f"| Speed | 1B, chats | rows/s | 10 | peer: 4 | 3 (2 to 5) | raylm | no | {date} |" in page.read_text()
    assert "| rows/s | 10 (8 to 30) | 4 (2 to 10) |" in page.read_text()


@pytest.mark.parametrize(
    ("headline", "ours", "winner"),
    [
        (SPEED, [0.7, 0.8, 0.9], "peer"),
        (SPEED, [0.9, 2.0, 3.0], "cannot tell"),
        (SPEED, [1.02, 1.03, 1.2], "cannot tell"),
        (replace(SPEED, better="lower"), [0.7, 0.8, 0.9], "raylm"),
        (replace(SPEED, better="lower"), [1.1, 2.0, 3.0], "peer"),
    ],
)
def test_the_winner_is_better_in_all_rounds(headline: Headline, ours: list[float], winner: str) -> None:
    assert measure.compare_sides(headline, {"raylm": ours, "peer": [1.0, 1.0, 1.0]})[-1] == winner


def test_the_order_of_the_sides_alternates() -> None:
    call = partial(next, count())
    assert take_turns({"one": call, "other": call}, 3) == {"one": [0, 3, 4], "other": [1, 2, 5]}


def test_a_side_takes_its_first_step_outside_of_the_rounds() -> None:
    with start_sides({"one": Program(["-c", SIDE, "3", ""])}) as sides:
        assert sides["one"].take_steps(2) == [{"step": 1}, {"step": 2}]


@pytest.mark.parametrize("num_steps", ["0", "1", "2"])
def test_a_side_that_fails_ends_the_comparison_with_its_log(num_steps: str) -> None:
    program = Program(["-c", SIDE, num_steps, "no memory"])
    with pytest.raises(SystemExit, match="one failed:\nno memory"), start_sides({"one": program}) as sides:
        sides["one"].take_steps(1)


def test_a_phase_counts_the_anonymous_memory_of_child_processes(tmp_path: Path) -> None:
    child = tmp_path / "child.py"
    child.write_text("import time; held = b'x' * 2**28; print('ready', flush=True); time.sleep(1.5)")
    with watch(["sh", "-c", f"{sys.executable} {child}; echo freed; sleep 1.5; exit 3"]) as command:
        command.wait_until(lambda: "freed" in command.stdout)
        freed = time.time()
        with pytest.raises(subprocess.CalledProcessError):
            command.wait()
    phases = command.split("holding", [(0, "an earlier attempt"), (freed, "idle")])
    peaks = {name: usage.peak_gib for name, usage in phases.items()}
    assert peaks == pytest.approx({"holding": 0.25, "idle": 0}, abs=0.05)
    assert command.peak_resident_bytes / 2**30 == pytest.approx(0.25, abs=0.05)


def test_the_cpu_time_includes_processes_that_end_between_samples() -> None:
    child = f"{sys.executable} -c 'import time; sum(range(5 * 10**6)); print(time.process_time())'"
    with watch(["sh", "-c", f"{child}; {child}"]) as command:
        command.wait()
    assert command.measure_cpu_s() == pytest.approx(sum(map(float, command.stdout.split())), rel=0.5)


@pytest.mark.parametrize(
    ("peak_gib", "silence_s", "exact_match", "num_misses"),
    [(12.4, 60, 0.8, 0), (9.6, 1, None, 0), (12.6, 1, 1, 1), (9.4, 1, 1, 1), (11, 61, 1, 1), (11, 1, 0.795, 1)],
)
def test_a_real_size_case_notices_a_near_miss(
    peak_gib: float, silence_s: float, exact_match: float | None, num_misses: int
) -> None:
    phases = {"resume: saving": Usage(1, peak_gib, 1), "chat": Usage(1, 20, silence_s)}
    outcome = real_size.Outcome(phases, planned_gib=10, reply="4", exact_match=exact_match)
    assert len(real_size.list_misses(outcome, idle_gib=1)) == num_misses
    assert len(real_size.list_misses(replace(outcome, reply=""), idle_gib=1)) == num_misses + 1


def test_the_optimizer_table_compares_finished_trials_with_the_same_seed(tmp_path: Path) -> None:
    losses = {
        "lmflow,adamw,1e-05,0": 3.0,
        "lmflow,adamw,1e-05,1": 1.0,
        "lmflow,sgd,1e-05,": 2.5,
        "suggested,adamw,0.0001,": 2.0,
        "suggested,sgd,0.1,": 9.0,
    }
    results = "trial,state,metrics.group,optimizer.name,optimizer.learning_rate,run.seed\n"
    for number, (settings, loss) in enumerate(losses.items()):
        results += f"{number},finished,{settings}\n"
        lines = [{"step": 1, "train/loss": 5.0}, {"step": 2, "train/loss": loss}, {"step": 2, "eval/loss": loss}]
        run_dir = tmp_path / f"trials/{number:04}"
        run_dir.mkdir(parents=True)
        (run_dir / "metrics.jsonl").write_text("".join(f"{json.dumps(line)}\n" for line in lines))
    (tmp_path / "results.csv").write_text(results)

    trials = optimizer_table.read_trials(tmp_path)
    table = optimizer_table.build_table(trials)
    printed = list(optimizer_table.format_results(table, trials))
    assert "| adamw | 2.4469 | 4.0000 | 3.0000 | 2.0000 | 0.0001 |" in printed
    assert "| sgd | 3.3734 | 3.7500 | 2.5000 | 2.5000 | 1e-05 |" in printed
    assert "rank correlation with LMFlow, our training loss at 1e-5: -1.00" in printed
    assert "AdamW's seeds, held-out loss at 1e-5: 3.0000, 1.0000 (spread 2.0000)" in printed
    assert "".join(optimizer_table.draw_chart(table)).count("<circle") == 8

    (tmp_path / "results.csv").write_text(results.replace("3,finished", "3,failed"))
    with pytest.raises(SystemExit, match="Trial 3 hasn't finished"):
        optimizer_table.read_trials(tmp_path)
