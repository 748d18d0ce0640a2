"""Reads the names, shapes and data types of the tensors in a model's safetensors files.

Published models often store a few sensitive tensors in fp32 and all others in bf16: the biases of routers, `A_log` of
linear attention, norms. Transformers rounds most of them when it loads the model in bf16, which changes, for example,
the experts of many tokens. So they are read again after loading, and exports keep them in fp32. This relies on private
attributes of Transformers 5.19, until it keeps each tensor's stored dtype and exposes its key conversions.
"""

import copy
import fnmatch
import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from raylm.config.engine import spans_nodes
from raylm.config.shared import ModelConfig
from raylm.errors import ModelError
from raylm.models.files.dequantize import (
    check_convertible,
    convert_to_bf16,
    find_converted_snapshot,
    get_quantization,
    needs_conversion,
)
from raylm.models.files.folder import list_weight_files
from raylm.models.files.hub_snapshot import fetch_snapshot, is_hub_id, list_snapshot, resolve_commit
from raylm.models.files.opened import open_model, resolve_local_model

if TYPE_CHECKING:
    from transformers import PreTrainedModel

_FLOAT_DTYPES = {"F32": torch.float32, "BF16": torch.bfloat16, "F16": torch.float16}
_FP32_NAMES = "raylm_fp32_names"
"""Attribute of a loaded model with the result of `get_fp32_names`."""
_FILE_LAYOUT = "raylm_file_layout"
"""Attribute of a loaded model with the result of `get_file_layout`."""


@dataclass(frozen=True, slots=True)
class StoredTensor:
    """A tensor stored in a file under `key`. Its `dtype` is None for integers and quantized values."""

    file: Path
    key: str
    shape: list[int]
    dtype: torch.dtype | None

    def read(self) -> Tensor:
        """Returns the memory-mapped values."""
        from safetensors import safe_open

        with safe_open(self.file, framework="pt") as file:
            return file.get_tensor(self.key)


@dataclass(frozen=True, slots=True)
class FileLayout:
    """How the files of a loaded model store its weights. A name belongs to the model, and a key to the files.

    Attributes:
        has_same_class: Whether config.json names the model's class. False for a new reward model, whose readers expect
            other keys. `keys` and `tied_names` are empty then.
        keys: See `map_weights_to_keys`.
        tied_names: Name of a tied weight that the files store again -> its first name.
        unused_keys: Keys of tensors that Transformers ignores, such as layers for multi-token prediction.
        vocab_size: When the model was loaded.
    """

    files: Sequence[Path] = ()
    has_same_class: bool = False
    keys: Mapping[str, str] = field(default_factory=dict)
    tied_names: Mapping[str, str] = field(default_factory=dict)
    unused_keys: Sequence[str] = ()
    vocab_size: int | None = None


@dataclass(frozen=True, slots=True)
class _Source:
    """A key in the files that a weight is made of.

    Attributes:
        pattern: The pattern of Transformers' converter, which fuses or splits tensors; None if the tensor is only
            renamed.
    """

    key: str
    pattern: str | None


def is_converted(config: ModelConfig) -> bool:
    """Returns whether a model is published in FP8, MXFP4 or bitsandbytes 4-bit, so that Transformers reads its bf16
    form. Reads only its configuration."""
    return needs_conversion(open_model(config.path, config.revision).config)


def check_conversion(config: ModelConfig) -> None:
    """Raises ModelError for an unknown variant of a converted format. Neither downloads nor reads weights."""
    model = open_model(config.path, config.revision)
    if needs_conversion(model.config):
        check_convertible(model.config, find_original_files(config, download=False), config.path)


def resolve_weights_folder(config: ModelConfig) -> str:
    """Returns the folder to load weights from when training or modifying a model.

    It's the result of `resolve_local_model`, unless the model `is_converted`. Then it's downloaded and converted once
    (dequantize.py), so checks must not call this.

    Raises:
        ModelError: The model can't be found or converted.
    """
    model = open_model(config.path, config.revision)
    if not needs_conversion(model.config):
        return resolve_local_model(config.path, config.revision)
    if converted := find_converted_snapshot(model.fetch()):  # even if a Hub model's original weights were deleted
        return str(converted)
    check_convertible(model.config, (), config.path)  # before the download
    folder = Path(resolve_local_model(config.path, config.revision))
    files = list_weight_files(folder)
    if not files or not all(file.is_file() for file in files):
        raise ModelError(config.path, "has no complete weights (*.safetensors).", "Copy or download it again.")
    return str(convert_to_bf16(folder, files, config.path))


def resolve_engine_folder(path: str, engine: Mapping[str, Any], *, is_draft: bool = False) -> str:
    """Returns the folder from which vLLM loads a model, or its Hub ID if vLLM has to download it.

    vLLM reads FP8 and MXFP4 files itself, but needs the bf16 form of a bitsandbytes model.

    Raises:
        ModelError: The model can't be found or converted.
    """
    config = ModelConfig(path=path, revision=resolve_commit(path) if is_draft else engine.get("revision"))
    if get_quantization(open_model(path, config.revision).config).get("load_in_4bit"):
        return resolve_weights_folder(config)
    if not is_hub_id(path):
        return resolve_local_model(path)
    if spans_nodes(engine) or engine.keys() & {"download_dir", "load_format", "config_format"}:
        return path
    snapshot = fetch_snapshot(path, config.revision, "settings")
    if fnmatch.filter(list_snapshot(path, snapshot), "consolidated*.safetensors"):
        return path  # vLLM prefers Mistral's own weights, config and tokenizer
    if is_draft:  # many EAGLE heads are published only as pickles
        return str(fetch_snapshot(path, config.revision, "any weights"))
    return resolve_local_model(path, config.revision)


def identify_files(folder: str | Path) -> list[tuple[str | int, ...]]:
    """Returns values that change whenever a folder's files do, for cache keys. Hashing weights would take too long."""
    statuses = {str(file): file.stat() for file in sorted(Path(folder).iterdir()) if file.is_file()}
    return [(name, one.st_ino, one.st_size, one.st_mtime_ns, one.st_ctime_ns) for name, one in statuses.items()]


def find_weight_files(config: ModelConfig, *, download: bool) -> list[Path]:
    """Returns the files from which Transformers reads the weights: see `find_original_files`. If the model
    `is_converted`, they are the converted ones, and the originals are converted if this machine has them."""
    model = open_model(config.path, config.revision)
    if not needs_conversion(model.config):
        return find_original_files(config, download=download)
    if find_converted_snapshot(model.fetch()) or find_original_files(config, download=download):
        return list_weight_files(Path(resolve_weights_folder(config)))
    return []


def find_original_files(config: ModelConfig, *, download: bool) -> list[Path]:
    """Returns a local or Hub model's weight files, or none if any are missing from this machine.

    Args:
        download: Download them if necessary. Raises ModelError if that fails.
    """
    model = open_model(config.path, config.revision)
    model.check(needs_weights=False)
    if download and not Path(model.location).is_dir():
        resolve_local_model(config.path, config.revision)
    files = list_weight_files(model.fetch())
    return files if all(file.is_file() for file in files) else []


def read_headers(files: Iterable[Path]) -> dict[str, StoredTensor]:
    """Returns the tensors of safetensors files by their keys. Reads no values."""
    from safetensors import safe_open

    tensors = {}
    for path in files:
        with safe_open(path, framework="pt") as file:
            for key in file.offset_keys():
                header = file.get_slice(key)
                tensors[key] = StoredTensor(path, key, header.get_shape(), _FLOAT_DTYPES.get(header.get_dtype()))
    return tensors


def find_main_dtype(tensors: Mapping[str, StoredTensor]) -> torch.dtype | None:
    """Returns the dominant dtype by bytes, ignoring quantized weights. None if there are no others."""
    num_bytes: Counter[torch.dtype] = Counter()
    for tensor in tensors.values():
        if tensor.dtype is not None:
            num_bytes[tensor.dtype] += math.prod(tensor.shape) * tensor.dtype.itemsize
    return max(num_bytes, key=num_bytes.__getitem__, default=None)


def map_weights_to_keys(model: "PreTrainedModel", keys: Iterable[str]) -> dict[str, str]:
    """Maps a loaded model's weight names, which Transformers may have changed, to their keys on disk.

    Omits weights that the files lack, and those that Transformers has split or fused.

    Args:
        keys: All names in the files.
    """
    sources = _map_weights_to_sources(model, keys)
    return {name: parts[0].key for name, parts in sources.items() if parts[0].pattern is None}


def record_file_layout(model: "PreTrainedModel", tensors: Mapping[str, StoredTensor]) -> None:
    """Records the result of `get_file_layout` in a model, before adapters change the names of its weights.

    Args:
        model: As Transformers has loaded it from `tensors`.
    """
    if getattr(model.config, "quantization_config", None):  # it is never written
        return
    used_keys = {source.key for sources in _map_weights_to_sources(model, tensors).values() for source in sources}
    has_same_class = type(model).__name__ in (model.config.architectures or [type(model).__name__])
    keys = map_weights_to_keys(model, tensors) if has_same_class else {}
    first_names: dict[int, str] = {}
    tied_names = {}
    for name, weight in model.state_dict(keep_vars=True).items():
        first_name = first_names.setdefault(id(weight), name)
        if name != first_name and name in keys:
            tied_names[name] = first_name
    layout = FileLayout(
        files=sorted({tensor.file for tensor in tensors.values()}),
        has_same_class=has_same_class,
        keys=keys,
        tied_names=tied_names,
        unused_keys=[key for key in tensors if key not in used_keys],
        vocab_size=getattr(model.config.get_text_config(), "vocab_size", None),
    )
    setattr(model, _FILE_LAYOUT, layout)


def get_file_layout(model: "PreTrainedModel") -> FileLayout:
    """Returns how the files of a model store its weights. It has no files if raylm has not loaded the model."""
    return getattr(model, _FILE_LAYOUT, FileLayout())


def restore_fp32_weights(model: "PreTrainedModel", tensors: Mapping[str, StoredTensor]) -> None:
    """Reloads the `get_fp32_names` weights from disk in fp32, and records their names in the model.

    Args:
        model: As Transformers has loaded it from `tensors`.
    """
    exact_keys = _select_exact_keys(model, tensors)
    if not exact_keys:
        return
    weights = model.state_dict(keep_vars=True)
    is_quantized = bool(getattr(model.config, "quantization_config", None))
    names = set()
    for name, sources in _map_weights_to_sources(model, tensors).items():
        if not weights[name].is_floating_point() or exact_keys.isdisjoint(source.key for source in sources):
            continue
        if is_quantized and sources[0].pattern is not None:  # its converters build weights from values and scales
            continue
        for target, values in _read_in_fp32(model, name, sources, tensors).items():
            names.add(target)
            if weights[target].dtype != torch.float32:
                weights[target].data = values.to(weights[target].device)
    setattr(model, _FP32_NAMES, frozenset(names))


def get_fp32_names(model: "PreTrainedModel") -> frozenset[str]:
    """Returns the names of the weights and buffers of a loaded model that must never be rounded to 16 bits.

    Their files store them in a type other than the 16-bit type of most weights, or they are fp32 and Transformers keeps
    them so in each model of the family.
    """
    return getattr(model, _FP32_NAMES, frozenset())


def _select_exact_keys(model: "PreTrainedModel", tensors: Mapping[str, StoredTensor]) -> set[str]:
    """Returns the keys in the files of the weights of `get_fp32_names`."""
    main_dtype = find_main_dtype(tensors)
    if main_dtype != torch.float32:
        return {key for key, tensor in tensors.items() if tensor.dtype not in (main_dtype, None)}
    parts = model._keep_in_fp32_modules_strict or ()
    return {key for key, tensor in tensors.items() if tensor.dtype == main_dtype and any(part in key for part in parts)}


def _map_weights_to_sources(model: "PreTrainedModel", keys: Iterable[str]) -> dict[str, list[_Source]]:
    """Returns each weight's sources, in the order Transformers joins them. The sources of a tensor that is
    split are listed under its first part."""
    from transformers.core_model_loading import WeightConverter, WeightRenaming, dot_natural_key, rename_source_key

    conversions = model._weight_conversions or []
    renamings = [conversion for conversion in conversions if isinstance(conversion, WeightRenaming)]
    converters = [conversion for conversion in conversions if isinstance(conversion, WeightConverter)]
    weights = model.state_dict()
    sources = defaultdict(list)
    for key in sorted(keys, key=dot_natural_key):
        name, pattern = rename_source_key(key, renamings, converters, model.base_model_prefix, weights)
        if name in weights:
            sources[name].append(_Source(key, pattern))
        elif key in weights:
            sources[key].append(_Source(key, None))
    return sources


def _read_in_fp32(
    model: "PreTrainedModel", name: str, sources: Sequence[_Source], tensors: Mapping[str, StoredTensor]
) -> dict[str, Tensor]:
    """Returns a weight by its name, and the other parts if Transformers splits its source."""
    first = sources[0]
    if first.pattern is None:
        return {name: tensors[first.key].read().float()}
    conversions = model._weight_conversions
    converter = copy.deepcopy(next(entry for entry in conversions if first.pattern in entry.source_patterns))
    for source in sources:
        converter.add_tensor(name, source.key, source.pattern, tensors[source.key].read().float())
    converted = converter.convert(name, model=model, config=model.config)
    return {target: values[0] if isinstance(values, list) else values for target, values in converted.items()}
