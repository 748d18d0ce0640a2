"""raylm's defaults for every vLLM engine: servers, batch generation, evaluation and rollouts.

vLLM's own defaults assume a CUDA toolkit and a KV cache with room for the model's whole context. With these, an engine
needs only the driver, and starts on any device that holds its weights. The cost: a few kernels that vLLM would compile
with nvcc on first use are replaced by its precompiled or Triton ones.
"""

import logging
import math
import os
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any

from raylm.config.engine import count_engine_gpus, spans_nodes
from raylm.engines.fp32_support import has_latent_attention
from raylm.engines.versions import has_vllm_0_36
from raylm.errors import ClusterError
from raylm.models.files.folder import is_embedding_model
from raylm.models.files.opened import open_model
from raylm.models.remote_code import needs_own_code

logger = logging.getLogger(__name__)

AS_MUCH_AS_FITS = -1
"""vLLM's `max_model_len` for the model's own context length, or else the longest that the KV cache can hold."""
# Needed with vLLM 0.32. Drop a switch once vLLM only picks that kernel where it can be built.
GPU_ENVIRONMENT = {
    "VLLM_USE_FLASHINFER_SAMPLER": "0",  # vLLM selects it even without nvcc (vllm-project/vllm#49497)
    "VLLM_ALLREDUCE_USE_FLASHINFER": "0",
    "VLLM_USE_DEEP_GEMM": "0",  # FP8 products on Hopper and Blackwell
}
VLLM_GPU_SHARE = 0.92
"""vLLM's default for `gpu_memory_utilization`."""
ROLLOUT_GPU_SHARE = 0.9
"""How much of its part of a GPU an engine takes in online training."""
CUDA_BYTES = 2**30
"""Room for the CUDA context and NCCL's buffers, which an engine creates before it checks the free memory."""
CPU_BLOCK_SIZE = 32
"""Tokens per KV cache block. Prompts share only whole blocks, so vLLM's 128 on CPUs would miss most system prompts.
This is the smallest size that all of its CPU attention kernels take. For a hybrid model, vLLM raises it to the next
multiple that holds a recurrent state."""


def prepare_engine(folder: str, arguments: Mapping[str, Any], *, use_gpu: bool) -> dict[str, Any]:
    """Sets the environment variables that the user has left unset, and returns defaults for the unset arguments.

    Call it in the process that starts the engine. Only that process sees all of the user's variables, whether they come
    from the shell, the job or the node. The result also turns off a `trust_remote_code` that nothing needs.

    Args:
        folder: The model's folder or Hub ID.
        arguments: Engine arguments under vLLM's names. None counts as unset.
    """
    defaults: dict[str, Any] = {"max_model_len": AS_MUCH_AS_FITS}
    if use_gpu:
        for name, value in GPU_ENVIRONMENT.items():
            os.environ.setdefault(name, value)
        if _drafts_faster_on_v1(arguments.get("speculative_config") or {}):
            # Remove this once raylm requires vLLM 0.36.
            os.environ.setdefault("VLLM_USE_V2_MODEL_RUNNER", "0")
        defaults["gdn_prefill_backend"] = "triton"  # linear attention, as in Qwen 3.5
        if arguments.get("gpu_memory_utilization") is None:
            defaults["gpu_memory_utilization"] = fit_gpu_share(VLLM_GPU_SHARE, arguments)
        if arguments.get("max_num_seqs") is None and _has_recurrent_state(folder, arguments.get("revision")):
            # With full CUDA graphs, vLLM refuses to start unless it has room for the states of `max_num_seqs`
            # sequences, which is 256 or more by default: 12 GiB for Qwen3.5-27B (vllm-project/vllm#34094).
            defaults["compilation_config"] = {"cudagraph_mode": "PIECEWISE"}
    elif not has_latent_attention(open_model(folder, arguments.get("revision")).config):
        defaults["block_size"] = CPU_BLOCK_SIZE  # the kernels of latent attention may dictate their own
    changes = {name: value for name, value in defaults.items() if arguments.get(name) is None}
    if arguments.get("trust_remote_code"):
        changes["trust_remote_code"] = _may_need_own_code(folder, arguments)
    return changes


def fit_gpu_share(max_share: float, arguments: Mapping[str, Any]) -> float:
    """Returns a `gpu_memory_utilization` that's free on all of an engine's GPUs. vLLM refuses to start with more.

    Args:
        max_share: The value for GPUs that nothing else uses, such as a desktop or a notebook.
        arguments: Engine arguments under vLLM's names.

    Raises:
        ClusterError: Other processes have filled a GPU.
    """
    if spans_nodes(arguments):  # its GPUs aren't this process's
        return max_share
    share = min([max_share, *_measure_free_shares(count_engine_gpus(arguments))])
    if share <= 0:
        remedy = "Run nvidia-smi to find what's using it, such as a server you left running, and stop that first."
        raise ClusterError("vLLM", "can't start, because its GPU has almost no free memory.", remedy)
    if share < max_share:
        logger.info("vLLM gets %.0f%% of the GPU's memory, because the rest is in use (see nvidia-smi)", 100 * share)
    return share


def log_context_length(model: str, num_tokens: int) -> None:
    """Logs the context length that an engine has chosen. vLLM's own line stays in the log of the engine's process."""
    logger.info("%s: context length %s tokens (max_model_len defaults to as much as fits)", model, f"{num_tokens:,}")


def _may_need_own_code(folder: str, arguments: Mapping[str, Any]) -> bool:
    """vLLM has one flag for everything that an engine loads, so it stays on if there's a second model config."""
    speculation = arguments.get("speculative_config") or {}
    if arguments.get("hf_config_path") or isinstance(speculation, str) or speculation.get("model"):
        return True
    revision = arguments.get("revision")
    if is_embedding_model(open_model(folder, revision).fetch()):
        return True  # the built-in config would ignore nomic-embed-text-v2-moe's RoPE base
    tokenizer = arguments.get("tokenizer") or folder
    tokenizer_revision = arguments.get("tokenizer_revision") or revision
    return needs_own_code(folder, revision) or needs_own_code(tokenizer, tokenizer_revision)


def _drafts_faster_on_v1(speculation: Mapping[str, Any] | str) -> bool:
    """Returns whether to use the V1 model runner. In vLLM 0.32, V2 runs a draft model without CUDA graphs, and even
    while speculation is paused. But V1 refuses drafts with M-RoPE, or with more than one kind of KV cache."""
    if isinstance(speculation, str) or has_vllm_0_36():  # JSON text is left to vLLM's parser
        return False
    if speculation.get("method") != "draft_model" or not speculation.get("model"):
        return False
    draft = open_model(speculation["model"], speculation.get("revision")).config
    mixes_layers = len(set(draft.get("layer_types") or ())) > 1 or draft.get("cache_implementation") == "hybrid"
    return not (mixes_layers or "vision_config" in draft)


def _measure_free_shares(num_gpus: int) -> list[float]:
    """Returns the share of each GPU that an engine could take, or an empty list if the driver doesn't say.

    It asks NVML, because PyTorch would leave a CUDA context of its own on each GPU.
    """
    from vllm.platforms import current_platform
    from vllm.utils.import_utils import import_pynvml

    if not current_platform.is_cuda():
        return []
    nvml = import_pynvml()
    ranks = range(min(num_gpus, current_platform.device_count()))
    try:
        with ExitStack() as stack:
            nvml.nvmlInit()
            stack.callback(nvml.nvmlShutdown)
            indices = map(current_platform.device_id_to_physical_device_id, ranks)
            memories = [nvml.nvmlDeviceGetMemoryInfo(nvml.nvmlDeviceGetHandleByIndex(index)) for index in indices]
    except nvml.NVMLError:  # MIG slices, and GPUs that share the host's memory
        return []
    return [math.floor(100 * (memory.free - CUDA_BYTES) / memory.total) / 100 for memory in memories]


def _has_recurrent_state(folder: str, revision: str | None) -> bool:
    """Returns whether a model has Mamba or linear-attention layers. They all have a setting for their convolution."""
    return any("conv" in key.split("_") for key in open_model(folder, revision).text_config)
