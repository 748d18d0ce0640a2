"""Fits `data.max_seq_len=auto` to long rows. The result depends only on the rows, the tokenizer and the context.

A token is at least one byte, so a row's size shows whether it can be too long. Short data isn't tokenized here at all,
and of long data only the largest rows are. That can miss some, such as rows whose tokens come from images, so a run
also checks its real counts (`DataReport.check_long_rows`).
"""

import heapq
import math
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace

from raylm.config.objective import LABELED
from raylm.data.dataset import FileDataset
from raylm.data.detection.rows import parse_raw_row
from raylm.data.files.readers import RawRow
from raylm.data.formats.transcripts import parse_transcript
from raylm.data.problems import OMITTED_TURNS
from raylm.data.tokenization.report import MAX_OUTLIER_RATIO

_OUTLIER_FACTOR = 2
"""An outlier is more than this many times as long as the usual rows."""
_ROUNDING_TOKENS = 1024
_TEMPLATE_TOKENS = 512
"""Room for what a chat template adds to a row, such as its own system prompt."""
_BATCH_ROWS = 16
_MAX_MEASURED_ROWS = 1024


def fit_length(dataset: FileDataset, *, at_least: int, context: int, skips_outliers: bool) -> int:
    """Returns a limit from `at_least` to `context` that fits each of the dataset's sources.

    Args:
        skips_outliers: Whether a few rows that are far longer than the rest may exceed it.
    """
    limit = at_least
    truncation = "split" if dataset.config.truncation == "split" else "drop"
    for source in sorted({file.source for file in dataset.files}) if at_least < context else ():
        files = tuple(replace(file, source=0) for file in dataset.files if file.source == source)
        one = dataset.copy_with(files=files)
        rows, num_rows = _find_largest_rows(one, at_least)
        num_outliers = 0
        if skips_outliers:  # half of what a run accepts, because sizes only roughly predict tokens
            num_outliers = min(max(1, int(num_rows * MAX_OUTLIER_RATIO / 2)), _MAX_MEASURED_ROWS // 2)
        sizes = [_count_bytes(row.text) + _TEMPLATE_TOKENS for _, row in rows[num_outliers:]]
        likely_ceiling = min(context, _OUTLIER_FACTOR * max([at_least, *sizes])) if skips_outliers else context
        for max_seq_len in (likely_ceiling, context):  # an outlier is tokenized only far enough to recognize it
            capped = one.with_settings(max_seq_len=max_seq_len, truncation=truncation)
            lengths = _measure_largest_rows(capped, rows, at_least, num_wanted=num_outliers + 2 * _BATCH_ROWS)
            usual = max([at_least, *lengths[num_outliers:]])
            ceiling = min(context, _OUTLIER_FACTOR * usual) if skips_outliers else context
            if ceiling <= max_seq_len:
                break
        longest = max((length for length in lengths if length <= ceiling), default=0)
        if usual > context and len(lengths) > 2 * _BATCH_ROWS:  # rows that weren't measured may just fit
            longest = context
        if longest > limit:
            limit = min(context, _ROUNDING_TOKENS * math.ceil(longest / _ROUNDING_TOKENS))
    return limit


def _find_largest_rows(dataset: FileDataset, limit: int) -> tuple[list[tuple[int, RawRow]], int]:
    """Returns the (file, row) pairs that may exceed `limit`, largest first, and how many rows were searched."""
    min_bytes = limit - _TEMPLATE_TOKENS - _count_bytes(dataset.config.system)
    num_rows = 0

    def search() -> Iterator[tuple[int, RawRow]]:
        nonlocal num_rows
        for file, row in dataset.read_searched_rows():
            num_rows += 1
            if _count_bytes(row.text) > min_bytes and not _is_plain_text(dataset, file, row):
                yield file, row

    largest = heapq.nlargest(_MAX_MEASURED_ROWS, search(), lambda pair: _count_bytes(pair[1].text))
    return largest, num_rows


def _measure_largest_rows(
    dataset: FileDataset, rows: Sequence[tuple[int, RawRow]], limit: int, *, num_wanted: int
) -> list[int]:
    """Returns each row's longest sequence in descending order. Stops early once the rows are within `limit`."""
    lengths: list[int] = []
    for start in range(0, min(len(rows), num_wanted), _BATCH_ROWS):
        table = dataset.tokenize(rows[start : start + _BATCH_ROWS])
        by_row: dict[tuple[int, int], int] = {}
        for sequence in table.select(["file", "index", "kind", "length", "first", "omitted"]).to_pylist():
            key = (sequence["file"], sequence["index"])
            # A labeled completion is stored with another row's, which is left out if it's too long.
            last = 0 if sequence["kind"] == LABELED and sequence["first"] else sequence["length"] - sequence["first"]
            if OMITTED_TURNS in (sequence["omitted"] or ()):
                last = sys.maxsize
            by_row[key] = max(by_row.get(key, 0), sequence["first"], last)
        lengths += by_row.values()
        if max(by_row.values()) <= limit:
            break
    return sorted(lengths, reverse=True)


def _is_plain_text(dataset: FileDataset, file: int, raw: RawRow) -> bool:
    """Returns whether a row is split into chunks, however long it is."""
    row = parse_raw_row(raw, dataset.files[file], dataset.config.role_map).row
    return row is not None and row.kind == "text" and not parse_transcript(row.text)


def _count_bytes(text: str | None) -> int:
    if not text:
        return 0
    return len(text) if text.isascii() else len(text.encode(errors="surrogatepass"))
