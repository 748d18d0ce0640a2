"""Estimates the Jaccard similarity of rows with MinHash, and finds similar rows with locality-sensitive hashing.

rensa computes the signatures. Only one byte of each value is kept (b-bit MinHash, arXiv:0910.3349), so a row needs 128
bytes. The search sorts these bytes. rensa's own index needs full signatures, and returns all rows of a bucket, which
takes quadratic time for many copies of a row.
"""

from collections.abc import Sequence

import numpy as np

from raylm.data.duplicates.texts import RowText
from raylm.data.duplicates.words import SharedText, compute_shingles

MIN_SIMILARITY = 0.6
"""The Jaccard similarity of shingles at which two rows count as near duplicates: about one word in ten differs. The
estimate has a standard deviation of 0.04."""
SIGNATURE_BYTES = 128
NO_MATCH = -1
_MAX_CANDIDATES = 4
"""Number of rows of a bucket with which a row is compared. A similar row is in several of its 32 buckets."""
_CHUNK_ROWS = 2**14
"""Number of pairs that are compared at once."""
_INDEX_BITS = np.uint64(32)


def compute_signatures(texts: Sequence[RowText], shared: SharedText) -> np.ndarray:
    """Returns (rows, SIGNATURE_BYTES) uint8. The fraction of matching bytes estimates two rows' similarity."""
    from rensa import RMinHash

    shingles = compute_shingles(texts, shared)
    offsets = np.cumulative_sum(shingles.counts, include_initial=True).astype(np.uint64)
    matrix = RMinHash.digest_matrix_from_flat_token_hashes(shingles.values, offsets, SIGNATURE_BYTES, 0)
    values = np.array(matrix.to_rows(), np.uint32).reshape(len(texts), SIGNATURE_BYTES)
    return ((values * np.uint32(0x9E3779B1)) >> 24).astype(np.uint8)  # an odd factor mixes all bits into the high ones


def find_matches(signatures: np.ndarray, originals: np.ndarray | None = None) -> np.ndarray:
    """Returns (rows,) int64: for each row the index of an original that it nearly repeats, or NO_MATCH.

    Rows are compared if any of their 32 four-byte bands match, which catches 99% of pairs at MIN_SIMILARITY.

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
                num_equal = np.count_nonzero(signatures[chunk] == originals[candidates], axis=1)
                matches[chunk] = np.where(num_equal >= MIN_SIMILARITY * SIGNATURE_BYTES, candidates, NO_MATCH)
    return matches


def find_first_bands(signatures: np.ndarray, originals: np.ndarray) -> np.ndarray:
    """Returns the first band that each row shares with its original. `find_matches` prefers the lowest."""
    return np.asarray(np.argmax(signatures.view(np.uint32) == originals.view(np.uint32), axis=1))


def _sort_band(band: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Returns the sorted values of a band, and their rows. This is many times faster than a stable `argsort`."""
    packed = np.sort((band.astype(np.uint64) << _INDEX_BITS) | np.arange(len(band), dtype=np.uint64))
    return packed >> _INDEX_BITS, packed.astype(np.uint32).astype(np.int64)
