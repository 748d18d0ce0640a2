"""Quantizes the base model for QLoRA: 4-bit NF4 with double quantization, using bitsandbytes.

Source: arXiv:2305.14314, section 3. Each weight is one of 16 values, multiplied by the largest magnitude in its block
of 64 weights. These magnitudes are stored with 8 bits each, so a weight needs 4.127 bits. The linear modules of
decoder blocks are quantized, and their experts (experts/quantized.py). Routers are not: they are small, and their
errors would send tokens to other experts.

Weights are quantized after the adapters are added, one at a time as the strategy moves them to the device.
The device never holds the whole unquantized model.
"""

import functools
import logging
import math
import re
import warnings
from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING

import torch
from torch import nn

from raylm.config.shared import ModelConfig
from raylm.errors import ModelError, suggest_extra
from raylm.models.experts.quantized import Nf4Matrices, list_expert_matrices
from raylm.models.files.dequantize import get_quantization
from raylm.models.files.opened import open_model
from raylm.models.structure import get_decoder_blocks
from raylm.utils.device import trim_heap
from raylm.utils.formatting import format_gib
from raylm.utils.kernels import find_package_problem

if TYPE_CHECKING:
    from bitsandbytes.nn import Linear4bit
    from peft import PeftModel
    from transformers import PreTrainedModel

logger = logging.getLogger(__name__)

_ROUTER_NAMES = frozenset({"router", "gate"})
_MAX_UNQUANTIZED_FRACTION = 0.1
"""Fraction of the weights of the decoder blocks that may stay unquantized without a warning."""
_NUM_REPORTED_WEIGHTS = 3
_QUANT_TYPE = "raylm_quant_type"
"""Attribute of a linear module from a bitsandbytes checkpoint: nf4, fp4, or None if it wasn't quantized."""


def check_bitsandbytes(setting: str = "method=qlora") -> None:
    """Raises ModelError if bitsandbytes cannot be imported."""
    problem = find_package_problem("bitsandbytes", "bitsandbytes")
    if problem:
        raise ModelError(setting, f"needs {problem}.", suggest_extra("quantization"))


def adopt_published_quantization(model: "PreTrainedModel", config: ModelConfig) -> None:
    """Makes QLoRA use the 4-bit type and the skipped modules of a bitsandbytes checkpoint, so that quantizing its bf16
    form restores the published weights. The model needs no weights, and has no adapters."""
    from transformers.quantizers.quantizers_utils import should_convert_module

    quantization = get_quantization(open_model(config.path, config.revision).config)
    if not quantization.get("load_in_4bit"):
        return
    quant_type = quantization.get("bnb_4bit_quant_type", "fp4")
    skipped = quantization.get("llm_int8_skip_modules") or []
    # Transformers 5 has moved the decoder of vision-language models.
    skipped += [re.sub(r"^(language_model\.)?model\.layers", "model.language_model.layers", name) for name in skipped]
    for name, module in model.named_modules():
        if isinstance(module, nn.Linear):
            is_quantized = should_convert_module(name, skipped)
            setattr(module, _QUANT_TYPE, quant_type if is_quantized else None)


def check_quantizable(model: "PreTrainedModel") -> None:
    """Raises ModelError if the decoder blocks have no linear modules. The model needs no weights."""
    if not find_quantizable_linears(get_decoder_blocks(model)):
        raise ModelError(
            model.name_or_path or type(model).__name__,
            "has no linear modules in its decoder blocks, so there is nothing to quantize.",
            "Set method=lora.",
        )


def report_unquantized_weights(model: "PreTrainedModel") -> None:
    """Logs the weights that QLoRA does not quantize. Warns if they are a large part of the decoder blocks, for example
    experts of an unknown kind. The model needs no weights, and has no adapters."""
    blocks = get_decoder_blocks(model)
    quantized = {linear.weight for linear in find_quantizable_linears(blocks).values()}
    quantized.update(getattr(experts, name) for experts, name in list_expert_matrices(blocks))
    sizes: Counter[str] = Counter()
    for name, weight in model.named_parameters():
        if weight not in quantized:
            sizes[re.sub(r"\.\d+\.", ".*.", name)] += weight.numel()
    largest = sizes.most_common(_NUM_REPORTED_WEIGHTS)
    num_quantized = sum(weight.numel() for weight in quantized)
    unquantized_fraction = 1 - num_quantized / sum(weight.numel() for weight in blocks.parameters())
    logger.log(
        logging.WARNING if unquantized_fraction > _MAX_UNQUANTIZED_FRACTION else logging.INFO,
        "QLoRA quantizes %.1f%% of the decoder blocks. %s model parameters stay unquantized (%s GiB in 16 "
        "bits). The largest: %s",
        100 * (1 - unquantized_fraction),
        f"{sizes.total():,}",
        format_gib(sizes.total() * torch.bfloat16.itemsize),
        ", ".join(f"{name} ({size:,})" for name, size in largest),
    )


def find_quantizable_linears(blocks: nn.Module) -> dict[str, nn.Linear]:
    """Returns the linear modules of decoder blocks that QLoRA quantizes if they are frozen, by name."""
    # Indexers (attention/sparse.py) cast their inputs to their weights' data type, which would become uint8.
    # Mamba reads the weights of two small projections directly.
    excluded = {"indexer", "x_proj", "dt_proj", *(_ROUTER_NAMES if list_expert_matrices(blocks) else ())}
    return {
        name: module
        for name, module in blocks.named_modules()
        if type(module) is nn.Linear and excluded.isdisjoint(name.split(".")) and _get_quant_type(module)
    }


def replace_with_nf4_linears(
    model: "PreTrainedModel | PeftModel", device: torch.device, *, compute_dtype: torch.dtype, new_norms: bool = False
) -> None:
    """Swaps the decoder blocks' frozen linear modules for bitsandbytes modules with the same weights.

    `quantize_weights` quantizes them later.

    Args:
        compute_dtype: Data type for matrix products.
        new_norms: Recompute DoRA's norms from the quantized weights, on `device`. It must be False if the norms were
            trained.
    """
    blocks = get_decoder_blocks(model)
    for name, module in find_quantizable_linears(blocks).items():
        if not module.weight.requires_grad:
            parent, _, attribute = name.rpartition(".")
            layer = blocks.get_submodule(parent)
            if new_norms and getattr(layer, "lora_magnitude_vector", None):
                layer.base_layer = _as_linear4bit(module, compute_dtype)
                quantize_weights(layer, device)
                adapter = layer.active_adapters[0]
                layer.lora_variant[adapter].init(layer, adapter_name=adapter)
            setattr(layer, attribute, _as_linear4bit(module, compute_dtype))


def _get_quant_type(linear: nn.Linear) -> str | None:
    return getattr(linear, _QUANT_TYPE, "nf4")


def _as_linear4bit(linear: nn.Linear, compute_dtype: torch.dtype) -> nn.Module:
    """Returns a module of bitsandbytes with the same weight, not yet quantized, and the same bias."""
    from bitsandbytes.nn import Linear4bit, Params4bit

    _fix_cpu_dequantization()
    module = Linear4bit(linear.in_features, linear.out_features, compute_dtype=compute_dtype, device="meta")
    module.weight = Params4bit(linear.weight.data, quant_type=_get_quant_type(linear), module=module)
    module.bias = linear.bias
    # Otherwise, CPUs with AVX512-BF16 would use a kernel that has no gradients.
    module.support_avx512bf16_for_cpu = False
    module.register_forward_pre_hook(_autocast_input)
    return module


@functools.cache
def _fix_cpu_dequantization() -> torch.library.Library:
    """Makes bitsandbytes dequantize every matrix on a CPU as rows of one block each.

    In bitsandbytes 0.50, the AVX-512 kernel assumes that each row starts a new block, and picks the wrong scales
    otherwise. Wrapping the operator covers all its callers: the forward pass, the backward pass and PEFT's DoRA.
    The wrapper stays registered as long as the returned library lives, which the cache ensures.
    """
    kernel = torch.library.get_kernel("bitsandbytes::dequantize_4bit", "CPU")

    def dequantize(
        dispatch_keys: torch.DispatchKeySet,
        codes: torch.Tensor,
        scales: torch.Tensor,
        block_size: int,
        quant_type: str,
        shape: Sequence[int],
        dtype: torch.dtype,
    ) -> torch.Tensor:
        size = math.prod(shape)
        num_blocks = math.ceil(size / block_size)
        codes = codes.flatten().view(torch.uint8)
        if num_missing_bytes := num_blocks * block_size // 2 - len(codes):
            codes = nn.functional.pad(codes, (0, num_missing_bytes))
        blocks_shape = (num_blocks, block_size)
        blocks = kernel.call_boxed(dispatch_keys, codes, scales, block_size, quant_type, blocks_shape, dtype)
        return blocks.flatten()[:size].view(shape)

    library = torch.library.Library("bitsandbytes", "IMPL")
    with warnings.catch_warnings(action="ignore"):  # PyTorch warns when a kernel is replaced
        library.impl("dequantize_4bit", dequantize, "CPU", with_keyset=True, allow_override=True)
    return library


def _autocast_input(module: "Linear4bit", inputs: tuple[torch.Tensor, ...]) -> tuple[torch.Tensor, ...]:
    """Gives the output autocast's data type, as nn.Linear does. bitsandbytes converts it to the type of
    the input, so the activations of the MLP would be fp32."""
    if not torch.is_autocast_enabled(inputs[0].device.type):
        return inputs
    return (inputs[0].to(module.compute_dtype), *inputs[1:])


def quantize_weights(part: nn.Module, device: torch.device) -> None:
    """Moves the weights of `replace_with_nf4_linears` and `replace_with_nf4_experts` to `device` and quantizes them
    there, one at a time."""
    for module in part.modules():
        if isinstance(module, Nf4Matrices):
            module.quantize(device)
        elif hasattr(module, "quant_state") and module.quant_state is None:
            module.weight.data = module.weight.data.to(device, torch.float32)
            module.weight = module.weight.to(device)  # bitsandbytes quantizes in this method
    if device.type == "cpu":
        trim_heap()  # the temporaries leave gaps between the results: 2 GiB for an 8B model


def store_scales_as_parameters(part: nn.Module) -> None:
    """Stores the scales of quantized weights as parameters, so that FSDP also shards them."""
    for module in part.modules():
        state = getattr(module, "quant_state", None)
        if state is not None:
            module.scales = nn.Parameter(state.absmax[:, None], requires_grad=False)
            state.absmax = None
            module.register_forward_pre_hook(_use_gathered_scales)


def _use_gathered_scales(module: "Linear4bit", inputs: tuple[torch.Tensor, ...]) -> None:
    module.quant_state.absmax = module.scales.flatten()


def count_original_elements(model: nn.Module) -> dict[nn.Parameter, int]:
    """Returns each parameter's element count before quantization (0 for scales). The model must be unsharded."""
    sizes = {parameter: count_elements(parameter) for parameter in model.parameters()}
    for module in model.modules():
        if isinstance(module, Nf4Matrices) and module.scales is not None:
            sizes[module.weight] = module.shape.numel()
            sizes[module.scales] = 0
    return sizes


def count_elements(parameter: torch.Tensor) -> int:
    """Returns the number of elements of a parameter. For a 4-bit weight, this is the size of the original matrix."""
    state = getattr(parameter, "quant_state", None)
    return parameter.numel() if state is None else int(torch.Size(state.shape).numel())
