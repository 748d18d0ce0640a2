"""Reads adapters from a folder or bucket with one folder per adapter, or from a single adapter folder.

In a local folder, a run directory that has exported an adapter also counts as an adapter folder.

A name from a client is used in a path only if it is a single path component. Links are followed only in the folder.
"""

import hashlib
import os
import re
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from raylm.errors import DataError, ModelError, ServingError
from raylm.models.export.probe import PROBE_FILE, Probe, parse_probe
from raylm.models.lora.files import (
    CONFIG_FILE,
    WEIGHTS_FILE,
    Shape,
    check_servable,
    read_adapter_config,
    read_shapes,
)
from raylm.runs.run_dir import RunDir
from raylm.utils.filesystem import (
    ARROW_SCHEMES,
    as_os_error,
    format_path,
    get_object_key,
    get_scheme,
    resolve_filesystem,
)

if TYPE_CHECKING:
    from pyarrow.fs import FileSystem

_VALID_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}")
_FILES = (CONFIG_FILE, WEIGHTS_FILE)
_VERSION_DIGITS = 16


class AdapterStore:
    """The adapters at a path or URI, by name. Methods raise OSError or DataError if the storage does not respond."""

    def __init__(self, location: str, *, is_single: bool = False) -> None:
        """Raises ServingError if the location is not supported.

        is_single: whether the location is that of one adapter, whose name is its last part.
        """
        scheme = get_scheme(location)
        if scheme and scheme not in ARROW_SCHEMES:
            problem = "adapters can only be read from folders and object storage."
            remedy = f"Use a folder, or a URI of {', '.join(ARROW_SCHEMES)}."
            raise ServingError(format_path(location), problem, remedy)
        self._location = location if scheme else str(Path(location).expanduser().absolute())
        self._single_name = ""
        if is_single:
            path = get_object_key(location) if scheme else self._location
            self._single_name = path.rstrip("/").rpartition("/")[2]
        self._is_confined = not scheme and not is_single
        """Whether links must not lead out of the folder."""
        self.cache_ttl_s = 5.0 if scheme else 1.0
        """Seconds for which results from the storage are reused."""
        if is_single and not _VALID_NAME.fullmatch(self._single_name):
            problem = "its folder's name may contain only letters, digits and . _ -, because clients send it."
            raise ServingError(f"adapter {format_path(location)}", problem, "Rename the folder.")

    def list_names(self) -> list[str]:
        """Returns the names of all adapters, sorted."""
        from pyarrow import fs

        if self._single_name:
            return [self._single_name]
        filesystem, folder = self._storage
        with as_os_error():
            entries = filesystem.get_file_info(fs.FileSelector(folder))
        names = [entry.base_name for entry in entries if entry.type == fs.FileType.Directory]
        return sorted(name for name in names if _VALID_NAME.fullmatch(name) and self._has_adapter_config(name))

    def is_run(self, name: str) -> bool:
        """Returns whether the name is that of a run directory, whose adapter is in a subfolder."""
        if not self._is_confined:
            return False
        run = RunDir(Path(self._location, name))
        return not _is_adapter_folder(run.path) and _is_adapter_folder(run.adapter)

    def read_version(self, name: str) -> str | None:
        """Returns a digest that changes with the files of the adapter, or None if the adapter does not exist."""
        from pyarrow import fs

        file_stamps = []
        for file in _FILES:
            path = self._get_path(name, file)
            with as_os_error():
                info = self._filesystem.get_file_info(path)
                if info.type != fs.FileType.File:
                    break
                # Object storage has times in whole seconds. The etag distinguishes two writes within one second.
                metadata = self._filesystem.open_input_stream(path, compression=None).metadata()
            file_stamps.append(f"{info.size} {info.mtime_ns} {metadata}")
        if not file_stamps:
            return None
        return hashlib.sha256("\n".join(file_stamps).encode()).hexdigest()[:_VERSION_DIGITS]

    def check(self, name: str, linear: dict[str, Shape] | None, max_rank: int | None) -> int:
        """Returns the rank of an adapter, from the headers of its files. Raises ModelError if vLLM cannot serve it.

        linear, max_rank: see `check_servable`.
        """
        where = f"adapter {name}"
        config_path = self._get_path(name, CONFIG_FILE)
        weights_path = self._get_path(name, WEIGHTS_FILE)
        try:
            with as_os_error(), self._filesystem.open_input_file(config_path) as stream:
                config = read_adapter_config(stream, where)
            with as_os_error(), self._filesystem.open_input_file(weights_path) as stream:
                shapes = read_shapes(stream, where, num_bytes=stream.size())
        except FileNotFoundError:
            remedy = "Save it as PEFT's save_pretrained does, with safetensors."
            raise ModelError(where, f"has no {CONFIG_FILE} or no {WEIGHTS_FILE}.", remedy) from None
        return check_servable(config, shapes, where, linear=linear, max_rank=max_rank)

    def read_probe(self, name: str) -> Probe | None:
        """Returns the verify.json of an adapter, or None if it has none that can be read."""
        try:
            with as_os_error(), self._filesystem.open_input_file(self._get_path(name, PROBE_FILE)) as stream:
                return parse_probe(stream.read())
        except (OSError, DataError, ModelError):
            return None

    def copy(self, name: str, folder: Path) -> None:
        """Copies the files of an adapter into a local folder."""
        from pyarrow import fs

        def copy_file(file: str) -> None:
            with as_os_error():
                fs.copy_files(self._get_path(name, file), str(folder / file), self._filesystem, fs.LocalFileSystem())

        for file in _FILES:
            copy_file(file)
        with suppress(FileNotFoundError):
            copy_file(PROBE_FILE)

    @property
    def _filesystem(self) -> "FileSystem":
        return self._storage[0]

    @cached_property
    def _storage(self) -> tuple["FileSystem", str]:
        """Arrow's file system, and the path in it of the folder with the adapter folders."""
        from pyarrow import fs

        if get_scheme(self._location):
            filesystem, folder = resolve_filesystem(self._location)
        else:
            filesystem = fs.LocalFileSystem()
            folder = self._location
        if self._single_name:
            folder = folder.rpartition("/")[0]
        return filesystem, folder

    def _get_path(self, name: str, file: str) -> str:
        folder = self._storage[1]
        adapter = RunDir(Path(folder, name)).adapter if self.is_run(name) else f"{folder}/{name}"
        path = f"{adapter}/{file}"
        if self._is_confined and not Path(path).resolve().is_relative_to(Path(folder).resolve()):
            raise ModelError(f"adapter {name}", f"{file} is a link that leads out of the root.", "Copy the file there.")
        return path

    def _has_adapter_config(self, name: str) -> bool:
        """Returns whether the adapter's configuration exists.

        Always True in object storage, where it would take long to check each adapter.
        """
        return not self._is_confined or _is_adapter_folder(Path(self._location, name)) or self.is_run(name)


def _is_adapter_folder(folder: Path) -> bool:
    return os.path.isfile(folder / CONFIG_FILE)  # Path.is_file raises an error for the private run of another user
