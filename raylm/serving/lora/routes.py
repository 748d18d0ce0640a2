"""Adds adapters to vLLM's app: to the requests that name them, and to the list of models.

vLLM's routes look up `model` in a table of adapters. Before the route runs, the adapter that a request names is loaded
and added to this table. vLLM's own resolver plugins are not used, because they resolve a name only once, do not know
versions, and give no reason if they refuse an adapter.
"""

import asyncio
import logging
import tempfile
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

from raylm.config.serving import ModelArgs
from raylm.errors import ModelError, RaylmError, ServingError
from raylm.models.export.probe import Probe, digest_probe
from raylm.models.folder import resolve_model_folder
from raylm.models.lora.files import read_linear_shapes
from raylm.serving.engine_check import EngineCheck
from raylm.serving.lora.checks import DEFAULT_RANK, open_adapters
from raylm.serving.lora.pool import AdapterPool, UnknownAdapterError

logger = logging.getLogger("ray.serve")  # the replica's log


async def check_bases(check: EngineCheck, args: ModelArgs, planned: Mapping[str, str]) -> None:
    """Raises ServingError if a planned adapter was trained on another model, so that an upgrade to it fails.

    planned: `PlannedModel.adapters`. Versions that were exported since then are checked only when they are loaded.
    """
    root = open_adapters(args)
    if root is None:
        return
    probes = await asyncio.gather(*(asyncio.to_thread(root.probe, name) for name in planned))
    try:
        for name, probe in zip(planned, probes, strict=True):
            if not _is_replaced(name, probe, planned):
                await check.check_base(name, probe)
    except ModelError as error:
        raise ServingError(args.model, f"the engine did not start: {error}") from None


def _is_replaced(name: str, probe: Probe | None, planned: Mapping[str, str]) -> bool:
    """Returns whether another export has replaced a planned adapter. It must not keep a replica from restarting."""
    return probe is not None and name in planned and planned[name] != digest_probe(probe)


async def serve_adapters(
    models: Any,
    engine: Any,
    args: ModelArgs,
    exit_stack: AsyncExitStack,
    check: EngineCheck,
    planned: Mapping[str, str],
) -> Callable[[Any], Awaitable[None]] | None:
    """Returns a function that loads the adapter named by `model` in a request, or None if no adapters are configured.

    models: vLLM's OpenAIServingModels. planned: see `check_bases`. A single `adapter` is loaded immediately. Raises
    ServingError if that fails, unless another export has replaced it.
    """
    root = open_adapters(args)
    if root is None:
        return None
    folder = exit_stack.enter_context(tempfile.TemporaryDirectory(prefix="raylm-adapters-", ignore_cleanup_errors=True))
    linear = await asyncio.to_thread(read_linear_shapes, resolve_model_folder(args.model))
    max_rank = args.max_lora_rank or DEFAULT_RANK
    pool = AdapterPool(root, engine, Path(folder), linear=linear, max_rank=max_rank, verify=check.check_adapter)
    if args.adapter is not None:
        [name] = root.names()
        try:
            await pool.get(name)
        except RaylmError as error:
            if not _is_replaced(name, await asyncio.to_thread(root.probe, name), planned):
                raise ServingError(args.model, f"the engine did not start: {error}") from None
            logger.warning("%s Only the base model is served until the adapter is replaced again.", error)
    return AdapterModels(models, pool).resolve


class AdapterModels:
    """Makes vLLM's `OpenAIServingModels` name adapters BASE:NAME in responses and in the list of models."""

    def __init__(self, vllm_models: Any, pool: AdapterPool) -> None:
        self._models = vllm_models
        self._pool = pool
        self._base = vllm_models.base_model_paths[0].name
        vllm_models.model_name = self.model_name
        vllm_models.show_available_models = self.show_available_models

    async def resolve(self, model: Any) -> None:
        """Adds the adapter that `model` names (BASE:NAME or NAME) to vLLM's table. vLLM refuses unknown names."""
        from fastapi import HTTPException
        from vllm.exceptions import VLLMValidationError

        if not isinstance(model, str) or self._models.is_base_model(model):
            return
        bases = [path.name for path in self._models.base_model_paths]
        name = next((model.removeprefix(f"{base}:") for base in bases if model.startswith(f"{base}:")), model)
        try:
            self._models.lora_requests[model] = await self._pool.get(name)
        except UnknownAdapterError:
            self._models.lora_requests.pop(model, None)
        except ModelError as error:
            raise VLLMValidationError(str(error), parameter="model") from None
        except ServingError as error:
            raise HTTPException(503, str(error)) from None

    def model_name(self, lora_request: Any = None) -> str:
        """Returns the model name for a response."""
        return f"{self._base}:{lora_request.lora_name.rpartition('@')[0]}" if lora_request else str(self._base)

    async def show_available_models(self) -> Any:
        """Lists the base model's names, and BASE:NAME for each adapter. Does not read the adapters."""
        from vllm.entrypoints.serve.engine.protocol import ModelCard, ModelPermission

        models = await self._models.registry.show_available_models()
        with suppress(ServingError):  # the base is served even if the root does not answer
            for name in await self._pool.names():
                card = ModelCard(
                    id=f"{self._base}:{name}", root=name, parent=self._base, permission=[ModelPermission()]
                )
                card.max_model_len = self._models.model_config.max_model_len
                models.data.append(card)
        return models
