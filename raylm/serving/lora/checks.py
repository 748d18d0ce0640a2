"""Checks the configured adapters before an engine starts, and returns vLLM's settings for them."""

import logging
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

from raylm.config.serving import ModelArgs
from raylm.engines.precision import warn_if_adapter_is_lost
from raylm.errors import ConfigError, DataError, ModelError, ServingError
from raylm.models.export.probe import digest_probe
from raylm.models.folder import resolve_model_folder
from raylm.models.lora.files import (
    Shape,
    check_not_merged,
    check_vllm_lora_support,
    read_linear_shapes,
    round_up_lora_rank,
)
from raylm.serving.engine_check import describe_template_mismatch
from raylm.serving.lora.store import AdapterStore
from raylm.utils.filesystem import describe_io_error, format_path

logger = logging.getLogger(__name__)

DEFAULT_RANK = 64
"""Rank that engines reserve memory for if no adapter exists at the start."""
CPU_LORA_WORKER_EXTENSION = "raylm.engines.patches.cpu_lora.CpuLoraWorkerExtension"
_READERS = 16
_ENGINE_KEYS = {
    "enable_lora": "Remove it: adapter and adapters set it.",
    "max_lora_rank": "Set max_lora_rank instead.",
    "lora_modules": "Put these adapters into the folder of `adapters`.",
    "worker_extension_cls": "Remove it: without a GPU, adapters need their own.",
}


@dataclass(frozen=True, slots=True)
class ResolvedAdapters:
    """settings: those of ModelArgs that depend on the adapters. accepted: name -> `digest_probe` of each adapter that
    can be served."""

    settings: dict[str, Any]
    accepted: dict[str, str]


def open_adapter_store(args: ModelArgs) -> AdapterStore | None:
    """Returns the configured root of adapters, or None if there is none. Raises ServingError."""
    if args.adapter is not None:
        return AdapterStore(args.adapter, is_single=True)
    return AdapterStore(args.adapters) if args.adapters is not None else None


def resolve_adapters(args: ModelArgs) -> ResolvedAdapters:
    """Checks the adapters.

    A single `adapter` that cannot be served is an error. In `adapters` it is a warning, and the others are served,
    unless none has the shapes of the model. `max_lora_rank` is set to the rank that engines reserve memory for, so
    that all replicas use the same. Raises ConfigError, ModelError and ServingError.
    """
    root = open_adapter_store(args)
    if root is None:
        return ResolvedAdapters({}, {})
    for key, remedy in _ENGINE_KEYS.items():
        if key in args.engine:
            raise ConfigError(f"engine.{key}", "excludes adapter and adapters.", remedy)
    check_vllm_lora_support(resolve_model_folder(args.model), args.engine)
    check_not_merged(args.adapter or "", resolve_model_folder(args.model))
    linear = read_linear_shapes(resolve_model_folder(args.model))
    limit = round_up_lora_rank(args.max_lora_rank) if args.max_lora_rank else None

    def check(name: str, shapes: dict[str, Shape] | None = linear) -> int | ModelError:
        try:
            return root.check(name, shapes, limit)
        except ModelError as error:
            return error

    address = str(args.adapter or args.adapters)
    try:
        with ThreadPoolExecutor(_READERS) as pool:
            names = root.names()
            results = list(pool.map(check, names))
            probes = list(pool.map(root.probe, names))
    except (OSError, DataError) as error:
        remedy = "Use the folder of a PEFT adapter, or a folder of such folders."
        raise ServingError(
            f"adapters {format_path(address)}", f"cannot be read: {describe_io_error(error)}.", remedy
        ) from None
    refused = [item for item in results if isinstance(item, ModelError)]
    if refused and args.adapter is not None:
        raise ModelError(args.adapter, refused[0].problem, refused[0].remedy)
    if refused and len(refused) == len(names) and any(isinstance(check(name, None), int) for name in names):
        problem = f"none of them fits {args.model}: {refused[0].where} {refused[0].problem}"
        raise ModelError(f"adapters {format_path(address)}", problem, "Serve the model that they were trained on.")
    for name, probe in zip(names, probes, strict=True):
        warn_if_adapter_is_lost(f"adapter {name}", probe, args.dtype)
        if warning := describe_template_mismatch(args, probe, f"adapter {name}"):
            logger.warning("%s", warning)
    for item in refused:
        logger.warning("%s Other adapters are served.", item)
    highest = max((item for item in results if isinstance(item, int)), default=DEFAULT_RANK)
    accepted = {
        name: digest_probe(probe)
        for name, result, probe in zip(names, results, probes, strict=True)
        if isinstance(result, int)
    }
    return ResolvedAdapters({"max_lora_rank": limit or round_up_lora_rank(highest)}, accepted)


def make_lora_options(args: ModelArgs, *, on_cpu: bool) -> dict[str, Any]:
    """Returns vLLM's arguments for the adapters. `args` must contain the settings of `resolve_adapters`."""
    if args.adapter is None and args.adapters is None:
        return {}
    rank = round_up_lora_rank(args.max_lora_rank or DEFAULT_RANK)
    count = 1 if args.adapter is not None else args.max_loras
    # A single adapter gets a second slot, because a new version is loaded while requests still use the old one.
    slots = count + 1 if args.adapter is not None else count
    settings = {"enable_lora": True, "max_loras": slots, "max_cpu_loras": slots, "max_lora_rank": rank}
    return settings | ({"worker_extension_cls": CPU_LORA_WORKER_EXTENSION} if on_cpu else {})
