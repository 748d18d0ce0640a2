"""Loads models and their configurations, and makes the checks that need no weights."""

import contextlib
import io
import json
import os
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from raylm.config.shared import ModelConfig
from raylm.errors import TORCHVISION, ModelError, first_line
from raylm.models.attention.packed import AttentionTraits, resolve_attention
from raylm.models.folder import has_score_head, hide_progress_bars, is_adapter, read_json, resolve_model_folder
from raylm.models.generation_config import check_generation_config, repair_generation_config
from raylm.models.quantized_layers import COMPRESSED_TENSORS, decompress_on_call
from raylm.models.rope import get_max_positions, scale_rope
from raylm.models.vision import accepts_images


def load_model_config(section: ModelConfig) -> Any:
    """Returns the transformers configuration of a model. Raises ModelError."""
    from transformers import AutoConfig

    folder = resolve_model_folder(section.path, section.revision)
    if is_adapter(folder):
        raise ModelError(section.path, "is an adapter, not a model.", "Use the model that it was trained on.")
    try:
        config = AutoConfig.from_pretrained(
            folder, revision=section.revision, trust_remote_code=section.trust_remote_code
        )
    except (OSError, ValueError) as error:
        raise _cannot_load(section.path, error) from None
    except ImportError as error:
        raise ModelError(section.path, f"cannot be loaded: {first_line(error)}", TORCHVISION) from None
    if section.rope is not None:
        scale_rope(config, section.rope, section.path)
    return config


def _cannot_load(path: str, error: Exception) -> ModelError:
    remedy = (
        "Check model.path." if "/" in path else "Names on the hub have the form ORGANIZATION/NAME: check model.path."
    )
    return ModelError(path, f"cannot be loaded: {first_line(error)}", remedy)


def check_max_seq_len(
    section: ModelConfig,
    model_config: Any,
    max_seq_len: int,
    setting: str = "data.max_seq_len",
    alternative: str = "extend the context with model.rope",
) -> None:
    """Raises ModelError if `max_seq_len` is above the maximum context of the model. setting: its name. alternative:
    advice other than lowering it."""
    limit = get_max_positions(model_config)
    if limit is not None and max_seq_len > limit:
        raise ModelError(
            setting,
            f"{max_seq_len} is above the maximum context of {section.path}, {limit} tokens.",
            f"Set {setting}={limit} or less, or {alternative}.",
        )


def get_quantization_method(stored: Mapping[str, Any]) -> str | None:
    """Returns the method in a `quantization_config`, or None if it names none. Older files of bitsandbytes have only
    `load_in_4bit` or `load_in_8bit`."""
    if stored.get("load_in_4bit") or stored.get("load_in_8bit"):
        return "bitsandbytes"
    return stored.get("quant_method")


def check_quantization(model_config: Any, name: str) -> None:
    """Raises ModelError if the weights are quantized in a format that transformers cannot read, such as MLX's."""
    # Older files of MLX have only the second key.
    stored = getattr(model_config, "quantization_config", None) or getattr(model_config, "quantization", None)
    if isinstance(stored, Mapping) and stored and get_quantization_method(stored) is None:
        problem = "is quantized in an unknown format, such as MLX's: its config.json has no quant_method."
        raise ModelError(name, problem, "Use the original model.")


def check_not_quantized(folder: Path) -> None:
    """Raises ModelError if the weights in a model folder are quantized, in any format."""
    config = read_json(folder / "config.json")
    parts = (config, config.get("text_config") or {})
    if any(part.get("quantization_config") or part.get("quantization") for part in parts):
        raise ModelError(str(folder), "is quantized already.", "Use the original model.")


def check_num_labels(model_config: Any, name: str) -> None:
    """Raises ModelError if a model has a score head with several outputs."""
    if has_score_head(model_config.architectures) and model_config.num_labels != 1:
        raise ModelError(name, f"is a classifier with {model_config.num_labels} labels, not a reward model.")


def check_attention_support(section: ModelConfig, model_config: Any) -> None:
    """Raises ModelError if the class of a model does not support the implementation that `model.attention` names."""
    if section.attention != "auto" and section.attention in _unsupported_attention(model_config):
        where = f"model.attention={section.attention}"
        raise ModelError(where, "needs a model class that supports it.", "Set model.attention=auto.")


def check_chunked_attention(model_config: Any, row_tokens: int) -> None:
    """Raises ModelError if packed rows can be longer than the chunks of chunked attention (Llama 4).

    transformers counts chunks from the start of a row, not from the start of each sequence, and `segments` does not
    support chunks. In rows that fit into one chunk, chunked attention is the same as causal attention.
    """
    config = model_config.get_text_config()
    chunk = getattr(config, "attention_chunk_size", None) or row_tokens
    if "chunked_attention" in (getattr(config, "layer_types", None) or ()) and row_tokens > chunk:
        raise ModelError(
            "data.max_seq_len",
            f"a packed row can have {row_tokens} tokens, but this model has attention in chunks of {chunk} tokens, "
            "which is supported only for rows that fit into one chunk.",
            f"Set data.max_seq_len x training.micro_batch_size to {chunk} or less.",
        )


def load_model(
    section: ModelConfig, device: torch.device, *, precision: str = "fp32", scores: bool = False, **options: Any
) -> Any:
    """Loads a causal language model in fp32 on `device`, with attention for packed rows.

    precision: precision of a step, on which the choice of the attention implementation depends. scores: load a reward
    model. options: further arguments of `from_pretrained`. Raises ModelError.
    """
    config = load_model_config(section)
    attention: Any = select_attention(section, config, device, precision=precision)
    if accepts_images(config):  # a vision tower is not causal
        attention = {"": "sdpa", "text_config": attention, "vision_config": "sdpa"}
    options = {"dtype": torch.float32, "device_map": {"": device}, "attn_implementation": attention, **options}
    model = _load_scorer(section, **options) if scores else _load(section, config, **options)
    model.config.use_cache = False
    return model


def load_for_sharding(
    section: ModelConfig,
    device: torch.device,
    *,
    precision: str,
    scores: bool = False,
    rows: Callable[[torch.Size], slice] = lambda shape: slice(None),
    experts_folder: Path | None = None,
) -> Any:
    """Loads a model as load_model does, but on the CPU and in the data type of its files.

    The files are memory-mapped, so no process needs memory for the full model. The caller moves its part to `device`
    and converts it to fp32. rows: function from the shape of a weight (experts, rows, columns) to the slice of experts
    that the caller reads. The weights of other experts are undefined. experts_folder: folder for temporary files with
    the joined experts, which then need no memory. Default: they are in memory.
    """
    options = {"dtype": read_stored_dtype(section), "device_map": None}
    with _JoinedExperts(rows, experts_folder):
        return load_model(section, device, precision=precision, scores=scores, **options)


class _JoinedExperts(TorchFunctionMode):
    """Joins the weights of experts, which are separate in the files, into one tensor. Copies only the selected rows.

    The operating system allocates memory only for rows that are written. folder: for files that replace this memory.
    They have no names and disappear with the tensors.
    """

    def __init__(self, rows: Callable[[torch.Size], slice], folder: Path | None = None) -> None:
        super().__init__()
        self._rows = rows
        self._folder = folder

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        dims = {torch.stack: (2, 0), torch.cat: (3, 1)}.get(function)  # transformers' MergeModulelist and Concatenate
        if dims is None or dims != (args[0][0].ndim, kwargs.get("dim")):
            return function(*args, **kwargs)
        joined = self._empty_like(function([part.to("meta") for part in args[0]], **kwargs))
        rows = self._rows(joined.shape)
        parts = args[0][rows] if function is torch.stack else [part[rows] for part in args[0]]
        if parts:
            function(parts, **kwargs, out=joined[rows])
        return joined

    def _empty_like(self, tensor: torch.Tensor) -> torch.Tensor:
        if self._folder is None:
            return torch.empty_like(tensor, device="cpu")
        with tempfile.NamedTemporaryFile(dir=self._folder, prefix=".experts-") as file:
            os.posix_fallocate(file.fileno(), 0, tensor.nbytes)  # raises an error if the disk is full
            flat = torch.from_file(file.name, shared=True, size=tensor.numel(), dtype=tensor.dtype)
        return flat.view(tensor.shape)


def read_stored_dtype(section: ModelConfig) -> torch.dtype:
    """Returns the data type of the weights in the first file of a model, or fp32 if there are several types."""
    from safetensors import safe_open
    from transformers.utils import SAFE_WEIGHTS_INDEX_NAME, SAFE_WEIGHTS_NAME, cached_file

    def find(name: str) -> str | None:
        options = {"revision": section.revision, "_raise_exceptions_for_missing_entries": False}
        found: str | None = cached_file(resolve_model_folder(section.path, section.revision), name, **options)
        return found

    index = find(SAFE_WEIGHTS_INDEX_NAME)
    names = json.loads(Path(index).read_text())["weight_map"].values() if index else [SAFE_WEIGHTS_NAME]
    path = find(next(iter(names)))
    if path is None:
        return torch.float32  # the error is reported when the model is loaded
    with safe_open(path, framework="pt") as file:
        found = {file.get_slice(name).get_dtype() for name in file.offset_keys()}
    found -= {"I8", "I32", "I64", "F8_E4M3"}  # quantized weights keep their types
    return {("BF16",): torch.bfloat16, ("F16",): torch.float16}.get(tuple(found), torch.float32)


def select_attention(section: ModelConfig, config: Any, device: torch.device, *, precision: str) -> str:
    """Returns the name in transformers of the attention implementation for a model. config: result of
    `load_model_config`. Raises ModelError."""
    text = config.get_text_config()
    traits = AttentionTraits(
        unsupported=_unsupported_attention(config),
        head_dim=get_head_dim(config),
        dropout=getattr(text, "attention_dropout", None) or getattr(text, "attn_pdrop", None) or 0.0,
        precision=precision,
    )
    return resolve_attention(section.attention, device, traits)


def _unsupported_attention(model_config: Any) -> frozenset[str]:
    """Returns the attention implementations that the class of the model does not support."""
    kind: Any = _auto_class(model_config)._model_mapping.get(type(model_config), None)
    flash = ("varlen", "flash_attention_2", "flash_attention_3", "flash_attention_4")
    needs = dict.fromkeys(flash, "_supports_flash_attn") | {"flex_attention": "_supports_flex_attn"}
    found = {name for name, attribute in needs.items() if not getattr(kind, attribute, False)}
    kernels = getattr(kind, "_compatible_flash_implementations", None)  # with sinks or other special scores
    found |= {name for name in flash if kernels is not None and name not in kernels}
    if hasattr(kind, "_supports_sdpa"):  # absent for models with remote code, which check_model tests
        found |= set() if kind._supports_sdpa else {"sdpa"}
        found |= set() if kind._can_set_attn_implementation() else {"segments", "varlen"}  # GPT-J, Falcon, BLOOM
    if getattr(model_config.get_text_config(), "attn_logit_softcapping", None) is not None:
        found |= {"sdpa", "varlen"}  # they ignore the capping
    return frozenset(found)


def get_head_dim(model_config: Any) -> int | None:
    """Returns the size of an attention head, or None if the configuration does not have it."""
    text = model_config.get_text_config()
    found = getattr(text, "head_dim", None)
    if found is None and getattr(text, "num_attention_heads", None):
        found = text.hidden_size // text.num_attention_heads
    return found


def build_meta_model(section: ModelConfig, config: Any = None, *, scores: bool = False) -> Any:
    """Returns the model without weights, on the meta device. Raises ModelError.

    config: result of `load_model_config`, if it is already loaded. scores: return the reward model for this base.
    """
    from transformers import AutoModelForSequenceClassification

    config = _with_one_score(section) if scores else config or load_model_config(section)
    with torch.device("meta"):
        try:
            return (AutoModelForSequenceClassification if scores else _auto_class(config)).from_config(
                config, trust_remote_code=section.trust_remote_code
            )
        except ValueError as error:
            if scores:
                problem = f"cannot become a reward model: transformers has no classifier for {config.model_type}."
                raise ModelError(section.path, problem, "Use another model.") from None
            raise _cannot_load(section.path, error) from None


def load_as_stored(section: ModelConfig, **options: Any) -> Any:
    """Loads a causal language model on the CPU, in the data type of its files. options: further arguments of
    `from_pretrained`. Raises ModelError."""
    return _load(section, load_model_config(section), dtype="auto", **options)


def _auto_class(model_config: Any) -> Any:
    """Returns the class of transformers that creates a language model from this configuration.

    It is the class of the published weights. For some of them, such as Qwen 3.5, there is also a class for text only,
    which would save the memory of the vision tower. But its modules have other names, so vLLM would ignore adapters.
    """
    from transformers import (
        MODEL_FOR_CAUSAL_LM_MAPPING,
        MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING,
        AutoModelForCausalLM,
        AutoModelForImageTextToText,
    )

    kind = type(model_config)
    needs_images = accepts_images(model_config) or kind not in MODEL_FOR_CAUSAL_LM_MAPPING
    has_tower = needs_images and kind in MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING
    return AutoModelForImageTextToText if has_tower else AutoModelForCausalLM


def _with_one_score(section: ModelConfig) -> Any:
    config = load_model_config(section)
    check_num_labels(config, section.path)
    config.num_labels = 1
    return config


def _load_scorer(section: ModelConfig, **options: Any) -> Any:
    """Loads a reward model. If the files have no score head, it is initialized with zeros, so all scores are equal."""
    from transformers import AutoModelForSequenceClassification

    config = _with_one_score(section)
    model, report = _from_pretrained(
        AutoModelForSequenceClassification, section, config=config, output_loading_info=True, **options
    )
    missing = set(report["missing_keys"])
    if missing == {"score.weight"} and not has_score_head(config.architectures):
        torch.nn.init.zeros_(model.score.weight)
    elif missing:
        raise ModelError(section.path, f"lacks {sorted(missing)[0]}.", "Use a reward model or a language model.")
    return model


def _load(section: ModelConfig, config: Any, **options: Any) -> Any:
    if section.rope is not None:
        options["config"] = config
    check_generation_config(resolve_model_folder(section.path, section.revision), section.revision, section.path)
    model = _from_pretrained(_auto_class(config), section, **options)
    model.generation_config = repair_generation_config(model.generation_config)
    return model


def _from_pretrained(kind: Any, section: ModelConfig, **options: Any) -> Any:
    stored = getattr(load_model_config(section), "quantization_config", None) or {}
    is_compressed = stored.get("quant_method") == COMPRESSED_TENSORS
    try:
        folder = resolve_model_folder(
            section.path, section.revision
        )  # with a progress bar, because it can download the model
        with contextlib.ExitStack() as stack:
            stack.enter_context(hide_progress_bars())
            if is_compressed:  # this library has no switch for its progress bar
                stack.enter_context(contextlib.redirect_stderr(io.StringIO()))
            loaded = kind.from_pretrained(
                folder,
                revision=section.revision,
                trust_remote_code=section.trust_remote_code,
                use_safetensors=True,
                **options,
            )
    except (ImportError, OSError, ValueError) as error:
        raise _cannot_load(section.path, error) from None
    if is_compressed:
        decompress_on_call(loaded[0] if options.get("output_loading_info") else loaded)
    return loaded
