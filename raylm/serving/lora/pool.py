"""Loads the latest version of an adapter by name.

The engine may unload an adapter and reread it after its files have changed. To keep weights and cached prompt blocks
consistent, each version is copied to a private folder and gets its own engine id.

Replicas don't coordinate. From an adapter's first request, a task of its own checks the files every
`AdapterStore.cache_ttl_s` seconds, so later requests never wait for the storage. Only that task makes and deletes the
adapter's copies. The cost is a few storage requests per check, even while the server is idle.
"""

import asyncio
import logging
import shutil
import tempfile
import time
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from contextvars import Context
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from raylm.engines.vllm_engine import make_lora_request
from raylm.engines.vllm_errors import is_engine_dead
from raylm.errors import ModelError, ServingError, StorageError
from raylm.models.lora.base_model import BaseSample
from raylm.models.lora.files import WEIGHTS_FILE, Shape, translate_for_vllm
from raylm.serving.lora.store import AdapterStore
from raylm.storage.filesystem import describe_io_error
from raylm.storage.retries import fail_fast
from raylm.utils.ttl_cache import TtlCache

if TYPE_CHECKING:
    from raylm.engines.vllm_types import AsyncLLM, LoRARequest

logger = logging.getLogger(__name__)

T = TypeVar("T")

REFUSAL_TTL_S = 60.0
"""Seconds until a refused version is tried again, since the reason may have passed, such as a lack of memory."""
_MAX_COPIES = 3
"""How many versions one check tries, if each is replaced while it's copied."""


class _ReplacedError(ServingError):
    """An adapter's files have changed while they were copied."""


class UnknownAdapterError(ServingError):
    """No adapter has this name."""


@dataclass(eq=False)
class _Adapter:
    """An adapter that has been requested recently."""

    name: str
    current: "LoRARequest | None" = None
    """The version for new requests, with a unique name (NAME@VERSION), id and path."""
    copies: list["LoRARequest"] = field(default_factory=list)
    """All versions on disk. Later ones have higher ids."""
    users: list[int] = field(default_factory=list)
    """For each request in progress, the lowest id that it may use. vLLM looks up the version a moment after `use`, so
    it can get a later one."""
    refused_version: str | None = None
    refused_until_s: float = 0.0
    error: Exception | None = None
    """The latest failure since a version was loaded. It's logged once."""
    is_checked: asyncio.Event = field(default_factory=asyncio.Event)


class AdapterPool:
    """The adapters of one replica.

    Args:
        folder: Private folder for the copies.
        base: The model that the engine loaded. Its files may be replaced later.
        linear: See `check_servable`.
        max_rank: See `check_servable`.
        max_adapters: How many of the most recently used adapters stay on disk. Others stay while they have requests.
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
        max_adapters: int,
        on_load: Callable[[str, Path], None] = lambda name, folder: None,
    ) -> None:
        self._on_load = on_load
        self._base = base
        self._store = store
        self._engine = engine
        self._folder = folder
        self._max_adapters = max_adapters
        self._linear = linear
        self._check = partial(store.check, linear=linear, max_rank=max_rank)
        self.list_names = TtlCache(self._read_names, store.cache_ttl_s)
        """Returns the names of all adapters, sorted. Raises ServingError if the storage does not respond."""
        self.num_listed = 0
        """The number of adapters in the storage when it was last listed."""
        self.on_delete: Callable[[LoRARequest], None] = lambda copy: None
        """Called before a copy is deleted."""
        self._adapters = OrderedDict[str, _Adapter]()
        """The least recently used comes first."""
        self._watchers: set[asyncio.Task[None]] = set()
        self._threads = ThreadPoolExecutor()  # storage that hangs must not take the threads that requests need
        self._next_id = 0

    @asynccontextmanager
    async def use(self, name: str) -> AsyncIterator["LoRARequest"]:
        """Yields an adapter's LoRARequest, after loading it if necessary. Its copy is kept until the block ends.

        If a newer version is refused or cannot be read, the loaded version stays in use.

        Raises:
            UnknownAdapterError: There is no such adapter.
            ModelError: The adapter is refused.
            ServingError: The storage does not respond.
        """
        if name not in self._adapters and name not in await self.list_names():
            raise UnknownAdapterError(f"adapter {name}", "does not exist.")
        adapter = self._adapters.get(name) or self._start_watching(name)
        self._adapters.move_to_end(name)
        lowest_id = adapter.current.lora_int_id if adapter.current else 0
        adapter.users.append(lowest_id)
        try:
            await adapter.is_checked.wait()
            if adapter.current is None:
                assert adapter.error is not None
                raise adapter.error.with_traceback(None)
            yield adapter.current
        finally:
            adapter.users.remove(lowest_id)

    def close(self) -> None:
        """Stops checking the storage."""
        for watcher in self._watchers:
            watcher.cancel()
        self._threads.shutdown(wait=False, cancel_futures=True)

    def _start_watching(self, name: str) -> _Adapter:
        adapter = self._adapters[name] = _Adapter(name)
        # In a new context, because Serve cancels every task that belongs to a cancelled request.
        watcher = asyncio.create_task(self._watch(adapter), context=Context())
        self._watchers.add(watcher)
        watcher.add_done_callback(self._watchers.discard)
        return adapter

    async def _watch(self, adapter: _Adapter) -> None:
        """Keeps an adapter up to date for as long as it's needed, then deletes its copies."""
        while True:
            await self._refresh(adapter)
            adapter.is_checked.set()
            await self._delete_unused_copies(adapter)
            await asyncio.sleep(self._store.cache_ttl_s)
            recent = [other for other in self._adapters.values() if other.current][-self._max_adapters :]
            if not adapter.users and adapter not in recent:
                break
        del self._adapters[adapter.name]
        adapter.current = None
        await self._delete_unused_copies(adapter)

    async def _refresh(self, adapter: _Adapter, num_tries: int = _MAX_COPIES) -> None:
        """Loads the adapter if its files are new or have changed. If that fails, keeps any version already loaded."""
        name = adapter.name
        version = None
        try:
            version = await self._run_in_thread(self._store.read_version, name)
            if version is None:
                adapter.current = None
                raise UnknownAdapterError(f"adapter {name}", "does not exist.")
            if not _is_up_to_date(adapter, version):
                adapter.current = await self._load(name, version)
                adapter.copies.append(adapter.current)
                adapter.error = None
        except Exception as error:  # requests raise it, since nobody awaits this task
            if isinstance(error, _ReplacedError) and num_tries > 1:
                await self._refresh(adapter, num_tries - 1)
                return
            if isinstance(error, ModelError):
                adapter.refused_version = version
                adapter.refused_until_s = time.monotonic() + REFUSAL_TTL_S
            if isinstance(error, OSError | StorageError):
                error = ServingError(f"adapter {name}", f"cannot be read: {describe_io_error(error)}.", "Try again.")
            if adapter.current and str(error) != str(adapter.error):
                logger.warning("%s Still serving version %s.", error, adapter.current.lora_name)
            adapter.error = error

    async def _delete_unused_copies(self, adapter: _Adapter) -> None:
        """Deletes the copies that no request can use anymore."""
        for copy in list(adapter.copies):
            if copy is adapter.current or any(lowest_id <= copy.lora_int_id for lowest_id in adapter.users):
                return
            adapter.copies.remove(copy)
            self.on_delete(copy)
            # The engine takes its messages in order, so once it replies, it has dropped any aborted requests too.
            with suppress(Exception):
                await self._engine.remove_lora(copy.lora_int_id)
            await self._run_in_thread(shutil.rmtree, copy.lora_path, True)

    async def _read_names(self) -> list[str]:
        try:
            names = await self._run_in_thread(self._store.list_names)
        except (OSError, StorageError) as error:
            raise ServingError(
                "adapter storage", f"is not responding: {describe_io_error(error)}.", "Try again."
            ) from None
        self.num_listed = len(names)
        return names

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
            rank = await self._run_in_thread(self._copy, name, version, folder)
            lora_request = await self._add_to_engine(name, version, folder)
        except BaseException:
            shutil.rmtree(folder, ignore_errors=True)
            raise
        logger.info("adapter %s: version %s, rank %d", name, version, rank)
        return lora_request

    def _copy(self, name: str, version: str, folder: Path) -> int:
        """Checks and copies a version, and returns its rank."""
        try:
            rank = self._check(name)
            self._store.check_base(name, self._base)
            self._store.copy(name, folder)
        finally:
            if self._store.read_version(name) != version:
                raise _ReplacedError(f"adapter {name}", "its files are being written.", "Try again.")
        translate_for_vllm(folder, folder, self._linear)
        self._on_load(name, folder)
        return rank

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

    async def _run_in_thread(self, function: Callable[..., T], *arguments: object) -> T:
        call = fail_fast()(function)  # requests are waiting, and the next refresh tries again
        return await asyncio.get_running_loop().run_in_executor(self._threads, call, *arguments)


def _is_up_to_date(adapter: _Adapter, version: str) -> bool:
    """Returns whether the adapter has a copy to serve, and this version is that copy or has just been refused."""
    if adapter.current is None or not Path(adapter.current.lora_path, WEIGHTS_FILE).exists():
        return False
    is_refused = version == adapter.refused_version and time.monotonic() < adapter.refused_until_s
    return is_refused or adapter.current.lora_name == f"{adapter.name}@{version}"
