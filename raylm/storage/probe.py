"""Tests whether other nodes can use the driver's folder or bucket, before a run and in cluster/check.py."""

import os
import uuid
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from raylm.errors import StorageError, join_names
from raylm.storage.paths import AnyPath, delete_path, list_names, parse_path, to_location
from raylm.storage.retries import fail_fast

_DRIVER_FILE = "driver"


@contextmanager
def open_probe(location: str | AnyPath) -> Iterator[str]:
    """Yields a temporary folder in `location` for `use_probe`, then deletes it with anything that a node left there."""
    probe = parse_path(location) / f".raylm-{uuid.uuid4().hex}"
    probe.mkdir(parents=True, exist_ok=True)
    (probe / _DRIVER_FILE).write_bytes(b"probe")  # reading an empty object wouldn't need its encryption key
    try:
        yield to_location(probe)
    finally:
        delete_path(probe)


@fail_fast()
def use_probe(location: str) -> None:
    """Lists and reads the driver's file, then writes and deletes another. Raises StorageError, or OSError on a disk."""
    probe = parse_path(location)
    if _DRIVER_FILE not in list_names(probe):
        raise StorageError(str(probe.parent), "is not the same folder as on the driver.")
    (probe / _DRIVER_FILE).read_bytes()
    own = probe / uuid.uuid4().hex
    own.write_bytes(b"probe")
    delete_path(own)


def describe_missing_variables(driver_variables: Iterable[str]) -> str:
    """Returns a sentence that names the driver's cloud variables that this node lacks. Takes names, never values."""
    names = [name for name in driver_variables if name.startswith(("AWS_", "AZURE_", "GOOGLE_"))]
    missing = join_names(name for name in names if name not in os.environ)
    return f"Variables set only on the driver: {missing or 'none'}."
