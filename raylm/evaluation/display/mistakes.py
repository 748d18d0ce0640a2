"""Answers "what's still wrong?": picks each task's worst answers, grades them and formats them for a terminal."""

from collections.abc import Collection, Mapping, Sequence
from typing import Literal

from raylm.evaluation.comparison.report import TaskResult
from raylm.evaluation.comparison.truncation import TRUNCATED
from raylm.evaluation.display.differences import mark_differences, shorten_question, shorten_spans
from raylm.evaluation.kinds.base import ITEM_METRICS
from raylm.evaluation.kinds.detection import build_breakdown
from raylm.evaluation.kinds.text import TextMetric
from raylm.evaluation.results import Results, RowResult, is_counted
from raylm.reports.answers import ShownAnswers, ShownText, TaskAnswers
from raylm.utils.formatting import align_columns, format_count

_SHOWN_ROWS = 100
"""Maximum number of answers to a task on the page."""
_PRINTED_ROWS = 3
_PRINTED_PARTS = 5
_TEXT_TITLES: dict[TextMetric, str] = {"chrf": "chrF", "bleu": "BLEU", "rouge_l": "ROUGE-L"}
_MARK_ORDER = ("", "wrong", "unknown", "right")


def collect_answers(
    models: Mapping[str, Results], results: Sequence[TaskResult], trained_ids: Mapping[str, Collection[int]]
) -> dict[str, TaskAnswers]:
    """Returns each task's worst answers, out of the rows behind its `results`.

    An answer is a choice, a completion, or the part of it that a pattern extracts. Tasks that grade their completions
    come first, then the samples that come with a loss, then choices. The other arguments are `summarize_results`'s.
    """
    compared = {}
    for result in results:
        left_out = trained_ids[result.task] if result.trained else ()
        by_id = [{line["id"]: line for line in each[result.task] if _has_answer(line)} for each in models.values()]
        if ids := [row for row in by_id[-1] if row in by_id[0] and row not in left_out]:
            compared[result.task] = [[lines[row] for row in ids] for lines in by_id]
    answers = {}
    for task in sorted(compared, key=lambda task: [key in compared[task][-1][0] for key in ("choices", "nats")]):
        metrics = {result.metric for result in results if result.task == task}
        answers[task] = _collect_task(dict(zip(models, compared[task], strict=True)), metrics)
    return answers


def format_answers(answers: Mapping[str, TaskAnswers]) -> list[str]:
    """Formats the top of each breakdown for a terminal, and the worst answers of the first task that has any."""
    lines = []
    for task, shown in answers.items():
        if breakdown := shown.breakdown:
            lines += ["", f"{task}: {breakdown.title}"]
            lines += align_columns(breakdown.table[: 1 + _PRINTED_PARTS])
            if rest := breakdown.parts[_PRINTED_PARTS:]:
                lines.append(f"… and {format_count(len(rest), f'more {breakdown.kind}')} in the report")
            lines += breakdown.notes
    for task, shown in answers.items():
        num_doubtful = None if shown.num_wrong is None else shown.num_wrong + shown.num_unknown
        if rows := shown.rows[:num_doubtful][:_PRINTED_ROWS]:
            lines += ["", f"{task}: {shown.summary}, worst first"]
            for row in rows:
                cells = [[text.heading, ", ".join(text.grades), shorten_spans(text.spans)] for text in row.texts]
                question = shorten_question(row.question, [other.question for other in shown.rows])
                lines += ["", *align_columns([["question", "", question], *cells])]
            break
    return [*lines, ""] if lines else []


def _has_answer(line: RowResult) -> bool:
    return "answer" in line and is_counted(line)


def _collect_task(models: Mapping[str, Sequence[RowResult]], metrics: Collection[str]) -> TaskAnswers:
    """Takes each model's results for the same rows. Among equally bad answers, the ones that got worse come first."""
    rows = list(zip(*models.values(), strict=True))
    rows.sort(key=lambda row: (_MARK_ORDER.index(_mark(row[-1], metrics)), _get_score(row[-1]), -_get_score(row[0])))
    marks = [_mark(row[-1], metrics) for row in rows]
    return TaskAnswers(
        rows=[_show_row(list(models), row, metrics) for row in rows[:_SHOWN_ROWS]],
        num_rows=len(rows),
        num_wrong=marks.count("wrong") if any(marks) else None,
        num_unknown=marks.count("unknown"),
        breakdown=build_breakdown(models),
    )


def _show_row(names: Sequence[str], row: Sequence[RowResult], metrics: Collection[str]) -> ShownAnswers:
    old = row[0]
    new = row[-1]
    expected = [(_get_text(new, "expected"), False)]
    answer = [(_get_text(new, "answer"), False)]
    if "choices" not in new and _mark(new, metrics) != "right":
        expected, answer = mark_differences(_get_text(new, "expected"), _get_text(new, "answer"))
    texts = [ShownText("expected", expected)] if _get_text(new, "expected") else []
    texts.append(ShownText(names[-1], answer, _list_grades(new, old, metrics)))
    if len(row) > 1:
        texts.append(ShownText(names[0], [(_get_text(old, "answer"), False)], _list_grades(old, new, metrics)))
    return ShownAnswers(new.get("prompt", new["question"]), texts)


def _mark(line: RowResult, metrics: Collection[str]) -> str:
    """Returns `right`, `wrong` or `unknown`, or "" for an answer that only has a score."""
    needs_match = not {"exact_match", *ITEM_METRICS, "field_accuracy"}.isdisjoint(metrics) and "correct" not in line
    key: Literal["correct", "exact_match"] = "exact_match" if needs_match else "correct"
    if key not in line:
        return ""
    if key in line.get("unknown", ()):
        return "unknown"
    return "right" if line[key] else "wrong"


def _list_grades(line: RowResult, other: RowResult, metrics: Collection[str]) -> list[str]:
    """Returns what to say about an answer. `other` is the other model's result."""
    grades = [_mark(line, metrics)]
    if not {"wins", "reward"}.isdisjoint(line.get("unknown", ())):
        grades.append("unknown")
    elif "wins" in line:
        judgment = "judged better" if line["wins"] else "judged worse"
        grades.append("tie" if line["wins"] == other["wins"] else judgment)
    elif "reward" in line:
        grades.append(f"reward {line['reward']:.4g}")
    elif "nats" in line and "correct" not in line:
        grades.append(f"loss {-_get_score(line):.4g}")
    grades += [f"{title} {line[name]:.1f}" for name, title in _TEXT_TITLES.items() if name in metrics]
    if TRUNCATED in line.get("notes", ()):
        grades.append("cut off")
    return [grade for grade in grades if grade]


def _get_score(line: RowResult) -> float:
    """Returns how good a row's result is. Higher is better."""
    scores = (line.get("reward"), line.get("chrf"), line.get("exact_match"), line.get("correct"), line.get("wins"))
    loss = line.get("nats", 0.0) / (line.get("tokens") or 1)
    return next((float(score) for score in scores if score is not None), -loss)


def _get_text(line: RowResult, key: Literal["expected", "answer"]) -> str:
    value = line.get(key)
    if "choices" in line and isinstance(value, int):
        return line["choices"][value]
    return "" if value is None else str(value)
