"""Trains SmolLM2-135M on a task, then on its own mistakes in four ways, and compares each result with its parent.

    python benchmarks/second_stage.py labels objects calls    these tasks
    python benchmarks/second_stage.py                         only prints the results so far

The mistakes come from a pool of rows that's separate from the training and test rows. Every run has default settings.
`calls` is the job in docs/tools.md, and the other two parents see only 60 rows, so that they make mistakes. A stage's
cell is its gain in points. Finished runs and results stay in the work folder and are reused. The last line of stdout
is one JSON object.
"""

import argparse
import json
import os
import random
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import chdir
from pathlib import Path
from typing import Any

import pandas as pd

sys.path.insert(0, str(Path(__file__).parents[1]))
import raylm
from benchmarks.defaults import ROOT, read_slots
from raylm.cli.entry import main as run_command

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
PUBLISHED = ROOT / "benchmarks/results/second_stage.json"
NUM_ROWS = {"train": 60, "pool": 60, "test": 100}
STAGES = {
    "corrected rows": ("data=rows.jsonl",),
    "corrected and original rows": ("data=[train.jsonl,rows.jsonl]",),
    "DPO": ("data=pairs.jsonl", "objective=dpo"),
    "DPO, nll_weight=1": ("data=pairs.jsonl", "objective=dpo", "objective.nll_weight=1"),
}
"""Name -> the settings of a run that starts from the parent."""
SCORING = {"metrics": ["exact_match"], "max_tokens": 64, "output": "evals"}


def prepare_labels(data: Path) -> list[str]:
    """Writes ten of Banking77's intents, and returns the parent's settings."""
    questions = pd.read_csv(data / "banking77/train.csv")
    questions = questions[questions.category.isin(sorted(set(questions.category))[::8])]
    _write_splits([{"prompt": row.text, "response": row.category} for row in questions.itertuples()])
    return ["system=Name the intent."]


def prepare_objects(data: Path) -> list[str]:
    """Writes Snips' weather requests with their slots, and returns the parent's settings."""
    _write_splits(read_slots(data / "snips/train_GetWeather.json"))
    return ["system=Extract."]


def prepare_calls(data: Path) -> list[str]:
    """Writes the guide's conversations, and returns the parent's settings."""
    subprocess.run([sys.executable, ROOT / "examples/tools/prepare.py", data / "snips"], check=True)
    return ["template=qwen2_5_1m"]


TASKS: dict[str, Callable[[Path], list[str]]] = {
    "labels": prepare_labels,
    "objects": prepare_objects,
    "calls": prepare_calls,
}


def run_task(settings: Sequence[str], stages: Sequence[str]) -> None:
    """Adds the missing stages to result.json in the current folder."""
    file = Path("result.json")
    cells = json.loads(file.read_text()) if file.is_file() else {}
    _train(MODEL, "runs/parent", "data=train.jsonl", *settings)
    for mistakes in ("rows.jsonl", "pairs.jsonl"):
        if not Path(mistakes).is_file():
            wanted = {"output": mistakes, "pairs": mistakes == "pairs.jsonl"}
            raylm.evaluate("runs/parent", data="pool.jsonl", against=None, mistakes=wanted, **SCORING)
    cells["mistakes"] = len(Path("rows.jsonl").read_text().splitlines())
    for name in (name for name in stages if name not in cells):
        run = f"runs/stage-{list(STAGES).index(name)}"
        _train("runs/parent", run, *STAGES[name])
        evaluation = raylm.evaluate(run, data="test.jsonl", against="runs/parent", **SCORING)
        print(evaluation, flush=True)
        result = next(result for result in evaluation.results if result.metric == "exact_match")
        parent, own = (score.value for score in result.scores.values())
        cells.setdefault("parent", f"{parent:.0%} of {result.rows}")
        cells[name] = f"{100 * (own - parent):+.0f}, {result.verdict}"
        file.write_text(json.dumps(cells))


def _train(model: str, output: str, *settings: str) -> None:
    if Path(output, "export").is_dir():
        return
    if run_command(["train", model, f"output={output}", "resume=auto", *settings]):
        raise SystemExit(f"{output} failed")


def _write_splits(rows: list[dict[str, Any]]) -> None:
    random.Random(0).shuffle(rows)
    for name, count in NUM_ROWS.items():
        Path(f"{name}.jsonl").write_text("".join(json.dumps(rows.pop()) + "\n" for _ in range(count)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tasks", nargs="*", metavar="TASK", help=", ".join(TASKS))
    parser.add_argument("--stage", nargs="+", choices=STAGES, default=list(STAGES))
    parser.add_argument("--data", type=Path, default=os.environ.get("RAYLM_SHARED"), help="default: RAYLM_SHARED")
    parser.add_argument("--work", type=Path, default=Path.home() / ".cache/raylm-second-stage")
    options = parser.parse_args()
    if options.tasks and not (options.data and set(options.tasks) <= TASKS.keys()):
        parser.error(f"name tasks among {', '.join(TASKS)}, and set RAYLM_SHARED to the folder with the datasets.")
    for task in options.tasks:
        data = options.data.resolve()
        (options.work / task).mkdir(parents=True, exist_ok=True)
        with chdir(options.work / task):
            run_task(TASKS[task](data), options.stage)
    table = json.loads(PUBLISHED.read_text())["result"] if PUBLISHED.is_file() else {}
    for task in TASKS:
        if (file := options.work / task / "result.json").is_file():
            table[task] = json.loads(file.read_text())
    print(json.dumps(table))


if __name__ == "__main__":
    main()
