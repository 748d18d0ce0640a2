"""Lets clients request adapters by name in vLLM's app, and adds them to its model list.

vLLM's routes look up `model` in a table of adapters. Before the route runs, the adapter that a request names is loaded
and added to this table. vLLM's resolver plugins aren't used, because they resolve a name only once, have no notion of
versions, and give no reason when they reject an adapter.
"""

import asyncio
import logging
import tempfile
from collections.abc import Mapping
from contextlib import AsyncExitStack, suppress
from functools import lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING

from pydantic import JsonValue

from raylm.config.serving import ModelArgs
from raylm.engines.openai_app import ServedModels
from raylm.engines.vllm_errors import make_validation_error
from raylm.errors import ModelError, RaylmError, ServingError, StorageError
from raylm.models.files.export_record import ExportRecord, find_record, identify_export, read_record
from raylm.models.lora.base_model import BaseSample, sample_base
from raylm.models.lora.files import read_linear_shapes
from raylm.serving.lora.checks import DEFAULT_RANK, open_adapter_store
from raylm.serving.lora.generation import AdapterSampling
from raylm.serving.lora.pool import AdapterPool, UnknownAdapterError
from raylm.serving.lora.store import AdapterStore
from raylm.serving.middleware.asgi import App, Message, Receive, Scope, Send
from raylm.serving.proxy import make_base_models_header
from raylm.serving.templates import describe_image_mismatch, describe_template_mismatch
from raylm.serving.thinking import add_adapter_variables
from raylm.storage.retries import fail_fast

if TYPE_CHECKING:
    from raylm.engines.vllm_types import AsyncLLM, OpenAIServingModels

logger = logging.getLogger("ray.serve")  # the replica's log

COPIES_PER_SLOT = 4
"""A replica keeps this many times `max_loras` adapters on disk, from which the engine reloads them."""
_EXIT_STACK = "raylm.adapter"
"""Scope key with the AsyncExitStack that holds a request's adapter until the response has ended."""


def _check_planned_adapter(store: AdapterStore, name: str, base: BaseSample, planned: Mapping[str, str]) -> None:
    """Raises ServingError if a planned adapter was trained on a different base model. The replica checks this too,
    because planning can't check a Hub model that hasn't been downloaded yet."""
    try:
        with suppress(OSError, StorageError), fail_fast():  # the base model is served even without the storage
            store.check_base(name, base)
    except ModelError as error:
        if not _is_replaced(name, store.read_record(name), planned):
            raise ServingError(base.model, f"the engine did not start: {error}") from None


def _is_replaced(name: str, record: ExportRecord | None, planned: Mapping[str, str]) -> bool:
    """Returns whether an adapter was re-exported after planning. If so, its errors must not block a restart."""
    return record is not None and name in planned and planned[name] != identify_export(record)


def _warn_about_mismatches(args: ModelArgs, name: str, folder: Path) -> None:
    for describe in (describe_template_mismatch, describe_image_mismatch):
        if warning := describe(args, read_record(folder), f"adapter {name}"):
            logger.warning("%s", warning)


async def serve_adapters(
    models: "OpenAIServingModels",
    engine: "AsyncLLM",
    args: ModelArgs,
    exit_stack: AsyncExitStack,
    planned: Mapping[str, str],
) -> "AdapterResolver | None":
    """Returns what loads the adapter named by `model` in a request, or None if no adapters are configured.

    A single `adapter` is loaded immediately.

    Args:
        planned: `PlannedModel.adapters`. Versions that were exported since then are checked only when they are loaded.

    Raises:
        ServingError: A planned adapter was trained on another model, or the single `adapter` can't be loaded.
    """
    store = open_adapter_store(args)
    if store is None:
        return None
    base = await asyncio.to_thread(sample_base, args.model, args.engine.get("revision"))
    await asyncio.gather(*(asyncio.to_thread(_check_planned_adapter, store, name, base, planned) for name in planned))
    folder = exit_stack.enter_context(tempfile.TemporaryDirectory(prefix="raylm-adapters-", ignore_cleanup_errors=True))
    linear = await asyncio.to_thread(read_linear_shapes, args.model, args.engine.get("revision"))
    max_rank = args.max_lora_rank or DEFAULT_RANK
    pool = AdapterPool(
        store,
        engine,
        Path(folder),
        base=base,
        linear=linear,
        max_rank=max_rank,
        max_adapters=COPIES_PER_SLOT * args.max_loras,
        on_load=partial(_warn_about_mismatches, args),
    )
    exit_stack.callback(pool.close)
    with suppress(ServingError):
        await pool.list_names()  # their number decides the routing
    if args.adapter is not None:
        [name] = store.list_names()
        try:
            async with pool.use(name):
                pass
        except RaylmError as error:
            if not _is_replaced(name, await asyncio.to_thread(store.read_record, name), planned):
                raise ServingError(args.model, f"the engine did not start: {error}") from None
            logger.warning("%s Only the base model is served until the adapter is replaced again.", error)
    return AdapterResolver(models, pool, await asyncio.to_thread(AdapterSampling, args), args.max_loras)


class AdapterResolver:
    """Makes the adapters of a pool available to vLLM's routes, as BASE:NAME and as NAME."""

    def __init__(
        self, vllm_models: "OpenAIServingModels", pool: AdapterPool, sampling: AdapterSampling, max_loras: int
    ) -> None:
        self._sampling = sampling
        self._pool = pool
        self._max_loras = max_loras
        self._models = ServedModels(vllm_models, self._list_adapters)
        pool.on_delete = self._models.remove_version  # audio routes read the table without calling `resolve`
        self._find_record = lru_cache(maxsize=1024)(find_record)  # each version has its own folder

    async def hold_adapter(self, app: App, scope: Scope, receive: Receive, send: Send) -> None:
        """Calls the app, and keeps the adapter that `resolve` finds on disk until it returns."""
        async with AsyncExitStack() as stack:
            await app({**scope, _EXIT_STACK: stack}, receive, send)

    async def ask_for_affinity(self, app: App, scope: Scope, receive: Receive, send: Send) -> None:
        """Calls the app, and asks HAProxy to route by adapter if the engine can't hold all of them.

        Otherwise, any replica will do, and chat affinity spreads the load more evenly.
        """

        async def send_with_header(message: Message) -> None:
            if message["type"] == "http.response.start" and self._pool.num_listed > self._max_loras:
                message["headers"] = [*message.get("headers", ()), make_base_models_header(self._models.base_names)]
            await send(message)

        await app(scope, receive, send_with_header)

    async def resolve(self, scope: Scope, body: dict[str, JsonValue]) -> None:
        """Loads the adapter named by a request's `model`, adds it to vLLM's table, and applies its defaults.

        vLLM itself refuses unknown names. The request must have passed through `hold_adapter`.
        """
        from fastapi import HTTPException

        model = body.get("model")
        if not isinstance(model, str) or self._models.is_base_model(model):
            return
        try:
            adapter = await scope[_EXIT_STACK].enter_async_context(self._pool.use(self._remove_base_name(model)))
            self._models.set_adapter(model, adapter)
            add_adapter_variables(body, self._find_record(adapter.lora_path).chat_template_kwargs)
            self._sampling.add_defaults(body, adapter.lora_path)
        except UnknownAdapterError:
            self._models.remove_adapter(model)
        except ModelError as error:
            raise make_validation_error(str(error), "model") from None
        except ServingError as error:
            raise HTTPException(503, str(error)) from None

    def _remove_base_name(self, model: str) -> str:
        for base_name in self._models.base_names:
            if model.startswith(f"{base_name}:"):
                return model.removeprefix(f"{base_name}:")
        return model

    async def _list_adapters(self) -> list[str]:
        """Returns the names of the adapters, without reading their files."""
        try:
            return await self._pool.list_names()
        except ServingError:  # the base model is served even if the storage does not respond
            return []
