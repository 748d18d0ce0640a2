"""Ranks LMFlow's 23 optimizers on GPT-2 and short Alpaca rows, each at its own best learning rate.

    python benchmarks/optimizer_table.py --data alpaca_en_demo.json --chart docs/images/optimizers.svg

One sweep walks from each optimizer's default rate to its best by validation loss. Test rows that had no part in that
choice then score it. This takes about 90 minutes on two cores, and resumes if it's interrupted. It prints the table and
the statistics for docs/optimizers.md.
"""

import argparse
import json
import math
import random
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pandas as pd

sys.path.insert(0, str(Path(__file__).parents[1]))
import benchmarks  # noqa: F401  (ignores running Ray clusters)
import raylm
from benchmarks.charts import BLUE, GRAY, GRID, ROW_HEIGHT, draw_stripe, open_chart
from raylm.runs.metrics import read_metrics_dataframe

LMFLOW_LOSSES = {
    "rmsprop": 2.4016,
    "lion": 2.4041,
    "adam": 2.4292,
    "adamp": 2.4295,
    "adamw": 2.4469,
    "adafactor": 2.4543,
    "adabound": 2.4547,
    "schedulefree_adamw": 2.4677,
    "adan": 2.5063,
    "nadam": 2.5569,
    "adabelief": 2.5857,
    "adamax": 2.5924,
    "radam": 2.6104,
    "adadelta": 2.6298,
    "adagrad": 2.8657,
    "yogi": 2.9314,
    "novograd": 3.1071,
    "sophia": 3.1517,
    "lamb": 3.2350,
    "lars": 3.3329,
    "schedulefree_sgd": 3.3541,
    "sgdp": 3.3567,
    "sgd": 3.3734,
}
"""Training losses from the README of OptimalScale/LMFlow."""
LMFLOW_RATE = 1e-5
MAX_ROW_CHARS = 200
NUM_ROWS = {"test": 100, "validation": 30, "train": 80}
BATCH_SIZE = 5
OTHER_SEEDS = [1, 2, 3]

PANELS = {"test": "Test loss at its best rate", "lmflow": "LMFlow's training loss at 1e-5"}
LEFT = 160
TOP = 64
PANEL_WIDTH = 240
PANEL_GAP = 50


def write_rows(alpaca: Path, folder: Path) -> None:
    """Splits the distinct short rows of an Alpaca file."""
    rows = json.loads(alpaca.read_text())
    short = {(row["instruction"], row["input"]): row for row in rows if len("".join(row.values())) <= MAX_ROW_CHARS}
    shuffled = list(short.values())
    random.Random(0).shuffle(shuffled)
    folder.mkdir(parents=True, exist_ok=True)
    for name, count in NUM_ROWS.items():
        (folder / f"{name}.jsonl").write_text("".join(f"{json.dumps(shuffled.pop(0))}\n" for _ in range(count)))


def run_sweep(folder: Path, name: str, space: dict[str, Any]) -> None:
    """Runs a sweep, or resumes it."""
    base = {
        "model": "openai-community/gpt2",
        "data": {"train": f"{folder}/train.jsonl", "eval": [f"{folder}/validation.jsonl", f"{folder}/test.jsonl"]},
        "training": {"method": "full", "num_epochs": 1, "global_batch_size": BATCH_SIZE, "precision": "fp32"},
        "optimizer": {"weight_decay": 0},
        "metrics": {"log_interval_steps": 1},
    }
    settings = {"metric": "eval/validation/loss", "export_best": False, "resources.cpus_per_worker": 1}
    raylm.sweep({"base": base, "space": space, "output": folder / name}, settings, resume="auto")


def read_trials(folder: Path) -> pd.DataFrame:
    """Returns the trials of all sweeps that have finished or diverged."""
    rows = []
    for file in sorted(folder.glob("sweep*/trials/*/trial.json")):
        trial = json.loads(file.read_text())
        settings = trial["settings"]
        row = {"name": settings["optimizer.name"], "rate": settings["optimizer.learning_rate"]}
        row |= {"seed": settings.get("run.seed", 0), "validation": math.inf}
        if trial["state"] == "finished":
            metrics = read_metrics_dataframe(file.parent).set_index("step")
            row["validation"] = metrics["eval/validation/loss"].iloc[-1]
            row["test"] = metrics["eval/test/loss"].iloc[-1]
            row["untrained"] = metrics["eval/test/loss"].get(0, math.nan)
        elif trial["state"] == "failed":
            print(f"{file.parent} failed: {trial['reason']}", file=sys.stderr)
        else:
            continue
        rows.append(row)
    return pd.DataFrame(rows, columns=["name", "rate", "seed", "validation", "test", "untrained"])


def build_table(trials: pd.DataFrame) -> pd.DataFrame:
    """Returns each optimizer's trial with the best validation loss, ranked by test loss. Only seed 0 counts."""
    best = trials[trials["seed"] == 0].sort_values("validation").groupby("name").head(1).set_index("name")
    table = best.assign(lmflow=pd.Series(LMFLOW_LOSSES))
    return table.assign(lmflow_rank=table["lmflow"].rank()).sort_values(["test", "lmflow"])


def format_results(table: pd.DataFrame, seeds: pd.Series, trials: pd.DataFrame) -> Iterator[str]:
    """Yields the lines of the Markdown table, and then the statistics."""
    yield "| Rank | Optimizer | Learning rate | Test loss | LMFlow's rank |"
    yield "|---|---|---|---|---|"
    for rank, (name, row) in enumerate(table.iterrows(), 1):
        yield f"| {rank} | {name} | {row['rate']:g} | {row['test']:.3f} | {row['lmflow_rank']:.0f} |"
    yield f"\n{len(trials)} trials. Test loss before training: {trials['untrained'].mean():.3f}"
    yield f"AdamW's seeds: {', '.join(f'{loss:.3f}' for loss in seeds)} (range {seeds.max() - seeds.min():.3f})"
    distance = (table["rate"] / LMFLOW_RATE).map(math.log).abs()
    for label, values in {"test loss": table["test"], "distance of the best rate from 1e-5": distance}.items():
        yield f"Spearman correlation with LMFlow's loss, {label}: {table['lmflow'].corr(values, method='spearman'):.2f}"


def draw_chart(table: pd.DataFrame, seeds: pd.Series) -> Iterator[str]:
    """Yields the lines of an SVG dot plot."""
    width = LEFT + len(PANELS) * (PANEL_WIDTH + PANEL_GAP)
    height = TOP + (len(table) + 1) * ROW_HEIGHT
    yield from open_chart(width, height)
    for row, name in enumerate(table.index):
        y = TOP + row * ROW_HEIGHT
        if row % 2 == 0:
            yield draw_stripe(y, width)
        yield f'<text x="{LEFT - 20}" y="{y + 4}" text-anchor="end">{name}</text>'
    for number, (column, heading) in enumerate(PANELS.items()):
        yield f'<g transform="translate({LEFT + number * (PANEL_WIDTH + PANEL_GAP)} {TOP})">'
        yield f'<text x="{PANEL_WIDTH / 2}" y="-38" font-weight="bold">{heading}</text>'
        yield from _draw_panel(table[column], seeds if column == "test" else None)
        yield "</g>"
    yield "</svg>"


def _draw_panel(losses: pd.Series, seeds: pd.Series | None) -> Iterator[str]:
    low = math.floor(losses.min() * 50) / 50
    high = math.ceil(losses.max() * 50) / 50
    bottom = len(losses) * ROW_HEIGHT

    def place(loss: float) -> float:
        return round((loss - low) / (high - low) * PANEL_WIDTH, 1)

    if seeds is not None:
        left = place(seeds.min())
        right = place(seeds.max())
        yield f'<path d="M{left} -10H{right}v{bottom}H{left}z" fill="{BLUE}" opacity="0.15"/>'
        yield f'<text x="{(left + right) / 2}" y="-17" fill="{BLUE}">AdamW with {len(seeds)} seeds</text>'
    for loss in (low, (low + high) / 2, high):
        yield f'<path d="M{place(loss)} -10v{bottom}" stroke="{GRID}"/>'
        yield f'<text x="{place(loss)}" y="{bottom + 6}">{loss:.2f}</text>'
    color = GRAY if seeds is None else BLUE
    for row, loss in enumerate(losses):
        yield f'<circle cx="{place(loss)}" cy="{row * ROW_HEIGHT}" r="5" fill="{color}"/>'


def main() -> None:
    """Runs the missing trials, prints the results, and writes the chart if asked to."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, required=True, help="a JSON list of Alpaca rows")
    parser.add_argument("--output", type=Path, default=Path("runs/optimizer-table"))
    parser.add_argument("--chart", type=Path, help="SVG file to write")
    options = parser.parse_args()
    folder = options.output
    write_rows(options.data, folder)
    schedule_free = [name for name in LMFLOW_LOSSES if name.startswith("schedulefree")]
    no_schedule = {"choice": ["constant"], "when": {"optimizer.name": schedule_free}}
    run_sweep(folder, "sweep-rates", {"optimizer.name": list(LMFLOW_LOSSES), "schedule.name": no_schedule})
    table = build_table(read_trials(folder))
    rate = float(table.loc["adamw", "rate"])
    best_adamw = {"optimizer.name": ["adamw"], "optimizer.learning_rate": [rate]}
    baseline = {"choice": [True], "when": {"run.seed": OTHER_SEEDS[0]}}
    run_sweep(folder, "sweep-seeds", {**best_adamw, "run.seed": OTHER_SEEDS, "training.eval_on_start": baseline})
    trials = read_trials(folder)
    seeds = trials.loc[(trials["name"] == "adamw") & (trials["rate"] == rate), "test"]
    print(*format_results(table, seeds, trials), sep="\n")
    if options.chart:
        options.chart.write_text("\n".join(draw_chart(table, seeds)) + "\n")


if __name__ == "__main__":
    main()
