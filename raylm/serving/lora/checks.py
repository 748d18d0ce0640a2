"""Checks the configured adapters before an engine starts, and returns vLLM's settings for them."""

import logging
from contextlib import suppress
from dataclasses import dataclass
from itertools import compress
from typing import Any

from raylm.config.serving import ModelArgs
from raylm.engines.lora_support import check_vllm_lora_support
from raylm.engines.vllm_engine import make_lora_arguments
from raylm.errors import ConfigError, ModelError, ServingError, StorageError
from raylm.models.files.export_record import identify_export
from raylm.models.lora.base_model import sample_base
from raylm.models.lora.files import (
    Shape,
    read_linear_shapes,
    round_up_lora_rank,
)
from raylm.runs.resolve import resolve_model
from raylm.serving.lora.store import AdapterStore
from raylm.serving.templates import describe_image_mismatch, describe_template_mismatch
from raylm.storage.filesystem import describe_io_error, format_path
from raylm.storage.paths import parse_path, to_location
from raylm.utils.threads import map_in_threads

logger = logging.getLogger(__name__)

DEFAULT_RANK = 64
"""Rank to reserve memory for when there are no adapters at startup. Also the minimum for a folder of runs."""
_CONFLICTING_ENGINE_KEYS = {
    "enable_lora": "Remove it: adapter and adapters set it.",
    "max_lora_rank": "Set max_lora_rank instead.",
    "lora_modules": "Put these adapters in the `adapters` folder.",
    "worker_extension_cls": "Remove it: on CPU, adapters need their own extension.",
}


@dataclass(frozen=True, slots=True)
class ResolvedAdapters:
    """The result of checking a model's adapters.

    Attributes:
        settings: The ModelArgs settings that depend on the adapters.
        accepted: Name -> `identify_export` of each adapter that can be served, except for runs.
    """

    settings: dict[str, int | None]
    accepted: dict[str, str]


def open_adapter_store(args: ModelArgs) -> AdapterStore | None:
    """Returns the store for the configured adapters, or None if there are none.

    Raises:
        ServingError: The URI scheme isn't supported, or a single adapter's folder name has invalid characters.
    """
    if args.adapter is not None:
        return AdapterStore(args.adapter, is_single=True, rope=args.rope)
    if args.adapters is not None:
        return AdapterStore(args.adapters, rope=args.rope)
    return None


def resolve_adapters(args: ModelArgs) -> ResolvedAdapters:
    """Checks the adapters and sets `max_lora_rank`, so that all replicas reserve memory for the same rank.

    An unservable `adapter` is an error. In `adapters`, it's skipped with a warning, unless no adapter matches the
    model's shapes. An adapter that fits but was trained on another model is always an error.

    Runs in `adapters` can raise the rank, but never cause an error here, because a folder of runs usually
    spans several base models. Each run is checked when it's requested.

    Raises:
        ConfigError: A setting is invalid.
        ModelError: The adapters can't be served.
        ServingError: Their location can't be used.
    """
    store = open_adapter_store(args)
    if store is None:
        return ResolvedAdapters({}, {})
    for key, remedy in _CONFLICTING_ENGINE_KEYS.items():
        if key in args.engine:
            raise ConfigError(f"engine.{key}", "can't be combined with adapter or adapters.", remedy)
    check_vllm_lora_support(args.model, args.engine)
    base = sample_base(args.model, args.engine.get("revision"))
    linear_shapes = read_linear_shapes(args.model, args.engine.get("revision"))
    max_rank = round_up_lora_rank(args.max_lora_rank) if args.max_lora_rank else None

    def get_rank_or_error(name: str, shapes: dict[str, Shape] | None = linear_shapes) -> int | ModelError:
        try:
            return store.check(name, shapes, max_rank)
        except ModelError as error:
            return error

    def find_run_rank(name: str) -> int | None:
        with suppress(ModelError, OSError, StorageError):
            rank = store.check(name, linear_shapes, max_rank)
            resolve_model(to_location(parse_path(str(args.adapters)) / name))  # warns if it trained past its export
            return rank
        return None

    where = f"adapters {format_path(str(args.adapter or args.adapters))}"
    try:
        all_names = store.list_names()
        runs = set(compress(all_names, map_in_threads(store.is_run, all_names)))
        names = [name for name in all_names if name not in runs]
        run_ranks = list(filter(None, map_in_threads(find_run_rank, runs)))
        results = list(map_in_threads(get_rank_or_error, names))
        servable = [name for name, result in zip(names, results, strict=True) if isinstance(result, int)]
        list(map_in_threads(lambda name: store.check_base(name, base), servable))
        records = list(map_in_threads(store.read_record, names))
    except OSError as error:
        remedy = "Use a PEFT adapter folder, or a folder that contains several."
        raise ServingError(where, f"cannot be read: {describe_io_error(error)}.", remedy) from None
    errors = [outcome for outcome in results if isinstance(outcome, ModelError)]
    if errors and args.adapter is not None:
        raise ModelError(args.adapter, errors[0].problem, errors[0].remedy)
    fits_none = errors and len(errors) == len(names) and not run_ranks
    if fits_none and any(isinstance(get_rank_or_error(name, None), int) for name in names):
        problem = f"none of them fits {args.model}: {errors[0].where} {errors[0].problem}"
        raise ModelError(where, problem, "Serve the model that they were trained on.")
    for name, record in zip(names, records, strict=True):
        for describe in (describe_template_mismatch, describe_image_mismatch):
            if warning := describe(args, record, f"adapter {name}"):
                logger.warning("%s", warning)
    for outcome in errors:
        logger.warning("%s Other adapters are still served.", outcome)
    ranks = [outcome for outcome in (*results, *run_ranks) if isinstance(outcome, int)]
    if runs or not ranks:  # later runs can have higher ranks
        ranks.append(DEFAULT_RANK)
    accepted = {name: identify_export(record) for name, record in zip(names, records, strict=True) if name in servable}
    return ResolvedAdapters({"max_lora_rank": max_rank or round_up_lora_rank(max(ranks))}, accepted)


def make_lora_options(args: ModelArgs, *, on_cpu: bool) -> dict[str, Any]:
    """Returns vLLM's arguments for the adapters. `args` must contain the settings of `resolve_adapters`."""
    if args.adapter is None and args.adapters is None:
        return {}
    # A single adapter gets a second slot, because a new version is loaded while requests still use the old one.
    max_loras = 2 if args.adapter is not None else args.max_loras
    return make_lora_arguments(args.max_lora_rank or DEFAULT_RANK, max_loras=max_loras, on_cpu=on_cpu)
