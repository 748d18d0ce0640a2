"""Summaries of results: common rows, metrics, verdicts and notes."""

from pathlib import Path
from typing import Any

import pytest

from raylm.errors import DataError
from raylm.evaluation.comparison.report import find_unused, summarize_results
from raylm.evaluation.comparison.table import format_results
from raylm.evaluation.results import read_results

Line = dict[str, Any]


def _choices(right: int, rows: int = 30) -> list[Line]:
    return [{"id": row, "question": f"q{row}", "correct": row < right, "nats": 1.0, "tokens": 2} for row in range(rows)]


def _losses(nats: float, tokens: int) -> list[Line]:
    return [{"id": row, "question": f"q{row}", "nats": nats, "tokens": tokens, "bytes": 8} for row in range(30)]


def test_the_new_model_is_better_worse_or_the_difference_is_noise() -> None:
    old = {"a": _choices(5), "b": _choices(25), "c": _choices(15)}
    new = {"a": _choices(25), "b": _choices(5), "c": _choices(17)}
    assert [one.verdict for one in summarize_results({"old": old, "new": new})] == ["better", "worse", "within noise"]
    assert [one.verdict for one in summarize_results({"old": {"a": _losses(2, 2)}, "new": {"a": _losses(1, 2)}})] == [
        "better"
    ] * 2


def test_results_with_other_rows_say_so(tmp_path: Path) -> None:
    models = {"old": {"a": _choices(30)}, "new": {"a": _choices(30)[:20]}}
    assert (
        format_results(summarize_results(models), find_unused(models))
        .splitlines()[-1]
        .startswith("a, new: 10 rows not scored, missing (id 20, 21,")
    )
    (tmp_path / "a.jsonl").write_text('{"id": 0, "correct": true}\n{"id": 1, "cor')
    with pytest.raises(DataError, match="its last line is incomplete"):
        read_results(tmp_path)


def test_rows_that_one_model_could_not_score_are_left_out_and_counted() -> None:
    old = _choices(30)
    new = _choices(30)
    old[0] = {"id": 0, "error": "has 9 tokens", "error_kind": "too_long"}
    new[1]["notes"] = ["truncated"]
    models = {"old": {"a": old}, "new": {"a": new}}
    (result,) = summarize_results(models)
    assert (result.rows, result.skipped) == (29, 1)
    assert format_results([result], find_unused(models)).splitlines()[2:] == [
        "a, new: 1 truncated",
        "a, old: 1 row not scored, too_long (id 0): has 9 tokens",
    ]
    with pytest.raises(DataError, match="task a: no row could be scored: has 9 tokens"):
        summarize_results({"old": {"a": old[:1]}})


def test_metrics_are_those_that_are_asked_for_if_a_task_has_them() -> None:
    models = {"new": {"a": _choices(3), "b": _losses(1, 2)}}
    assert [one.metric for one in summarize_results(models)] == ["accuracy", "loss", "perplexity"]
    assert [one.metric for one in summarize_results(models, ["loss"])] == ["loss", "loss"]
    assert [one.metric for one in summarize_results(models, ["accuracy"])] == ["accuracy", "loss", "perplexity"]


def test_losses_of_different_tokenizers_are_compared_per_byte() -> None:
    (result,) = summarize_results({"old": {"a": _losses(4, 2)}, "new": {"a": _losses(4, 4)}})
    assert (result.metric, result.verdict) == ("loss_per_byte", "within noise")


def test_text_that_a_chat_template_adds_does_not_lower_the_loss_per_byte() -> None:
    padded = [{**line, "bytes": 16} for line in _losses(4, 4)]
    (result,) = summarize_results({"old": {"a": _losses(4, 2)}, "new": {"a": padded}})
    assert (result.scores["new"].value, result.verdict) == (0.5, "within noise")


def test_other_questions_cannot_be_compared() -> None:
    other = [{**line, "question": "another"} for line in _choices(3)]
    with pytest.raises(DataError, match="has different questions in the two results"):
        summarize_results({"old": {"a": _choices(3)}, "new": {"a": other}})
    with pytest.raises(DataError, match="old and new: have no task in common"):
        summarize_results({"old": {"a": _choices(3)}, "new": {"b": _choices(3)}})
