"""Relates a dataset's rows by their references: several for one prompt, or one for many prompts."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace

from raylm.evaluation.kinds.base import find_common_reference, is_same_answer, shorten_name
from raylm.evaluation.questions.tasks import Question, SourceRow
from raylm.evaluation.results import RowResult


def join_references(
    questions: Sequence[Question], rows: Sequence[SourceRow], *, keeps_rows: bool
) -> tuple[list[Question], list[SourceRow]]:
    """Gives each question the references of all rows with its prompt.

    Args:
        keeps_rows: Without it, a prompt is only asked once. All its rows get that question's number, so that it counts
            as trained on if any of them was.
    """
    groups: dict[str | int, list[Question]] = defaultdict(list)
    for question in questions:
        groups[question.group if question.reference else question.id].append(question)
    joined = []
    numbers: dict[int, int] = {}
    for group in groups.values():
        references = dict.fromkeys(text for each in group for text in (each.reference, *each.other_references))
        for question in group if keeps_rows else group[:1]:
            others = tuple(reference for reference in references if reference != question.reference)
            joined.append(replace(question, other_references=others))
        numbers |= {question.id: question.id if keeps_rows else group[0].id for question in group}
    joined.sort(key=lambda question: question.id)
    return joined, [replace(row, number=numbers[row.number]) for row in rows]


def mark_common_reference(questions: Iterable[Question]) -> dict[int, RowResult]:
    """Returns `common_reference` for the rows that have the most common one, if references often repeat."""
    rows = {question.id: (question.group, question.reference) for question in questions}
    common = find_common_reference(list(rows.values()))
    if common is None:
        return {}
    mark: RowResult = {"common_reference": shorten_name(common)}
    return {row: mark for row, (_, reference) in rows.items() if is_same_answer(reference, common)}
