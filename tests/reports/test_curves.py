"""The metrics of runs as arrays and charts."""

import json
import math
from pathlib import Path

import numpy as np
import pytest

from raylm.reports.curves import Series, build_panels, read_series
from raylm.runs.metrics import read_metrics
from raylm.stored import reader
from raylm.stored.edits import Renamed
from tests.support.history import write_metrics

ONE_POINT = Series(np.array([1]), np.array([1.0]))


def test_series_have_the_values_of_the_lines(tmp_path: Path) -> None:
    """With more lines than Arrow reads in one block, and a metric and a fraction that first occur in a later one."""
    for step in range(1, 20_001):
        write_metrics(tmp_path, step, {"train/loss": {5: math.nan, 6: math.inf}.get(step, 1 / step), "count": step})
    write_metrics(tmp_path, 20_000, {"eval/loss": 2, "count": 0.5})
    with (tmp_path / "metrics.jsonl").open("a") as file:
        file.write('{"step": 20001, "train/lo')
    series = read_series(tmp_path)
    lines = read_metrics(tmp_path)
    assert series.keys() == {"train/loss", "eval/loss", "count"}
    for name, metric in series.items():
        assert metric.steps.tolist() == [line["step"] for line in lines if name in line]
        np.testing.assert_array_equal(metric.values, [line[name] for line in lines if name in line])


@pytest.mark.parametrize("damage", ["", '{"step": 1\n'])
def test_only_the_named_metrics_are_read(damage: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "CHANGES", [Renamed("metrics", "old", "new")])
    (tmp_path / "metrics.jsonl").write_text(damage)
    write_metrics(tmp_path, 1, {"train/loss": 2, "old": 0.5, "other": 1})
    write_metrics(tmp_path, 2, {"train/loss": math.inf})
    write_metrics(tmp_path, 3, {"other": 1})
    series = read_series(tmp_path, ["step", "train/loss", "eval/loss", "new"])
    assert {name: (metric.steps.tolist(), metric.values.tolist()) for name, metric in series.items()} == {
        "step": ([1, 2, 3], [1, 2, 3]),
        "train/loss": ([1, 2], [2, math.inf]),
        "new": ([1], [0.5]),
    }


def test_missing_and_damaged_files(tmp_path: Path) -> None:
    assert read_series(tmp_path) == {}
    (tmp_path / "metrics.jsonl").write_text('{"step": 1')
    assert read_series(tmp_path) == {}
    lines = [{"step": 1, "mine": False}, {"step": 2, "mine": 0.5}, {"step": 3, "mine": "n/a", "other": [1]}]
    (tmp_path / "metrics.jsonl").write_text('{"step": 1\n\0\0\n' + "".join(json.dumps(line) + "\n" for line in lines))
    ((name, series),) = read_series(tmp_path).items()
    assert (name, series.steps.tolist(), series.values.tolist()) == ("mine", [2], [0.5])


@pytest.mark.parametrize(
    ("keys", "titles"),
    [
        (["train/learning_rate", "train/loss", "train/flops"], ["loss", "learning rate"]),
        (["train/loss", "train/rewards/chosen", "train/accuracy"], ["accuracy", "loss", "rewards"]),
        (
            ["train/loss", "train/completions/mean_length", "train/reward"],
            ["reward", "completion length (tokens)", "loss"],
        ),
        (["mine/score", "eval/a/loss", "memory/host_gib"], ["loss", "memory (GiB)", "mine/score"]),
    ],
)
def test_the_main_curves_of_an_objective_come_first(keys: list[str], titles: list[str]) -> None:
    assert [panel.title for panel in build_panels({"run": dict.fromkeys(keys, ONE_POINT)})] == titles


def test_a_run_has_one_color_in_all_charts() -> None:
    runs = {"a": {"train/loss": ONE_POINT}, "b": dict.fromkeys(["eval/loss", "train/loss", "train/kl"], ONE_POINT)}
    curves = [(curve.name, curve.color) for panel in build_panels(runs) for curve in panel.curves]
    assert curves == [("a: training loss", 0), ("b: training loss", 1), ("b: validation loss", 1), ("b: train/kl", 1)]


def test_with_several_runs_a_chart_has_one_metric() -> None:
    metrics = dict.fromkeys(["train/rewards/chosen", "eval/rewards/chosen", "train/rewards/rejected"], ONE_POINT)
    panels = build_panels({"a": metrics, "b": metrics})
    assert [(panel.title, len(panel.curves)) for panel in panels] == [("rewards/chosen", 4), ("rewards/rejected", 2)]


def test_a_zoom_has_every_step_and_reaches_the_edges() -> None:
    series = Series(np.arange(0, 200_000, 2), np.zeros(100_000))
    (panel,) = build_panels({"run": {"train/loss": series}}, first=1001, last=1008)
    assert panel.curves[0].line.steps == [1000, 1002, 1004, 1006, 1008, 1010]
