"""The answers that an evaluation shows: their order, their grades and where the mistakes end."""

from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.data.duplicates.search import NearDuplicates
from raylm.evaluation.comparison.report import summarize_results
from raylm.evaluation.display.mistakes import collect_answers, format_answers
from raylm.evaluation.results import write_results
from raylm.reports.answers import TaskAnswers
from raylm.reports.pages.render import _create_environment
from tests.evaluation.support import store_duplicates
from tests.reports.pages.parsing import NASTY, Page


def number(*lines: dict[str, Any]) -> list[Any]:
    defaults = {"expected": "a b", "answer": "a c"}
    return [{"id": row, "question": f"q{row}", **defaults, **line} for row, line in enumerate(lines)]


def matched(chrf: float, **more: Any) -> dict[str, Any]:
    return {"chrf": chrf, "exact_match": chrf == 100, "named_labels": [None], **more}


def collect(metrics: list[str], **lines: list[Any]) -> TaskAnswers:
    models = {model: {"task": rows} for model, rows in lines.items()}
    return collect_answers(models, summarize_results(models, metrics), {})["task"]


def list_grades(answers: TaskAnswers) -> list[str]:
    return [f"{row.question}: {' | '.join(', '.join(text.grades) for text in row.texts[1:])}" for row in answers.rows]


def read_page(answers: TaskAnswers, num_open: int | None = None) -> Page:
    macros: Any = _create_environment().get_template("reports/answers.html.jinja").module
    return Page(str(macros.task_answers("task", answers, num_open=num_open)))


def test_the_worst_mistakes_come_first_and_a_cut_off_answer_is_not_one() -> None:
    cut_off = matched(5, unknown=["exact_match"], notes=["truncated"])
    new = number(matched(100), matched(80), cut_off, matched(20), matched(30, notes=["truncated"]))
    answers = collect(["exact_match"], old=number(*[matched(9)] * 5), new=new)
    assert list_grades(answers) == [
        "q3: wrong | wrong",
        "q4: wrong, cut off | wrong",
        "q1: wrong | wrong",
        "q2: unknown, cut off | wrong",
        "q0: right | wrong",
    ]
    assert answers.summary == "3 mistakes and 1 unknown in 5 answers"
    assert [text.heading for text in answers.rows[0].texts] == ["expected", "new", "old"]
    assert list_grades(collect(["exact_match"], new=new))[::4] == ["q3: wrong", "q0: right"]


@pytest.mark.parametrize(
    ("metric", "old", "new", "grades"),
    [
        (
            "chrf",
            [matched(9)] * 2,
            [matched(100), matched(20)],
            ["q1: chrF 20.0 | chrF 9.0", "q0: chrF 100.0 | chrF 9.0"],
        ),
        (
            "reward",
            [{"reward": 0}, {"reward": 9}],
            [{"reward": 0.5}, {"error": "it raised.", "error_kind": "failed", "unknown": ["reward"]}],
            ["q1: unknown | reward 9", "q0: reward 0.5 | reward 0"],
        ),
        (
            "win_rate",
            [{"wins": False}, {"wins": True}],
            [{"wins": False}] * 2,
            ["q1: judged worse | judged better", "q0: tie | tie"],
        ),
        (
            "loss",
            [{"nats": 9, "tokens": 9}, {"nats": 1, "tokens": 1}],
            [{"nats": 9, "tokens": 9}, {"nats": 2, "tokens": 1}],
            ["q1: loss 2 | loss 1", "q0: loss 1 | loss 1"],
        ),
    ],
)
def test_other_answers_show_their_own_score(metric: str, old: list[Any], new: list[Any], grades: list[str]) -> None:
    answers = collect([metric], old=number(*old), new=number(*new))
    assert list_grades(answers) == grades
    assert answers.summary == "2 answers"


def test_a_choice_that_used_to_be_right_is_the_worst_mistake() -> None:
    wrong = {"choices": ["big cat", "big dog"], "expected": 0, "answer": 1, "correct": False, "nats": 1}
    answers = collect([], old=number(wrong, wrong | {"answer": 0, "correct": True}), new=number(wrong, wrong))
    assert list_grades(answers) == ["q1: wrong | right", "q0: wrong | wrong"]
    assert [text.spans for text in answers.rows[0].texts[:2]] == [[("big cat", False)], [("big dog", False)]]


@pytest.mark.parametrize("num_open", [None, 1, 2, 3])
def test_a_page_shows_where_the_mistakes_end(num_open: int | None) -> None:
    answers = collect(["exact_match"], new=number(matched(100, answer="A B"), matched(1), matched(2)))
    page = read_page(answers, num_open)
    before, after = " ".join(page.text.split()).split("End of the mistakes")
    assert before.startswith("task: 2 mistakes in 3 answers, worst first q1 expected a b new ✗ wrong a c")
    assert (before.count("✗"), after.count("✗"), after.count("✓")) == (2, 0, 1)
    assert len(page.find("mark")) == 4


def test_a_page_counts_the_mistakes_that_it_has_no_room_for_and_escapes_the_rest() -> None:
    line = matched(1, label=NASTY, expected=f"{NASTY} x", answer=f"{NASTY} x<img src=x>")
    page = read_page(collect(["exact_match"], new=number(*[line] * 103)))
    assert "Showing the worst 100. The results files have 3 more mistakes." in " ".join(page.text.split())
    assert "End of the mistakes" not in page.text
    assert page.text.count(f"{NASTY} x<img src=x>") == 100
    assert (page.find("img"), page.find("script")) == ([], [])


def test_the_terminal_shows_the_worst_labels_and_only_mistakes() -> None:
    right = [matched(100, kind="labels", label=label, expected=label, answer=label) for label in "abcdefg"]
    new = number(*right, matched(0, kind="labels", label="g", expected="g", answer="a"))
    assert "\n".join(format_answers({"task": collect(["exact_match"], new=new)})) == (
        """
task: recall by label, worst first
label  rows  new     most common mistakes
g      2     50.0%   a (1)
a      1     100.0%
b      1     100.0%
c      1     100.0%
d      1     100.0%
… and 2 more labels in the report

task: 1 mistake in 8 answers, worst first

question         q7
expected         g
new       wrong  a
"""
    )


def test_the_terminal_shows_the_part_of_a_long_question_that_differs() -> None:
    rules = "Sort this ticket into one of our queues.\n" * 5
    questions = [f"{rules}{text}\nAnswer with the queue's name only." for text in ("Late parcel", "Lost card")]
    new = number(*[matched(0, question=question) for question in (*questions, "Why?")])
    lines = format_answers({"task": collect(["exact_match"], new=new)})
    shown = [line.split(maxsplit=1)[1] for line in lines if line.startswith("question")]
    assert shown == ["…Late parcel…", "…Lost card…", "Why?"]


@pytest.mark.parametrize(("trained_ids", "num_rows"), [([0, 1], 3), ([0, 1, 2, 3, 4], 5)])
def test_the_counts_add_up_to_the_tables(tmp_path: Path, trained_ids: list[int], num_rows: int) -> None:
    new = number(*[matched(100, label="a")] * 4, *[matched(0, label="a")] * 2)
    write_results(tmp_path / "old", {"task": [*new[:5], {"id": 5, "error": "is too long.", "error_kind": "too_long"}]})
    write_results(tmp_path / "new", {"task": new})
    store_duplicates(tmp_path / "new", "task", NearDuplicates(6, trained_ids, [], exact_ids=trained_ids))
    result = raylm.compare(tmp_path / "old", tmp_path / "new", "exact_match")
    answers = result.answers["task"]
    assert answers.breakdown is not None
    (part,) = answers.breakdown.parts
    assert (result.results[0].rows, answers.num_rows, part.num_rows, answers.num_wrong) == (*[num_rows] * 3, 1)
    assert part.accuracy["new"] == pytest.approx(result.results[0].scores["new"].value)
    assert "task: recall by label" in str(result)
    assert Page(Path(result.report).read_text()).rows()["a"][0] == str(num_rows)
