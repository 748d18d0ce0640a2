"""Defines functions as a notebook does: in `__main__`, without a file that other processes could import."""

import itertools
import linecache
from pathlib import Path
from typing import Any

_CELL_NUMBERS = itertools.count(1)


def run_cells(*cells: str) -> dict[str, Any]:
    """Runs the cells in a new namespace, and returns it."""
    namespace: dict[str, Any] = {"__name__": "__main__"}
    for cell in cells:
        name = f"<cell {next(_CELL_NUMBERS)}>"
        linecache.cache[name] = (len(cell), None, cell.splitlines(keepends=True), name)  # where IPython keeps its cells
        exec(compile(cell, name, "exec"), namespace)
    return namespace


def find_files_with(folder: Path, text: str) -> list[Path]:
    """Returns the files that contain a text, also in hexadecimal digits, as Ray Tune writes pickles into JSON."""
    forms = (text.encode(), text.encode().hex().encode())
    files = (path for path in folder.rglob("*") if path.is_file())
    return [path for path in files if any(map(path.read_bytes().__contains__, forms))]
