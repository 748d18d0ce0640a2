"""Converts models published in FP8, MXFP4 or bitsandbytes 4-bit to bf16, file to file, into the user's cache.

For DeepSeek V3 and gpt-oss, these files are the originals. The converted folder is an ordinary model: it can be
memory-mapped, and keeps the fp32 tensors and those that only vLLM reads. The cost is two bytes of disk space per
weight. Transformers' `dequantize=True` needs none, but it derives the size of a block from the number of scales, which
gives wrong values if the last block is partial. bitsandbytes' files include their lookup tables, so converting them
doesn't need that optional package.
"""

import hashlib
import json
import logging
import math
import os
import re
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from pydantic import BaseModel, PositiveInt, ValidationError
from torch import Tensor

from raylm.errors import ModelError, RunDirError
from raylm.models.files.folder import convert_once, copy_model_files, digest_file, list_small_files, read_json
from raylm.models.files.hub_snapshot import is_snapshot
from raylm.storage.files import get_user_cache
from raylm.storage.locks import work_folder
from raylm.storage.safetensors_header import encode_header
from raylm.utils.activity import report_activity
from raylm.utils.formatting import format_gib

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

logger = logging.getLogger(__name__)

_CONVERSION = "bf16-v1"
"""End of the folder names. Increase the version when the conversion changes, so that old folders are not reused."""
_METHODS = ("fp8", "mxfp4")
"""Values of `quant_method` that are converted. The FP8 exports of raylm have another one, and stay quantized."""
_FP8_DTYPES = (torch.float8_e4m3fn, torch.float8_e5m2)
_FP4_VALUES = (0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0, -0.0, -0.5, -1.0, -1.5, -2.0, -3.0, -4.0, -6.0)
"""The value of each 4-bit code (E2M1)."""
_MXFP4_BLOCK_BYTES = 16
_NUM_ROWS = 1024
"""Number of rows of an FP8 matrix that are in memory at a time."""
_NUM_BNB_BLOCKS = 2**16
"""Number of bitsandbytes blocks that are in memory at a time."""
_BNB_TABLES = ("absmax", "quant_map", "nested_absmax", "nested_quant_map")
_BNB_STATE = ".quant_state.bitsandbytes__"
_WEIGHT_SCALE = re.compile(r"(weight_scale\w*|_scale_inv|\.absmax)$")
_KV_CACHE_SCALE = re.compile(r"attn\.(\w+\.)?(q|k|v|kv|prob_output)_scale$")
_OTHER_COPY = "Use a bf16 copy of the model."


@dataclass(frozen=True, slots=True)
class _OutputTensor:
    """A tensor of the converted files.

    Attributes:
        dtype: Its name in safetensors.
        compute: Yields consecutive parts of the tensor.
    """

    dtype: str
    shape: Sequence[int]
    itemsize: int
    compute: Callable[[], Iterator[Tensor]]

    @property
    def num_bytes(self) -> int:
        return math.prod(self.shape) * self.itemsize


class _BnbState(BaseModel):
    """The JSON that bitsandbytes stores with a 4-bit weight. The nested fields are for double quantization."""

    shape: list[PositiveInt]
    blocksize: PositiveInt
    nested_blocksize: PositiveInt | None = None
    nested_offset: float = 0.0


def needs_conversion(config_json: Mapping[str, Any]) -> bool:
    """Returns whether the content of a config.json describes FP8, MXFP4 or bitsandbytes 4-bit weights."""
    quantization = get_quantization(config_json)
    return quantization.get("quant_method") in _METHODS or bool(quantization.get("load_in_4bit"))


def describe_converted(hf_config: "PreTrainedConfig") -> None:
    """Changes the configuration of a model that `needs_conversion` to describe its bf16 form."""
    parts = (hf_config, hf_config.get_text_config())
    if any(needs_conversion(vars(part)) for part in parts):
        for part in parts:
            vars(part).pop("quantization_config", None)
            part.dtype = torch.bfloat16


def check_convertible(config_json: Mapping[str, Any], files: Sequence[Path], name: str) -> None:
    """Raises ModelError for an unknown variant of a converted format. Reads no weights.

    Args:
        files: The weight files; empty if they are not downloaded yet.
        name: The model, for messages.
    """
    quantization = get_quantization(config_json)
    if quantization.get("quant_method") == "mxfp4" and config_json.get("model_type") != "gpt_oss":
        raise ModelError(name, "has MXFP4 weights, which can be converted only for gpt-oss.", _OTHER_COPY)
    if "fp4" in f"{quantization.get('store_dtype')} {config_json.get('expert_dtype')}":
        raise ModelError(name, "has FP8 weights with 4-bit experts, which cannot be converted.", _OTHER_COPY)
    if files:
        _plan_files(files, quantization, name)


def convert_to_bf16(folder: Path, files: Sequence[Path], name: str) -> Path:
    """Returns the cache folder with a model's bf16 copy, converting it on first use.

    Args:
        folder: A model folder, or a snapshot in the Hub cache. Its configuration has passed `check_convertible`.
        files: Its weight files.
        name: The model, for messages.

    Raises:
        ModelError: The variant is unknown, or the disk has too little space.
    """
    return convert_once(f"{_identify(folder, files)}-{_CONVERSION}", partial(_write_folder, folder, files, name))


def find_converted_snapshot(snapshot: Path) -> Path | None:
    """Returns the bf16 form of a snapshot in the Hub cache, if it exists. The snapshot needs no weights."""
    name = _name_snapshot(snapshot)
    try:
        folder = get_user_cache() / f"{name}-{_CONVERSION}"
    except RunDirError:  # most models load without the cache
        return None
    return folder if name and folder.is_dir() else None


def get_quantization(config_json: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns the `quantization_config` in the content of a config.json. It's empty for an unquantized model."""
    text_config = config_json.get("text_config")
    parts = (config_json, text_config if isinstance(text_config, Mapping) else {})
    candidates = (part.get("quantization_config") for part in parts)
    return next((candidate for candidate in candidates if isinstance(candidate, Mapping)), {})


def _name_snapshot(folder: Path) -> str | None:
    """Returns the repository and the commit of a snapshot in the Hub cache, and None for other folders."""
    repository = folder.parent.parent.name
    if is_snapshot(folder):
        return f"{repository.removeprefix('models--')}-{folder.name[:12]}"
    return None


def _identify(folder: Path, files: Sequence[Path]) -> str:
    """Returns a name that changes with any byte of the model."""
    if name := _name_snapshot(folder):
        return name
    digests = {str(file.relative_to(folder)): digest_file(file) for file in (*files, *list_small_files(folder))}
    return f"{folder.name}-{hashlib.sha256(json.dumps(digests, sort_keys=True).encode()).hexdigest()[:12]}"


def _write_folder(source: Path, files: Sequence[Path], name: str, target: Path) -> None:
    config_json = read_json(source / "config.json")
    plans = _plan_files(files, get_quantization(config_json), name)
    total_bytes = sum(tensor.num_bytes for plan in plans for tensor in plan.values())
    size = f"{format_gib(total_bytes)} GiB"
    remedy = "Free up space, or set HF_HOME to a folder on a larger disk."
    try:
        with work_folder(target) as work:
            free_bytes = shutil.disk_usage(work).free
            if free_bytes < total_bytes:
                problem = f"needs {size} in bf16, but {target.parent} has only {format_gib(free_bytes)} GiB free."
                raise ModelError(name, problem, remedy)
            logger.info("converting %s to bf16 (first use only): %s in %s", name, size, target)
            scratch = work / "new"
            scratch.mkdir()
            copy_model_files(source, scratch)
            _write_config(config_json, scratch)
            _write_weights(plans, scratch, total_bytes, name)
            scratch.rename(target)
    except OSError as error:
        raise ModelError(name, f"cannot be converted into {target.parent}: {error}.", remedy) from None


def _write_weights(plans: list[dict[str, _OutputTensor]], folder: Path, total_bytes: int, name: str) -> None:
    """Writes a file for each plan and their index, and logs the progress. Empties `plans`, so that the original files
    do not stay memory-mapped."""
    file_names = [f"model-{index + 1:05}-of-{len(plans):05}.safetensors" for index in range(len(plans))]
    weight_map = {key: file_name for plan, file_name in zip(plans, file_names, strict=True) for key in plan}
    written_bytes = 0
    logged_tenths = 0
    for file_name in file_names:
        for num_bytes in _write_tensors(plans.pop(0), folder / file_name):
            written_bytes += num_bytes
            tenths = 10 * written_bytes // total_bytes
            if tenths > logged_tenths:
                logger.info("converting %s: %d%%", name, 10 * tenths)
                report_activity(f"converting {name} {10 * tenths}%" if tenths < 10 else "")
                logged_tenths = tenths
    index = {"metadata": {"total_size": total_bytes}, "weight_map": weight_map}
    (folder / "model.safetensors.index.json").write_text(json.dumps(index, indent=1))


def _write_config(config_json: dict[str, Any], folder: Path) -> None:
    for part in filter(None, (config_json, config_json.get("text_config"))):
        part.pop("quantization_config", None)
        part["dtype"] = "bfloat16"
        if "torch_dtype" in part:
            part["torch_dtype"] = "bfloat16"
    (folder / "config.json").write_text(json.dumps(config_json, indent=2))


def _write_tensors(tensors: Mapping[str, _OutputTensor], path: Path) -> Iterator[int]:
    """Writes a safetensors file, and yields the size in bytes of each part that it has written.

    The library's own writer needs all tensors of a file in memory, and one tensor can have all experts of a layer.
    """
    keys = sorted(tensors, key=lambda key: -tensors[key].itemsize)  # aligns each tensor to the size of its elements
    header: dict[str, Mapping[str, object]] = {"__metadata__": {"format": "pt"}}
    offset = 0
    for key in keys:
        end = offset + tensors[key].num_bytes
        header[key] = {"dtype": tensors[key].dtype, "shape": list(tensors[key].shape), "data_offsets": [offset, end]}
        offset = end
    with path.open("wb") as file:
        file.write(encode_header(header))
        for key in keys:
            for part in tensors[key].compute():
                yield file.write(part.reshape(-1).view(torch.uint8).numpy().data)
        file.flush()
        os.fsync(file.fileno())  # after a power loss, the renamed folder could otherwise have incomplete files


def _plan_files(files: Sequence[Path], quantization: Mapping[str, Any], name: str) -> list[dict[str, _OutputTensor]]:
    """Returns each file's replacement tensors. Reads no weights.

    Raises:
        ModelError: A quantized tensor or a scale would be left.
    """
    from safetensors import safe_open

    handles = [safe_open(file, framework="pt") for file in files]
    # They are memory-mapped. A weight and its scales can be in different files.
    stored = {key: handle.get_tensor(key) for handle in handles for key in handle.offset_keys()}
    converted: dict[str, tuple[str, _OutputTensor]] = {}
    dropped = {key for key, tensor in stored.items() if _KV_CACHE_SCALE.search(key) and tensor.numel() == 1}
    for key, tensor in stored.items():
        layer = key.removesuffix(".weight")
        if tensor.dtype in _FP8_DTYPES:
            scale_keys = [other for other in (f"{key}_scale_inv", f"{key}_scale", f"{layer}.scale") if other in stored]
            block = _find_block_shape(tensor, stored[scale_keys[0]], quantization) if len(scale_keys) == 1 else None
            if block:
                compute = partial(_dequantize_fp8, tensor, stored[scale_keys[0]], block)
                converted[key] = (key, _OutputTensor("BF16", tensor.shape, 2, compute))
                dropped.add(scale_keys[0])
                dropped |= {f"{layer}{dot}{kind}_scale" for dot in "._" for kind in ("activation", "input", "output")}
        elif quantization.get("quant_method") == "mxfp4" and key.endswith("_blocks"):
            weight_key = key.removesuffix("_blocks")
            scales = stored.get(f"{weight_key}_scales")
            if scales is not None and _is_mxfp4(tensor, scales):
                num_experts, num_rows, num_blocks = scales.shape
                shape = (num_experts, 2 * _MXFP4_BLOCK_BYTES * num_blocks, num_rows)
                compute = partial(_dequantize_mxfp4, tensor, scales)
                converted[key] = (weight_key, _OutputTensor("BF16", shape, 2, compute))
                dropped.add(f"{weight_key}_scales")
        elif _BNB_STATE in key:
            weight_key = key.partition(_BNB_STATE)[0]
            if output := _plan_bnb_weight(stored, weight_key, tensor):
                converted[weight_key] = (weight_key, output)
                dropped |= {key, *(f"{weight_key}.{table}" for table in _BNB_TABLES)}
    kept = stored.keys() - converted.keys() - dropped
    for key in sorted(kept):
        tensor = stored[key]
        if _WEIGHT_SCALE.search(key) or (tensor.itemsize == 1 and tensor.dtype != torch.bool):
            problem = f"has an unknown quantization variant: {key} is {tensor.dtype} of shape {list(tensor.shape)}"
            raise ModelError(name, f"{problem}, and its weight and scales do not match.", _OTHER_COPY)
    plans = []
    for handle in handles:
        plan = dict(converted[key] for key in handle.offset_keys() if key in converted)
        for key in filter(kept.__contains__, handle.offset_keys()):
            tensor = stored[key]
            dtype = handle.get_slice(key).get_dtype()
            plan[key] = _OutputTensor(dtype, tensor.shape, tensor.itemsize, partial(iter, [tensor]))
        plans.append(plan)
    return plans


def _find_block_shape(weight: Tensor, scales: Tensor, quantization: Mapping[str, Any]) -> tuple[int, int] | None:
    """Returns the numbers of rows and columns that share a scale, or None if the scales do not fit the weight.

    Args:
        weight: (out, in), or (experts, out, in).
    """
    if weight.ndim not in (2, 3) or not (scales.is_floating_point() or scales.dtype == torch.uint8):
        return None
    *experts, num_rows, num_columns = weight.shape
    if list(scales.shape) in (experts, [*experts, 1], [*experts, 1, 1]):
        return num_rows, num_columns
    block_rows, block_columns = quantization.get("weight_block_size") or (1, num_columns)
    if list(scales.shape) == [*experts, math.ceil(num_rows / block_rows), math.ceil(num_columns / block_columns)]:
        return block_rows, block_columns
    return None


def _dequantize_fp8(weight: Tensor, scales: Tensor, block: tuple[int, int]) -> Iterator[Tensor]:
    """Yields the rows of an FP8 weight in bf16. The last blocks of the rows and of the columns can be partial."""
    num_rows, num_columns = weight.shape[-2:]
    block_of_row = torch.arange(num_rows) // block[0]
    matrices = weight.view(-1, num_rows, num_columns)
    grids = _decode_scales(scales).view(len(matrices), math.ceil(num_rows / block[0]), -1)
    for matrix, grid in zip(matrices, grids, strict=True):
        for rows, blocks in zip(matrix.split(_NUM_ROWS), block_of_row.split(_NUM_ROWS), strict=True):
            factors = grid[blocks].repeat_interleave(block[1], dim=1)[:, :num_columns]
            yield (rows.float() * factors).bfloat16()


def _is_mxfp4(blocks: Tensor, scales: Tensor) -> bool:
    has_bytes = blocks.dtype == scales.dtype == torch.uint8
    return has_bytes and scales.ndim == 3 and blocks.shape == (*scales.shape, _MXFP4_BLOCK_BYTES)


def _dequantize_mxfp4(blocks: Tensor, scales: Tensor) -> Iterator[Tensor]:
    """Yields the matrix of each expert of gpt-oss, (in, out) bf16, which is exact.

    Args:
        blocks: (experts, out, in / 32, 16). Each byte has two codes, the first in its low bits.
        scales: (experts, out, in / 32).
    """
    values_of_byte = torch.tensor([(low, high) for high in _FP4_VALUES for low in _FP4_VALUES])
    for codes, exponents in zip(blocks, scales, strict=True):
        values = torch.nn.functional.embedding(codes.int(), values_of_byte).flatten(2)
        yield (values * _decode_scales(exponents)[..., None]).bfloat16().flatten(1).T.contiguous()


def _plan_bnb_weight(stored: Mapping[str, Tensor], key: str, state_json: Tensor) -> _OutputTensor | None:
    """Returns the bf16 form of an NF4 or FP4 weight, or None if one of its tensors is missing or has the wrong size."""
    try:
        state = _BnbState.model_validate_json(state_json.view(torch.uint8).numpy().tobytes())
    except ValidationError:
        return None
    num_weights = math.prod(state.shape)
    if key not in stored or stored[key].nbytes != math.ceil(num_weights / 2):
        return None
    num_blocks = math.ceil(num_weights / state.blocksize)
    sizes = {"absmax": num_blocks, "quant_map": 16}
    if state.nested_blocksize:
        sizes |= {"nested_absmax": math.ceil(num_blocks / state.nested_blocksize), "nested_quant_map": 256}
    tables = {name: stored[f"{key}.{name}"] for name in _BNB_TABLES if f"{key}.{name}" in stored}
    if {name: table.numel() for name, table in tables.items()} != sizes:
        return None
    return _OutputTensor("BF16", state.shape, 2, partial(_dequantize_bnb, stored[key], tables, state))


def _dequantize_bnb(packed: Tensor, tables: Mapping[str, Tensor], state: _BnbState) -> Iterator[Tensor]:
    """Yields consecutive parts of a flattened NF4 or FP4 weight in bf16 (arXiv:2305.14314, section 3).

    Args:
        packed: Each byte has two codes, the first in its high bits. `bnb_4bit_quant_storage` can give it any data type.
    """
    scales = tables["absmax"]
    if state.nested_blocksize:
        factors = tables["nested_absmax"].repeat_interleave(state.nested_blocksize)[: len(scales)]
        scales = tables["nested_quant_map"][scales.int()] * factors + state.nested_offset
    values_of_byte = torch.cartesian_prod(tables["quant_map"], tables["quant_map"]).float()
    parts = packed.flatten().view(torch.uint8).split(_NUM_BNB_BLOCKS * state.blocksize // 2)
    num_remaining = math.prod(state.shape)
    for codes, part_scales in zip(parts, scales.split(_NUM_BNB_BLOCKS), strict=True):
        values = torch.nn.functional.embedding(codes.int(), values_of_byte).flatten()[:num_remaining]
        num_remaining -= len(values)
        yield (values * part_scales.repeat_interleave(state.blocksize)[: len(values)]).bfloat16()


def _decode_scales(scales: Tensor) -> Tensor:
    """Returns scales in fp32. Bytes are the exponents of powers of two (E8M0)."""
    return scales.view(torch.float8_e8m0fnu).float() if scales.dtype == torch.uint8 else scales.float()
