"""Compares a finished sweep of tune/optimizers_cpu.yaml with LMFlow's optimizer table.

    python benchmarks/optimizer_table.py runs/sweeps/optimizers-cpu --chart docs/images/optimizers.svg

Prints the table and the statistics for docs/optimizers.md. A training loss is the mean over all steps, like the
`train_loss` that Hugging Face's Trainer reports.
"""

import argparse
import math
from collections.abc import Iterator
from pathlib import Path

import pandas as pd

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
HEADINGS = {
    "lmflow": "LMFlow's training loss",
    "train": "our training loss at 1e-5",
    "held_out": "held-out loss at 1e-5",
    "best": "best held-out loss",
}
COLORS = {"lmflow": "#57606a", "train": "#0969da", "held_out": "#0969da", "best": "#bc4c00"}
PANELS = (["lmflow"], ["train"], ["held_out", "best"])
LEFT = 150
TOP = 60
ROW_HEIGHT = 19
PANEL_WIDTH = 190
PANEL_GAP = 40


def read_trials(sweep_dir: Path) -> pd.DataFrame:
    """Returns results.csv with each trial's losses: `train`, `held_out` and, if it was measured, `untrained`."""
    trials = pd.read_csv(sweep_dir / "results.csv", index_col="trial").sort_index()
    for number, state in trials["state"].items():
        if state != "finished":
            raise SystemExit(f"Trial {number} hasn't finished. Run: raylm sweep --resume {sweep_dir} --retry-failed")
        metrics = read_metrics_dataframe(sweep_dir / f"trials/{number:04}").set_index("step")
        trials.loc[number, "train"] = metrics["train/loss"].mean()
        trials.loc[number, "held_out"] = metrics["eval/loss"].iloc[-1]
        trials.loc[number, "untrained"] = metrics["eval/loss"].get(0, math.nan)
    return trials


def build_table(trials: pd.DataFrame) -> pd.DataFrame:
    """Returns one row per optimizer. Only seed 0 counts, so AdamW's extra seeds give it no advantage."""
    trials = trials[trials["run.seed"].fillna(0) == 0].set_index("optimizer.name")
    table = trials.loc[trials["metrics.group"] == "lmflow", ["train", "held_out"]]
    best = trials.sort_values("held_out").groupby("optimizer.name").head(1)
    return table.assign(lmflow=pd.Series(LMFLOW_LOSSES), best=best["held_out"], rate=best["optimizer.learning_rate"])


def format_results(table: pd.DataFrame, trials: pd.DataFrame) -> Iterator[str]:
    """Yields the lines of the Markdown table, and then the statistics."""
    yield f"| optimizer | {' | '.join(HEADINGS.values())} | its learning rate |"
    yield "|---" * (len(HEADINGS) + 2) + "|"
    for name, row in table.iterrows():
        losses = " | ".join(f"{row[column]:.4f}" for column in HEADINGS)
        yield f"| {name} | {losses} | {row['rate']:g} |"
    yield f"\nheld-out loss before training: {trials['untrained'].mean():.4f}"
    for column in ("train", "held_out", "best"):
        correlation = table["lmflow"].corr(table[column], method="spearman")
        yield f"rank correlation with LMFlow, {HEADINGS[column]}: {correlation:.2f}"
    for column in ("train", "held_out"):
        seeds = trials.loc[trials["run.seed"].notna(), column]
        losses = ", ".join(f"{loss:.4f}" for loss in seeds)
        yield f"AdamW's seeds, {HEADINGS[column]}: {losses} (spread {seeds.max() - seeds.min():.4f})"


def draw_chart(table: pd.DataFrame) -> Iterator[str]:
    """Yields the lines of an SVG dot plot. It has its own background, so it's readable on dark pages too."""
    width = LEFT + len(PANELS) * (PANEL_WIDTH + PANEL_GAP)
    height = TOP + (len(table) + 1) * ROW_HEIGHT
    yield f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}"'
    yield '  font-family="sans-serif" font-size="12" text-anchor="middle" fill="#1f2328">'
    yield '<rect width="100%" height="100%" rx="6" fill="#fff"/>'
    for row, name in enumerate(table.index):
        y = TOP + row * ROW_HEIGHT
        if row % 2 == 0:
            yield f'<path d="M8 {y}H{width - 8}" stroke="#f3f5f7" stroke-width="{ROW_HEIGHT}"/>'
        yield f'<text x="{LEFT - 14}" y="{y + 4}" text-anchor="end">{name}</text>'
    for number, columns in enumerate(PANELS):
        yield f'<g transform="translate({LEFT + number * (PANEL_WIDTH + PANEL_GAP)} {TOP})">'
        yield from _draw_panel(table[columns])
        yield "</g>"
    yield "</svg>"


def _draw_panel(losses: pd.DataFrame) -> Iterator[str]:
    low = math.floor(losses.min(axis=None) * 50) / 50
    high = math.ceil(losses.max(axis=None) * 50) / 50
    bottom = len(losses) * ROW_HEIGHT
    for fraction in (0, 0.5, 1):
        x = fraction * PANEL_WIDTH
        yield f'<path d="M{x} -10v{bottom}" stroke="#d0d7de"/>'
        yield f'<text x="{x}" y="{bottom + 6}">{low + fraction * (high - low):.2f}</text>'
    for line, column in enumerate(losses):
        yield f'<g fill="{COLORS[column]}">'
        yield f'<text x="{PANEL_WIDTH / 2}" y="{-20 - 16 * line}" font-weight="bold">{HEADINGS[column]}</text>'
        for row, loss in enumerate(losses[column]):
            x = (loss - low) / (high - low) * PANEL_WIDTH
            yield f'<circle cx="{x:.1f}" cy="{row * ROW_HEIGHT}" r="{5 - line}"/>'
        yield "</g>"


def main() -> None:
    """Prints the results, and writes the chart if asked to."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("sweep_dir", type=Path)
    parser.add_argument("--chart", type=Path, help="SVG file to write")
    options = parser.parse_args()
    trials = read_trials(options.sweep_dir)
    table = build_table(trials)
    print(*format_results(table, trials), sep="\n")
    if options.chart:
        options.chart.write_text("\n".join(draw_chart(table)) + "\n")


if __name__ == "__main__":
    main()
