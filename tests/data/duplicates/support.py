"""Texts for the tests of near duplicates."""

import random
import string
from collections.abc import Sequence

import numpy as np

from raylm.data.duplicates.minhash import NO_MATCH, compute_signatures, find_matches
from raylm.data.duplicates.texts import RowText
from raylm.data.duplicates.words import find_shared_text


class Writer:
    """Writes random texts, whose words have the frequencies of a language (Zipf's law)."""

    def __init__(self, seed: int = 0) -> None:
        self._rng = random.Random(seed)
        self._words = ["".join(self._rng.choices(string.ascii_lowercase, k=4)) for _ in range(3000)]
        self._cumulative = np.cumsum(1 / np.arange(1, 3001)).tolist()

    def write(self, num_words: int = 30) -> str:
        return " ".join(self._rng.choices(self._words, cum_weights=self._cumulative, k=num_words))

    def write_pairs(self, count: int) -> list[str]:
        """Returns texts of 20 words, each followed by its near duplicate."""
        originals = [self.write(20) for _ in range(count)]
        return [text for original in originals for text in (original, self.change(original))]

    def change(self, text: str, one_in: int = 30) -> str:
        """Returns a text in which one word in `one_in` is another one, rounded up."""
        words = text.split()
        for start in range(0, len(words), one_in):
            words[self._rng.randrange(start, min(len(words), start + one_in))] = str(self._rng.randrange(10**6))
        return " ".join(words)


def match(rows: Sequence[str | RowText]) -> dict[int, int]:
    """Returns row -> the earlier row that it nearly repeats."""
    texts = [RowText(row) if isinstance(row, str) else row for row in rows]
    matches = find_matches(compute_signatures(texts, find_shared_text([texts])))
    return {row: original for row, original in enumerate(matches.tolist()) if original != NO_MATCH}
