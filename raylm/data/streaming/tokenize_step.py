"""Training's formats, chat templates and loss masks as a step in the user's own Ray Data pipeline."""

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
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
from raylm.data.detection.rows import check_unused_content
from raylm.data.files.readers import RawRow
from raylm.data.formats.renaming import Columns
from raylm.data.problems import DropReason, RowProblem
from raylm.data.schema import IGNORE_INDEX
from raylm.data.snapshots.object_rows import encode_object
from raylm.data.snapshots.objects import DataObject
from raylm.data.streaming.pipeline import load_shared, tokenizing_in_task
from raylm.data.tokenization.raw_tables import BATCH_ROWS, MAX_SEARCHED_CHARS, build_raw_table
from raylm.data.tokenization.report import make_table
from raylm.errors import DataError
from raylm.utils.formatting import format_count

if TYPE_CHECKING:
    import ray.data

logger = logging.getLogger(__name__)

_WHERE = "dataset"
_SHOWN_CHARS = 500
_WRONG_KIND = "is a preference row, but raylm.tokenize only handles SFT. Use raylm.train for other objectives."


@contextmanager
def save_first_rows(rows: DataObject) -> Iterator[str]:
    """Yields a temporary file with the first rows, so that columns are detected just as they are for training.

    Raises:
        DataError: There are no rows, or one has no JSON form. The block's errors about the file name the dataset.
    """
    texts = list(_read_texts(rows, rows.value.limit(NUM_FIRST_ROWS)))
    if not texts:
        raise DataError(_WHERE, "has no rows.", "Check its filters.")
    with TemporaryDirectory(prefix="raylm-rows-") as folder:
        file = Path(folder, "first-rows.jsonl").resolve()
        file.write_text("\n".join(texts), encoding="utf-8")
        try:
            yield str(file)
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


def add_tokenize_step(rows: DataObject, first_rows: FileDataset) -> "ray.data.Dataset":
    """Checks the first rows, and returns the lazy Dataset of `input_ids` and `labels`.

    Args:
        first_rows: The file from `save_first_rows`, with the settings and the tokenizer.

    Raises:
        DataError: One of the first rows can't be used and mustn't be skipped, or none can be used.
    """
    import ray

    _check_first_rows(first_rows)
    shared = ray.put(first_rows)
    columns = rows.columns
    working_dir = os.getcwd()

    def tokenize(block: object) -> Iterator[pa.Table]:  # an Arrow table or a data frame
        dataset = load_shared(shared)
        texts = _encode_block(block, columns, working_dir)
        while batch := list(islice(texts, BATCH_ROWS)):
            raw_rows = [RawRow(index, 0, text) for index, text in enumerate(batch)]
            with tokenizing_in_task():
                tokens = dataset.tokenize(build_raw_table(0, raw_rows))
            make_table([tokens], dataset.files, dataset.sources)[1].warn_about_omitted(_WHERE)
            yield _make_labels(_drop_bad_rows(tokens, batch, may_skip=dataset.config.on_bad_row == "quarantine"))

    # Blocks stay in their format: converting them to NumPy or pandas would change integers with nulls to floats.
    return rows.value.map_batches(tokenize, batch_size=None, batch_format=None)


def _check_first_rows(dataset: FileDataset) -> None:
    check_unused_content(dataset.files, dataset.config.role_map)
    raw_rows = list(dataset.read_raw_rows(0))
    tokens = dataset.tokenize(build_raw_table(0, raw_rows))
    is_bad = _find_bad_rows(tokens)
    if is_bad.all() or (is_bad.any() and dataset.config.on_bad_row != "quarantine"):
        raise _describe_bad_row(
            tokens.filter(is_bad), [raw.text or "" for raw in raw_rows], suggests_skipping=not is_bad.all()
        )


def _read_texts(rows: DataObject, dataset: "ray.data.Dataset") -> Iterator[str]:
    ordered = copy_with_own_context(dataset)
    ordered.context.execution_options.preserve_order = True
    for block in ordered.iter_batches(batch_size=None, batch_format=None):
        yield from _encode_block(block, rows.columns, os.getcwd())


def _encode_block(block: object, columns: Columns, working_dir: str) -> Iterator[str]:
    try:
        yield from encode_object(block, columns, working_dir)
    except RowProblem as problem:
        raise DataError(_WHERE, f"a row {problem.problem}", problem.remedy) from None


def _find_bad_rows(tokens: pa.Table) -> np.ndarray:
    """Returns (sequences,) bool: whether each TOKENS_SCHEMA sequence is unusable for SFT. As in training, a blank
    row doesn't count."""
    reasons = np.asarray(tokens["reason"])
    is_usable = (reasons == "") & (np.asarray(tokens["kind"]) == SUPERVISED)
    return ~is_usable & (reasons != DropReason.BLANK)


def _drop_bad_rows(tokens: pa.Table, texts: list[str], *, may_skip: bool) -> pa.Table:
    is_bad = _find_bad_rows(tokens)
    if is_bad.any():
        error = _describe_bad_row(tokens.filter(is_bad), texts, suggests_skipping=not may_skip)
        if not may_skip:
            raise error
        logger.warning("skipping %s of %d. The first: %s", format_count(int(is_bad.sum()), "row"), len(texts), error)
    return tokens.filter(~is_bad & (np.asarray(tokens["reason"]) == ""))


def _describe_bad_row(bad_rows: pa.Table, texts: list[str], *, suggests_skipping: bool) -> DataError:
    """Returns the error for the first bad row. Ray Data's rows have no numbers, so it shows the row's text."""
    text = texts[bad_rows["index"][0].as_py()]
    shown = text if len(text) <= _SHOWN_CHARS else f"{text[:_SHOWN_CHARS]}…"
    problem = bad_rows["problem"][0].as_py() or _WRONG_KIND
    remedy = 'To skip such rows, pass on_bad_row="quarantine".' if suggests_skipping else ""
    return DataError(f"row {shown}", problem, remedy)


def _make_labels(tokens: pa.Table) -> pa.Table:
    """Returns `input_ids` and `labels` in Transformers' form: int64, unshifted, and -100 where there's no loss."""
    input_ids = tokens["input_ids"].cast(pa.large_list(pa.int64())).combine_chunks()
    labels = pc.if_else(tokens["loss_mask"].combine_chunks().flatten(), input_ids.flatten(), IGNORE_INDEX)
    return pa.table({"input_ids": input_ids, "labels": pa.LargeListArray.from_arrays(input_ids.offsets, labels)})
