"""Fits a command's models to their machines, so that whatever could be trained there can also be used there.

The first of these that fits is taken: the export, the base with its adapter (if the export needs fp32), several GPUs,
and a QLoRA run's 4-bit base with its adapter. Models that are compared always get the same precision.
"""

import logging
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from typing import Any

from raylm.cluster.hardware import Hardware
from raylm.config.engine import DTYPES, count_engine_gpus
from raylm.config.inference import InferenceConfig
from raylm.engines.defaults import CUDA_BYTES
from raylm.engines.fp32_support import check_fp32_support, find_fp32_obstacle, has_4bit_weights
from raylm.engines.installation import explain_missing_vllm
from raylm.engines.precision import choose_inference_precision
from raylm.engines.tensor_parallel import has_own_layout, plan_split
from raylm.errors import ModelError
from raylm.models.files.export_record import find_record
from raylm.models.files.folder import has_score_head
from raylm.models.files.opened import open_model
from raylm.models.resolved import ResolvedModel
from raylm.utils.cores import read_free_host_bytes
from raylm.utils.formatting import format_gib

logger = logging.getLogger(__name__)

_WEIGHT_SHARE = 0.85
"""Weights that take more of the memory leave little for prompts, so they're only used if nothing else fits."""
_NF4_BYTES = 4.25 / 8
"""Per weight, including its share of the scales."""
_USE_TRANSFORMERS = "To keep float32, set backend=transformers, and remove any settings that need vLLM."


@dataclass(frozen=True, slots=True)
class _Form:
    """One way to load all the models, and the size of the largest one's weights."""

    configs: list[InferenceConfig]
    weight_bytes: float


def fit_models(
    models: Sequence[ResolvedModel],
    configs: Sequence[InferenceConfig],
    hardware: Hardware,
    *,
    is_here: bool,
    can_split: bool,
) -> list[InferenceConfig]:
    """Returns each model's settings with a form, a precision and a number of GPUs that fit.

    `dtype` stays `auto` only if it depends on hardware that's unknown, such as another node's CPU.

    Args:
        configs: The models' settings, with their files and `use_gpu` resolved. In a comparison, the new model is last.
        is_here: Whether they run on this machine.
        can_split: Whether vLLM could do all the work, which it can't if the models are also scored.

    Raises:
        ModelError: The weights alone exceed the memory.
    """
    last = configs[-1]
    has_bf16 = _detect_bf16(hardware, use_gpu=bool(last.use_gpu), is_here=is_here)
    room = _measure_room(hardware, last, is_here=is_here)
    allows_vllm = can_split and last.backend != "transformers" and not (is_here and explain_missing_vllm())
    trained = [_as_trained(model, config) for model, config in zip(models, configs, strict=True)]
    if configs[0].model == trained[-1].model and len(configs) > 1:  # an earlier stage, whose export was the base
        trained[0] = configs[0]
    in_4bit = last.load_in_4bit is True
    preferred = _set_precision(trained if in_4bit else configs, has_bf16, in_4bit=in_4bit, keep_update=not in_4bit)
    qlora_bases = {model.base for model in models if model.is_qlora and model.adapter}
    if not room or (allows_vllm and any(_needs_vllm(config, qlora_bases) for config in configs)):  # see `fit_to_vllm`
        return preferred
    forms = [_measure(preferred)]
    if forms[0].weight_bytes <= _WEIGHT_SHARE * room:
        return preferred
    if not in_4bit:
        if any(config.adapter for config in trained):
            forms += [_measure(_set_precision(trained, has_bf16, keep_update=keep)) for keep in (True, False)]
        is_too_large = forms[-1].weight_bytes > _WEIGHT_SHARE * room
        if is_too_large and allows_vllm and (split := _split(forms, hardware, room)):
            return split
        has_qlora = any(model.is_qlora and config.adapter for model, config in zip(models, trained, strict=True))
        if has_qlora and last.load_in_4bit == "auto":
            forms.append(_measure(_set_precision(trained, has_bf16, in_4bit=True, keep_update=False)))
    smallest = min(forms, key=lambda form: form.weight_bytes)
    chosen = next((form for form in forms if form.weight_bytes <= _WEIGHT_SHARE * room), smallest)
    name = " and ".join(model.name for model in models)
    if chosen.weight_bytes > room:
        problem = f"the weights need {format_gib(chosen.weight_bytes)} GiB, but only {format_gib(room)} GiB is free."
        raise ModelError(name, problem, _advise(chosen, hardware, room))
    if chosen is not forms[0]:
        logger.info(
            "%s: %s GiB of weights is too much for %s GiB of free memory, so the run is loaded as it was trained: "
            "its base in %s, with its adapter%s",
            name,
            format_gib(forms[0].weight_bytes),
            format_gib(room),
            "4 bits" if chosen.configs[-1].load_in_4bit else "16 bits",
            ". Both models get the same precision" if len(models) > 1 else "",
        )
    return chosen.configs


def fit_to_vllm(
    configs: Sequence[InferenceConfig], hardware: Hardware, *, may_change_dtype: bool
) -> list[InferenceConfig]:
    """Returns the result of `fit_models` with a dtype that vLLM supports, and enough GPUs for its KV cache.

    Raises:
        ConfigError: The models are to run in float32, and vLLM can't do that.
    """
    if may_change_dtype and configs[-1].dtype == "float32" and _has_4bit_model(configs):
        configs = [config.replace({"dtype": _get_16bit_dtype(hardware)}) for config in configs]
    for config in configs:
        if config.dtype == "float32":
            check_fp32_support(
                _read_config(config),
                _get_engine_options(config),
                on_gpu=bool(config.use_gpu),
                is_auto=may_change_dtype,
                alternative=_USE_TRANSFORMERS if _can_transformers_load(config) else "",
            )
    return [_add_split(config, hardware) for config in configs]


def explain_need_for_transformers(configs: Sequence[InferenceConfig]) -> str:
    """Returns why only Transformers can run the result of `fit_models` in its precision, or an empty string."""
    if configs[-1].dtype != "float32" or configs[-1].load_in_4bit or _has_4bit_model(configs):
        return ""
    for config in configs:
        obstacle = find_fp32_obstacle(_read_config(config), _get_engine_options(config), on_gpu=bool(config.use_gpu))
        if obstacle and all(map(_can_transformers_load, configs)):
            return f"it needs fp32, in which vLLM can't run {obstacle}"
    return ""


def can_load_together(configs: Sequence[InferenceConfig], hardware: Hardware, *, uses_ray: bool) -> bool:
    """Returns whether planned models fit at the same time: on one device, or each on its own GPUs in a cluster."""
    if not (uses_ray and configs[-1].use_gpu):
        room = _measure_room(hardware, configs[-1], is_here=not uses_ray)
        return sum(map(_count_weight_bytes, configs)) <= _WEIGHT_SHARE * room
    num_gpus = max(count_engine_gpus(config.engine) for config in configs)
    return sum(num_free // num_gpus for num_free in hardware.free_gpus) >= len(configs)


def explain_need_for_vllm(config_json: Mapping[str, Any], *, use_gpu: bool) -> str:
    """Returns why the model with this config.json should run on vLLM rather than Transformers, or an empty string."""
    from transformers.models.auto.auto_mappings import CONFIG_MAPPING_NAMES

    from raylm.models.files.dequantize import get_quantization, needs_conversion  # imports PyTorch
    from raylm.models.quantized_layers import COMPRESSED_TENSORS

    model_type = config_json.get("model_type")
    if model_type and model_type not in CONFIG_MAPPING_NAMES and "auto_map" not in config_json:
        return "Transformers doesn't know the architecture"
    method = get_quantization(config_json).get("quant_method")
    is_readable = needs_conversion(config_json) or (method == COMPRESSED_TENSORS and find_spec("compressed_tensors"))
    # Transformers would dequantize the weights, and a GPU may have no room for that.
    return "the model is quantized" if method and (use_gpu or not is_readable) else ""


def _read_config(config: InferenceConfig) -> Mapping[str, Any]:
    return open_model(config.model, config.revision).config


def _get_engine_options(config: InferenceConfig) -> dict[str, Any]:
    return {"enable_lora": bool(config.adapter), **config.engine}


def _has_4bit_model(configs: Sequence[InferenceConfig]) -> bool:
    return any(has_4bit_weights(_read_config(config), config.engine) for config in configs)


def _can_transformers_load(config: InferenceConfig) -> bool:
    return not explain_need_for_vllm(_read_config(config), use_gpu=False)


def _needs_vllm(config: InferenceConfig, qlora_bases: Collection[str | None]) -> bool:
    """Returns whether only vLLM knows how much memory the model takes."""
    if has_own_layout(config.engine) or config.engine.get("quantization"):
        return True
    if config.model in qlora_bases:  # such as gpt-oss, which is published quantized while its export isn't
        return False
    return bool(explain_need_for_vllm(_read_config(config), use_gpu=bool(config.use_gpu)))


def _detect_bf16(hardware: Hardware, *, use_gpu: bool, is_here: bool) -> bool | None:
    """Returns whether the device has native bf16, or None if that's unknown."""
    import torch

    from raylm.utils.device import has_usable_gpu
    from raylm.utils.dtypes import has_native_bf16

    if hardware.gpu:
        return hardware.gpu.capability >= (8, 0)
    if not is_here or (use_gpu and not has_usable_gpu()):
        return None
    return has_native_bf16(torch.device("cuda" if use_gpu else "cpu"))


def _measure_room(hardware: Hardware, config: InferenceConfig, *, is_here: bool) -> float:
    """Returns the bytes that one replica can use on its device, or 0 if that's unknown."""
    if config.use_gpu:
        return max(1, hardware.gpu.memory_bytes - CUDA_BYTES) if hardware.gpu else 0
    if is_here:
        return read_free_host_bytes() / config.num_replicas
    return 0 if hardware.can_grow else hardware.host_bytes


def _as_trained(model: ResolvedModel, config: InferenceConfig) -> InferenceConfig:
    """Returns the settings for a language model's base and adapter, if it has both."""
    if (
        config.adapter
        or not (model.base and model.adapter)
        or has_score_head(_read_config(config).get("architectures"))
    ):
        return config
    files = {"model": model.base, "adapter": model.adapter, "revision": model.base_revision}
    return find_record(model.adapter).configure_base(config.replace(files))


def _set_precision(
    configs: Sequence[InferenceConfig], has_bf16: bool | None, *, in_4bit: bool = False, keep_update: bool = True
) -> list[InferenceConfig]:
    last = configs[-1]
    precision = choose_inference_precision(
        configs,
        on_gpu=bool(last.use_gpu),
        has_bf16=has_bf16 is not False,
        keep_update=keep_update,
        may_measure=has_bf16 is not None,
    )
    dtype = DTYPES[precision]
    if has_bf16 is None and precision == "bf16":  # each model's worker will make the same choice
        dtype = last.dtype
    return [config.replace({"dtype": dtype, "load_in_4bit": in_4bit}) for config in configs]


def _measure(configs: list[InferenceConfig]) -> _Form:
    return _Form(configs, max(map(_count_weight_bytes, configs)))


def _count_weight_bytes(config: InferenceConfig) -> float:
    """Returns the size of a model in Transformers, which dequantizes its files."""
    from raylm.models.experts.quantized import list_expert_matrices
    from raylm.models.load import build_meta_model
    from raylm.models.nf4 import find_quantizable_linears
    from raylm.models.structure import get_decoder_blocks

    try:
        model = build_meta_model(config.source)
    except (ModelError, ImportError):  # the loader explains it in the command's own terms
        return 0
    num_quantized = 0
    if config.load_in_4bit:
        blocks = get_decoder_blocks(model)
        num_quantized += sum(linear.weight.numel() for linear in find_quantizable_linears(blocks).values())
        num_quantized += sum(getattr(experts, name).numel() for experts, name in list_expert_matrices(blocks))
    num_others: int = model.num_parameters() - num_quantized
    return num_quantized * _NF4_BYTES + num_others * (4 if config.dtype == "float32" else 2)


def _get_16bit_dtype(hardware: Hardware) -> str:
    return "float16" if hardware.gpu and hardware.gpu.capability < (8, 0) else "bfloat16"


def _add_split(config: InferenceConfig, hardware: Hardware) -> InferenceConfig:
    if not config.use_gpu or has_own_layout(config.engine):
        return config
    arguments = {**config.engine_arguments, "dtype": config.dtype, "max_model_len": config.max_model_len}
    split = plan_split(config.model, arguments, hardware, num_replicas=config.num_replicas)
    return config.replace({"engine": config.engine | split.arguments})


def _fits_on_a_node(form: _Form, hardware: Hardware, room: float) -> bool:
    return form.weight_bytes <= _WEIGHT_SHARE * room * max(hardware.total_gpus, default=0)


def _split(forms: Sequence[_Form], hardware: Hardware, room: float) -> list[InferenceConfig] | None:
    """Returns the first form that fits with tensor parallelism, or None if the GPUs or the models don't allow it."""
    for form in forms:
        if _fits_on_a_node(form, hardware, room):
            configs = [_add_split(config, hardware) for config in form.configs]
            size = max(config.engine.get("tensor_parallel_size", 1) for config in configs)
            if form.weight_bytes <= _WEIGHT_SHARE * room * size:
                return configs
    return None


def _advise(form: _Form, hardware: Hardware, room: float) -> str:
    """Returns the most accurate way to run models that don't fit."""
    if hardware.gpu and hardware.gpu.is_busy and form.weight_bytes <= hardware.gpu.idle_bytes - CUDA_BYTES:
        return "Stop the other program on the GPU. If it's a server for this model, pass its URL instead."
    if _fits_on_a_node(form, hardware, room) and not form.configs[-1].load_in_4bit:
        return "Start `raylm serve MODEL`, which splits it across GPUs, and pass its URL instead."
    half = _get_16bit_dtype(hardware)
    for setting, change in ((f"dtype={half}", {"dtype": half}), ("load_in_4bit=true", {"load_in_4bit": True})):
        if _measure([config.replace(change) for config in form.configs]).weight_bytes <= room:
            return f"Set {setting}, which fits but is less accurate."
    return "Set cluster_address to a Ray cluster with more memory, or pass a server's URL."
