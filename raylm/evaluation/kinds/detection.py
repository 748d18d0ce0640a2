"""Decides a task's kind from its references, and finds it again in the task's results."""

from collections import Counter
from collections.abc import Sequence

from raylm.evaluation.kinds.answers import identify_value, normalize_answer
from raylm.evaluation.kinds.base import Kind, ModelLines, is_same_answer
from raylm.evaluation.kinds.calls import Calls
from raylm.evaluation.kinds.labels import Labels
from raylm.evaluation.kinds.lists import Lists
from raylm.evaluation.kinds.objects import Objects
from raylm.evaluation.kinds.text import Text
from raylm.evaluation.results import RowResult
from raylm.reports.answers import Breakdown

_KINDS: dict[str, type[Kind]] = {kind.name: kind for kind in (Labels, Objects, Lists, Calls, Text)}
_MIN_SAMPLES = 5


def detect_kind(rows: Sequence[tuple[str, str]]) -> type[Kind]:
    """Returns the kind of most references, given each row's group and reference, which may be empty.

    Equal references count once, so a frequent default such as `none` doesn't outvote the JSON.
    """
    values = {identify_value(value): value for value in (normalize_answer(text) for _, text in rows if text)}.values()
    lists = [value for value in values if isinstance(value, list)]
    num_objects = sum(isinstance(value, dict) for value in values)
    if len(lists) + num_objects <= len(values) / 2:
        return Labels if Labels.fits(rows) else Text
    are_wrappers = all(len(items) == 1 and isinstance(items[0], dict) for items in lists)
    return Objects if are_wrappers or num_objects > len(lists) else Lists


def read_kind(lines: Sequence[RowResult]) -> tuple[type[Kind], list[RowResult]]:
    """Returns the kind that a task's answers were graded as, and the rows that were, if any."""
    counts = Counter(line["kind"] for line in lines if "kind" in line)
    name = max(counts, key=counts.__getitem__, default=Text.name)
    return _KINDS[name], [line for line in lines if line.get("kind") == name]


def find_most_common_answer(lines: Sequence[RowResult]) -> tuple[str, float] | None:
    """Returns the best constant answer and the share of the rows that it gets right, if references often repeat."""
    if common := [line["common_reference"] for line in lines if "common_reference" in line]:
        return common[0], len(common) / len(lines)
    kind, graded = read_kind(lines)
    return kind.find_most_common(graded) if graded else None


def may_be_guessing(lines: Sequence[RowResult]) -> bool:
    """Returns whether a model's answers, or the samples that come with its loss, don't depend on the question."""
    if any("common_reference" in line for line in lines):
        return _has_constant_samples([line for line in lines if "answer" in line])
    kind, graded = read_kind(lines)
    return bool(graded) and kind.may_be_guessing(kind.select_independent(graded))


def build_breakdown(models: ModelLines) -> Breakdown | None:
    """Returns the breakdown of answers that were compared with their references, if their kind has one."""
    *_, new = models.values()
    kind, _ = read_kind(new)
    is_graded = all(line.keys() & {"exact_match", "correct"} for line in new)
    if not is_graded or (kind is Labels and not all("label" in line for lines in models.values() for line in lines)):
        return None
    return kind.build_breakdown(models)


def _has_constant_samples(samples: Sequence[RowResult]) -> bool:
    """Samples are too few for a test. They're also short, so they may only show how all the references start."""
    if len({line.get("group", line["id"]) for line in samples}) < _MIN_SAMPLES:
        return False
    answer = str(samples[0]["answer"])
    references = [str(line["expected"]) for line in samples]
    is_constant = all(line["answer"] == answer for line in samples)
    fits_all = all(text.startswith(answer.removesuffix("…")) or is_same_answer(text, answer) for text in references)
    return is_constant and not (answer and fits_all)
