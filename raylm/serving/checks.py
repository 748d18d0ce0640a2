"""Checks the models, cluster, TLS files and ports before server startup."""

import logging
import os
import ssl
from collections.abc import Sequence
from dataclasses import replace

from raylm.cluster.placement import Demand, Node, find_shortage, raise_or_wait
from raylm.config.engine import count_engine_gpus, spans_nodes
from raylm.config.serving import ModelArgs
from raylm.engines.precision import find_probe
from raylm.engines.tool_parsers import lacks_chat_template
from raylm.engines.vllm_engine import check_cpu_kernels
from raylm.errors import ConfigError, ServingError
from raylm.models.files.folder import read_config_json
from raylm.serving.engine_check import describe_template_mismatch
from raylm.utils.sockets import bind_port

logger = logging.getLogger(__name__)


_PURPOSES = {
    "pack-quantized": "4-bit weights work best at low concurrency.",
    "float-quantized": "FP8 weights work best at high concurrency, on Ada, Hopper or newer GPUs.",
    "int-quantized": "8-bit weights work best at high concurrency, on GPUs from Turing to Hopper.",
}
"""What each format of quantized weights is good for."""


def check_quantization(model: str, folder: str, *, use_gpu: bool) -> None:
    """Logs which workloads suit the model's quantization format. Raises ModelError if this CPU can't run it."""
    quantization_format = (read_config_json(folder).get("quantization_config") or {}).get("format")
    if quantization_format in _PURPOSES:
        logger.info("%s: %s", model, _PURPOSES[quantization_format])
    if not use_gpu:
        check_cpu_kernels(model, folder)


def warn_about_model(args: ModelArgs, folder: str) -> None:
    """Warns if the server will reject chat requests, use a different chat template from the one used in training, or
    run the model's own Python code.

    Args:
        folder: The model's folder or Hub ID.
    """
    if lacks_chat_template(folder, args.engine):
        logger.warning(
            "%s: the tokenizer has no chat template, so /v1/chat/completions responds with 400. /v1/completions works. "
            "To chat, set template to a preset (`raylm data templates` lists them).",
            args.model,
        )
    if not args.verify:
        logger.info("%s: verify=false, so replicas do not check the model or adapter weights", args.model)
    if warning := describe_template_mismatch(args, find_probe(folder, args.engine.get("revision")), args.model):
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
        models: Each with its number of GPUs per replica.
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
