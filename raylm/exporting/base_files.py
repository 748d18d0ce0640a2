"""Makes an exported model's files match its base model's, and reports any differences.

Other programs read more of the published files than Transformers does: vLLM needs the layers for multi-token
prediction, and older versions need projections that Gemma 4 never uses. So a written model has the names, shapes and
data types of its base, and the tensors that Transformers ignores are copied.
"""

import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from raylm.models.files.folder import list_weight_files
from raylm.models.files.weight_files import FileLayout, StoredTensor, find_main_dtype, get_file_layout, read_headers
from raylm.storage.files import locate_user_cache
from raylm.utils.display import details
from raylm.utils.formatting import format_count

if TYPE_CHECKING:
    from transformers import PreTrainedModel

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class BaseFiles:
    """The files a model was loaded from, as they are at export time.

    Attributes:
        tensors: By their keys. Empty if the files cannot be read any more.
        omission_reason: Why the tensors of `layout.unused_keys` are not copied. None if they are.
    """

    layout: FileLayout
    tensors: Mapping[str, StoredTensor]
    omission_reason: str | None

    @property
    def omitted_keys(self) -> Sequence[str]:
        """The keys of the unused tensors that are not copied."""
        return self.layout.unused_keys if self.omission_reason else ()


def read_base_files(model: "PreTrainedModel") -> BaseFiles:
    """Reads the headers of the files from which a model was loaded. Reads no values."""
    from safetensors import SafetensorError

    layout = get_file_layout(model)
    try:
        tensors = read_headers(layout.files)
    except (OSError, SafetensorError):
        tensors = {}
    if not tensors or not tensors.keys() >= set(layout.unused_keys):
        return BaseFiles(layout, {}, "the base model's files are no longer readable")
    if not layout.has_same_class:
        return BaseFiles(layout, tensors, f"the base is not a {type(model).__name__}")
    has_old_vocabulary = any(tensors[key].shape[:1] == [layout.vocab_size] for key in layout.unused_keys)
    if has_old_vocabulary and _is_resized(model, layout):  # a part of an MTP layer would be useless
        return BaseFiles(layout, tensors, "they lack the new tokens")
    return BaseFiles(layout, tensors, None)


def repeat_tied_weights(weights: Iterable[tuple[str, Tensor]], base: BaseFiles) -> Iterator[tuple[str, Tensor]]:
    """Yields the weights, and then tied weights again under each further name that the base stores.

    A copy from the base would be stale after training.

    Args:
        weights: By the names of the modules.
    """
    remaining = dict(base.layout.tied_names)
    tied_weights = {}
    for name, weight in weights:
        remaining.pop(name, None)  # merging an adapter can separate tied weights
        if name in remaining.values():
            tied_weights[name] = weight
        yield name, weight
    for name, first_name in remaining.items():
        yield name, tied_weights[first_name].detach().clone()


def match_base_tensors(
    tensors: Iterable[tuple[str, Tensor]], base: BaseFiles, dtype: torch.dtype
) -> Iterator[tuple[str, Tensor]]:
    """Yields the tensors of a model's files, and then the unused ones of its base as they are stored, one at a time.

    Args:
        dtype: The main dtype. If it matches the base's, each tensor keeps its base dtype unless that would round it.
    """
    has_base_dtype = dtype == find_main_dtype(base.tensors)
    for key, tensor in tensors:
        stored = base.tensors.get(key)
        if has_base_dtype and stored and stored.dtype and stored.dtype != tensor.dtype:
            converted = tensor.to(stored.dtype)
            yield key, converted if torch.equal(converted.to(tensor.dtype), tensor) else tensor
        else:
            yield key, tensor
    if base.omission_reason is None:
        for key in base.layout.unused_keys:
            yield key, base.tensors[key].read()


def report_differences(model: "PreTrainedModel", folder: Path) -> None:
    """Compares an export's headers with its base model's, and logs each kind of difference.

    An unexplained difference is only a warning, because the files still hold the trained weights.
    """
    base = read_base_files(model)
    if base.omitted_keys:
        log = details.info if base.tensors else logger.warning
        omitted = _describe(base.omitted_keys)
        log("%s omits %s from its base, because %s.", folder, omitted, base.omission_reason)
    if not base.tensors:
        logger.warning("%s cannot be compared with its base, whose files are not on this machine.", folder)
        return
    base_folder = base.layout.files[0].parent
    if base_folder.resolve().is_relative_to(locate_user_cache().resolve() / "models"):  # of quantized files
        details.info("%s is compared with the converted form of its base, %s.", folder, base_folder)
    written = read_headers(list_weight_files(folder))
    shared = [key for key in base.tensors if key in written]
    missing = sorted(base.tensors.keys() - written.keys() - set(base.omitted_keys))
    added = sorted(written.keys() - base.tensors.keys())
    reshaped = [key for key in shared if written[key].shape != base.tensors[key].shape]
    converted = [key for key in shared if written[key].dtype != base.tensors[key].dtype]
    if missing:
        log = logger.warning if base.layout.has_same_class else details.info
        log("%s is missing the names of %s from its base.", folder, _describe(missing))
    if added:
        details.info("%s has %s that its base lacks.", folder, _describe(added))
    if reshaped and _is_resized(model, base.layout):
        details.info("%s has a different vocabulary size from its base in %s.", folder, _describe(reshaped))
    elif reshaped:
        logger.warning("%s has a different shape from its base in %s.", folder, _describe(reshaped))
    if converted:
        dtypes = " or ".join(sorted({str(written[key].dtype).removeprefix("torch.") for key in converted}))
        details.info("%s uses %s instead of its base's data type in %s.", folder, dtypes, _describe(converted))
    if not (base.omitted_keys or missing or added or reshaped or converted):
        details.info("%s has the same names, shapes and data types as its base.", folder)


def _is_resized(model: "PreTrainedModel", layout: FileLayout) -> bool:
    return getattr(model.config.get_text_config(), "vocab_size", None) != layout.vocab_size


def _describe(keys: Sequence[str]) -> str:
    """Returns the number of tensors, and the first key."""
    return f"{format_count(len(keys), 'tensor')} ({keys[0]}{', …' if len(keys) > 1 else ''})"
