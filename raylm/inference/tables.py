"""Shows the results of `generate` and `score` as a table: the input's own columns and rows, then the results.

The results are stored as JSON Lines, whatever the output. A table joins them to the input by their position.
"""

import itertools
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import pyarrow as pa

from raylm.data.detection.resolve import SourceFile
from raylm.data.files.readers import RawRow, read_rows
from raylm.data.problems import as_utf8
from raylm.data.row_json import read_marks
from raylm.data.snapshots.folders import find_digest
from raylm.errors import DataError
from raylm.inference.answers import Line
from raylm.inference.fingerprint import read_file_versions
from raylm.storage.filesystem import format_path, get_suffix

if TYPE_CHECKING:
    import pandas as pd

Frames = Mapping[str, "pd.DataFrame"]
"""The path of a snapshot -> the DataFrame that it was made from, which still has its types and index."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TableSource:
    """A command's input.

    Attributes:
        select_results: Returns the fields of an output line that the command has added.
        versions: The files' versions from the run's fingerprint.
    """

    select_results: Callable[[Line], Line]
    files: Sequence[SourceFile]
    versions: Mapping[str, str]
    prompts: Sequence[str] = ()
    frames: Frames = field(default_factory=dict)

    def build_table(self, lines: Iterable[Line]) -> pa.Table:
        """Returns the table for all of a run's output lines. Raises DataError if the input has changed since."""
        results = _build_table([self.select_results(line) for line in lines])
        inputs = self._read_inputs(results.num_rows)
        names = _rename_inputs(inputs.column_names, results.column_names)
        return pa.table([*inputs.columns, *results.columns], names=[*names, *results.column_names])

    def build_dataframe(self, lines: Iterable[Line]) -> "pd.DataFrame":
        """Like `build_table`. If the input was one DataFrame, the result has its types and index."""
        import pandas as pd

        folders = {_get_folder(file) for file in self.files}
        if self.prompts or len(folders) != 1 or not folders <= self.frames.keys():
            return _convert_to_pandas(self.build_table(lines))
        results = _convert_to_pandas(_build_table([self.select_results(line) for line in lines]))
        inputs = self.frames[folders.pop()].iloc[: len(results)]
        inputs = inputs.set_axis(_rename_inputs(list(inputs.columns), list(results.columns)), axis="columns")
        return pd.concat([inputs, results.set_axis(inputs.index)], axis="columns")

    def _read_inputs(self, num_rows: int) -> pa.Table:
        for name, version in read_file_versions(self.files).items():
            if self.versions.get(name, version) != version:
                remedy = "Undo the change, or run the command again with overwrite=true."
                raise DataError(name, "has changed since it was read.", remedy)
        parts = [_build_table([{"prompt": text} for text in self.prompts[:num_rows]])]
        for folder, files in itertools.groupby(self.files, _get_folder):
            if folder in self.frames:
                parts.append(_convert_frame(self.frames[folder].iloc[: num_rows - _count(parts)]))
                continue
            for file in files:
                parts.append(_read_file(file, num_rows - _count(parts)))
        if _count(parts) != num_rows:
            where = format_path(self.files[0].path)
            raise DataError(where, "no longer has the rows that were read.", "Run the command again.")
        return _concatenate([part for part in parts if part.num_rows])


def _count(tables: Iterable[pa.Table]) -> int:
    return sum(table.num_rows for table in tables)


def _get_folder(file: SourceFile) -> str:
    return file.path.rpartition("/")[0]


def _rename_inputs(names: Sequence[str], results: Sequence[str]) -> list[str]:
    """A result keeps its name, so an input column with the same one gets a prefix."""
    renamed = []
    for name in names:
        new_name = name
        while new_name in results or (new_name != name and new_name in names):
            new_name = f"input_{new_name}"
        renamed.append(new_name)
    return renamed


def _read_file(file: SourceFile, max_rows: int) -> pa.Table:
    """Returns a file's first rows. Only Parquet has types that JSON can't hold, unless it's a snapshot's JSON text."""
    import pyarrow.parquet as pq

    rows = list(itertools.islice(read_rows(file.path, file.options), max_rows))
    is_readable = any(row.text for row in rows) and all(row.index >= 0 for row in rows)
    if get_suffix(file.path) != ".parquet" or find_digest(_get_folder(file)) or not is_readable:
        return _build_table(list(map(_load_row, rows)))
    with file.location.open_random_access() as stream:
        table = pq.ParquetFile(stream).read()
    return table.slice(file.options.start, len(rows)).replace_schema_metadata()


def _load_row(raw: RawRow) -> Line:
    """A malformed row has no values, but its result has the error."""
    with suppress(ValueError, RecursionError):
        if isinstance(row := json.loads(raw.text or ""), dict):
            return dict(read_marks(row, raw.text or ""))
    return {}


def _concatenate(tables: Sequence[pa.Table]) -> pa.Table:
    if tables and all(table.schema == tables[0].schema for table in tables):
        return pa.concat_tables(tables)
    return _build_table([row for table in tables for row in table.to_pylist()])


def _build_table(rows: Sequence[Line]) -> pa.Table:
    names = dict.fromkeys(name for row in rows for name in row)
    columns = {as_utf8(name): _build_column([row.get(name) for row in rows]) for name in names}
    return pa.table(columns or {"": pa.nulls(len(rows))}).select(list(columns))  # it has rows even without columns


def _convert_frame(frame: "pd.DataFrame") -> pa.Table:
    """An index becomes a column, unless it only numbers the rows."""
    is_numbering = not any(frame.index.names) and frame.index.dtype.kind == "i"
    columns: dict[str, pa.Array] = {}
    for label, values in frame.reset_index(drop=is_numbering, allow_duplicates=True).items():
        name = str(label)
        while name in columns:
            name += "_"
        columns[name] = _convert_series(values)
    return pa.table(columns)


def _convert_series(values: "pd.Series") -> pa.Array:
    """Types that only pandas knows, such as periods and intervals, become text."""
    column = _build_column(values)
    value_type = column.type.value_type if pa.types.is_dictionary(column.type) else column.type
    return pa.array(values.astype("string")) if isinstance(value_type, pa.BaseExtensionType) else column


def _build_column(values: "Sequence[object] | pd.Series") -> pa.Array:
    """A column whose values have no common type in Parquet, such as numbers among words, becomes text."""
    with suppress(pa.ArrowException, OverflowError, UnicodeError):
        column = pa.array(values, from_pandas=True)
        if "struct<>" not in str(column.type):
            return column
    return pa.array([None if value is None else format_cell(value) for value in values], pa.large_string())


def _convert_to_pandas(table: pa.Table) -> "pd.DataFrame":
    """By default, one missing value would turn a column of integers into floats, which rounds long IDs."""
    import pandas as pd

    return table.to_pandas(types_mapper={pa.int64(): pd.Int64Dtype()}.get)


def format_cell(value: object) -> str:
    """Returns a value as text, with lists and objects as JSON."""
    is_json = isinstance(value, list | dict | bool)
    return as_utf8(json.dumps(value, ensure_ascii=False, default=str) if is_json else str(value))
