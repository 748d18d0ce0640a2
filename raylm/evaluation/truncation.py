"""Tells answers that only ran out of tokens from answers that ramble.

Both score as they are. But the first kind could still have turned out right, so a verdict has to hold however they end.
"""

import json
import re
from collections.abc import Sequence
from typing import cast

from raylm.evaluation.results import Results, RowResult
from raylm.inference.backends.protocol import Completion

TRUNCATED = "truncated"
"""The note on every answer that was cut off."""
_MIN_REPEATED_CHARS = 32
_ITEM_NUMBER = re.compile(r"(?m)^([#* ]*(?:[^\W\d]+ ?)?)\d+(?=[:.)](?!\d)|\Z)")
"""Base models often number their repeats, as in "Example 7:". Other numbers may be a calculation's progress."""
_NEW_TURN = re.compile(r"[^:\s]\s*\n(?:Question:|Q:|Human:|[Uu]ser[:\n])|<\|(?:im_start|user|start_header_id)\|>")
"""Base models also go on to invent the next question."""


def is_unfinished(completion: Completion) -> bool:
    """Returns whether a completion was cut off within its own turn, and its last quarter isn't a repeat."""
    if _NEW_TURN.search(completion.parsed.answer):
        return False
    text = _ITEM_NUMBER.sub(r"\1", completion.parsed.answer or completion.parsed.text)
    ending = text[-max(len(text) // 4, _MIN_REPEATED_CHARS) :]
    return completion.finish_reason == "length" and not (text and ending in text[:-1])


def may_become(start: str, expected: str) -> bool:
    """Returns whether an answer that starts like this could still equal the expected one."""
    start = start.strip()
    if expected.startswith(("{", "[")) and start.startswith(expected[0]):  # keys may come in any order
        try:
            return json.JSONDecoder().raw_decode(start)[1] == len(start)
        except (ValueError, RecursionError):
            return True
    return re.sub(r"[\s,]", "", expected.lower()).startswith(re.sub(r"[\s,]", "", start.lower()))


def finish_in_favor(favored: Results, other: Results) -> tuple[Results, Results]:
    """Returns two models' results if the first one's unfinished answers all ended well, and the other's badly."""
    best = {}
    worst = {}
    for task in favored.keys() & other.keys():
        low, high = _estimate_reward_range([*favored[task], *other[task]])
        best[task] = [_finish(line, high, ends_well=True) for line in favored[task]]
        worst[task] = [_finish(line, low, ends_well=False) for line in other[task]]
    return {**favored, **best}, {**other, **worst}


def _estimate_reward_range(lines: Sequence[RowResult]) -> tuple[float, float]:
    """Rewards have no fixed scale, so this goes by the ones that were given. If they're all equal, any could differ."""
    rewards = [line.get("reward", 0.0) for line in lines if "error" not in line]
    low = min(rewards)
    high = max(rewards)
    return (low, high) if low < high else (low, high + 1)


def _finish(line: RowResult, reward: float, *, ends_well: bool) -> RowResult:
    scores = line.get("best_case", {})
    if "reward" in scores:
        return {**line, "reward": reward}
    return cast(RowResult, {**line, **scores}) if ends_well else line
