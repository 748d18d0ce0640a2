"""Reads adapters from a folder or bucket with one folder per adapter, or from a single adapter folder.

A name from a client is used in a path only if it is a single path component. Links are followed only inside the root.
"""

import hashlib
import re
from contextlib import nullcontext, suppress
from functools import cached_property
from pathlib import Path
from typing import Any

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
from raylm.utils.filesystem import (
    ARROW_SCHEMES,
    as_os_error,
    format_path,
    get_object_key,
    get_scheme,
    resolve_filesystem,
)

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}")
_FILES = (CONFIG_FILE, WEIGHTS_FILE)
_VERSION_DIGITS = 16


class AdapterStore:
    """The adapters at an address, by name. Methods raise OSError or DataError if the storage does not answer."""

    def __init__(self, address: str, *, is_single: bool = False) -> None:
        """is_single: whether the address is that of one adapter, named by the address's last part. Raises
        ServingError."""
        scheme = get_scheme(address)
        if scheme and scheme not in ARROW_SCHEMES:
            remedy = f"Use a folder, or an address of {', '.join(ARROW_SCHEMES)}."
            raise ServingError(
                format_path(address), "adapters can only be read from folders and object storage.", remedy
            )
        self._address = address if scheme else str(Path(address).expanduser().absolute())
        self._single = (get_object_key(address) if scheme else self._address).rstrip("/").rpartition("/")[2] * is_single
        self._is_confined = not scheme and not is_single
        self.fresh_s = 5.0 if scheme else 1.0
        """Seconds for which results from the storage are reused."""
        if is_single and not _NAME.fullmatch(self._single):
            problem = "its folder's name may contain only letters, digits and . _ -, because clients send it."
            raise ServingError(f"adapter {format_path(address)}", problem, "Rename the folder.")

    def names(self) -> list[str]:
        """Returns the names of all adapters, sorted."""
        from pyarrow import fs

        if self._single:
            return [self._single]
        system, folder = self._storage
        with as_os_error():
            entries = system.get_file_info(fs.FileSelector(folder))
        names = [entry.base_name for entry in entries if entry.type == fs.FileType.Directory]
        return sorted(name for name in names if _NAME.fullmatch(name) and self._has_configuration(name))

    def version(self, name: str) -> str | None:
        """Returns a digest that changes with the files of the adapter, or None if the adapter does not exist."""
        from pyarrow import fs

        marks = []
        for file in _FILES:
            path = self._path(name, file)
            with as_os_error():
                info = self._storage[0].get_file_info(path)
                if info.type != fs.FileType.File:
                    break
                # Object storage has times in whole seconds. The etag distinguishes two writes within one second.
                metadata = self._storage[0].open_input_stream(path, compression=None).metadata()
            marks.append(f"{info.size} {info.mtime_ns} {metadata}")
        return hashlib.sha256("\n".join(marks).encode()).hexdigest()[:_VERSION_DIGITS] if marks else None

    def check(self, name: str, linear: dict[str, Shape] | None, max_rank: int | None) -> int:
        """Returns the rank of an adapter, from the headers of its files. Raises ModelError if vLLM cannot serve it.

        linear, max_rank: see `check_servable`.
        """
        where = f"adapter {name}"
        config, weights = (self._path(name, file) for file in _FILES)
        try:
            with as_os_error(), self._storage[0].open_input_file(config) as stream:
                settings = read_adapter_config(stream, where)
            with as_os_error(), self._storage[0].open_input_file(weights) as stream:
                shapes = read_shapes(stream, where, num_bytes=stream.size())
        except FileNotFoundError:
            remedy = "Save it as PEFT's save_pretrained does, with safetensors."
            raise ModelError(where, f"has no {CONFIG_FILE} or no {WEIGHTS_FILE}.", remedy) from None
        return check_servable(settings, shapes, where, linear=linear, max_rank=max_rank)

    def probe(self, name: str) -> Probe | None:
        """Returns the verify.json of an adapter, or None if it has none that can be read."""
        try:
            with as_os_error(), self._storage[0].open_input_file(self._path(name, PROBE_FILE)) as stream:
                return parse_probe(stream.read())
        except (OSError, DataError, ModelError):
            return None

    def copy(self, name: str, folder: Path) -> None:
        """Copies the files of an adapter into a local folder."""
        from pyarrow import fs

        for file in (*_FILES, PROBE_FILE):
            with suppress(FileNotFoundError) if file == PROBE_FILE else nullcontext(), as_os_error():
                fs.copy_files(self._path(name, file), str(folder / file), self._storage[0], fs.LocalFileSystem())

    @cached_property
    def _storage(self) -> tuple[Any, str]:
        """Arrow's file system, and the path in it of the folder with the adapter folders."""
        from pyarrow import fs

        system, folder = (
            resolve_filesystem(self._address) if get_scheme(self._address) else (fs.LocalFileSystem(), self._address)
        )
        return system, folder.rpartition("/")[0] if self._single else folder

    def _path(self, name: str, file: str) -> str:
        folder = self._storage[1]
        path = f"{folder}/{name}/{file}"
        if self._is_confined and not Path(path).resolve().is_relative_to(Path(folder).resolve()):
            raise ModelError(f"adapter {name}", f"{file} is a link that leads out of the root.", "Copy the file there.")
        return path

    def _has_configuration(self, name: str) -> bool:
        """Returns whether the adapter's configuration exists.

        Always True in object storage, where it would take long to check each adapter.
        """
        return not self._is_confined or Path(self._address, name, CONFIG_FILE).is_file()
