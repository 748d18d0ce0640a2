"""Which of the compared runs is the best, and why the others aren't ranked."""

from pathlib import Path
from typing import Any

import pytest

from raylm.ui.views.catalog import Catalog
from raylm.ui.views.comparison import compare_results
from tests.ui.views.support import write_validated_run

DPO = {"objective.name": "dpo"}


@pytest.mark.parametrize(
    ("changes", "obstacle"),
    [
        ({"score_name": "eval/loss@feb"}, "compared with a, it has a different validation set"),
        ({"score_name": "eval/piqa/accuracy@jan"}, "didn't record"),
        ({"score_name": ""}, "didn't record"),
        ({"settings": DPO}, "objective"),
        ({"metric": "eval/accuracy"}, "different metric"),
        ({"metric": "train/loss"}, "no validation score"),
        ({"last_phase": "training"}, "hasn't finished"),
        ({"value": float("nan")}, "isn't finite"),
    ],
)
def test_a_lower_number_only_wins_if_it_measures_the_same(
    tmp_path: Path, changes: dict[str, Any], obstacle: str
) -> None:
    write_validated_run(tmp_path / "odd", **{"value": 0.1, **changes})
    write_validated_run(tmp_path / "a", 2.0)
    write_validated_run(tmp_path / "b", 1.0, {"model.path": "org/larger"})
    odd, *others = compare_results(Catalog(tmp_path), ["odd", "a", "b"]).runs
    assert obstacle in odd.obstacle
    assert [run.is_best for run in (odd, *others)] == [False, False, True]
    assert not any(run.is_best for run in compare_results(Catalog(tmp_path), ["a", "odd"]).runs)


def test_preference_runs_are_ranked_by_accuracy_against_one_reference_model(tmp_path: Path) -> None:
    for name, accuracy, model in [("a", 0.6, "org/base"), ("b", 0.7, "org/base"), ("c", 0.9, "org/other")]:
        write_validated_run(tmp_path / name, accuracy, DPO | {"model.path": model}, metric="eval/accuracy")
    runs = compare_results(Catalog(tmp_path), ["a", "b", "c"]).runs
    assert [run.is_best for run in runs] == [False, True, False]
    assert "reference model" in runs[2].obstacle
