"""Gives a result its DataFrame, which never shows the answers of a later call with the same output."""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from raylm.errors import DataError
from raylm.inference.output import locate_lines, locate_output, read_output_rows
from raylm.inference.tables import TableSource
from raylm.storage.paths import AnyPath, read_file_version

if TYPE_CHECKING:
    import pandas as pd

DataFrameReader = Callable[[], "pd.DataFrame"]


def defer_dataframe(source: TableSource, output: str) -> DataFrameReader:
    """Returns a function that joins a finished output to its input."""
    path = locate_output(output)
    if source.frames:  # the input is in memory, so its results fit there too
        return partial(source.build_dataframe, list(read_output_rows(path)))
    return partial(_read_dataframe, source, path, _find_version(path))


def _read_dataframe(source: TableSource, output: AnyPath, version: str | None) -> "pd.DataFrame":
    if version is None or _find_version(output) != version:
        problem = "no longer has this call's results."
        raise DataError(str(locate_lines(output)), problem, "Make the call again, with an output of its own.")
    return source.build_dataframe(read_output_rows(output))


def _find_version(output: AnyPath) -> str | None:
    lines = locate_lines(output)
    return read_file_version(lines) if lines.is_file() else None
