"""Reads and atomically writes the output as JSON Lines, plain or gzipped."""

import gzip
import io
import json
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.errors import DataError
from raylm.storage.filesystem import BUFFER_BYTES, format_path, get_scheme
from raylm.storage.paths import AnyPath, move_file, parse_path, to_location
from raylm.storage.remote_path import RemotePath
from raylm.storage.streams import open_object
from raylm.storage.urls import hide_secrets, to_local_path

if TYPE_CHECKING:
    import ray.data


def locate_output(output: str) -> AnyPath:
    """Returns the absolute path of an output, or its place in object storage."""
    return parse_path(output) if get_scheme(output) else to_local_path(output).absolute()


def check_output(output: str) -> None:
    """Raises RaylmError if the output cannot be written to this path or URI."""
    path = locate_output(output)
    if not path.name.endswith((".jsonl", ".jsonl.gz")):
        raise DataError(format_path(output), "does not end with .jsonl or .jsonl.gz.", "Change the extension.")
    if hide_secrets(output) != output:
        raise DataError(str(path), "may contain a secret.", "Remove it: credentials come from the environment.")
    if isinstance(path, RemotePath):  # ResultLog writes its state there before a model loads
        return
    if not path.parent.is_dir():
        raise DataError(str(path), "its folder does not exist.", "Create it, or choose another output.")
    try:
        tempfile.TemporaryFile(dir=path.parent).close()
    except OSError as error:
        raise DataError(output, f"cannot be written: {error.strerror}.", "Choose another output.") from None


def write_output(path: Path, rows: Iterable[dict[str, Any]]) -> None:
    """Writes rows in order. Raises DataError if the disk is full."""
    partial = path.with_name(f".{path.name}.partial")  # the caller holds a lock, so no other process writes it
    try:
        with partial.open("wb") as raw:
            file: io.BufferedIOBase = raw
            if path.suffix == ".gz":
                # The header contains neither time nor name, so equal rows give equal files.
                file = gzip.GzipFile("", "wb", fileobj=raw, mtime=0)
            for row in rows:
                # JSON can contain half of a surrogate pair, UTF-8 cannot.
                file.write(f"{json.dumps(row, ensure_ascii=False)}\n".encode(errors="replace"))
            file.close()
        move_file(partial, path)
    except OSError as error:
        raise DataError(str(path), f"cannot be written: {error.strerror or error}.", "Free up disk space.") from None
    finally:
        partial.unlink(missing_ok=True)


def read_output_dataset(output: str) -> "ray.data.Dataset":
    """Returns the rows of an output as a lazy Dataset. A key that only some rows have is None in the others.

    A task on this node reads the file, because other nodes may not have it. `ray.data.read_json` is not used: it turns
    completions such as "42" into numbers.
    """
    import ray.data

    files = ray.data.from_items([{"path": to_location(locate_output(output))}])
    this_node = {"ray.io/node-id": ray.get_runtime_context().get_node_id()}
    return files.flat_map(_read_output, num_cpus=0, label_selector=this_node)


def _read_output(file: dict[str, str]) -> Iterator[dict[str, Any]]:
    path = locate_output(file["path"])
    empty_row = dict.fromkeys(key for row in read_output_rows(path) for key in row)
    return (empty_row | row for row in read_output_rows(path))


def read_output_rows(path: AnyPath) -> Iterator[dict[str, Any]]:
    """Yields the rows of an output."""
    with io.BufferedReader(open_object(to_location(path)), BUFFER_BYTES) as file:
        yield from map(json.loads, gzip.GzipFile(fileobj=file) if path.name.endswith(".gz") else file)
