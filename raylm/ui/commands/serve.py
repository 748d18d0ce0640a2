"""Serves a run for the chat, together with its base model if both fit.

On a GPU, a LoRA run shares one engine with its base. On a CPU, adapters are several times slower than a merged model,
so each model gets its own engine, as it does for other methods. If a pair doesn't start, the run is served alone.
"""

import logging
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass

from pydantic import JsonValue

from raylm.cluster.connection import connect_to_ray
from raylm.cluster.nodes import find_nodes
from raylm.cluster.placement import sum_resource
from raylm.config.load import load_config
from raylm.config.serving import ServeConfig
from raylm.engines.tool_parsers import lacks_chat_template
from raylm.errors import ModelError, RaylmError
from raylm.models.files.folder import derive_model_name, has_score_head, is_adapter, read_json
from raylm.models.files.generation_config import GENERATION_FILE
from raylm.models.template_defaults import read_default_variables
from raylm.serving.other_applications import name_temporary_application
from raylm.serving.proxy import find_free_ports
from raylm.serving.server import run_server
from raylm.ui.commands.spec import BASE_SUFFIX, CommandReport, CommandSpec

logger = logging.getLogger(__name__)

_ENGINE_BYTES = 4 * 2**30
"""Memory that an engine needs besides its weights: the KV cache, activations and its processes."""
_SHARED_GPU_RATIO = 0.45
_SHARED_GPU_CACHE_BYTES = 2 * 2**30
"""vLLM can't measure the room for its KV cache while another engine is starting on the same GPU."""
_START_TIMEOUT_S = 1800

_Settings = dict[str, JsonValue]


@dataclass(frozen=True, slots=True)
class ChatResources:
    """The resources available to a chat server.

    Attributes:
        memory_bytes: One GPU's VRAM, or the system RAM if there are no GPUs. 0 if unknown.
    """

    num_cpus: int
    num_gpus: int
    memory_bytes: float


def serve_run(spec: CommandSpec, announce: Callable[[CommandReport], None]) -> None:
    """Serves a run until interrupted, calling `announce` once the server is ready.

    Raises:
        ModelError: The exported model is a reward model or has no chat template.
        RaylmError: The cluster is unreachable, or the server fails to start even without the base model.
    """
    export = str(spec.run.export)
    if has_score_head(read_json(spec.run.export / "config.json").get("architectures")):
        raise ModelError(spec.run_name, "is a reward model, which scores text and can't chat.")
    if lacks_chat_template(export, {}):
        raise ModelError(spec.run_name, "has no chat template.", "Train it on conversations to chat with it.")
    with ExitStack() as stack:
        if spec.cluster_address:
            stack.enter_context(connect_to_ray(spec.cluster_address, num_cpus=0))
        resources = _measure_resources(spec)
        base_problem = (
            "There's no room for both models." if spec.base else "It isn't on this machine or the Hugging Face Hub."
        )
        for pair in list_pairs(spec, resources):
            try:
                endpoint = stack.enter_context(run_server(configure_server(spec, pair)))
            except RaylmError as error:
                logger.warning("can't serve the run with its base model: %s", error)
                base_problem = str(error)
            else:
                base_problem = ""
                break
        else:
            endpoint = stack.enter_context(run_server(configure_server(spec, {"model": export})))
        announce(CommandReport(url=endpoint.url, uses_gpu=resources.num_gpus > 0, base_problem=base_problem))
        endpoint.wait()


def list_pairs(spec: CommandSpec, resources: ChatResources) -> list[_Settings]:
    """Returns the settings of the servers that could hold both a run and its base model, the best first."""
    if spec.base is None:
        return []
    run = spec.run
    base: _Settings = {"model": spec.base, "name": derive_model_name(spec.base) + BASE_SUFFIX}
    engine: _Settings = {"revision": spec.base_revision} if spec.base_revision else {}
    # The base gets the run's settings, so that differences between their replies come from training.
    engine["override_generation_config"] = read_json(run.export / GENERATION_FILE)
    engine["default_chat_template_kwargs"] = {**read_default_variables(str(run.export))}
    with_run_template = engine | {"chat_template": str(run.export / "chat_template.jinja")}
    pairs: list[_Settings] = []
    if resources.num_gpus and is_adapter(str(run.adapter)):
        pairs.append(base | {"adapter": str(run.adapter), "engine": with_run_template})
    weight_bytes = sum(file.stat().st_size for file in run.export.glob("*.safetensors"))
    if share := _share_resources(resources, weight_bytes):
        base["engine"] = with_run_template if lacks_chat_template(spec.base, engine) else engine
        pairs.append(share | {"models": [{"model": str(run.export)}, base]})
    return pairs


def configure_server(spec: CommandSpec, models: _Settings) -> ServeConfig:
    """Returns a server's configuration. Its API key comes from the environment."""
    address: _Settings
    if spec.cluster_address:  # Serve's port and proxy are shared by the whole cluster, so they keep their defaults
        address = {"cluster_address": spec.cluster_address, **name_temporary_application("ui")}
    else:
        address = {"port": find_free_ports(1)[0], "proxy": "python"}
    if spec.use_gpu != "auto":
        models = {"num_gpus": int(spec.use_gpu), **models}
    return load_config(
        ServeConfig, models | address, {"start_timeout_s": _START_TIMEOUT_S, "graceful_shutdown_timeout_s": 0}
    )


def _share_resources(resources: ChatResources, weight_bytes: int) -> _Settings | None:
    """Returns the settings for each of two engines, or None if only one fits."""
    if resources.num_cpus < 2:
        return None
    if not resources.num_gpus:
        engine_bytes = 2 * weight_bytes + _ENGINE_BYTES  # most CPUs need the 16-bit weights in float32
        return {"num_cpus": resources.num_cpus // 2} if 2 * engine_bytes <= resources.memory_bytes else None
    if weight_bytes + _ENGINE_BYTES <= _SHARED_GPU_RATIO * resources.memory_bytes:
        return {
            "num_gpus": 0.5,
            "engine": {"gpu_memory_utilization": _SHARED_GPU_RATIO, "kv_cache_memory_bytes": _SHARED_GPU_CACHE_BYTES},
        }
    return {"num_gpus": 1} if resources.num_gpus >= 2 else None


def _measure_resources(spec: CommandSpec) -> ChatResources:
    import ray
    import torch

    from raylm.training.host_memory import measure_rank_memory

    nodes = find_nodes(spec.cluster_address)
    num_gpus = 0 if spec.use_gpu is False else int(sum_resource(nodes, "GPU"))
    if spec.cluster_address:
        free = ray.available_resources()
        num_cpus = min(2, int(free.get("CPU", 0)))  # the rest stays free for training
        if num_gpus or spec.use_gpu is True:  # if none is free, the server waits for one
            return ChatResources(num_cpus, max(1, int(free.get("GPU", 0))), 0)
        return ChatResources(num_cpus, 0, min(node.resources.get("memory", 0) for node in nodes))
    memory_bytes = torch.cuda.get_device_properties(0).total_memory if num_gpus else measure_rank_memory(1).node_free
    return ChatResources(int(sum_resource(nodes, "CPU")), num_gpus, memory_bytes)
