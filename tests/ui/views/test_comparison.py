"""Which of the compared runs is the best, and why the others aren't ranked."""

from pathlib import Path
from typing import Any

import pytest

from raylm.ui.views.catalog import Catalog
from raylm.ui.views.comparison import compare_results
from tests.support.history import write_metrics
from tests.ui.views.support import write_evaluation, write_sweep, write_validated_run

DPO = {"objective.name": "dpo"}


@pytest.mark.parametrize(
    ("changes", "obstacle"),
    [
        ({"score_name": "eval/loss@feb"}, "compared with a, it has a different validation set"),
        ({"score_name": "eval/loss@feb", "settings": {"data.system": "Be brief."}}, "has a different system prompt"),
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


@pytest.mark.parametrize(
    ("num_right", "best", "beaten_by"),
    [((68, 88), ["b"], [["b"], []]), ((87, 88), [], [[], []]), ((50, 87, 88), [], [["b", "c"], [], []])],
)
def test_answers_outrank_the_loss_and_need_a_real_gap(tmp_path, num_right, best, beaten_by):
    names = list("abc"[: len(num_right)])
    for loss, (name, count) in enumerate(zip(names, num_right, strict=True), 1):
        write_evaluation(write_validated_run(tmp_path / name, loss), tmp_path / f"evals-{name}", num_right=count)
    other_rows = write_validated_run(tmp_path / "other", 0.1)
    write_evaluation(other_rows, tmp_path / "evals-other", num_right=100, version="feb")
    *runs, other = compare_results(Catalog(tmp_path), [*names, "other"]).runs
    assert [run.name for run in runs if run.is_best] == best
    assert [run.beaten_by for run in runs] == beaten_by
    assert (other.is_best, other.obstacle) == (False, "its model hasn't been evaluated on the same rows")


def test_a_model_that_guesses_cannot_win_by_its_loss(tmp_path):
    for name, loss in (("guesses", 0.1), ("a", 1.0), ("b", 2.0)):
        write_validated_run(tmp_path / name, loss)
    write_evaluation(tmp_path / "guesses", tmp_path / "evals")
    assert [run.is_best for run in compare_results(Catalog(tmp_path), ["guesses", "a", "b"]).runs] == [
        False,
        True,
        False,
    ]


def test_trials_are_compared_at_the_steps_that_ranked_them(tmp_path):
    write_sweep(tmp_path / "rates", [0.1093, 0.109])
    write_metrics(tmp_path / "rates/trials/0000", 3, {"eval/loss": 0.117})
    write_validated_run(tmp_path / "plain", 0.2, {"checkpoint.keep_last": 7})
    comparison = compare_results(Catalog(tmp_path), ["rates/trials/0000", "rates/trials/0001", "plain"])
    assert [(run.summary.eval_loss, run.step) for run in comparison.runs] == [(0.1093, 2), (0.109, 2), (0.2, 2)]
    assert list(comparison.differences) == ["optimizer.learning_rate"]


def test_a_changed_validation_file_is_listed_as_a_difference(tmp_path):
    for month in ("jan", "feb"):
        write_validated_run(tmp_path / month, 1.0, score_name=f"eval/loss@{month}")
    comparison = compare_results(Catalog(tmp_path), ["jan", "feb"])
    assert comparison.differences == {"data.eval (tokens)": ["jan", "feb"]}
    assert "a file changed" in comparison.runs[1].obstacle


def test_other_questions_from_the_same_file_are_not_a_tie(tmp_path):
    for name, count in {"other": 100, "a": 68, "b": 88}.items():
        write_evaluation(write_validated_run(tmp_path / name, 1.0), tmp_path / f"evals-{name}", num_right=count)
    results = tmp_path / "evals-other/tuned/tickets.jsonl"
    results.write_text(results.read_text().replace("Ticket", "Subject"))
    comparison = compare_results(Catalog(tmp_path), ["other", "a", "b"])
    assert comparison.ranked == ["a", "b"]
    assert [run.is_best for run in comparison.runs] == [False, False, True]
    assert not compare_results(Catalog(tmp_path), ["other", "a"]).tasks
