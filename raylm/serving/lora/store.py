"""Reads adapters from a folder or bucket with one folder per adapter, or from a single adapter folder.

A run directory that has exported an adapter also counts as an adapter folder.

A client's adapter name is only used in a path if it's a single path component. Symlinks can't lead outside the folder.
"""

import hashlib
import unicodedata
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from raylm.config.shared import RopeConfig
from raylm.errors import ModelError, ServingError, StorageError
from raylm.models.files.export_record import RECORD_FILE, ExportRecord, find_record, read_record
from raylm.models.files.generation_config import GENERATION_FILE
from raylm.models.lora.base_model import BASE_FILE, BaseSample, check_adapter_base
from raylm.models.lora.files import (
    CONFIG_FILE,
    WEIGHTS_FILE,
    Shape,
    check_not_pickled,
    check_servable,
    read_adapter_config,
    read_shapes,
)
from raylm.runs.run_dir import MARKER
from raylm.storage.filesystem import ARROW_SCHEMES, format_path, get_object_key, get_scheme
from raylm.storage.paths import AnyPath, copy_file, parse_as_given, read_file_size, read_file_version
from raylm.storage.remote_path import RemotePath

_MAX_NAME_BYTES = 246
"""File systems allow 255, and the folder of an adapter's copy gets a suffix."""
_FILES = (CONFIG_FILE, WEIGHTS_FILE)
_VERSION_DIGITS = 16


class AdapterStore:
    """The adapters at a path or URI, by name. Methods raise OSError or StorageError if they can't be read."""

    def __init__(self, location: str, *, is_single: bool = False, rope: RopeConfig | None = None) -> None:
        """Validates the location without reading from it.

        Args:
            location: A local folder or an object storage URI.
            is_single: Whether the location is a single adapter, named after its run or else its folder.
            rope: The server's RoPE scaling, which every adapter must match.

        Raises:
            ServingError: The URI scheme isn't supported, or a single adapter's folder name has invalid characters.
        """
        self._rope = rope
        scheme = get_scheme(location)
        if scheme and scheme not in ARROW_SCHEMES:
            problem = "adapters can only be read from folders and object storage."
            remedy = f"Use a folder, or a URI with one of these schemes: {', '.join(ARROW_SCHEMES)}."
            raise ServingError(format_path(location), problem, remedy)
        self._location = location if scheme else str(Path(location).expanduser().absolute())
        self._single_folder = Path(get_object_key(self._location)).name if is_single else ""
        self.cache_ttl_s = 5.0 if scheme else 1.0
        """Seconds to cache storage lookups."""
        if is_single and not _is_valid_name(self._single_folder):
            problem = "its folder's name may contain only letters, digits and . _ -, because clients send it."
            raise ServingError(f"adapter {format_path(location)}", problem, "Rename the folder.")

    def list_names(self) -> list[str]:
        """Returns the names of all adapters, sorted."""
        if self._single_folder:
            return [self._served_name]
        if isinstance(self._root, RemotePath):
            names = self._root.list_folders()  # checking each of them would take too long
            if not names and not self._root.is_dir():
                raise FileNotFoundError(str(self._root))
        else:
            names = [path.name for path in self._root.iterdir() if _is_adapter_folder(path) or self.is_run(path.name)]
        return sorted(filter(_is_valid_name, names))

    def is_run(self, name: str) -> bool:
        """Returns whether the name refers to a run directory, which keeps its adapter in a subfolder."""
        if self._single_folder:
            return False
        return not _is_adapter_folder(self._root / name) and _is_adapter_folder(self._root / name / "adapter")

    def read_version(self, name: str) -> str | None:
        """Returns a digest that changes with the adapter's files, or None if the adapter doesn't exist."""
        folder = self._find_folder(name)
        versions = []
        with suppress(FileNotFoundError, NotADirectoryError):
            for file in _FILES:
                versions.append(read_file_version(self._check_path(name, folder / file)))
        if not versions:
            return None
        return hashlib.sha256("\n".join(versions).encode()).hexdigest()[:_VERSION_DIGITS]

    def check(self, name: str, linear: dict[str, Shape] | None, max_rank: int | None) -> int:
        """Returns an adapter's rank, read from its file headers.

        Args:
            linear: See `check_servable`.
            max_rank: See `check_servable`.

        Raises:
            ModelError: vLLM can't serve it.
        """
        where = f"adapter {name}"
        config_path = self._get_path(name, CONFIG_FILE)
        weights_path = self._get_path(name, WEIGHTS_FILE)
        try:
            with config_path.open("rb") as stream:
                config = read_adapter_config(stream, where)
            with weights_path.open("rb") as stream:
                shapes = read_shapes(stream, where, num_bytes=read_file_size(weights_path))
        except FileNotFoundError:
            check_not_pickled(weights_path.parent, where)
            remedy = "Save it with PEFT's save_pretrained, in safetensors format."
            raise ModelError(where, f"is missing {CONFIG_FILE} or {WEIGHTS_FILE}.", remedy) from None
        file = self._get_path(name, RECORD_FILE)
        if file.is_file() and (rope := find_record(file.parent, where=where).rope) != self._rope:
            setting = f"with 'rope={rope.model_dump_json(exclude_defaults=True)}'" if rope else "without rope"
            remedy = f"Serve it {setting}, or merge it with `raylm adapter merge`."
            raise ModelError(where, "was trained with different RoPE scaling from the server's.", remedy)
        return check_servable(config, shapes, where, linear=linear, max_rank=max_rank)

    def check_base(self, name: str, base: BaseSample) -> None:
        """Raises ModelError if an adapter is known to have been trained on another model."""
        check_adapter_base(self._get_path(name, BASE_FILE).parent, base, f"adapter {name}")

    def read_record(self, name: str) -> ExportRecord | None:
        """Returns an adapter's record, or None if it's missing or unreadable."""
        try:
            return read_record(self._get_path(name, RECORD_FILE).parent)
        except (OSError, StorageError, ModelError):
            return None

    def copy(self, name: str, folder: Path) -> None:
        """Copies an adapter's files into a local folder."""
        for file in (*_FILES, RECORD_FILE, GENERATION_FILE):
            source = self._get_path(name, file)
            if file in _FILES or source.is_file():
                copy_file(source, folder / file)

    @cached_property
    def _root(self) -> AnyPath:
        """The folder that contains the adapter folders. Symlinks aren't resolved, since they may be repointed later."""
        path = parse_as_given(self._location)
        return path.parent if self._single_folder else path

    @cached_property
    def _served_name(self) -> str:
        """A single adapter's name: its folder's name, or its run's name if it's a run's `adapter` folder."""
        if self._single_folder == "adapter" and _is_valid_name(self._root.name):
            with suppress(OSError, StorageError):  # permissions may cover only the adapter
                if (self._root / MARKER).is_file():
                    return self._root.name
        return self._single_folder

    def _get_path(self, name: str, file: str) -> AnyPath:
        return self._check_path(name, self._find_folder(name) / file)

    def _find_folder(self, name: str) -> AnyPath:
        return self._root / (f"{name}/adapter" if self.is_run(name) else self._single_folder or name)

    def _check_path(self, name: str, path: AnyPath) -> AnyPath:
        is_outside = isinstance(path, Path) and not path.resolve().is_relative_to(Path(self._location).resolve())
        if is_outside and not self._single_folder:
            problem = f"{path.name} links outside the root folder."
            raise ModelError(f"adapter {name}", problem, "Replace it with a copy.")
        return path


def _is_valid_name(name: str) -> bool:
    """Returns whether a name has only the letters and digits of any script, and . _ - after its first character."""
    has_valid_chars = all(unicodedata.category(char)[0] in "LMN" or char in "._-" for char in name)
    return has_valid_chars and name[:1].isalnum() and len(name.encode()) <= _MAX_NAME_BYTES


def _is_adapter_folder(folder: AnyPath) -> bool:
    try:
        return (folder / CONFIG_FILE).is_file()
    except OSError:  # another user's private run
        return False
