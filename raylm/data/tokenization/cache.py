"""Cache of tokenized rows, in a folder or in object storage.

An entry is a folder of Parquet shards with a manifest of their names. The manifest is written last and in one operation
(a rename or an upload), so an entry is complete or absent. Each shard has a unique name, so two runs can write the same
entry. Parquet's page checksums detect damaged shards.
"""

import json
import logging
import os
import uuid
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import pyarrow as pa

from raylm.errors import DataError
from raylm.utils.files import write_atomically
from raylm.utils.filesystem import as_os_error, format_path, get_scheme, resolve_filesystem

if TYPE_CHECKING:
    from pyarrow.fs import FileSystem

logger = logging.getLogger(__name__)

MANIFEST = "manifest.json"
DEFAULT_FOLDER = "~/.cache/raylm/data"
FOLDER_VARIABLE = "RAYLM_DATA_CACHE"
"""Environment variable that changes the default folder."""


@dataclass(frozen=True, slots=True)
class Cache:
    """A cache entry.

    root: a local or shared folder, or a URI such as s3://bucket/prefix.
    key: name of the entry's folder in `root`.

    Workers get only these names and open the file system themselves, because Arrow's objects may contain credentials.
    """

    root: str
    key: str

    @property
    def where(self) -> str:
        """Location of the entry, for messages."""
        return f"{format_path(self.root).rstrip('/')}/{self.key}"

    def create(self) -> None:
        """Creates the folder. Raises DataError."""
        try:
            with as_os_error():
                filesystem, folder = self._open()
                filesystem.create_dir(folder, recursive=True)
        except OSError as error:
            remedy = "Set data.cache to another folder, or to false."
            raise DataError(format_path(self.root), f"cannot be used for the cache: {error}.", remedy) from None

    def list_shards(self) -> list[str] | None:
        """Returns the names of the shards; None if the entry is absent. Raises OSError and ValueError."""
        filesystem, folder = self._open()
        try:
            with filesystem.open_input_stream(f"{folder}/{MANIFEST}") as stream:
                return list(json.loads(stream.read())["shards"])
        except FileNotFoundError:
            return None

    def read(self, shard: str, columns: list[str] | None = None) -> pa.Table:
        """Returns a shard, or some of its columns. Raises OSError or ValueError if it is damaged."""
        import pyarrow.parquet as pq

        filesystem, folder = self._open()
        path = f"{folder}/{shard}"
        return pq.read_table(path, columns=columns, filesystem=filesystem, page_checksum_verification=True)

    def write(self, table: pa.Table) -> str:
        """Stores a table and returns the name of its shard. Raises OSError, for example if the disk is full."""
        import pyarrow.parquet as pq

        filesystem, folder = self._open()
        name = f"{uuid.uuid4().hex}.parquet"
        options = {"compression": "zstd", "use_dictionary": ["reason", "problem"], "write_page_checksum": True}
        pq.write_table(table, f"{folder}/{name}", filesystem=filesystem, **options)
        return name

    def commit(self, shards: list[str]) -> None:
        """Makes the entry complete. Raises OSError."""
        filesystem, folder = self._open()
        manifest = json.dumps({"shards": shards})
        if not get_scheme(self.root):
            write_atomically(Path(folder) / MANIFEST, manifest)
            return
        with filesystem.open_output_stream(f"{folder}/{MANIFEST}") as stream:
            stream.write(manifest.encode())

    def _open(self) -> tuple["FileSystem", str]:
        """Returns the file system, and the folder of the entry in it."""
        filesystem, folder = resolve_filesystem(self.root)
        return filesystem, f"{folder.rstrip('/')}/{self.key}"


def resolve_cache_root(setting: bool | str, *, num_nodes: int) -> str | None:
    """Returns the folder of the cache, or None if it is disabled.

    setting: the value of `data.cache`. The default folder is local, so it is used only on a single node.
    """
    if setting is False:
        return None
    if isinstance(setting, str):
        return setting if get_scheme(setting) else str(Path(setting).expanduser().resolve())
    if num_nodes > 1:
        logger.info("tokenized rows are not cached: on several nodes, data.cache must be a shared folder")
        return None
    return os.path.expanduser(os.environ.get(FOLDER_VARIABLE) or DEFAULT_FOLDER)
