"""MinHash against the exact Jaccard similarity, on planted copies, and on real questions."""

import json
import os
from pathlib import Path

import numpy as np
import pytest

from raylm.data.duplicates.minhash import NO_MATCH, compute_signatures, estimate_similarity, find_matches
from raylm.data.duplicates.texts import RowText
from raylm.data.duplicates.words import find_shared_text
from tests.data.duplicates.support import Writer, match

GSM8K = Path(os.environ.get("RAYLM_SHARED", "/nonexistent")) / "gsm8k_train_alpaca_format.json"


def sign(texts: list[str]) -> np.ndarray:
    return compute_signatures([RowText(text) for text in texts], find_shared_text([]))


def compute_jaccard(first: str, second: str) -> float:
    padded = (["", "", *text.split(), "", ""] for text in (first, second))
    left, right = ({tuple(words[start : start + 3]) for start in range(len(words) - 2)} for words in padded)
    return len(left & right) / len(left | right)


def test_equal_bytes_estimate_the_jaccard_similarity_and_decide_the_match() -> None:
    writer = Writer()
    originals = [writer.write(5 + number % 200) for number in range(600)]
    copies = [writer.change(text, 2 + number % 23) for number, text in enumerate(originals)]
    exact = np.array(list(map(compute_jaccard, originals, copies)))
    errors = estimate_similarity(sign(originals), sign(copies)) - exact
    assert abs(errors.mean()) < 0.01
    assert errors.std() < 0.045
    matches = find_matches(sign(copies), sign(originals))
    assert matches[exact > 0.72].tolist() == np.flatnonzero(exact > 0.72).tolist()
    assert set(matches[exact < 0.48]) == {NO_MATCH}
    assert min((exact > 0.72).sum(), (exact < 0.48).sum()) > 100


def test_200_copies_with_one_word_changed_in_30_are_found() -> None:
    writer = Writer()
    originals = [writer.write(30) for _ in range(2000)]
    matches = match([*originals, *map(writer.change, originals[:200])])
    assert len(matches) >= 0.95 * 200
    assert all(row == 2000 + original for row, original in matches.items())


@pytest.mark.skipif(not GSM8K.is_file(), reason="set RAYLM_SHARED to a folder with GSM8K (CONTRIBUTING.md#real-data)")
def test_distinct_questions_of_gsm8k_are_not_flagged_and_their_copies_are() -> None:
    rows = json.loads(GSM8K.read_text())
    questions = list(dict.fromkeys(f"{row['instruction']}\n{row.get('input') or ''}" for row in rows))
    matches = match([*questions, *map(Writer().change, questions[:200])])
    num_flagged = sum(row < len(questions) for row in matches)
    assert num_flagged < 0.01 * len(questions)
    assert len(matches) - num_flagged >= 0.95 * 200


def test_many_copies_of_a_row_take_no_quadratic_time() -> None:
    """They have 2 * 10^8 pairs."""
    signatures = np.repeat(sign(["one row", "another row"]), 20_000, axis=0)
    expected = [NO_MATCH, *[0] * 19_999, NO_MATCH, *[20_000] * 19_999]
    assert find_matches(signatures).tolist() == expected


def test_a_copy_is_found_among_many_rows_that_are_half_similar() -> None:
    writer = Writer()
    start = writer.write(20)
    originals = [f"{start} {writer.write(15)}" for _ in range(3000)]
    matches = find_matches(sign([writer.change(text, 35) for text in originals[-100:]]), sign(originals))
    assert (matches == np.arange(2900, 3000)).sum() >= 95


def test_no_rows() -> None:
    assert find_matches(sign([])).tolist() == []
    assert find_matches(sign(["a"]), sign([])).tolist() == [NO_MATCH]
