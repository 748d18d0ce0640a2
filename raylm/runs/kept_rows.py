"""Keeps a run's training rows, so that `explain` and the leak check still work once its files are edited or deleted.

Each small dataset gets a snapshot with its parsed rows, in their original positions. Parsing leaves out every unused
column. The snapshot is named after the dataset's digest, so it can't be mistaken for other rows. Training never reads
it, and readers go back to the dataset's files if it's missing.
"""

import json
import logging
import os
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import pyarrow as pa

from raylm.config.train import TrainConfig
from raylm.data.dataset import FileDataset, Use, open_dataset
from raylm.data.detection.resolve import SourceFile, name_files
from raylm.data.detection.rows import parse_raw_row
from raylm.data.duplicates.texts import parse_compared_row
from raylm.data.files.readers import RawRow, ReadOptions
from raylm.data.formats.parsed_row import ParsedRow
from raylm.data.inspection.convert import to_standalone_object
from raylm.data.row_json import dump_json
from raylm.data.snapshots.folders import KEPT_PREFIX, SNAPSHOTS_FOLDER, find_digest
from raylm.data.streaming.pieces import DataPiece, drop_unused_columns, parse_piece
from raylm.data.streaming.window_reader import WindowedDataset
from raylm.data.tokenization.source import TokenizerSource
from raylm.errors import RaylmError, first_line
from raylm.runs.attempts import read_attempts
from raylm.runs.ownership import write_as_owner
from raylm.runs.run_dir import RunDir
from raylm.runs.storage import check_ownership
from raylm.runs.untrusted import check_locations
from raylm.storage.arrow_tables import decode_table, encode_table
from raylm.storage.filesystem import is_in_bucket
from raylm.storage.locations import parse_location
from raylm.storage.paths import move_file
from raylm.storage.remote_path import RemotePath
from raylm.storage.retries import fail_fast
from raylm.stored.reader import Stored

logger = logging.getLogger(__name__)

MAX_KEPT_BYTES = 32 * 2**20
"""The most text that a kept dataset may have, counting its unused columns."""
KEPT_SCHEMA = pa.schema([("file", pa.int32()), ("index", pa.int64()), ("line", pa.int64()), ("text", pa.string())])
"""`file` is a position in the dataset's own list of files, which is in the table's metadata."""
_FILE_NAMES = Stored("kept files", list[str])
_ROWS_FILE = "_ROWS"
"""The underscore hides it from a run whose data is the whole `datasets` folder."""


@dataclass(frozen=True, slots=True)
class TrainingRows:
    """A run's `data.train`, with its kept rows standing in for their files.

    Attributes:
        kept: Index in `dataset.files` -> its rows. These files must not be opened.
        digests: Index of a kept dataset -> the digest that the run recorded for it.
    """

    dataset: FileDataset
    kept: Mapping[int, Sequence[RawRow]]
    digests: Mapping[int, str]

    def read_raw_rows(self, file: int, indices: set[int]) -> Iterable[RawRow]:
        """Returns a file's rows with these indices."""
        if file in self.kept:
            return [row for row in self.kept[file] if row.index in indices]
        return self.dataset.read_raw_rows(file, indices)


@contextmanager
def keep_rows(run: RunDir, dataset: WindowedDataset) -> Iterator[None]:
    """Saves the rows from a thread while the block runs, so training doesn't wait. A failure is only a warning."""

    @fail_fast()
    def save_datasets() -> None:
        for source in range(len(dataset.base.sources)):
            try:
                _save_dataset(run, dataset, source)
            except (RaylmError, OSError) as error:
                logger.warning("data.train.%d: the run can't keep a copy of its rows: %s", source, first_line(error))

    thread = threading.Thread(target=save_datasets, name="raylm-kept-rows", daemon=True)
    thread.start()
    try:
        yield
    finally:
        thread.join()


def open_training_rows(run: RunDir, config: TrainConfig, model: TokenizerSource, setting: str) -> TrainingRows:
    """Opens the rows that a run has kept, and the files of its other datasets.

    Args:
        config: The run's stored settings, once their locations have been checked.
        setting: What messages call the datasets.

    Raises:
        DataError: A dataset that wasn't kept can't be read.
        RunDirError: The kept rows name a location that isn't safe to open.
    """
    recorded = [dataset.digest for attempt in read_attempts(run.path)[-1:] for dataset in attempt.datasets]
    copies = {source: copy for source, digest in enumerate(recorded) if (copy := _read_copy(run, source, digest))}
    others = [source for source in range(len(config.data.train)) if source not in copies]
    use = Use.PROMPTS if config.objective.is_online else Use.EXAMPLES
    # Rows are copied into the cache, so a stranger's run mustn't choose where it is.
    settings = config.data.replace({"cache": bool(config.data.cache)})
    opened = open_dataset([settings.train[source] for source in others], use, setting, config=settings, model=model)
    files: list[SourceFile] = []
    kept = {}
    for source in range(len(settings.train)):
        files += [replace(file, source=source) for file in opened.files if others[file.source] == source]
        for name, rows in copies.get(source, {}).items():
            check_locations(run.store, name)  # a row's images may be on its file's endpoint
            kept[len(files)] = rows
            files.append(SourceFile(name, source, options=ReadOptions(plain=settings.plain_values)))
    dataset = opened.copy_with(files=tuple(files), sources=tuple(settings.train))
    return TrainingRows(dataset, kept, {source: recorded[source] for source in copies})


def _save_dataset(run: RunDir, dataset: WindowedDataset, source: int) -> None:
    files = dataset.base.files
    numbers = [number for number, file in enumerate(files) if file.source == source]
    pieces = [piece for piece in dataset.pieces if files[piece.file].source == source]
    if find_digest(dataset.base.sources[source].path) or sum(piece.num_bytes for piece in pieces) > MAX_KEPT_BYTES:
        return
    if not all(_may_copy(files[number].path, run) for number in numbers):
        return
    lines = []
    for file, raw, row in _parse_pieces(dataset, pieces):
        if row.has_images:  # they aren't copied, and their paths would break if the dataset moved
            return
        text = dump_json(_to_object(row), ensure_ascii=True)
        lines.append({"file": file - numbers[0], "index": raw.index, "line": raw.line, "text": text})
    names = name_files(files)[numbers[0] : numbers[-1] + 1]
    table = pa.Table.from_pylist(lines, KEPT_SCHEMA.with_metadata({"files": json.dumps(names)}))
    name = _name_copy(source, dataset.digest_source(source))
    store = run.store
    if isinstance(store, RemotePath):
        write_as_owner(store, {name: encode_table(table)}, partial(check_ownership, run))
    else:
        _write_privately(store / name, encode_table(table))


def _may_copy(path: str, run: RunDir) -> bool:
    """Returns whether a file can change, and its copy would have no new readers. In a folder, only the run's owner can
    read the copy. In a bucket, it can't be made private, so the file has to be there already."""
    if run.uri:
        return is_in_bucket(path, run.uri)
    return not parse_location(path).is_published  # runs pin its commit


def _parse_pieces(dataset: WindowedDataset, pieces: Sequence[DataPiece]) -> Iterator[tuple[int, RawRow, ParsedRow]]:
    """Yields the well-formed rows, each after its file's index."""
    base = dataset.base
    for piece, content in dataset.piece_source.read_pieces(pieces):
        file = base.files[piece.file]
        rows = parse_piece(piece, content)
        if base.prompts:  # otherwise, parsing leaves out the unused columns
            rows = drop_unused_columns(rows, dataset.piece_source.readers)
        for values in rows.drop_columns("file").to_pylist():
            raw = RawRow(**values)
            if base.prompts:
                row = parse_compared_row(raw, file, base.config.role_map)
            else:
                row = parse_raw_row(raw, file, base.config.role_map).row
            if row:
                yield piece.file, raw, row


def _to_object(row: ParsedRow) -> Mapping[str, object]:
    """Returns a row in a form that has the same tokens and compared text without its dataset's settings."""
    if row.kind == "ranked":
        return {"input": row.fields["input"], "output": row.fields["outputs"]}
    if row.kind == "scored":
        outputs = [{"score": score, "text": text} for score, text in row.fields["outputs"]]
        return {"input": row.fields["input"], "output": outputs}
    return to_standalone_object(row, "")


def _write_privately(file: Path, content: bytes) -> None:
    """Writes a file that only its owner can read, or raises OSError if the file system ignores permissions."""
    file.parent.mkdir(parents=True, exist_ok=True)
    incomplete = file.with_name(f".{file.name}")
    try:
        with open(incomplete, "xb", opener=partial(os.open, mode=0o600)) as stream:
            if os.fstat(stream.fileno()).st_mode & 0o077:
                raise OSError(f"other users could read it in {file.parent}.")
            stream.write(content)
        move_file(incomplete, file)
    finally:
        incomplete.unlink(missing_ok=True)


def _read_copy(run: RunDir, source: int, digest: str) -> dict[str, list[RawRow]]:
    """Returns a kept dataset's rows by the names of their files. Empty if there's no usable copy."""
    file = run.store / _name_copy(source, digest)
    try:
        table = decode_table(file.read_bytes())
        names = _FILE_NAMES.parse(json.loads((table.schema.metadata or {})[b"files"]))
        rows: dict[str, list[RawRow]] = {name: [] for name in names}
        for line in table.to_pylist():
            rows[names[line["file"]]].append(RawRow(line["index"], line["line"], line["text"]))
    except FileNotFoundError:
        return {}
    except (RaylmError, OSError, ValueError, LookupError) as error:
        logger.warning("%s can't be read, so the dataset's own files are used: %s", file, first_line(error))
        return {}
    return rows


def _name_copy(source: int, digest: str) -> str:
    return f"{SNAPSHOTS_FOLDER}/{KEPT_PREFIX}{source}-{digest[:16]}/{_ROWS_FILE}"
