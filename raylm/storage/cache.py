"""Caches tokens, row copies, piece lists and reference log-probabilities in a folder or in object storage.

Writes are atomic, and each file ends with a checksum of its name and content, so a damaged file is never used. There is
no manifest, so several runs can write at once. raylm can rebuild anything in the cache.
"""

import hashlib
import logging
import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from raylm.cluster.ray_jobs import exclude_from_uploads
from raylm.errors import DataError
from raylm.storage.files import get_user_cache, name_user_cache
from raylm.storage.filesystem import as_os_error, format_path, get_scheme, join_location, resolve_location
from raylm.storage.paths import AnyPath, delete_path, list_names, parse_path, write_file

logger = logging.getLogger(__name__)

CACHE_FOLDER = ".raylm-cache"
"""Start of the name of a cache that's stored next to runs. It's hidden, so lists of runs and adapters skip it."""
_CHECKSUM_BYTES = 32


@dataclass(frozen=True, slots=True)
class Cache:
    """One folder in the cache.

    Attributes:
        root: A folder, or a URI such as s3://bucket/prefix.
        key: The folder's name within `root`.
    """

    root: str
    key: str

    @property
    def where(self) -> str:
        """Location of the folder, for messages."""
        return f"{format_path(self.root).rstrip('/')}/{self.key}"

    def create(self) -> None:
        """Creates the cache folder, or raises DataError if its location is unreachable or read-only."""
        try:
            with as_os_error():
                folder = self._make_folder()
                if isinstance(folder, Path):
                    exclude_from_uploads(folder)
                elif not folder.is_dir():  # in object storage, only a write shows that the bucket is usable
                    write_file(folder / ".raylm-cache", b"")
        except OSError as error:
            remedy = "Set data.cache to another folder, or to false."
            raise DataError(format_path(self.root), f"cannot be used for the cache: {error}.", remedy) from None

    def list_names(self) -> list[str]:
        """Returns the sorted file names, or raises OSError if the folder can't be listed."""
        with as_os_error():
            return [name for name in list_names(self._open()) if not name.startswith(".")]

    def read(self, name: str) -> bytes | None:
        """Returns a file's content, or None if it's missing, unreadable or damaged. The last two log a warning, and a
        damaged file is deleted."""
        try:
            with as_os_error():
                file = self._open() / name
                stored = file.read_bytes()
        except (FileNotFoundError, NotADirectoryError):
            return None
        except OSError as error:
            logger.warning("%s/%s: cannot be read, so it will be rebuilt: %s", self.where, name, error)
            return None
        content = stored[:-_CHECKSUM_BYTES]
        if stored[-_CHECKSUM_BYTES:] != _compute_checksum(name, content):
            logger.warning("%s/%s: is damaged, so it will be rebuilt", self.where, name)
            with suppress(OSError), as_os_error():
                delete_path(file)
            return None
        return content

    def write(self, name: str, content: bytes) -> None:
        """Stores a file, or replaces it. Raises OSError, for example if the disk is full."""
        stored = content + _compute_checksum(name, content)
        with as_os_error():
            write_file(self._make_folder() / name, stored)

    def _make_folder(self) -> AnyPath:
        folder = self._open()
        user_cache = folder.parent.parent
        if isinstance(user_cache, Path) and user_cache.name == name_user_cache():
            user_cache.mkdir(mode=0o700, parents=True, exist_ok=True)  # a trial's node may not have the driver's yet
        folder.mkdir(parents=True, exist_ok=True)
        return folder

    def _open(self) -> AnyPath:
        return parse_path(self.root) / self.key


def resolve_cache_root(setting: bool | str) -> str | None:
    """Returns the cache folder for a `data.cache` setting, or None if caching is disabled."""
    if setting is False:
        return None
    return resolve_location(setting if isinstance(setting, str) else str(get_user_cache("data")))


def locate_shared_cache(storage_path: str) -> str:
    """Returns the cache next to the runs. On a disk, each user has one, since they can't write to another's."""
    name = CACHE_FOLDER if get_scheme(storage_path) else f"{CACHE_FOLDER}-{os.getuid()}"
    return resolve_location(join_location(storage_path, name))


def _compute_checksum(name: str, content: bytes) -> bytes:
    checksum = hashlib.sha256(name.encode())
    checksum.update(content)
    return checksum.digest()
