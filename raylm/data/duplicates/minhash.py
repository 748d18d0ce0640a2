"""Estimates the Jaccard similarity of rows with MinHash, and finds similar rows with locality-sensitive hashing.

rensa computes the signatures. Only one byte of each value is kept (b-bit MinHash, arXiv:0910.3349), so a row needs 128
bytes. The search sorts these bytes. rensa's own index needs full signatures, and returns all rows of a bucket, which
takes quadratic time for many copies of a row.

Rows that fill in one template are similar whatever their values, so they must also have the same prompt or the same
completion. A signature starts with a digest of each. These are searched first, since a template crowds other buckets.
"""

from collections.abc import Sequence

import numpy as np

from raylm.data.duplicates.texts import RowText
from raylm.data.duplicates.words import SharedText, compute_digests, compute_shingles, read_words

MIN_SIMILARITY = 0.6
"""The Jaccard similarity of shingles at which two rows count as near duplicates: about one word in ten differs. The
estimate has a standard deviation of 0.04."""
_DIGEST_BYTES = 8
_MINHASH_BYTES = 128
SIGNATURE_BYTES = _DIGEST_BYTES + _MINHASH_BYTES
NO_MATCH = -1
_MAX_CANDIDATES = 4
"""Number of rows of a bucket with which a row is compared. A similar row is in several of its 32 buckets."""
_CHUNK_ROWS = 2**14
"""Number of pairs that are compared at once."""
_INDEX_BITS = np.uint64(32)


def compute_signatures(texts: Sequence[RowText], shared: SharedText) -> np.ndarray:
    """Returns (rows, SIGNATURE_BYTES) uint8: each row's two digests (`compute_digests`), then its MinHash values."""
    from rensa import RMinHash

    words = read_words(texts, shared)
    shingles = compute_shingles(texts, words, shared)
    offsets = np.cumulative_sum(shingles.counts, include_initial=True).astype(np.uint64)
    matrix = RMinHash.digest_matrix_from_flat_token_hashes(shingles.values, offsets, _MINHASH_BYTES, 0)
    values = np.array(matrix.to_rows(), np.uint32).reshape(len(texts), _MINHASH_BYTES)
    mixed = values * np.uint32(0x9E3779B1)  # an odd factor mixes all bits into the high ones
    return np.hstack([compute_digests(texts, words, shared).view(np.uint8), (mixed >> 24).astype(np.uint8)])


def estimate_similarity(signatures: np.ndarray, originals: np.ndarray) -> np.ndarray:
    """Returns (rows,) float64, the estimated Jaccard similarity of each row and the original at the same index."""
    is_equal = signatures[:, _DIGEST_BYTES:] == originals[:, _DIGEST_BYTES:]
    return np.asarray(np.count_nonzero(is_equal, axis=1) / _MINHASH_BYTES)


def find_matches(signatures: np.ndarray, originals: np.ndarray | None = None) -> np.ndarray:
    """Returns (rows,) int64: for each row the index of an original that it nearly repeats, or NO_MATCH.

    Rows are compared if any of their four-byte bands match, which catches 99% of pairs at MIN_SIMILARITY.

    Args:
        signatures: From `compute_signatures`.
        originals: The signatures to compare them with. Without originals, each row is compared with the rows before it.
    """
    is_within = originals is None
    if originals is None:
        originals = signatures
    matches = np.full(len(signatures), NO_MATCH)
    for band, original_band in zip(signatures.view(np.uint32).T, originals.view(np.uint32).T, strict=True):
        original_keys, original_rows = _sort_band(original_band)
        keys, rows = (original_keys, original_rows) if is_within else _sort_band(band)
        starts = np.searchsorted(original_keys, keys)
        stops = np.arange(len(rows)) if is_within else np.searchsorted(original_keys, keys, side="right")
        for offset in range(_MAX_CANDIDATES):
            is_open = starts + offset < stops
            is_open[is_open] = matches[rows[is_open]] == NO_MATCH
            rows, starts, stops = (values[is_open] for values in (rows, starts, stops))
            for first in range(0, len(rows), _CHUNK_ROWS):
                chunk = rows[first : first + _CHUNK_ROWS]
                candidates = original_rows[starts[first : first + _CHUNK_ROWS] + offset]
                matches[chunk] = np.where(_is_near(signatures[chunk], originals[candidates]), candidates, NO_MATCH)
    return matches


def find_first_bands(signatures: np.ndarray, originals: np.ndarray) -> np.ndarray:
    """Returns the first band that each row shares with its original. `find_matches` prefers the lowest."""
    return np.asarray(np.argmax(signatures.view(np.uint32) == originals.view(np.uint32), axis=1))


def _is_near(signatures: np.ndarray, originals: np.ndarray) -> np.ndarray:
    """Returns (rows,) bool: whether each row nearly repeats the original at the same index."""
    prompts, completions = signatures.view(np.uint32).T[:2]
    original_prompts, original_completions = originals.view(np.uint32).T[:2]
    have_templates = (completions != prompts) & (original_completions != original_prompts)
    have_other_values = have_templates & (prompts != original_prompts) & (completions != original_completions)
    return np.asarray((estimate_similarity(signatures, originals) >= MIN_SIMILARITY) & ~have_other_values)


def _sort_band(band: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Returns the sorted values of a band, and their rows. This is many times faster than a stable `argsort`."""
    packed = np.sort((band.astype(np.uint64) << _INDEX_BITS) | np.arange(len(band), dtype=np.uint64))
    return packed >> _INDEX_BITS, packed.astype(np.uint32).astype(np.int64)
