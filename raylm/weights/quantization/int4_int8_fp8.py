"""The INT4, INT8 and FP8 formats of compressed-tensors, which vLLM and Transformers read.

A weight is stored as code x scale. INT8 and FP8 have a scale per output channel, and engines also quantize their
activations (W8A8). INT4 has a scale per group of columns, and its activations are not quantized (W4A16).

This module covers layer selection (only the decoder blocks' linear layers), the entry in config.json,
rounding, and packing. gptq.py rounds INT4 with calibration data, and quantize.py writes the files.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor, nn

from raylm.errors import ModelError
from raylm.models.files.weight_files import list_weight_files, map_weights_to_keys, read_headers
from raylm.models.quantized_layers import COMPRESSED_TENSORS
from raylm.models.structure import get_decoder_blocks, get_untied_embeddings
from raylm.models.vision import get_vision_modules

if TYPE_CHECKING:
    from transformers import PreTrainedModel

QUANTIZATION_TYPES = ("fp8", "int8", "int4")
_GROUP_SIZES = (128, 64, 32)
"""Numbers of columns that share a scale of 4-bit weights. vLLM needs one that divides the width of each matrix."""
_LARGEST = {"fp8": 448.0, "int8": 127.0, "int4": 7.5}
_SMALLEST_SCALE = 2.0**-24
"""The smallest positive number of fp16. With a scale of 0, a row of zeros would become NaN."""
_KEPT_IN_LINEAR_ATTENTION = {"qwen3_5_text": ("conv1d", "in_proj_a", "in_proj_b")}
"""Model types whose linear attention is supported -> its layers that are not quantized. The two gates of Qwen 3.5 have
one row for each head, which is too few for vLLM's 4-bit kernels. vLLM fuses them, so both must be stored alike."""
_OTHER_TOOL = "Serve it unquantized, or use llm-compressor."


@dataclass(frozen=True, slots=True)
class QuantizationLayout:
    """The layers of a model that are quantized.

    Attributes:
        kind: One of QUANTIZATION_TYPES.
        group_size: Number of columns that share a scale of INT4 weights.
        layers: By their names in the model.
        layer_of_key: Name of a weight in the files -> name of its layer.
        ignore: Patterns for all other linear layers.
    """

    kind: str
    group_size: int
    layers: dict[str, nn.Linear]
    layer_of_key: dict[str, str]
    ignore: list[str]


class QuantizedWeight(NamedTuple):
    """A quantized weight matrix.

    Attributes:
        kind: One of QUANTIZATION_TYPES.
        codes: (out, in), float8_e4m3fn or int8. INT4 codes are not packed yet.
        scales: (out, groups), in the model's data type.
    """

    kind: str
    codes: Tensor
    scales: Tensor

    def dequantize(self) -> Tensor:
        """Returns codes x scales, (out, in) fp32."""
        columns = self.codes.shape[1] // self.scales.shape[1]
        return self.codes.float() * self.scales.float().repeat_interleave(columns, dim=1)

    def to_stored_tensors(self, name: str) -> dict[str, Tensor]:
        """Returns the tensors that replace the weight `name` in a file."""
        if self.kind != "int4":
            return {name: self.codes, f"{name}_scale": self.scales}
        shape = torch.tensor(self.codes.shape)
        return {f"{name}_packed": pack_int4(self.codes), f"{name}_scale": self.scales, f"{name}_shape": shape}


def plan_layout(model: "PreTrainedModel", folder: Path, kind: str) -> QuantizationLayout:
    """Finds the layers to quantize, in a model and in the files from which it was loaded.

    Raises:
        ModelError: The model has layers that are not supported, or a weight is not one tensor of the files.
    """
    layers = find_linear_layers(model)
    shapes = {key: tensor.shape for key, tensor in read_headers(list_weight_files(folder)).items()}
    keys = map_weights_to_keys(model, shapes)
    head = get_untied_embeddings(model)[1]  # the files of an embedding model have none
    required = {layer.weight for layer in (*layers.values(), head) if layer is not None}
    for name, weight in model.named_parameters():
        if weight in required and name not in keys:
            raise ModelError(str(folder), f"does not store {name} as a single tensor.", _OTHER_TOOL)
        if weight.numel() and not all(map(torch.isfinite, torch.aminmax(weight.data))):
            raise ModelError(str(folder), f"has NaN or infinite weights: {name}.", "Export another checkpoint.")
    layer_of_key = {keys[f"{name}.weight"]: name for name in layers}
    others = [name for name, module in model.named_modules() if isinstance(module, nn.Linear) and name not in layers]
    other_keys = [keys[f"{name}.weight"] for name in others if f"{name}.weight" in keys]
    # Matrices that only vLLM loads, for example for multi-token prediction.
    other_keys += [key for key in shapes.keys() - keys.values() if key.endswith(".weight") and len(shapes[key]) == 2]
    ignore = _build_ignore_patterns([*others, *other_keys], [*layers, *layer_of_key], str(folder))
    widths = {layer.in_features for layer in layers.values()}
    groups = [size for size in _GROUP_SIZES if all(width % size == 0 for width in widths)]
    if kind == "int4" and not groups:
        width = next(width for width in widths if width % _GROUP_SIZES[-1])
        problem = f"has matrices with {width} columns, but 4-bit weights need a multiple of {_GROUP_SIZES[-1]}."
        raise ModelError(str(folder), problem, "Use type=int8.")
    return QuantizationLayout(kind, groups[0] if groups else 0, layers, layer_of_key, ignore)


def build_quantization_config(layout: QuantizationLayout) -> dict[str, Any]:
    """Returns `quantization_config` for config.json."""
    number_type = "float" if layout.kind == "fp8" else "int"
    weights = {"num_bits": 8, "type": number_type, "strategy": "channel", "symmetric": True, "dynamic": False}
    inputs: dict[str, Any] | None = {**weights, "strategy": "token", "dynamic": True}
    storage_format = f"{number_type}-quantized"
    if layout.kind == "int4":
        weights |= {"num_bits": 4, "strategy": "group", "group_size": layout.group_size}
        inputs = None
        storage_format = "pack-quantized"
    return {
        "quant_method": COMPRESSED_TENSORS,
        "format": storage_format,
        "quantization_status": "compressed",
        "ignore": layout.ignore,
        "config_groups": {"group_0": {"targets": ["Linear"], "weights": weights, "input_activations": inputs}},
    }


def round_to_nearest(weight: Tensor, kind: str, group_size: int, dtype: torch.dtype) -> QuantizedWeight:
    """Quantizes an (out, in) fp32 weight without calibration (RTN), storing the scales in `dtype`."""
    parts = weight.unflatten(1, (-1, group_size)) if kind == "int4" else weight[:, None]
    scales = compute_scales(parts, kind, dtype)
    return QuantizedWeight(kind, round_to_grid(parts / scales[..., None].float(), kind).flatten(1), scales)


def compute_scales(parts: Tensor, kind: str, dtype: torch.dtype) -> Tensor:
    """Returns the scales that map the largest magnitude along the last dimension to the largest code."""
    return (parts.abs().amax(-1) / _LARGEST[kind]).clamp(min=_SMALLEST_SCALE).to(dtype)


def round_to_grid(values: Tensor, kind: str) -> Tensor:
    """Rounds values that were divided by their scales to the nearest codes."""
    if kind == "fp8":
        return values.clamp(-_LARGEST[kind], _LARGEST[kind]).to(torch.float8_e4m3fn)
    low, high = (-8, 7) if kind == "int4" else (-127, 127)
    return values.round().clamp(low, high).to(torch.int8)


def pack_int4(codes: Tensor) -> Tensor:
    """Packs eight codes from -8 to 7 into each int32, the first into the lowest bits: (out, in) -> (out, in / 8)."""
    shifts = torch.arange(0, 32, 4)
    packed = ((codes.long() + 8).unflatten(1, (-1, 8)) << shifts).sum(-1)
    return torch.where(packed >= 2**31, packed - 2**32, packed).int()


def unpack_int4(packed: Tensor) -> Tensor:
    """Reverses `pack_int4`."""
    return (((packed.long()[..., None] >> torch.arange(0, 32, 4)) & 15) - 8).flatten(1).to(torch.int8)


def find_linear_layers(model: "PreTrainedModel") -> dict[str, nn.Linear]:
    """Returns the text decoder's linear layers to quantize, by name.

    Raises:
        ModelError: Its blocks contain unsupported layers.
    """
    problem = "has convolutions or other layers that cannot be quantized yet."
    try:
        blocks = get_decoder_blocks(model.get_decoder() if get_vision_modules(model) else model)
    except ModelError:
        raise ModelError(model.name_or_path, problem, _OTHER_TOOL) from None
    prefix = next(name for name, module in model.named_modules() if module is blocks)
    kept = _KEPT_IN_LINEAR_ATTENTION.get(model.config.get_text_config().model_type, ())
    modules = {name: module for name, module in blocks.named_modules(prefix=prefix) if not name.endswith(kept)}
    layers = {name: module for name, module in modules.items() if isinstance(module, nn.Linear)}
    with_3d_weights = [
        name for name, module in modules.items() if any(weight.ndim > 2 for weight in module.parameters(recurse=False))
    ]
    if any("experts" in name for name in with_3d_weights):
        raise ModelError(model.name_or_path, "has experts, which cannot be quantized yet.", _OTHER_TOOL)
    if with_3d_weights or {type(layer) for layer in layers.values()} != {nn.Linear}:
        raise ModelError(model.name_or_path, problem, _OTHER_TOOL)
    return layers


def _build_ignore_patterns(others: Iterable[str], quantized: Iterable[str], model: str) -> list[str]:
    """Returns regular expressions that match the names of the other layers, and no name of a quantized one.

    The files, Transformers and vLLM each have their own prefixes, and vLLM fuses q, k and v. So a pattern is the first
    part of a name that no quantized layer has, such as `vision_tower` or `lm_head`, at any depth.
    """
    shared = {part for name in quantized for part in name.split(".")}
    parts = set()
    for name in others:
        part = next((part for part in name.split(".") if part not in shared), None)
        if part is None:
            raise ModelError(
                model, f"has a layer that cannot be distinguished from the quantized ones: {name}.", _OTHER_TOOL
            )
        parts.add(part)
    return [rf"re:(.*\.)?{re.escape(part)}(\..*)?$" for part in sorted(parts)]
