"""Turns a row's text into shingles for comparison. A shingle is a hash of three consecutive words.

An instruction shared by many prompts would make them all look alike, so it's removed first. It's detected up front from
a sample, so a row's shingles don't depend on which rows are processed with it.
"""

import re
import zlib
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import chain, islice

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raylm.data.duplicates.texts import RowText

SAMPLE_ROWS = 1000
"""Number of rows sampled from each dataset to detect shared text."""
_UNSPACED = "\u0e00-\u0fff\u1000-\u109f\u1780-\u17ff\u3040-\u30ff\u3400-\u9fff\uf900-\ufaff\U00020000-\U0003ffff"
"""Scripts without spaces between words: Thai, Lao, Tibetan, Burmese, Khmer, Japanese and Chinese."""
_WORD = re.compile(rf"""[^\W{_UNSPACED}]+|[^\s.,;:!?"'‘’“”。，、；：！？\ud800-\udfff]""")
"""Letters and digits, or any other character that is not the punctuation of a sentence."""
_UNIVERSAL = 0.9
_FREQUENT = 0.1
"""Fractions of the prompts of a dataset. See SharedText."""
_MIN_MATCHING_ROWS = 5
_MIN_INSTRUCTION_WORDS = 20
"""A shorter instruction does not make two prompts similar that have `_MIN_OWN_WORDS` other words."""
_MIN_OWN_WORDS = 5
"""A prompt with fewer words next to a frequent text is a copy of this text, such as one with another order number."""
_TEMPLATE_WORDS = 2 / 3
"""A prompt fills in a template if more than this fraction of its words are in `SharedText.recurring` shingles."""
_FACTOR = np.uint64(0x9E3779B97F4A7C15)


@dataclass(frozen=True, slots=True)
class SharedText:
    """Text shared by many rows in a dataset.

    Attributes:
        universal: uint64, shingles of nearly all different prompts. Their words are never compared.
        frequent: uint64, shingles of more than a tenth of them. Their words are not compared if they are a long
            instruction with an input.
        recurring: uint64, shingles of at least five different training prompts. Templates are made of these.
        fixed_prompts: (prompt, images) of more than a tenth of the rows, such as "Write a poem". These rows are
            compared by their completions, as `data.eval_ratio` splits them, or by their system prompt if that has their
            input.
        fixed_systems: The system prompts that several rows have.
    """

    universal: np.ndarray
    frequent: np.ndarray
    recurring: np.ndarray
    fixed_prompts: frozenset[tuple[str, str]]
    fixed_systems: frozenset[str]

    def is_fixed(self, text: RowText) -> bool:
        """Returns whether another text of a row is compared in place of its prompt."""
        has_other_text = bool(text.completion or text.system)
        return has_other_text and (not text.prompt or (text.prompt, text.images) in self.fixed_prompts)

    def select_text(self, text: RowText) -> str:
        """Returns the text whose words are compared."""
        if not self.is_fixed(text):
            return text.prompt
        return text.system if text.system and text.system not in self.fixed_systems else text.completion


@dataclass(frozen=True, slots=True)
class RowHashes:
    """The hashed words or shingles of several rows.

    Attributes:
        values: All rows' uint64 hashes, concatenated.
        counts: (rows,) int64, the number of hashes in each row.
    """

    values: np.ndarray
    counts: np.ndarray

    @property
    def rows(self) -> np.ndarray:
        """The row that each value belongs to."""
        return np.repeat(np.arange(len(self.counts)), self.counts)

    def count(self, is_selected: np.ndarray) -> np.ndarray:
        """Counts the selected values in each row, given a boolean mask over `values`."""
        return np.bincount(self.rows[is_selected], minlength=len(self.counts))


def find_shared_text(datasets: Iterable[Sequence[RowText]], tasks: Iterable[Sequence[RowText]] = ()) -> SharedText:
    """Returns the text shared by many rows of any one dataset, plus the tasks' templates.

    Args:
        datasets: The training rows of each, or a sample of them. Evaluation rows must not be among them: several copies
            of one training row would look like an instruction, and none would be found.
        tasks: The questions of each. Only text that nearly all of them have counts.
    """
    universal = [_find_shingles(_sample(questions), _UNIVERSAL) for questions in tasks]
    frequent = list(universal)
    recurring = []
    fixed_prompts: set[tuple[str, str]] = set()
    fixed_systems: set[str] = set()
    for sample in (_sample(texts) for texts in datasets if texts):
        prompts = Counter((text.prompt, text.images) for text in sample)
        fixed_prompts.update(key for key, count in prompts.items() if count >= _find_min_rows(_FREQUENT, len(sample)))
        systems = Counter(text.system for text in sample)
        fixed_systems.update(system for system, count in systems.items() if count >= _MIN_MATCHING_ROWS)
        universal.append(_find_shingles(sample, _UNIVERSAL))
        frequent.append(_find_shingles(sample, _FREQUENT))
        recurring.append(_find_shingles(sample, 0))
    empty = np.zeros(0, np.uint64)
    return SharedText(
        np.concatenate([empty, *universal]),
        np.concatenate([empty, *frequent]),
        np.concatenate([empty, *recurring]),
        frozenset(fixed_prompts),
        frozenset(fixed_systems),
    )


def read_words(texts: Sequence[RowText], shared: SharedText) -> RowHashes:
    """Returns all words of each row's compared text, including the shared ones."""
    return _hash_words([shared.select_text(text) for text in texts])


def compute_shingles(texts: Sequence[RowText], words: RowHashes, shared: SharedText) -> RowHashes:
    """Returns the shingles of each row's compared words, at least two per row. `words` is from `read_words`."""
    is_compared = _find_compared_words(words, shared)
    shingles = _build_shingles(RowHashes(words.values[is_compared], words.count(is_compared)))
    # Rows with other images, or with another fixed prompt, get other shingles.
    contexts = [text.images + (text.prompt if shared.is_fixed(text) else "") for text in texts]
    salts = np.array([zlib.crc32(context.encode(errors="replace")) for context in contexts], np.uint64)
    return RowHashes(shingles.values ^ np.repeat(salts * _FACTOR, shingles.counts), shingles.counts)


def compute_digests(texts: Sequence[RowText], words: RowHashes, shared: SharedText) -> np.ndarray:
    """Returns (rows, 2) uint32: hashes of each row's `words` and of its completion's words.

    A completion only counts if the prompt fills in a template. All other rows have their first hash twice.
    """
    num_recurring = words.count(_find_words_of(words, shared.recurring))
    has_template = num_recurring > _TEMPLATE_WORDS * words.counts
    rows = [row for row, text in enumerate(texts) if has_template[row] and text.completion]
    prompts = _digest_words(words)
    completions = prompts.copy()
    completions[rows] = _digest_words(_hash_words([texts[row].completion for row in rows]))
    return np.column_stack([prompts, completions])


def remove_shared_start(text: RowText, shared: SharedText) -> str:
    """Returns the compared text of a row. A long instruction at its start is replaced by `…`."""
    compared = shared.select_text(text)
    first_word = int(np.argmax(np.append(_find_compared_words(_hash_words([compared]), shared), True)))
    match = next(islice(_WORD.finditer(compared), first_word, None), None)
    if match is None or first_word < _MIN_OWN_WORDS:
        return compared
    return f"…{compared[match.start() :]}"


def find_frequent(counts: np.ndarray, num_rows: int) -> np.ndarray:
    """Returns a bool for each count: whether it's more than a tenth of the rows."""
    return counts >= _find_min_rows(_FREQUENT, num_rows)


def draw_sample(total: int, count: int) -> list[int]:
    """Returns up to `count` ascending indices below `total`. The sample is reproducible, but random because a dataset
    may alternate between kinds of rows."""
    return sorted(np.random.default_rng(0).choice(total, min(total, count), replace=False).tolist())


def _sample(texts: Sequence[RowText]) -> list[RowText]:
    return [texts[index] for index in draw_sample(len(texts), SAMPLE_ROWS)]


def _find_shingles(sample: Sequence[RowText], fraction: float) -> np.ndarray:
    """Returns the shingles that more than a fraction of the different prompts have."""
    prompts = list({text.prompt for text in sample})
    shingles = _build_shingles(_hash_words(prompts))
    by_row = map(np.unique, np.split(shingles.values, np.cumsum(shingles.counts)))
    values, counts = np.unique(np.concatenate(list(by_row)), return_counts=True)
    return np.asarray(values[counts >= _find_min_rows(fraction, len(prompts))])


def _find_min_rows(fraction: float, num_rows: int) -> int:
    return max(_MIN_MATCHING_ROWS, int(fraction * num_rows) + 1)


def _hash_words(texts: Sequence[str]) -> RowHashes:
    from rensa import RMinHash

    hashes = RMinHash.hash_token_sets([_WORD.findall(text.lower()) for text in texts])
    return RowHashes(np.fromiter(chain.from_iterable(hashes), np.uint64), np.array(list(map(len, hashes)), np.int64))


def _build_shingles(words: RowHashes) -> RowHashes:
    """Returns the shingles of words. Two empty words separate the rows, so each word is in three shingles, even at the
    ends of a text, and a row has two more shingles than words."""
    padded = np.zeros(len(words.values) + 2 * len(words.counts) + 2, np.uint64)
    padded[_locate_first_shingles(words) + 2] = words.values
    values = np.zeros(len(padded) - 2, np.uint64)
    for offset in range(3):
        values = (values ^ padded[offset : offset + len(values)]) * _FACTOR
        values ^= values >> np.uint64(32)
    return RowHashes(values, words.counts + 2)


def _digest_words(words: RowHashes) -> np.ndarray:
    """Returns a uint32 hash of each row's words."""
    shingles = _build_shingles(words)
    starts = np.cumsum(shingles.counts) - shingles.counts
    return np.add.reduceat(shingles.values, starts).astype(np.uint32)


def _locate_first_shingles(words: RowHashes) -> np.ndarray:
    """Returns the index of the first of the three shingles of each word."""
    return np.arange(len(words.values)) + 2 * words.rows


def _find_compared_words(words: RowHashes, shared: SharedText) -> np.ndarray:
    """Returns a bool for each word. A row that has only shared words keeps all of them."""
    is_frequent = _find_words_of(words, shared.frequent)
    num_frequent = words.count(is_frequent)
    has_instruction = (num_frequent >= _MIN_INSTRUCTION_WORDS) & (words.counts - num_frequent >= _MIN_OWN_WORDS)
    is_compared = ~np.where(has_instruction[words.rows], is_frequent, _find_words_of(words, shared.universal))
    return is_compared | (words.count(is_compared) == 0)[words.rows]


def _find_words_of(words: RowHashes, selected_shingles: np.ndarray) -> np.ndarray:
    """Returns a bool for each word: whether it's part of one of these shingles."""
    shingles = pa.array(_build_shingles(words).values)
    is_selected = pc.is_in(shingles, pa.array(selected_shingles)).to_numpy(zero_copy_only=False)
    first = _locate_first_shingles(words)
    return np.asarray(is_selected[first] | is_selected[first + 1] | is_selected[first + 2])
