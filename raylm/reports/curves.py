"""Loads run metrics as arrays and builds their charts."""

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.json

from raylm.config.metrics import REWARD_SOURCE_METRIC
from raylm.reports.pages.charts import ChartLine, thin_line
from raylm.runs.metrics import METRIC_NAMES, METRICS_FILE, read_metrics
from raylm.stored.reader import list_changed_keys, upgrade

_PANELS = {
    "reward": r"(train|eval)/reward",
    "reward by source": REWARD_SOURCE_METRIC.pattern,
    "completion length (tokens)": r"(train|eval)/completions/mean_length",
    "fraction of completions or prompts": r"train/(completions/clipped_ratio|unscored|frac_reward_zero_std)",
    "entropy (nats per token)": r"train/entropy",
    "accuracy": r"(train|eval)/accuracy",
    "loss": r"(train|eval|eval/[^/]+)/loss",
    "rewards": r"(train|eval)/rewards/(chosen|rejected)",
    "KL divergence": r"(train|eval)/kl",
    "router load-balancing loss": r"train/router_aux_loss",
    "gradient norm (before clipping)": r"train/grad_norm",
    "learning rate": r"train/learning_rate",
    "tokens per second": r"train/tokens_per_second",
    "memory (GiB)": r"memory/(device_peak|host)_gib",
}
"""Title of a chart -> its metrics. The most important ones of each objective are first."""
_LABELS = {"train/loss": "training loss", "eval/loss": "validation loss"}
_SMOOTH_PANELS = ("learning rate", "memory (GiB)")


@dataclass(frozen=True, slots=True)
class Series:
    """A metric's values over the course of a run.

    Attributes:
        steps: The logged steps in ascending order, (n,) int64.
        values: The value at each step, (n,) float64.
    """

    steps: np.ndarray
    values: np.ndarray


@dataclass(frozen=True, slots=True)
class Curve:
    """One run's metric in a chart. `color` is an index that tells runs apart when several are shown."""

    name: str
    run: str
    color: int
    is_evaluation: bool
    line: ChartLine


@dataclass(frozen=True, slots=True)
class Panel:
    """A chart with its curves. Smoothing applies only if `is_noisy` is set."""

    title: str
    is_noisy: bool
    curves: list[Curve]


def read_series(run_dir: Path, names: Collection[str] = ()) -> dict[str, Series]:
    """Returns each metric of metrics.jsonl. Skips damaged lines, and values that are not numbers.

    Args:
        names: Reads only these metrics, which is faster. They may include `step`, which every line has.
    """
    table = _read_table(run_dir, names)
    series = {}
    for name, column in upgrade("metrics", dict(zip(table.column_names, table.columns, strict=True))).items():
        is_number = pa.types.is_integer(column.type) or pa.types.is_floating(column.type)
        is_wanted = name in names if names else name not in ("step", "time")
        if is_number and is_wanted and column.null_count < len(column):
            values = column.drop_null().to_numpy().astype(np.float64)
            series[name] = Series(table["step"].filter(column.is_valid()).to_numpy(), values)
    return series


def build_panels(
    runs: Mapping[str, Mapping[str, Series]], *, first: int | None = None, last: int | None = None
) -> list[Panel]:
    """Returns the charts for one or more runs. Each task score and custom metric gets its own chart.

    Args:
        runs: Name of a run -> its metrics.
        first: The first step to show.
        last: The last step to show.
    """
    names = list(dict.fromkeys(name for series in runs.values() for name in series))
    metrics = {title: [name for name in names if re.fullmatch(pattern, name)] for title, pattern in _PANELS.items()}
    shown = {name for group in metrics.values() for name in group}
    metrics |= {name: [name] for name in names if name not in shown and name not in METRIC_NAMES}
    if len(runs) > 1:
        metrics = _split_by_metric(metrics)
    panels = []
    for title, group in metrics.items():
        curves = []
        for number, metric in enumerate(sorted(group, key=lambda name: name.startswith("eval/"))):
            for run_number, (run, series) in enumerate(runs.items()):
                if metric in series:
                    label = _LABELS.get(metric, metric)
                    name = label if len(runs) == 1 else f"{run}: {label}"
                    color = number if len(runs) == 1 else run_number
                    line = _select_steps(series[metric], first, last)
                    curves.append(Curve(name, run, color, metric.startswith("eval/"), line))
        if curves:
            panels.append(Panel(title, title not in _SMOOTH_PANELS, curves))
    return panels


def _read_table(run_dir: Path, wanted: Collection[str]) -> pa.Table:
    """Returns a row for each line. Arrow's parser is several times as fast as `read_metrics`, which matters for a page
    that follows a long run. But it refuses a file with a damaged line, or with a callback's values of mixed types."""
    options = None
    if wanted:
        types = dict.fromkeys((*wanted, *list_changed_keys("metrics")), pa.float64()) | {"step": pa.int64()}
        options = pyarrow.json.ParseOptions(explicit_schema=pa.schema(types), unexpected_field_behavior="ignore")
    try:
        content = (run_dir / METRICS_FILE).read_bytes()
        size = content.rfind(b"\n") + 1  # the run may be writing the last line
        return pyarrow.json.read_json(pa.BufferReader(memoryview(content)[:size]), parse_options=options)
    except (FileNotFoundError, pa.ArrowInvalid):
        lines = read_metrics(run_dir)
    numbers = [{name: float(value) for name, value in line.items() if type(value) in (int, float)} for line in lines]
    names = dict.fromkeys(name for line in numbers for name in line)
    columns = {name: [line.get(name) for line in numbers] for name in names}
    return pa.table(columns | {"step": [line["step"] for line in lines]})


def _split_by_metric(charts: Mapping[str, list[str]]) -> dict[str, list[str]]:
    """Returns charts with one metric each, of training and of evaluation. With several runs, colors mean runs."""
    split: dict[str, list[str]] = {}
    for title, metrics in charts.items():
        names = [re.sub(r"^(train|eval)/", "", metric) for metric in metrics]
        for name, metric in zip(names, metrics, strict=True):
            split.setdefault(title if len(set(names)) == 1 else name, []).append(metric)
    return split


def _select_steps(series: Series, first: int | None, last: int | None) -> ChartLine:
    """Returns the points in a range of steps, and their two neighbors, so that the line reaches the edges."""
    start = 0 if first is None else max(0, int(np.searchsorted(series.steps, first)) - 1)
    end = None if last is None else int(np.searchsorted(series.steps, last, side="right")) + 1
    return thin_line(series.steps[start:end], series.values[start:end])
