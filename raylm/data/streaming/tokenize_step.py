"""Training's formats, chat templates and loss masks as a step in the user's own Ray Data pipeline."""

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raylm.cluster.ray_internals import copy_with_own_context
from raylm.config.objective import SUPERVISED
from raylm.data.dataset import FileDataset
from raylm.data.detection.resolve import NUM_FIRST_ROWS
from raylm.data.detection.typed_values import warn_about_typed_values
from raylm.data.files.readers import RawRow
from raylm.data.files.table_rows import KeyPath
from raylm.data.formats.renaming import Columns
from raylm.data.problems import DropReason, RowProblem
from raylm.data.schema import IGNORE_INDEX
from raylm.data.snapshots.object_rows import encode_object
from raylm.data.snapshots.objects import DataObject
from raylm.data.stages import load_shared
from raylm.data.streaming.pipeline import tokenizing_in_task
from raylm.data.tokenization.raw_tables import BATCH_ROWS, MAX_SEARCHED_CHARS, build_raw_table
from raylm.data.tokenization.report import SAMPLING_TOLERANCE, DataReport, make_table
from raylm.errors import DataError
from raylm.utils.formatting import format_count, shorten_text

if TYPE_CHECKING:
    import ray.data

logger = logging.getLogger(__name__)

_WHERE = "dataset"
_SHOWN_CHARS = 500
_WRONG_KIND = "is a preference row, but raylm.tokenize only handles SFT. Use raylm.train for other objectives."


@contextmanager
def save_first_rows(rows: DataObject) -> Iterator[tuple[str, dict[KeyPath, str]]]:
    """Yields a temporary file with the first rows, so that columns are detected just as they are for training,
    and their values that weren't text (see `encode_object`).

    Raises:
        DataError: There are no rows, or one has no JSON form. The block's errors about the file name the dataset.
    """
    typed: dict[KeyPath, str] = {}
    texts = list(_read_texts(rows, rows.value.limit(NUM_FIRST_ROWS), typed))
    if not texts:
        raise DataError(_WHERE, "has no rows.", "Check its filters.")
    with TemporaryDirectory(prefix="raylm-rows-") as folder:
        file = Path(folder, "first-rows.jsonl").resolve()
        file.write_text("\n".join(texts), encoding="utf-8")
        try:
            yield str(file), typed
        except DataError as error:
            if file.name not in error.where:
                raise
            raise DataError(_WHERE, error.problem, error.remedy) from None


def search_rows(rows: DataObject) -> Iterator[tuple[int, RawRow]]:
    """Yields as many rows as training searches for reasoning. The pipeline only runs if they're asked for."""
    num_chars = 0
    for index, text in enumerate(_read_texts(rows, rows.value)):
        yield 0, RawRow(index, 0, text)
        num_chars += len(text)
        if num_chars > MAX_SEARCHED_CHARS:
            return


def add_tokenize_step(rows: DataObject, first_rows: FileDataset, typed: dict[KeyPath, str]) -> "ray.data.Dataset":
    """Checks the first rows, and returns the lazy Dataset of `input_ids` and `labels`.

    Args:
        first_rows: The file from `save_first_rows`, with the settings and the tokenizer.
        typed: Also from `save_first_rows`.

    Raises:
        DataError: One of the first rows can't be used and mustn't be skipped, or too many can't be used.
    """
    import ray

    _check_first_rows(first_rows)
    warn_about_typed_values(_WHERE, typed, first_rows.files[0], first_rows.config.role_map)
    shared = ray.put(first_rows)
    columns = rows.columns
    working_dir = os.getcwd()

    def tokenize(block: object) -> Iterator[pa.Table]:  # an Arrow table or a data frame
        dataset: FileDataset = load_shared(shared)
        texts = _encode_block(block, columns, working_dir, dataset.config.plain_values)
        while batch := list(islice(texts, BATCH_ROWS)):
            raw_rows = [RawRow(index, 0, text) for index, text in enumerate(batch)]
            with tokenizing_in_task():
                tokens = _reject_other_kinds(dataset.tokenize(build_raw_table(0, raw_rows)))
            _check_rows(dataset, tokens, batch, is_partial=True).warn_about_omitted(_WHERE)
            yield _make_labels(_drop_bad_rows(tokens, batch))

    # Blocks stay in their format: converting them to NumPy or pandas would change integers with nulls to floats.
    return rows.value.map_batches(tokenize, batch_size=None, batch_format=None)


def _check_first_rows(dataset: FileDataset) -> None:
    raw_rows = list(dataset.read_raw_rows(0))
    texts = [raw.text or "" for raw in raw_rows]
    tokens = _reject_other_kinds(dataset.tokenize(build_raw_table(0, raw_rows)))
    if _find_bad_rows(tokens).all():
        raise _describe_bad_row(tokens, texts)
    _check_rows(dataset, tokens, texts, is_partial=len(texts) == NUM_FIRST_ROWS)


def _check_rows(dataset: FileDataset, tokens: pa.Table, texts: list[str], *, is_partial: bool) -> DataReport:
    """Applies `on_bad_row` and `max_bad_ratio`. Tasks share no counts, so each batch is judged as a sample."""
    _, report = make_table([tokens], dataset.files, dataset.sources)
    if bad_rows := tokens.filter(_find_bad_rows(tokens)):
        if dataset.config.on_bad_row != "quarantine":
            raise _describe_bad_row(bad_rows, texts, 'To skip such rows, pass on_bad_row="quarantine".')
        remedy = f"To skip these rows, raise max_bad_ratio. The first: {_describe_bad_row(bad_rows, texts)}"
        tolerance = SAMPLING_TOLERANCE if is_partial else 0
        max_ratio = dataset.config.max_bad_ratio
        report.check_bad_ratio(_WHERE, max_ratio, is_partial=is_partial, remedy=remedy, tolerance=tolerance)
    return replace(report, misfits=())  # these rows have no positions


def _read_texts(
    rows: DataObject, dataset: "ray.data.Dataset", typed: dict[KeyPath, str] | None = None
) -> Iterator[str]:
    ordered = copy_with_own_context(dataset)
    ordered.context.execution_options.preserve_order = True
    for block in ordered.iter_batches(batch_size=None, batch_format=None):
        yield from _encode_block(block, rows.columns, os.getcwd(), rows.plain, typed)


def _encode_block(
    block: object, columns: Columns, working_dir: str, plain: bool, typed: dict[KeyPath, str] | None = None
) -> Iterator[str]:
    try:
        yield from encode_object(block, columns, working_dir, typed, plain=plain)
    except RowProblem as problem:
        raise DataError(_WHERE, f"a row {problem.problem}", problem.remedy) from None


def _reject_other_kinds(tokens: pa.Table) -> pa.Table:
    """Returns TOKENS_SCHEMA sequences in which the rows that aren't for SFT are malformed."""
    is_other = (np.asarray(tokens["reason"]) == "") & (np.asarray(tokens["kind"]) != SUPERVISED)
    for name, text in (("reason", DropReason.MALFORMED.value), ("problem", _WRONG_KIND)):
        tokens = tokens.set_column(tokens.column_names.index(name), name, pc.if_else(is_other, text, tokens[name]))
    return tokens


def _find_bad_rows(tokens: pa.Table) -> np.ndarray:
    """Returns (sequences,) bool: whether each one is rejected. As in training, a blank row doesn't count."""
    return ~np.isin(np.asarray(tokens["reason"]), ("", DropReason.BLANK))


def _drop_bad_rows(tokens: pa.Table, texts: list[str]) -> pa.Table:
    if bad_rows := tokens.filter(_find_bad_rows(tokens)):
        error = _describe_bad_row(bad_rows, texts)
        logger.warning("skipping %s of %d. The first: %s", format_count(len(bad_rows), "row"), len(texts), error)
    return tokens.filter(np.asarray(tokens["reason"]) == "")


def _describe_bad_row(bad_rows: pa.Table, texts: list[str], remedy: str = "") -> DataError:
    """Returns the error for the first bad row. Ray Data's rows have no numbers, so it shows the row's text."""
    text = texts[bad_rows["index"][0].as_py()]
    shown = shorten_text(text, _SHOWN_CHARS)
    return DataError(f"row {shown}", bad_rows["problem"][0].as_py(), remedy)


def _make_labels(tokens: pa.Table) -> pa.Table:
    """Returns `input_ids` and `labels` in Transformers' form: int64, unshifted, and -100 where there's no loss."""
    input_ids = tokens["input_ids"].cast(pa.large_list(pa.int64())).combine_chunks()
    labels = pc.if_else(tokens["loss_mask"].combine_chunks().flatten(), input_ids.flatten(), IGNORE_INDEX)
    return pa.table({"input_ids": input_ids, "labels": pa.LargeListArray.from_arrays(input_ids.offsets, labels)})
