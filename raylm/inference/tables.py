"""Shows the results of `generate` and `score` as a table: the input's own columns and rows, then the results.

The results are stored as JSON Lines, whatever the output. A table joins them to the input by their position.
"""

import io
import itertools
import pickle
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import IO, TYPE_CHECKING

import pyarrow as pa

from raylm.data.detection.resolve import SourceFile
from raylm.data.files.cells import Cells, read_cells, read_frame_cells
from raylm.data.files.columns import Column, choose_schema, convert_part, gather_columns
from raylm.errors import DataError
from raylm.inference.answers import Line
from raylm.inference.fingerprint import read_file_versions
from raylm.storage.filesystem import format_path

if TYPE_CHECKING:
    import pandas as pd

Frames = Mapping[str, "pd.DataFrame"]
"""The path of a snapshot -> the DataFrame that it was made from, which still has its types and index."""
JoinedRows = Iterable[tuple[Cells, Line]]
"""Each row's own values, and its results."""
_PART_ROWS = 256


class Table:
    """A table in parts, which wait in a scratch file, since a column's name and type may depend on the last row."""

    def __init__(self, rows: JoinedRows, scratch: IO[bytes]) -> None:
        self._scratch = scratch
        self._sizes: list[int] = []
        self._inputs: dict[str, None] = {}
        self._results: dict[str, None] = {}
        remaining = iter(rows)
        while part := list(itertools.islice(remaining, _PART_ROWS)):
            inputs, results = map(gather_columns, zip(*part, strict=True))
            pickle.dump((inputs, results), scratch)
            self._sizes.append(len(part))
            self._inputs |= dict.fromkeys(inputs)
            self._results |= dict.fromkeys(results)
        self.names = [*rename_inputs(list(self._inputs), list(self._results)), *self._results]

    def __iter__(self) -> Iterator[list[Column]]:
        """Yields the columns of each part."""
        self._scratch.seek(0)
        for size in self._sizes:
            inputs, results = pickle.load(self._scratch)  # noqa: S301  (written by this object, to a file without a name)
            columns = [*map(inputs.get, self._inputs), *map(results.get, self._results)]
            yield [[None] * size if column is None else column for column in columns]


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

    def build_table(self, lines: Iterable[Line]) -> JoinedRows:
        """Yields the row for each output line, and reads no further. Raises DataError if the input has changed."""
        self._check_versions()
        inputs = self._read_inputs()
        for line in lines:
            if (cells := next(inputs, None)) is None:
                where = format_path(self.files[0].path)
                raise DataError(where, "no longer has the rows that were read.", "Run the command again.")
            yield cells, self.select_results(line)
        self._check_versions()

    def build_dataframe(self, lines: Iterable[Line]) -> "pd.DataFrame":
        """Returns the rows of `build_table`. If the input was one DataFrame, the result has its types and index."""
        import pandas as pd

        folders = {_get_folder(file) for file in self.files}
        if self.prompts or len(folders) != 1 or not folders <= self.frames.keys():
            return _convert_to_pandas(self.build_table(lines))
        results = _convert_to_pandas(({}, self.select_results(line)) for line in lines)
        inputs = self.frames[folders.pop()].iloc[: len(results)]
        inputs = inputs.set_axis(rename_inputs(list(inputs.columns), list(results.columns)), axis="columns")
        return pd.concat([inputs, results.set_axis(inputs.index)], axis="columns")

    def _check_versions(self) -> None:
        for name, version in read_file_versions(self.files).items():
            if self.versions.get(name, version) != version:
                remedy = "Undo the change, or run the command again with overwrite=true."
                raise DataError(name, "has changed since it was read.", remedy)

    def _read_inputs(self) -> Iterator[Cells]:
        yield from ({"prompt": text} for text in self.prompts)
        for folder, files in itertools.groupby(self.files, _get_folder):
            if folder in self.frames:
                yield from read_frame_cells(self.frames[folder])
            else:
                for file in files:
                    yield from read_cells(file.path, file.options)


def _get_folder(file: SourceFile) -> str:
    return file.path.rpartition("/")[0]


def rename_inputs(names: Sequence[str], results: Sequence[str]) -> list[str]:
    """A result keeps its name, so an input column with the same one gets a prefix."""
    renamed = []
    for name in names:
        new_name = name
        while new_name in results or (new_name != name and new_name in names):
            new_name = f"input_{new_name}"
        renamed.append(new_name)
    return renamed


def _convert_to_pandas(rows: JoinedRows) -> "pd.DataFrame":
    """By default, one missing value would turn a column of integers into floats, which rounds long IDs."""
    import pandas as pd

    table = Table(rows, io.BytesIO())
    schema = choose_schema(table.names, table)
    whole = pa.concat_tables([convert_part(part, schema) for part in table] or [schema.empty_table()])
    return whole.to_pandas(types_mapper={pa.int64(): pd.Int64Dtype()}.get, integer_object_nulls=True)
