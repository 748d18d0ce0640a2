"""Loads the latest version of an adapter by name.

The engine may unload an adapter and reread it after its files have changed. To keep weights and cached prompt blocks
consistent, each version is copied to a private folder and gets its own engine id.

Replicas don't coordinate. Each one checks the files when the adapter is requested, at most once every
`AdapterStore.cache_ttl_s` seconds.
"""

import asyncio
import logging
import shutil
import tempfile
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from raylm.engines.vllm_engine import make_lora_request
from raylm.engines.vllm_errors import is_engine_dead
from raylm.errors import ModelError, ServingError, StorageError
from raylm.models.lora.base_model import BaseSample
from raylm.models.lora.files import WEIGHTS_FILE, Shape
from raylm.serving.lora.store import AdapterStore
from raylm.storage.filesystem import describe_io_error
from raylm.utils.ttl_cache import TtlCache

if TYPE_CHECKING:
    from raylm.engines.vllm_types import AsyncLLM, LoRARequest

logger = logging.getLogger(__name__)

OLD_VERSION_TTL_S = 3600.0
"""Seconds to keep a replaced version's copy, since in-flight requests may still need it."""


class UnknownAdapterError(ServingError):
    """No adapter has this name."""


class AdapterPool:
    """The adapters of one replica.

    Args:
        folder: Private folder for the copies.
        base: The model that the engine loaded. Its files may be replaced later.
        linear: See `check_servable`.
        max_rank: See `check_servable`.
        on_load: Called with an adapter's name and its copy's folder, just before the engine loads it.
    """

    def __init__(
        self,
        store: AdapterStore,
        engine: "AsyncLLM",
        folder: Path,
        *,
        base: BaseSample,
        linear: dict[str, Shape] | None,
        max_rank: int,
        on_load: Callable[[str, Path], None] = lambda name, folder: None,
    ) -> None:
        self._on_load = on_load
        self._base = base
        self._store = store
        self._engine = engine
        self._folder = folder
        self._check = partial(store.check, linear=linear, max_rank=max_rank)
        self.list_names = TtlCache(self._read_names, store.cache_ttl_s)
        """Returns the names of all adapters, sorted. Raises ServingError if the storage does not respond."""
        self._latest: dict[str, TtlCache[LoRARequest]] = {}
        self._loaded: dict[str, LoRARequest] = {}
        """Name -> vLLM's LoRARequest, with a unique name (NAME@VERSION), id and path."""
        self._next_id = 0

    async def get(self, name: str) -> "LoRARequest":
        """Returns the LoRARequest of an adapter, after loading the current version of its files if necessary.

        If a newer version is refused or cannot be read, the loaded version stays in use.

        Raises:
            UnknownAdapterError: There is no such adapter.
            ModelError: The adapter is refused.
            ServingError: The storage does not respond.
        """
        if name not in self._loaded and name not in await self.list_names():
            raise UnknownAdapterError(f"adapter {name}", "does not exist.")
        latest = self._latest.setdefault(name, TtlCache(partial(self._refresh, name), self._store.cache_ttl_s))
        return await latest()

    async def _read_names(self) -> list[str]:
        try:
            return await asyncio.to_thread(self._store.list_names)
        except (OSError, StorageError) as error:
            raise ServingError(
                "adapter storage", f"is not responding: {describe_io_error(error)}.", "Try again."
            ) from None

    async def _refresh(self, name: str) -> "LoRARequest":
        """Loads the adapter if its files are new or have changed. If that fails, keeps any version already loaded."""
        loaded = self._loaded.get(name)
        try:
            version = await asyncio.to_thread(self._store.read_version, name)
            if version is None:
                self._loaded.pop(name, None)
                raise UnknownAdapterError(f"adapter {name}", "does not exist.")
            if loaded and loaded.lora_name == f"{name}@{version}" and Path(loaded.lora_path, WEIGHTS_FILE).exists():
                return loaded
            self._loaded[name] = await self._load(name, version)
        except UnknownAdapterError:
            raise
        except (ModelError, ServingError, OSError, StorageError) as error:
            if isinstance(error, OSError | StorageError):
                error = ServingError(f"adapter {name}", f"cannot be read: {describe_io_error(error)}.", "Try again.")
            if loaded is None:
                raise error from None
            logger.warning("%s Still serving version %s.", error, loaded.lora_name)
            return loaded
        if loaded:
            asyncio.get_running_loop().call_later(OLD_VERSION_TTL_S, shutil.rmtree, loaded.lora_path, True)
        return self._loaded[name]

    async def _load(self, name: str, version: str) -> "LoRARequest":
        """Copies a version and loads it.

        Raises:
            ModelError: The adapter is refused.
            OSError: Its files can't be copied.
            ServingError: Its files are being written.
        """
        self._folder.mkdir(exist_ok=True)
        folder = Path(tempfile.mkdtemp(prefix=f"{name}@", dir=self._folder))
        try:
            try:
                rank = await asyncio.to_thread(self._check, name)
                await asyncio.to_thread(self._store.check_base, name, self._base)
                await asyncio.to_thread(self._store.copy, name, folder)
            finally:
                if await asyncio.to_thread(self._store.read_version, name) != version:
                    raise ServingError(f"adapter {name}", "its files are being written.", "Try again.")
            await asyncio.to_thread(self._on_load, name, folder)
            lora_request = await self._add_to_engine(name, version, folder)
        except BaseException:
            shutil.rmtree(folder, ignore_errors=True)
            raise
        logger.info("adapter %s: version %s, rank %d", name, version, rank)
        return lora_request

    async def _add_to_engine(self, name: str, version: str, folder: Path) -> "LoRARequest":
        """Loads a copy into the engine and returns its LoRARequest. Raises ModelError with vLLM's reason."""
        self._next_id += 1
        lora_request = make_lora_request(f"{name}@{version}", self._next_id, str(folder))
        try:
            await self._engine.add_lora(lora_request)
        except Exception as error:  # vLLM reports the worker's error as a plain Exception with its text
            if is_engine_dead(error):
                raise
            with suppress(Exception):  # it may be partly loaded
                await self._engine.remove_lora(lora_request.lora_int_id)
            problem = (
                f"vLLM rejected it: {describe_io_error(error).removeprefix('Call to add_lora method failed: ')[:300]}"
            )
            remedy = "Merge it (raylm adapter merge ADAPTER --output MODEL) and serve the result."
            raise ModelError(f"adapter {name}", problem, remedy) from None
        return lora_request
