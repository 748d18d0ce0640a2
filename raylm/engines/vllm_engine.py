"""Loads an in-process vLLM engine and builds its sampling parameters and LoRA requests."""

import dataclasses
import logging
import os
import tempfile
import uuid
from collections.abc import Collection, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.config.engine import DTYPES
from raylm.config.inference import InferenceConfig
from raylm.config.shared import ModelConfig, RopeConfig
from raylm.engines.defaults import prepare_engine
from raylm.engines.fp32_support import FP32_NAMES, check_fp32_support, has_4bit_weights, has_latent_attention
from raylm.engines.installation import explain_missing_vllm
from raylm.engines.precision import choose_inference_precision
from raylm.engines.shared_memory import detach_resource_tracker, unlink_cpu_segments
from raylm.engines.tokenizer import make_tokenizer_options
from raylm.engines.tool_parsers import find_tokenizer_folder
from raylm.engines.vllm_errors import USE_TRANSFORMERS, explain_start_error, find_start_error
from raylm.errors import ConfigError, MissingVllmError, ModelError, suggest_name
from raylm.models.files.download import ONLY_PICKLE
from raylm.models.files.hub_snapshot import has_only_pickles, is_hub_id, list_snapshot
from raylm.models.files.opened import ModelFiles, open_model
from raylm.models.lora.files import check_cpu_lora_support, round_up_lora_rank
from raylm.models.rope import build_rope_overrides
from raylm.models.sizes import list_head_dims
from raylm.models.tokenizer import load_tokenizer
from raylm.models.versions import explain_unknown_type
from raylm.utils.sockets import shorten_for_socket

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerFast
    from vllm import LLM, SamplingParams

    from raylm.engines.vllm_types import AsyncLLM, LoRARequest

logger = logging.getLogger(__name__)

CPU_LORA_WORKER_EXTENSION = "raylm.engines.patches.cpu_lora.CpuLoraWorkerExtension"
_WITHOUT_TORCHVISION = ("idefics3", "paligemma", "blip-2", "clip", "siglip")
"""The few vision model types for which Pillow is enough."""
_CPU_HEAD_SIZES = {32, 48, 64, 80, 96, 112, 128, 160, 192, 224, 256, 512}
"""The sizes that vLLM's CPU attention is compiled for. Its own `get_supported_head_sizes` leaves out 48."""


def make_engine_environment(kv_cache_gib: float, engine: Mapping[str, Any], *, use_gpu: bool) -> dict[str, str]:
    """Returns the environment variables that vLLM reads at import. Set them for the worker that loads the engine.

    Args:
        engine: The options under vLLM's names.
    """
    environment = {"VLLM_NO_USAGE_STATS": "1", "DO_NOT_TRACK": "1", "VLLM_ENABLE_V1_MULTIPROCESSING": "0"}
    if not use_gpu:
        environment["VLLM_CPU_KVCACHE_SPACE"] = str(max(1, round(kv_cache_gib)))
        environment |= make_cpu_environment(engine)
    return environment


def make_cpu_environment(engine: Mapping[str, Any]) -> dict[str, str]:
    """Returns the environment variables of every vLLM engine on a CPU."""
    environment = {
        "VLLM_CPU_OMP_THREADS_BIND": "nobind",
        # `ngram` runs on Numba, whose default thread pool resets PyTorch's thread count to all of the machine's cores.
        "NUMBA_THREADING_LAYER": "workqueue",
    }
    if engine.get("enforce_eager", True):
        # vLLM compiles some small functions even with enforce_eager. The first request with log-probabilities would
        # stall the engine for 10 to 20 s while C++ is compiled, and for 3 s if the result is cached.
        environment["TORCH_COMPILE_DISABLE"] = "1"
    return environment


def choose_engine_dtype(
    dtype: str,
    model: str,
    options: Mapping[str, Any],
    *,
    on_gpu: bool,
    has_bf16: bool,
    adapter: str | None = None,
    may_measure: bool = True,
    unfit: Collection[str] = (),
    for_rollouts: bool = False,
) -> str:
    """Returns vLLM's `dtype` by the rule of `choose_inference_precision`, which describes the other arguments.

    bf16 on a GPU stays `auto`, since vLLM prefers fp16 for some models, such as embedding models.

    Args:
        model: Its folder or Hub ID.
        options: The engine's arguments under vLLM's names.
        for_rollouts: Whether the engine gets the trainer's weights, which are never quantized.

    Raises:
        ConfigError: It's float32, and vLLM can't run the model in that.
    """
    revision = options.get("revision")
    config_json = open_model(model, revision).config
    if for_rollouts:
        config_json = {**config_json, "quantization_config": None}
    is_auto = dtype == "auto"
    if is_auto:
        config = InferenceConfig.model_construct(model=model, revision=revision, adapter=adapter)
        precision = choose_inference_precision(
            [config], on_gpu=on_gpu, has_bf16=has_bf16, may_measure=may_measure, unfit=unfit
        )
        if precision == "bf16" or (precision == "fp32" and has_4bit_weights(config_json, options)):
            return "auto" if on_gpu else "bfloat16"
        dtype = DTYPES[precision]
    if dtype in FP32_NAMES:
        setting = "rollout.engine.dtype" if for_rollouts else "dtype"
        check_fp32_support(config_json, options, on_gpu=on_gpu, is_auto=is_auto, setting=setting)
    return dtype


def has_engine_bf16(*, on_gpu: bool) -> bool:
    """Returns whether this process's engine has native bf16. Asking PyTorch about a GPU would initialize CUDA."""
    import torch
    from vllm.platforms import current_platform

    from raylm.utils.dtypes import has_native_bf16

    return torch.bfloat16 in current_platform.supported_dtypes if on_gpu else has_native_bf16(torch.device("cpu"))


def check_cpu_kernels(files: ModelFiles) -> None:
    """Raises ModelError if vLLM has no kernel for a quantized model on this CPU, and warns if the kernel is poor."""
    model = files.location
    quantization = files.config.get("quantization_config") or {}
    formats = {quantization.get("format"), quantization.get("quant_method")}
    if formats & {"pack-quantized", "float-quantized", "awq", "gptq", "fp8"} and cpu_lacks("avx512f"):
        remedy = "Use a GPU, or the model in bf16."
        raise ModelError(model, "needs a CPU with AVX-512, which this one lacks.", remedy)
    if "mxfp4" in formats and cpu_lacks("amx"):
        raise ModelError(model, "needs a CPU with AMX, which this one lacks.", "Use a GPU, or the model in bf16.")
    if "int-quantized" in formats and cpu_lacks("vnni"):
        logger.warning("%s: without VNNI, 8-bit inference is slow and less accurate. Use the original model.", model)


def check_cpu_head_sizes(source: ModelConfig) -> None:
    """Raises ModelError if vLLM's CPU attention has no kernel for a model. vLLM only notices at the first request."""
    from raylm.models.load import load_model_config  # imports PyTorch

    if has_latent_attention(open_model(source.path, source.revision).config):  # it has other kernels
        return
    try:
        config = load_model_config(source)
    except ModelError:  # only vLLM knows the architecture
        return
    if unsupported := set(list_head_dims(config)) - _CPU_HEAD_SIZES:
        problem = f"has attention heads of size {min(unsupported)}, which vLLM doesn't support on CPUs."
        raise ModelError(source.path, problem, USE_TRANSFORMERS)


def cpu_lacks(instructions: str) -> bool:
    """Returns whether no instruction set on this CPU has this text in its name. False if unknown."""
    cpuinfo = Path("/proc/cpuinfo")
    return cpuinfo.is_file() and instructions not in cpuinfo.read_text()


def check_vllm(model: str, revision: str | None = None) -> None:
    """Raises MissingVllmError if vLLM is not installed, and ModelError if it lacks torchvision for this model."""
    if reason := explain_missing_vllm():
        raise MissingVllmError(model, "cannot be loaded, because vLLM is not installed.", reason)
    if find_spec("torchvision") is None and _needs_torchvision(open_model(model, revision).config):
        remedy = "Install the build that matches your PyTorch: see docs/vision.md."
        raise ModelError(model, "needs torchvision to run on vLLM, even for text.", remedy)


def check_hub_weights(model: str, engine: Mapping[str, Any]) -> None:
    """Raises ModelError if a Hub model has only pickle files, which vLLM would load.

    Args:
        model: A folder or URI is not checked again (`locate_model`).
        engine: The options under vLLM's names.
    """
    folder = open_model(model, engine.get("revision")).fetch()
    if is_hub_id(model) and has_only_pickles(list_snapshot(model, folder)):
        raise ModelError(model, *ONLY_PICKLE)


def import_vllm() -> None:
    """Imports vLLM, which sets the paths of GPU libraries. Call it before anything imports torch, which loads them."""
    import vllm  # noqa: F401


def shorten_socket_paths() -> None:
    """Gives vLLM a path that is short enough for its ZeroMQ sockets.

    Call it in the process that starts an engine, because each node has its own TMPDIR.

    Raises:
        ConfigError: The path is too long, and no short link to it can be created.
    """
    folder = os.environ.get("VLLM_RPC_BASE_PATH") or tempfile.gettempdir()
    short_folder = shorten_for_socket(folder, socket_name=str(uuid.uuid4()))
    if short_folder != folder:
        os.environ["VLLM_RPC_BASE_PATH"] = short_folder


def make_model_options(config: ModelConfig, options: Mapping[str, Any]) -> dict[str, Any]:
    """Returns vLLM's arguments, extended to load the same model that training loads with this configuration.

    Args:
        options: The other arguments.

    Raises:
        ConfigError: vLLM does not support `model.rope`.
    """
    source = {"trust_remote_code": config.trust_remote_code, "revision": config.revision}
    arguments = add_image_options({**source, **options, "revision": config.revision}, config.image_processor)
    return add_hf_overrides(arguments, load_rope_overrides(config.path, config.rope, source))


def add_image_options(engine: Mapping[str, Any], options: Mapping[str, Any]) -> dict[str, Any]:
    """Returns vLLM's arguments with image processor options. The user's own `mm_processor_kwargs` win."""
    if not options:
        return dict(engine)
    return {**engine, "mm_processor_kwargs": {**options, **(engine.get("mm_processor_kwargs") or {})}}


def load_rope_overrides(model: str, rope: RopeConfig | None, engine: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the `hf_overrides` that scale a model's positions as training does. Empty without `rope`.

    Args:
        engine: vLLM's arguments, for the revision and the permission to run the model's code.

    Raises:
        ModelError: The model can't be scaled.
        ConfigError: vLLM doesn't support the type.
    """
    if rope is None:
        return {}
    from raylm.models.load import load_model_config

    is_trusted = bool(engine.get("trust_remote_code"))
    config = ModelConfig(path=model, revision=engine.get("revision"), trust_remote_code=is_trusted, rope=rope)
    return build_rope_overrides(load_model_config(config))


def add_hf_overrides(engine: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Returns vLLM's arguments with more `hf_overrides`, which replace existing ones of the same name."""
    if not overrides:
        return dict(engine)
    merged = dict(engine.get("hf_overrides") or {})
    for key, value in overrides.items():
        merged[key] = {**merged.get(key, {}), **value} if key == "text_config" else value
    return {**engine, "hf_overrides": merged}


def load_engine_tokenizer(folder: str, engine: Mapping[str, Any]) -> "PreTrainedTokenizerFast":
    """Returns the tokenizer that an engine with these vLLM arguments uses.

    Raises:
        ModelError: The tokenizer can't be loaded or isn't a fast tokenizer.
    """
    return load_tokenizer(
        str(engine.get("tokenizer") or folder),
        revision=engine.get("tokenizer_revision") or engine.get("revision"),
        trust_remote_code=bool(engine.get("trust_remote_code")),
    )


def load_engine(
    folder: str,
    *,
    dtype: str,
    max_model_len: int | None,
    seed: int,
    use_gpu: bool,
    options: Mapping[str, Any] | None = None,
    asynchronous: bool = False,
) -> "LLM | AsyncLLM":
    """Returns a vLLM engine for a Hub ID or folder: an LLM or, if asynchronous, an AsyncLLM.

    Args:
        max_model_len: None for as much of the model's context as fits.
        options: Extra arguments under vLLM's names, which override ours.

    Raises:
        ConfigError: An option is unknown.
        ModelError: vLLM is not installed or cannot load the model.
    """
    options = options or {}
    revision = options.get("revision")
    check_vllm(folder, revision)
    files = open_model(folder, revision)
    if not use_gpu:
        check_cpu_kernels(files)
        if options.get("enable_lora"):
            check_cpu_lora_support(folder, revision)
    shorten_socket_paths()
    detach_resource_tracker()

    from vllm import LLM, AsyncEngineArgs, AsyncLLMEngine, EngineArgs

    known_keys = [field.name for field in dataclasses.fields(EngineArgs)]
    for key in options:
        if key not in known_keys:
            raise ConfigError(f"engine.{key}", "is not a vLLM engine argument.", suggest_name(key, known_keys))
    has_bf16 = has_engine_bf16(on_gpu=use_gpu)
    dtype = choose_engine_dtype(dtype, folder, options, on_gpu=use_gpu, has_bf16=has_bf16)
    if not asynchronous and (dtype == "float16" or (dtype == "auto" and not has_bf16)):
        os.environ.setdefault("VLLM_RAISE_ON_LOGIT_NANS", "1")  # otherwise, vLLM samples arbitrary tokens
    engine_args: dict[str, Any] = {
        "model": folder,
        "dtype": dtype,
        "max_model_len": max_model_len,
        "seed": seed,
        "enforce_eager": not use_gpu,
        "disable_log_stats": True,
        **options,
    }
    engine_args |= prepare_engine(folder, engine_args, use_gpu=use_gpu)
    engine_args |= make_tokenizer_options(find_tokenizer_folder(folder, engine_args), engine_args)
    try:
        engine = AsyncLLMEngine.from_engine_args(AsyncEngineArgs(**engine_args)) if asynchronous else LLM(**engine_args)
    except (ValueError, RuntimeError, OSError) as error:
        unknown = explain_unknown_type(folder, files.config, error)
        reason = (asynchronous and find_start_error()) or _extract_reason(error)
        raise unknown or explain_start_error(folder, reason) from None
    unlink_cpu_segments()
    return engine


def make_sampling_params(
    options: Mapping[str, Any], structure: Mapping[str, Any], *, streams: bool = False
) -> "SamplingParams":
    """Returns vLLM's parameters for one request.

    Args:
        structure: The `structured_outputs` setting.
        streams: Whether to get each step's new tokens, instead of only the final output.

    Raises:
        ConfigError: For values that vLLM refuses.
    """
    from vllm import SamplingParams
    from vllm.exceptions import VLLMClientError
    from vllm.sampling_params import RequestOutputKind, StructuredOutputsParams

    try:
        return SamplingParams(
            **options,
            structured_outputs=StructuredOutputsParams(**structure) if structure else None,
            output_kind=RequestOutputKind.DELTA if streams else RequestOutputKind.FINAL_ONLY,
        )
    except (ValueError, VLLMClientError) as error:
        raise ConfigError("sampling", f"vLLM rejected it: {_extract_reason(error)}") from None


def make_final_only_params(*, n: int) -> "SamplingParams":
    """Returns parameters that make `generate` yield only the final output. vLLM doesn't export this option."""
    from vllm.sampling_params import RequestOutputKind, SamplingParams

    return SamplingParams(n=n, max_tokens=None, output_kind=RequestOutputKind.FINAL_ONLY)


def copy_as_final_only(params: "SamplingParams") -> "SamplingParams":
    """Returns a copy of the parameters that makes `generate` yield only the final output, even when streaming."""
    from vllm.sampling_params import RequestOutputKind

    params = params.clone()
    params.output_kind = RequestOutputKind.FINAL_ONLY
    return params


def make_lora_arguments(rank: int, *, max_loras: int, on_cpu: bool) -> dict[str, object]:
    """Returns vLLM's arguments for an engine that runs up to `max_loras` adapters of this rank at once."""
    arguments: dict[str, object] = {
        "enable_lora": True,
        "max_loras": max_loras,
        "max_cpu_loras": max_loras,
        "max_lora_rank": round_up_lora_rank(rank),
    }
    if on_cpu:
        arguments["worker_extension_cls"] = CPU_LORA_WORKER_EXTENSION
    return arguments


def make_lora_request(name: str, lora_id: int, folder: str) -> "LoRARequest":
    """Returns the `lora_request` for an adapter folder. vLLM doesn't export its class.

    Args:
        lora_id: Positive, and different for each adapter of an engine.
    """
    from vllm.lora.request import LoRARequest

    return LoRARequest(name, lora_id, folder)


def is_cpu_platform() -> bool:
    """Returns whether vLLM runs on the CPU in this process. This depends on its build, not only on the machine."""
    from vllm.platforms import current_platform

    return current_platform.is_cpu()


def _needs_torchvision(config: Mapping[str, Any]) -> bool:
    model_type = config.get("model_type", "")
    if model_type.startswith("qwen3_5"):  # its text-only class is in the same vLLM module
        return True
    return config.get("vision_config") is not None and model_type not in _WITHOUT_TORCHVISION


def _extract_reason(error: BaseException) -> str:
    """Returns the line with the reason. pydantic adds a heading before it and the value after it."""
    lines = [line.strip() for line in str(error).splitlines() if line.strip()] or [type(error).__name__]
    line = lines[1] if len(lines) > 1 and "validation error" in lines[0] else lines[0]
    return line.removeprefix("Value error, ").partition(" [type=")[0]
