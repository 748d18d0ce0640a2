"""Finds the words in which an answer differs from its reference, and shortens a text around them."""

import json
import re
from difflib import SequenceMatcher
from os.path import commonprefix

from raylm.data.problems import as_utf8
from raylm.evaluation.kinds.answers import normalize_answer, remove_fence
from raylm.reports.answers import Spans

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
    return line if len(line) <= _LINE_CHARS else f"{line[:_LINE_CHARS]}…"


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
