"""Writes model weights one shard at a time, so the full model never has to fit in memory."""

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from raylm.errors import ModelError
from raylm.exporting.base_files import match_base_tensors, read_base_files, repeat_tied_weights
from raylm.models.files.folder import hide_progress_bars
from raylm.models.files.weight_files import get_file_layout, get_fp32_names
from raylm.models.mtp import remove_mtp_layers
from raylm.models.structure import unwrap_model
from raylm.utils.device import choose_device_with_room

if TYPE_CHECKING:
    from peft import PeftModel
    from peft.tuners.tuners_utils import BaseTunerLayer
    from transformers import PreTrainedConfig, PreTrainedModel

MIN_SHARD_BYTES = 50 * 2**20
MAX_SHARD_BYTES = 5 * 2**30
_MERGE_BYTES_PER_VALUE = 16
"""Three fp32 copies during a merge, and two in 16 bits."""
NUM_SHARDS = 20
"""Number of files of a model, if their size is within the limits."""


def write_model(
    model: "PreTrainedModel | PeftModel", weights: Iterable[tuple[str, Tensor]], folder: Path, dtype: torch.dtype
) -> None:
    """Writes a model using the given weights, cast to `dtype`, in its base model's file layout (base_files.py).

    Args:
        weights: See `convert_to_stored_tensors`.

    Raises:
        ModelError: One of them becomes infinite in `dtype`.
    """
    unwrapped = unwrap_model(model)
    size = sum(parameter.numel() for parameter in unwrapped.parameters()) * dtype.itemsize
    base = read_base_files(unwrapped)
    if base.omitted_keys:
        remove_mtp_layers(unwrapped.config)
    # Before the weights, because it deletes all files of weights that it does not write itself.
    with hide_progress_bars():
        unwrapped.save_pretrained(folder, state_dict={})
    _set_config_dtype(unwrapped.config, dtype)  # save_pretrained has written the data type of the weights in memory
    unwrapped.config.save_pretrained(folder)
    tensors = convert_to_stored_tensors(model, repeat_tied_weights(_check_range(model, weights, dtype), base), dtype)
    write_shards(match_base_tensors(tensors, base, dtype), folder, num_bytes=size)


def _set_config_dtype(hf_config: "PreTrainedConfig", dtype: torch.dtype) -> None:
    """Also sets it in parts such as `text_config`, which classes for text only read."""
    hf_config.dtype = dtype
    for name in hf_config.sub_configs:
        if (part := getattr(hf_config, name, None)) is not None:
            _set_config_dtype(part, dtype)


def write_shards(tensors: Iterable[tuple[str, Tensor]], folder: Path, *, num_bytes: int) -> None:
    """Writes safetensors files and their index, with the names that Transformers uses.

    Keeps only the tensors of one file in memory.

    Args:
        num_bytes: Approximate size of all tensors.
    """
    from safetensors.torch import save_file

    limit = choose_shard_bytes(num_bytes)
    folder.mkdir(parents=True, exist_ok=True)
    shards: list[list[str]] = []
    for shard in _group_into_shards(tensors, limit):
        save_file(shard, folder / f"part-{len(shards)}", metadata={"format": "pt"})
        shards.append(list(shard))
    names = [f"model-{shard_index + 1:05}-of-{len(shards):05}.safetensors" for shard_index in range(len(shards))]
    if len(shards) == 1:
        names = ["model.safetensors"]
    for shard_index, name in enumerate(names):
        (folder / f"part-{shard_index}").rename(folder / name)
    if len(shards) > 1:
        total = sum((folder / name).stat().st_size for name in names)
        files = {tensor: name for name, shard in zip(names, shards, strict=True) for tensor in shard}
        index = {"metadata": {"total_size": total}, "weight_map": files}
        (folder / "model.safetensors.index.json").write_text(json.dumps(index, indent=1))


def choose_shard_bytes(num_bytes: int) -> int:
    """Returns the size of each file for a model of `num_bytes`. Larger weights get their own file."""
    return min(MAX_SHARD_BYTES, max(MIN_SHARD_BYTES, num_bytes // NUM_SHARDS))


def _group_into_shards(tensors: Iterable[tuple[str, Tensor]], limit: int) -> Iterator[dict[str, Tensor]]:
    shard: dict[str, Tensor] = {}
    for name, tensor in tensors:
        if shard and sum(member.nbytes for member in shard.values()) + tensor.nbytes > limit:
            yield shard
            shard = {}
        shard[name] = tensor.contiguous()
    yield shard


def convert_to_stored_tensors(
    model: "PreTrainedModel | PeftModel", weights: Iterable[tuple[str, Tensor]], dtype: torch.dtype
) -> Iterator[tuple[str, Tensor]]:
    """Converts weights to their on-disk names and shapes, and casts them to `dtype` (fp32 for `get_fp32_names`).

    Transformers fuses or splits some weights when it loads them, such as experts. This undoes it, one block at a time.

    Args:
        weights: With the names of the modules, and the weights of a block in sequence.
    """
    unwrapped = unwrap_model(model)
    fp32_names = get_fp32_names(unwrapped)
    for _, block in groupby(weights, key=lambda weight: _find_block_name(weight[0])):
        block_weights: dict[str, Tensor] = {}
        for name, tensor in block:
            stored_dtype = torch.float32 if name in fp32_names else dtype
            block_weights[name] = tensor.detach().to(stored_dtype) if tensor.is_floating_point() else tensor
        yield from _revert_conversion(unwrapped, block_weights)


def _find_block_name(weight_name: str) -> str:
    """Returns the outermost numbered module around a weight, such as a tower's block, or else its layer's parent."""
    numbered = re.match(r".*?\.\d+(?=\.)", weight_name)
    return numbered.group() if numbered else weight_name.rsplit(".", 2)[0]


def _check_range(
    model: "PreTrainedModel | PeftModel", weights: Iterable[tuple[str, Tensor]], dtype: torch.dtype
) -> Iterator[tuple[str, Tensor]]:
    """Yields the weights unchanged. Raises ModelError for one that would not be finite in the files."""
    unwrapped = unwrap_model(model)
    fp32_names = get_fp32_names(unwrapped)
    buffer_names = {name for name, _ in unwrapped.named_buffers()}
    for name, tensor in weights:
        is_open_bound = name in buffer_names and tensor.isinf().any()  # as in the clipped layers of Gemma 4's towers
        if tensor.is_floating_point() and not is_open_bound:
            extremes = torch.stack(torch.aminmax(tensor.detach()))  # 20 times faster than testing each value
            if not extremes.to(torch.float32 if name in fp32_names else dtype).isfinite().all():
                raise ModelError(name, f"has values that are too large for {dtype}.", "Set export.dtype=fp32 or bf16.")
        yield name, tensor


def _revert_conversion(model: "PreTrainedModel", weights: Mapping[str, Tensor]) -> Iterator[tuple[str, Tensor]]:
    """Yields weights under their keys in the model's files. Transformers alone would keep a prefix that it has added,
    such as `transformer.` for GPT-2."""
    from transformers.core_model_loading import revert_weight_conversion

    keys = get_file_layout(model).keys
    yield from ((keys[name], weight) for name, weight in weights.items() if name in keys)
    yield from revert_weight_conversion(model, {name: weights[name] for name in weights if name not in keys}).items()


def iterate_merged_tensors(peft_model: "PeftModel", device: torch.device | None = None) -> Iterator[tuple[str, Tensor]]:
    """Merges the adapters and the trainable tokens of a PEFT model, and yields one weight at a time.

    Uses the base model's names. Modules in `modules_to_save` replace the originals.

    Args:
        device: Where weights are merged, by default where they are. Weights without an adapter aren't moved.
    """
    from peft.tuners.tuners_utils import BaseTunerLayer

    unwrapped = unwrap_model(peft_model)
    layers: dict[int, list[BaseTunerLayer]] = {}
    for module in unwrapped.modules():
        if isinstance(module, BaseTunerLayer):
            for weight in _list_adapted_weights(module):
                layers.setdefault(id(weight), []).append(module)
    peft_infix = re.compile(rf"base_layer\.|token_adapter\.|modules_to_save\.{peft_model.active_adapter}\.")
    for name, tensor in iterate_unique_tensors(unwrapped):
        base_name = peft_infix.sub("", name)
        if {peft_model.active_adapter, "original_module"} & set(base_name.split(".")):
            continue
        if id(tensor) in layers:
            yield base_name, _merge(tensor, layers[id(tensor)], choose_device_for(tensor, device or tensor.device))
        else:
            yield base_name, tensor


def choose_device_for(weight: Tensor, device: torch.device) -> torch.device:
    """Returns the device if it has room to merge or cast a weight, or else the CPU. An engine leaves little memory
    free: enough for a block's matrices, but not always for the embedding."""
    return choose_device_with_room(device, _MERGE_BYTES_PER_VALUE * weight.numel())


@torch.no_grad()
def _merge(weight: Tensor, layers: Sequence["BaseTunerLayer"], device: torch.device) -> Tensor:
    """Returns a weight with the changes of PEFT layers, in fp32 on a device. Does not change the model.

    PEFT merges in place, so the layers get copies of the weight and of their adapters for that time.
    """
    base_layers = {layer.get_base_layer() for layer in layers}
    adapted = {parameter for layer in layers for parameter in _list_adapted_weights(layer)}
    modules = dict.fromkeys(module for layer in layers for module in layer.modules())
    copies: dict[int, nn.Parameter] = {}
    with ExitStack() as stack:
        for module in modules:
            for name, parameter in list(module.named_parameters(recurse=False)):
                if parameter in adapted or module not in base_layers:
                    if id(parameter) not in copies:
                        moved = parameter.to(device)  # before the cast, which would otherwise run on the CPU
                        copies[id(parameter)] = nn.Parameter(moved.to(torch.float32, copy=True), requires_grad=False)
                    stack.callback(setattr, module, name, parameter)
                    setattr(module, name, copies[id(parameter)])
        for layer in layers:
            _merge_in_place(layer)
    return copies[id(weight)].data


def _list_adapted_weights(layer: "BaseTunerLayer") -> list[Tensor]:
    """Returns the base model's weights that merging a layer changes. With `lora_bias` or IA3, one is the bias."""
    from peft.tuners.ia3 import IA3Layer

    base_layer = layer.get_base_layer()
    weight = getattr(base_layer, getattr(layer, "parameter_name", "weight"))
    changes_bias = isinstance(layer, IA3Layer) or any(getattr(layer, "lora_bias", {}).values())
    return [weight, base_layer.bias] if changes_bias and base_layer.bias is not None else [weight]


def _merge_in_place(layer: "BaseTunerLayer") -> None:
    """Merges a layer's adapter. Plain LoRA bypasses PEFT, whose two weight-sized temporaries take most of the time."""
    from peft.tuners.lora import Linear

    if isinstance(layer, Linear) and not (layer.lora_variant or layer.fan_in_fan_out or any(layer.lora_bias.values())):
        for name in layer.lora_A.keys() & layer.active_adapters:
            layer.weight.addmm_(layer.lora_B[name].weight, layer.lora_A[name].weight, alpha=layer.scaling[name])
    else:
        layer.merge()
        layer.merged_adapters.clear()


def iterate_unique_tensors(model: nn.Module) -> Iterator[tuple[str, Tensor]]:
    """Yields the weights and saved buffers of a model. Tied weights are yielded only once."""
    seen: set[int] = set()
    for name, tensor in model.state_dict(keep_vars=True).items():
        if id(tensor) not in seen:
            seen.add(id(tensor))
            yield name, tensor
