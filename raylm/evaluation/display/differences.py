"""Finds the words in which an answer differs from its reference, and shortens texts to what differs."""

import json
import re
from collections.abc import Iterable
from difflib import SequenceMatcher
from os.path import commonprefix
from statistics import median_high

from raylm.data.problems import as_utf8
from raylm.evaluation.kinds.answers import normalize_answer, remove_fence
from raylm.reports.answers import Spans
from raylm.utils.formatting import shorten_text

_TOKEN = re.compile(r"[^\W_\u3040-\u9fff]+|\s+|.")
"""Words, spaces and single characters. Chinese and Japanese have no spaces, so they go by character."""
_MAX_TOKENS = 1000
"""How much is compared, around the first difference. At worst, difflib takes cubic time."""
_MIN_SIMILARITY = 0.4
"""Below this, nearly everything would be highlighted, which helps no one."""
_LINE_CHARS = 100
_CONTEXT_CHARS = 20


def mark_differences(expected: str, answer: str) -> tuple[Spans, Spans]:
    """Returns both texts with their differences marked. As in exact match, case only matters in JSON, and key order and
    spacing don't: if both are JSON, they're rewritten in the same layout."""
    is_json = all(isinstance(normalize_answer(text), dict | list) for text in (expected, answer))
    tokens = [_TOKEN.findall(_format_json(text) if is_json else text) for text in (expected, answer)]
    keys = tokens if is_json else [[token.lower().strip() or " " for token in side] for side in tokens]
    num_equal = len(commonprefix(keys))  # noqa: RUF071 (these aren't paths)
    start = max(0, num_equal - _MAX_TOKENS // 2)
    end = start + _MAX_TOKENS
    matcher = SequenceMatcher(str.isspace, keys[0][start:end], keys[1][start:end])
    if not is_json and matcher.ratio() < _MIN_SIMILARITY:
        return [(expected, False)], [(answer, False)]
    changes = [opcode for opcode in matcher.get_opcodes() if opcode[0] != "equal"]
    expected_ranges = [(start + first, start + last) for _, first, last, _, _ in changes]
    answer_ranges = [(start + first, start + last) for _, _, _, first, last in changes]
    return _mark_ranges(tokens[0], expected_ranges), _mark_ranges(tokens[1], answer_ranges)


def shorten_spans(spans: Spans) -> str:
    """Returns a text as one line for a terminal. If it's too long, the stretches before each difference go first."""
    pieces = [re.sub(r"\s+", " ", text) for text, _ in spans]
    if sum(map(len, pieces)) > _LINE_CHARS:
        for index, (_, is_different) in enumerate(spans[:-1]):
            piece = pieces[index]
            head = piece[:_CONTEXT_CHARS] if index else ""
            if not is_different and len(piece) > len(head) + _CONTEXT_CHARS:
                pieces[index] = f"{head}…{piece[-_CONTEXT_CHARS:]}"
    line = "".join(pieces).strip()
    return shorten_text(line, _LINE_CHARS)


def shorten_question(question: str, questions: Iterable[str]) -> str:
    """Returns a question as one line for a terminal. If it's too long, it loses the start and the end that it shares
    with at least half of the task's other `questions`, such as an instruction."""
    line = " ".join(question.split())
    others = [_TOKEN.findall(other) for other in {" ".join(each.split()) for each in questions} - {line}]
    if len(line) > _LINE_CHARS and others:
        tokens = _TOKEN.findall(line)
        start = _count_shared_tokens(tokens, others)
        end = len(tokens) - _count_shared_tokens(tokens[::-1], [other[::-1] for other in others])
        if own := "".join(tokens[start:end]):
            line = _elide("".join(tokens[:start])) + own + _elide("".join(tokens[end:]))
    return shorten_spans([(line, False)])


def _count_shared_tokens(tokens: list[str], others: list[list[str]]) -> int:
    return median_high(len(commonprefix([tokens, other])) for other in others)  # noqa: RUF071 (these aren't paths)


def _elide(shared: str) -> str:
    """A few shared words are more likely part of the input than an instruction, so they stay."""
    return shared if len(shared) <= _CONTEXT_CHARS else "…"


def _format_json(text: str) -> str:
    try:
        return as_utf8(json.dumps(json.loads(remove_fence(text)), ensure_ascii=False, sort_keys=True))
    except (ValueError, RecursionError):  # thousands of digits or brackets, from a model that loops
        return text


def _mark_ranges(tokens: list[str], ranges: list[tuple[int, int]]) -> Spans:
    """An empty range still gets a span, so that both texts are shortened around the same places."""
    spans = []
    position = 0
    for first, last in ranges:
        spans += [("".join(tokens[position:first]), False), ("".join(tokens[first:last]), True)]
        position = last
    return [*spans, ("".join(tokens[position:]), False)]
