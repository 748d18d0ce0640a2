"""Finds near duplicates within the training data, and between it and evaluation rows or task questions.

A search for evaluation rows sends their signatures to each piece of the training data and gets only the matches back,
so its memory doesn't grow with that data. A search within the training data needs all its signatures at once.
"""

import tempfile
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from pathlib import Path

import numpy as np

from raylm.cluster.connection import connect_when_needed
from raylm.data.dataset import FileDataset
from raylm.data.duplicates.datasets import DatasetTexts, SignedRows
from raylm.data.duplicates.minhash import NO_MATCH, compute_signatures, find_first_bands, find_matches
from raylm.data.duplicates.texts import ComparedRow
from raylm.data.duplicates.words import RowHashes, find_frequent, find_shared_text, remove_shared_start
from raylm.data.files.readers import RawRow
from raylm.data.streaming.index import PieceSource
from raylm.data.tokenization.raw_tables import BATCH_ROWS
from raylm.errors import RaylmError
from raylm.utils.formatting import format_count, shorten_text

_NUM_EXAMPLES = 3
_EXAMPLE_CHARS = 100


@dataclass(frozen=True, slots=True)
class DuplicateExample:
    """A near duplicate and its original, each with its position and the start of the compared text."""

    where: str
    text: str
    original_where: str
    original_text: str

    def format_lines(self) -> list[str]:
        """Returns two indented lines for a terminal."""
        return [f"  {self.where}: {self.text}", f"    repeats {self.original_where}: {self.original_text}"]


@dataclass(frozen=True, slots=True)
class NearDuplicates:
    """The rows that nearly repeat a training row.

    Attributes:
        num_rows: Number of rows that were checked.
        ids: The near duplicates' ids, ascending.
        problem: Why the rows were not checked. Empty if they were.
        exact_ids: Ids of the evaluation rows that equal a training row, including its completion, or share a block
            of plain text with one.
        has_corrections: Whether training rows were made from a model's mistakes on these rows, or some of these rows
            are saved mistakes themselves.
    """

    num_rows: int = 0
    ids: list[int] = field(default_factory=list)
    examples: list[DuplicateExample] = field(default_factory=list)
    problem: str = ""
    exact_ids: list[int] = field(default_factory=list)
    has_corrections: bool = False

    def describe(self, original: str) -> str:
        """See `describe_count`."""
        return describe_count(len(self.ids), self.num_rows, original, self.problem)

    @classmethod
    def from_error(cls, error: RaylmError) -> "NearDuplicates":
        """Returns the result for a search that couldn't run."""
        return cls(problem=f"{error.where}: {error.problem}")


def describe_count(count: int | None, num_rows: int, original: str, problem: str) -> str:
    """Describes how many rows nearly repeat `original` (such as "a training row"), or why they weren't checked."""
    if problem:
        return f"not checked for near duplicates of {original}: {problem}"
    verb = "repeats" if count == 1 else "repeat"
    return f"{count:,} of {format_count(num_rows, 'row')} nearly {verb} {original}"


@dataclass(frozen=True, slots=True)
class _Overlap:
    """What some training rows have in common with the rows that are searched for.

    Attributes:
        originals: Index of a searched row -> the first band that it shares with its original, and that row's key.
        digests: The searched digests, once for each time that they occur.
    """

    num_rows: int
    originals: dict[int, tuple[int, int]]
    digests: list[int]


class DuplicateSearch:
    """Compares rows with the training rows. Methods raise DataError if a file has changed."""

    def __init__(self, texts: DatasetTexts, tasks: Iterable[Sequence[ComparedRow]] = ()) -> None:
        """Reads a sample of the rows.

        Args:
            tasks: The questions of the tasks that will be searched for. The text of their templates is not compared.

        Raises:
            DataError: The data can't be read or used.
            ClusterError: The cluster is unreachable or lacks resources.
        """
        samples = texts.read_samples()
        self._texts = texts
        self._kinds = {text.is_tokens for sample in samples for text in sample}
        self._shared = find_shared_text(samples, ([row.text for row in rows] for rows in tasks))

    def sign(self) -> SignedRows:
        """Returns the signatures of all training rows."""
        return self._texts.sign(self._shared)

    def find_within(self, signed: SignedRows) -> NearDuplicates:
        """Returns the rows that nearly repeat an earlier row. Their ids are their keys (datasets.py)."""
        matches = find_matches(signed.signatures)
        duplicates = np.flatnonzero(matches != NO_MATCH)
        shown = _choose_examples(matches)
        examples = self._build_examples(self._texts.read_rows(signed.keys[shown]), signed.keys[matches[shown]])
        return NearDuplicates(len(matches), signed.keys[duplicates].tolist(), examples)

    def find(
        self, tasks: Mapping[str, Sequence[ComparedRow]], signed: SignedRows | None = None
    ) -> dict[str, NearDuplicates]:
        """Returns each task's rows that nearly repeat a row in `signed`, or by default any training row."""
        rows = list(chain.from_iterable(tasks.values()))
        batches = (rows[start : start + BATCH_ROWS] for start in range(0, len(rows), BATCH_ROWS))
        signatures = [compute_signatures([row.text for row in batch], self._shared) for batch in batches]
        by_row = [row.text.digests for row in rows]
        digests = RowHashes(np.fromiter(chain.from_iterable(by_row), np.uint64), np.fromiter(map(len, by_row), int))
        overlaps: Iterable[_Overlap] = ()
        if rows:
            compare = partial(_find_overlap, np.concatenate(signatures), digests.values)
            overlaps = [compare(signed)] if signed else self._texts.summarize_pieces(self._shared, compare)
        ends = np.cumsum([len(rows) for rows in tasks.values()], dtype=int)
        originals, is_exact = (np.split(values, ends) for values in _merge_overlaps(overlaps, digests))
        return dict(zip(tasks, map(self._describe, tasks.values(), originals, is_exact), strict=True))

    def _describe(self, rows: Sequence[ComparedRow], originals: np.ndarray, is_exact: np.ndarray) -> NearDuplicates:
        if not rows or not self._kinds:
            return NearDuplicates(problem="there are no rows to compare.")
        if not {row.text.is_tokens for row in rows} <= self._kinds:
            return NearDuplicates(problem="rows of token ids cannot be compared with rows of text.")
        shown = _choose_examples(originals)
        examples = self._build_examples([rows[index] for index in shown], originals[shown])
        ids = np.array([row.id for row in rows])
        is_near = is_exact | (originals != NO_MATCH)
        return NearDuplicates(len(rows), ids[is_near].tolist(), examples, exact_ids=ids[is_exact].tolist())

    def _build_examples(self, rows: Sequence[ComparedRow], original_keys: np.ndarray) -> list[DuplicateExample]:
        by_key = {row.id: row for row in self._texts.read_rows(original_keys)}
        originals = [by_key[key] for key in original_keys.tolist()]
        return [
            DuplicateExample(row.where, self._shorten(row), original.where, self._shorten(original))
            for row, original in zip(rows, originals, strict=True)
        ]

    def _shorten(self, row: ComparedRow) -> str:
        line = " ".join(remove_shared_start(row.text, self._shared).split())
        line = shorten_text(line, _EXAMPLE_CHARS)
        return "".join(character if character.isprintable() else "\ufffd" for character in line)


@contextmanager
def open_texts(
    dataset: FileDataset, *, address: str | None = None, kept: Mapping[int, Sequence[RawRow]] | None = None
) -> Iterator[DatasetTexts]:
    """Yields the rows that training would read.

    Args:
        address: The Ray cluster, used only for large datasets.
        kept: See `PieceSource.list_pieces`.

    Raises:
        DataError: The data can't be read or used.
        ClusterError: The cluster is unreachable or lacks resources.
    """
    with (
        tempfile.TemporaryDirectory(prefix="raylm-rows-") as scratch,
        connect_when_needed(address),
    ):
        source = PieceSource.open(dataset, Path(scratch))
        yield DatasetTexts(source, source.list_pieces(kept=kept))


def _find_overlap(signatures: np.ndarray, digests: np.ndarray, signed: SignedRows) -> _Overlap:
    matches = find_matches(signatures, signed.signatures)
    rows = np.flatnonzero(matches != NO_MATCH)
    bands = find_first_bands(signatures[rows], signed.signatures[matches[rows]])
    originals = zip(bands.tolist(), signed.keys[matches[rows]].tolist(), strict=True)
    found = signed.digests[np.isin(signed.digests, digests)]
    return _Overlap(len(signed.keys), dict(zip(rows.tolist(), originals, strict=True)), found.tolist())


def _merge_overlaps(overlaps: Iterable[_Overlap], digests: RowHashes) -> tuple[np.ndarray, np.ndarray]:
    """Returns two arrays of (rows,): the key of each searched row's original or NO_MATCH, and whether all of the row
    was trained on, or any block that isn't boilerplate like a license."""
    num_trained = 0
    originals: dict[int, tuple[int, int]] = {}
    occurrences = Counter[int]()
    for overlap in overlaps:
        num_trained += overlap.num_rows
        occurrences.update(overlap.digests)
        for row, original in overlap.originals.items():
            originals[row] = min(original, originals.get(row, original))
    keys = np.full(len(digests.counts), NO_MATCH)
    keys[list(originals)] = [key for _, key in originals.values()]
    counts = np.array([occurrences[digest] for digest in digests.values.tolist()])
    is_own = (counts > 0) & ~find_frequent(counts, num_trained)
    return keys, (digests.count(counts == 0) == 0) | (digests.count(is_own) > 0)


def _choose_examples(matches: np.ndarray) -> np.ndarray:
    """Returns the indices of the first near duplicates that have different originals."""
    originals, first_rows = np.unique(matches, return_index=True)
    return np.sort(first_rows[originals != NO_MATCH])[:_NUM_EXAMPLES]
