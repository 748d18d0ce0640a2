"""Checks the models, cluster, TLS files and ports before server startup."""

import logging
import os
import ssl
from collections.abc import Sequence
from dataclasses import replace
from importlib.util import find_spec

from raylm.cluster.hardware import Hardware
from raylm.cluster.placement import Demand, Node, find_shortage, raise_or_wait
from raylm.config.engine import count_engine_gpus, spans_nodes
from raylm.config.serving import ModelArgs
from raylm.engines.footprint import BITSANDBYTES, read_footprint
from raylm.engines.tensor_parallel import Split
from raylm.engines.tool_parsers import lacks_chat_template
from raylm.engines.vllm_engine import check_cpu_kernels
from raylm.errors import ConfigError, ModelError, ServingError
from raylm.models.files.export_record import find_record
from raylm.models.files.opened import ModelFiles
from raylm.runs.resolve import resolve_model
from raylm.serving.templates import describe_template_mismatch
from raylm.utils.formatting import format_command, format_count, format_gib
from raylm.utils.sockets import bind_port

logger = logging.getLogger(__name__)


_PURPOSES = {
    "pack-quantized": "4-bit weights work best at low concurrency.",
    "float-quantized": "FP8 weights work best at high concurrency, on Ada, Hopper or newer GPUs.",
    "int-quantized": "8-bit weights work best at high concurrency, on GPUs from Turing to Hopper.",
}
"""What each format of quantized weights is good for."""
_INSTALL_PLUGIN = "pip install --no-deps vllm-bnb-plugin==0.0.3"
"""Uses --no-deps because the plugin's dependencies would replace the installed vLLM build."""
_MAX_WEIGHT_SHARE = 0.9
"""The largest share of an engine's memory that weights can take and still leave room for activations and a KV cache."""


def check_quantization(model: ModelFiles, *, use_gpu: bool) -> None:
    """Logs which workloads suit the model's quantization format. Raises ModelError if this CPU can't run it."""
    quantization_format = (model.config.get("quantization_config") or {}).get("format")
    if quantization_format in _PURPOSES:
        logger.info("%s: %s", model.location, _PURPOSES[quantization_format])
    if not use_gpu:
        check_cpu_kernels(model)


def check_4bit_support(args: ModelArgs) -> None:
    """Raises ModelError if a model is to be loaded in 4 bits, and this machine's vLLM can't do that."""
    if args.engine.get("quantization") == BITSANDBYTES and not find_spec("vllm_bnb_plugin"):
        raise ModelError("engine.quantization", "needs a vLLM plugin for bitsandbytes.", f"Run: {_INSTALL_PLUGIN}")


def check_weights_fit(args: ModelArgs, split: Split, hardware: Hardware) -> None:
    """Raises ModelError if the weights alone exceed the GPUs' VRAM. The error suggests a smaller variant to serve."""
    gpu = hardware.gpu
    if not (gpu and split.needs) or hardware.can_grow:
        return
    room = split.size * max(gpu.memory_bytes, gpu.idle_bytes) * split.needs.gpu_memory_utilization
    weight_bytes = split.needs.models[0].weight_bytes
    if weight_bytes > room:
        gpus = format_count(split.size, gpu.name)
        problem = f"has {format_gib(weight_bytes)} GiB of weights, but {format_gib(room)} GiB fit on {gpus}."
        remedy = _suggest_smaller_form(args, room, has_bf16=gpu.capability >= (8, 0))
        record = find_record(args.model, args.engine.get("revision"))
        if args.dtype == "auto" and record.list_harmful_precisions() == {"bf16", "fp16"}:
            problem += " It needs fp32: dtype=bfloat16 takes half as much, but makes its answers worse."
        raise ModelError(args.model, problem, remedy)


def _suggest_smaller_form(args: ModelArgs, room: float, *, has_bf16: bool) -> str:
    """Suggests a command that fits in `room` bytes, by serving the base model plus its adapter, or 4-bit weights."""
    model = resolve_model(args.model)
    path = args.model
    adapter = args.adapter
    revision = args.engine.get("revision")
    if model.adapter and model.base and not adapter:
        path = model.base
        adapter = model.adapter
        revision = model.base_revision
    for quantization in (None, BITSANDBYTES):
        footprint = read_footprint(path, {"revision": revision, "quantization": quantization}, has_bf16=has_bf16)
        if footprint is None or footprint.weight_bytes > _MAX_WEIGHT_SHARE * room:
            continue
        settings = {
            "adapter": adapter,
            "engine.revision": revision,
            "engine.quantization": quantization,
            "rope": args.rope and args.rope.model_dump_json(exclude_defaults=True),
        }
        overrides = [f"{key}={value}" for key, value in settings.items() if value]
        command = format_command(["raylm", "serve", path, *overrides])
        if quantization and not find_spec("vllm_bnb_plugin"):
            command = f"{_INSTALL_PLUGIN} && {command}"
        return f"This form of it fits: {command}"
    return "Use more or larger GPUs, or fewer replicas."


def warn_about_model(args: ModelArgs) -> None:
    """Warns if the server will reject chat requests, use a different chat template from the one used in training, or
    run the model's own Python code."""
    if lacks_chat_template(args.model, args.engine):
        logger.warning(
            "%s: the tokenizer has no chat template, so /v1/chat/completions responds with 400. /v1/completions works. "
            "To chat, set template to a preset (`raylm data templates` lists them).",
            args.model,
        )
    if warning := describe_template_mismatch(args, find_record(args.model, args.engine.get("revision")), args.model):
        logger.warning("%s", warning)
    if args.engine.get("trust_remote_code"):
        logger.warning(
            "%s: engine.trust_remote_code is set, so every replica runs the model's Python files with its permissions.",
            args.model,
        )


def check_placement_group(args: ModelArgs, num_gpus: float) -> None:
    """Raises ConfigError if `placement_group_strategy` is set but the replicas have no placement group."""
    if args.placement_group_strategy and not (num_gpus and spans_nodes(args.engine)):
        problem = "applies only to replicas on GPUs with engine.distributed_executor_backend=ray."
        raise ConfigError("placement_group_strategy", problem, "Remove it.")


def check_cluster(models: Sequence[tuple[ModelArgs, float]], nodes: Sequence[Node]) -> None:
    """Raises ClusterError if the matching nodes are too small for the initial replicas, even if nothing else runs on
    them. On a cluster that can grow, logs a warning instead.

    Args:
        models: Each model's settings and its number of GPUs per replica.
    """
    demands = []
    for args, num_gpus in models:
        count = max(args.min_replicas, 1)
        remedy = "Use fewer replicas, or set num_cpus or num_gpus."
        resources = {"CPU": args.num_cpus, "GPU": num_gpus}
        if num_gpus and spans_nodes(args.engine):
            ranks = count_engine_gpus(args.engine)
            placement = replace(args.placement, resources={})  # only the replica itself reserves them
            demands.append(Demand("rank", count * ranks, {"GPU": 1}, placement, "num_replicas", remedy, ranks))
            del resources["GPU"]
        elif num_gpus > 1:
            remedy += " engine.distributed_executor_backend=ray spreads an engine's ranks across nodes."
        demands.append(Demand("replica", count, resources, args.placement, "num_replicas", remedy))
    raise_or_wait(find_shortage(demands, nodes), nodes)


def check_tls(cert_file: str, key_file: str) -> None:
    """Raises ServingError unless the files are a certificate and its key, without a passphrase."""
    for name, file in (("tls_cert_file", cert_file), ("tls_key_file", key_file)):
        if not os.access(file, os.R_OK):
            raise ServingError(f"{name} {file}", "cannot be read.", "Use a PEM file that the server can read.")
    try:
        # Without this empty passphrase, OpenSSL would ask for one on the terminal.
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(cert_file, key_file, password="")
    except (ssl.SSLError, ValueError) as error:
        reason = getattr(error, "reason", None) or str(error)
        problem = f"must be a certificate and its key, with no passphrase: {reason.lower().replace('_', ' ')}."
        raise ServingError(f"tls_cert_file {cert_file} and tls_key_file {key_file}", problem) from None


def check_port(host: str, port: int) -> None:
    """Raises ServingError if no process can listen on host:port."""
    bind_port(host, port).close()
