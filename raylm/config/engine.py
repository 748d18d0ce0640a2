"""Validates `engine`, the mapping of arguments passed through to vLLM."""

import math
import os
import re
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, Literal

from pydantic import BeforeValidator, JsonValue

from raylm.config.base import ValueT
from raylm.errors import ON_EVERY_NODE, ConfigError
from raylm.storage.urls import to_local_path

ENGINE_CAPACITY_KEYS = (
    "max_num_seqs",
    "max_num_batched_tokens",
    "gpu_memory_utilization",
    "kv_cache_memory_bytes",
    "tensor_parallel_size",
    "pipeline_parallel_size",
)
"""vLLM arguments that affect only speed and memory."""
ENGINE_NAMES = {
    "max_seq_len": "max_model_len",
    "precision": "dtype",
    **{name: f"engine.{name}" for name in ("trust_remote_code", "enforce_eager", *ENGINE_CAPACITY_KEYS)},
}
"""Short names in commands that run vLLM. Its options keep their names, and those from training work too."""
DTYPES = {"bf16": "bfloat16", "fp16": "float16", "fp32": "float32"}
_SECRET = re.compile(r"(?!max_|min_|num_).*(token(?!s|_id|iz)|secret|password|api.?key|authorization)", re.I)
"""Matches names of arguments whose values are probably secrets."""


def _read_precision(value: ValueT) -> ValueT | str:
    return DTYPES.get(str(value), value)


EngineDtype = Annotated[Literal["auto", "bfloat16", "float16", "float32"], BeforeValidator(_read_precision)]
"""vLLM's `dtype`, which also accepts the values of `training.precision`."""


def check_no_secrets(arguments: Mapping[str, Any], where: str) -> None:
    """Raises ConfigError if an argument's name suggests a secret, because configurations end up in run directories,
    reports, trackers and the cluster's store."""
    for path in _iter_key_paths(arguments, where):
        if _SECRET.match(path.rpartition(".")[2]):
            remedy = f"Use environment variables such as HF_TOKEN instead. {ON_EVERY_NODE}."
            raise ConfigError(path, "looks like a secret, which raylm would write to files.", remedy)


def _iter_key_paths(value: JsonValue | Mapping[str, Any] | tuple[JsonValue, ...], where: str) -> Iterator[str]:
    """Yields the dotted path of every key in nested mappings and lists."""
    if isinstance(value, list | tuple):
        value = {str(index): item for index, item in enumerate(value)}
    if not isinstance(value, Mapping):
        return
    for key, inner in value.items():
        yield f"{where}.{key}"
        yield from _iter_key_paths(inner, f"{where}.{key}")


def check_engine_keys(engine: Mapping[str, Any], reserved: Mapping[str, str]) -> None:
    """Raises ConfigError for a key with dashes, one that has its own setting in raylm, a URI for a path, or a secret.

    Args:
        reserved: vLLM's name -> raylm's setting.
    """
    for key in engine:
        if "-" in key:
            raise ConfigError(f"engine.{key}", "has dashes.", f"Write engine.{key.replace('-', '_')}.")
        if key in reserved:
            raise ConfigError(f"engine.{key}", "has its own setting.", f"Set {reserved[key]} instead.")
        if _PATH_KEY.fullmatch(key) and isinstance(engine[key], str):
            to_local_path(engine[key])
    check_no_secrets(engine, "engine")


_PATH_KEY = re.compile(r"chat_template|tokenizer|generation_config|(?!root_path).+_(path|plugin|file|dir)")
"""Matches names of arguments that can name a file or folder. Other values may be the name of a file by chance.
`root_path` is a part of a URL."""


def make_engine_paths_absolute(engine: Mapping[str, Any]) -> dict[str, Any]:
    """Makes paths absolute, for engines in a different working directory. Hub IDs and Jinja text are left alone."""
    names = {key: value for key, value in engine.items() if _PATH_KEY.fullmatch(key) and isinstance(value, str)}
    paths = {key: os.path.expanduser(name) for key, name in names.items()}
    absolute = {**engine, **{key: os.path.abspath(path) for key, path in paths.items() if os.path.exists(path)}}
    speculation = engine.get("speculative_config")
    if isinstance(speculation, dict) and isinstance(speculation.get("model"), str):
        draft = os.path.expanduser(speculation["model"])
        if os.path.exists(draft):
            absolute["speculative_config"] = {**speculation, "model": os.path.abspath(draft)}
    return absolute


PARALLEL_SIZES = (
    "tensor_parallel_size",
    "pipeline_parallel_size",
    "prefill_context_parallel_size",
    "data_parallel_size",
)


def count_engine_gpus(engine: Mapping[str, Any]) -> int:
    """Returns the number of GPUs an engine needs, one per rank."""
    return math.prod(int(engine.get(size, 1)) for size in PARALLEL_SIZES)


def spans_nodes(engine: Mapping[str, Any]) -> bool:
    """Returns whether the ranks of an engine are Ray actors, which can run on several nodes."""
    return engine.get("distributed_executor_backend") == "ray"
