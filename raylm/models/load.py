"""Loads models and their configs, and runs the checks that don't need weights.

Throughout models/, `config` is a raylm config, such as ModelConfig, and `hf_config` is a Transformers config.
"""

import contextlib
import io
import os
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch.overrides import TorchFunctionMode

from raylm.config.shared import ModelConfig
from raylm.errors import TORCHVISION, CustomCodeError, ModelError, first_line
from raylm.models.attention.packed import AttentionTraits, resolve_attention
from raylm.models.attention.state_space import prepare_mixers
from raylm.models.attention.support import find_unsupported_attention, get_attention_dropout
from raylm.models.classes import check_decoder_only, explain_not_decoder_only, get_auto_class
from raylm.models.files.dequantize import describe_converted
from raylm.models.files.folder import has_score_head, hide_progress_bars, is_adapter, read_json
from raylm.models.files.generation_config import check_generation_config, repair_generation_config
from raylm.models.files.hub_snapshot import is_hub_id, list_snapshot
from raylm.models.files.missing_files import explain_missing_config
from raylm.models.files.opened import open_model
from raylm.models.files.weight_files import (
    find_main_dtype,
    find_weight_files,
    is_converted,
    read_headers,
    record_file_layout,
    resolve_weights_folder,
    restore_fp32_weights,
)
from raylm.models.files.writing import record_origin
from raylm.models.quantized_layers import COMPRESSED_TENSORS, decompress_on_call
from raylm.models.remote_code import explain_code_failure, uses_own_model_class
from raylm.models.rope import get_max_positions, scale_rope
from raylm.models.sizes import find_largest_head_dim
from raylm.models.versions import explain_unknown_type
from raylm.models.vision import accepts_images
from raylm.utils.device import warm_up_vector_math

if TYPE_CHECKING:
    from transformers import (
        AutoModelForCausalLM,
        AutoModelForImageTextToText,
        AutoModelForSequenceClassification,
        PreTrainedConfig,
        PreTrainedModel,
    )


def load_model_config(config: ModelConfig, *, setting: str = "model.path") -> "PreTrainedConfig":
    """Returns the Transformers configuration of a model, or of its bf16 form if it `is_converted`.

    Raises:
        ModelError: The configuration can't be loaded, or the path is an adapter. The remedy may name `setting`.
    """
    from transformers import AutoConfig

    files = open_model(config.path, config.revision)
    files.check(needs_weights=False)
    folder = files.fetch()
    if is_adapter(folder):  # Transformers would load the base that it names, even a local path
        raise ModelError(config.path, "is an adapter, not a model.", "Use the model that it was trained on.")
    if is_hub_id(config.path) and not (folder / "config.json").is_file():
        raise explain_missing_config(config.path, folder, list_snapshot(config.path, folder))
    runs_own_code = uses_own_model_class(config)
    try:
        with explain_code_failure(config.path, runs_own_code):
            hf_config = AutoConfig.from_pretrained(folder, trust_remote_code=runs_own_code)
    except OSError as error:
        raise _make_load_error(config.path, error, setting) from None
    except (KeyError, ValueError) as error:
        unknown = explain_unknown_type(config.path, files.config, error)
        raise unknown or _make_load_error(config.path, error, setting) from None
    except ImportError as error:
        raise ModelError(config.path, f"cannot be loaded: {first_line(error)}", TORCHVISION) from None
    record_origin(hf_config, config.path, config.revision)
    describe_converted(hf_config)
    if config.rope is not None:
        scale_rope(hf_config, config.rope, config.path)
    return hf_config


def check_max_seq_len(
    config: ModelConfig,
    hf_config: "PreTrainedConfig",
    max_seq_len: int,
    setting: str = "data.max_seq_len",
    alternative: str = "extend the context with model.rope",
) -> None:
    """Raises ModelError if `max_seq_len` is above the maximum context of the model.

    Args:
        setting: The name of `max_seq_len` for the user.
        alternative: Advice other than lowering it.
    """
    limit = get_max_positions(hf_config)
    if limit is not None and max_seq_len > limit:
        raise ModelError(
            setting,
            f"{max_seq_len} exceeds the maximum context of {config.path}, {limit} tokens.",
            f"Set {setting}={limit} or less, or {alternative}.",
        )


def get_quantization_method(quantization_config: Mapping[str, Any]) -> str | None:
    """Returns the method in a `quantization_config`, or None if it names none. Older files of bitsandbytes have only
    `load_in_8bit`."""
    if quantization_config.get("load_in_8bit"):
        return "bitsandbytes"
    return quantization_config.get("quant_method")


def check_quantization(hf_config: "PreTrainedConfig", name: str) -> None:
    """Raises ModelError if the weights are quantized in a format that Transformers cannot read, such as MLX's."""
    # Older files of MLX have only the second key.
    quantization_config = getattr(hf_config, "quantization_config", None) or getattr(hf_config, "quantization", None)
    if not quantization_config or not isinstance(quantization_config, Mapping):
        return
    if get_quantization_method(quantization_config) is None:
        problem = "is quantized in an unknown format, such as MLX's: its config.json has no quant_method."
        raise ModelError(name, problem, "Use the original model.")


def check_not_quantized(folder: Path) -> None:
    """Raises ModelError if the weights in a model folder are quantized, in any format."""
    config = read_json(folder / "config.json")
    parts = (config, config.get("text_config") or {})
    if any(part.get("quantization_config") or part.get("quantization") for part in parts):
        raise ModelError(str(folder), "is already quantized.", "Use the original model.")


def check_num_labels(hf_config: "PreTrainedConfig", name: str) -> None:
    """Raises ModelError if a model has a score head with several outputs."""
    if has_score_head(hf_config.architectures) and hf_config.num_labels != 1:
        raise ModelError(name, f"is a classifier with {hf_config.num_labels} labels, not a reward model.")


def check_attention_support(config: ModelConfig, hf_config: "PreTrainedConfig") -> None:
    """Raises ModelError if a model's class does not support the implementation that `model.attention` names."""
    if config.attention != "auto" and config.attention in find_unsupported_attention(hf_config):
        where = f"attention={config.attention}"
        raise ModelError(where, "needs a model class that supports it.", "Set attention=auto.")


def check_chunked_attention(hf_config: "PreTrainedConfig", packed_tokens: int) -> None:
    """Raises ModelError if packed sequences can be longer than the chunks of chunked attention (Llama 4).

    Transformers counts chunks from the start of the packed sequence, not from the start of each sequence in it, and
    `segments` does not support chunks. Within one chunk, chunked attention is the same as causal attention.
    """
    text_config = hf_config.get_text_config()
    chunk = getattr(text_config, "attention_chunk_size", None) or packed_tokens
    if "chunked_attention" in (getattr(text_config, "layer_types", None) or ()) and packed_tokens > chunk:
        raise ModelError(
            "data.max_seq_len",
            f"a micro-batch can have {packed_tokens} tokens, but this model computes attention in chunks of "
            f"{chunk} tokens, which is supported only for micro-batches that fit into one chunk.",
            f"Keep micro_batch_tokens and max_seq_len (doubled for pairs) at {chunk} or less.",
        )


def load_model(
    config: ModelConfig, device: torch.device, *, precision: str = "fp32", scores: bool = False, **options: Any
) -> "PreTrainedModel":
    """Loads a causal language model in fp32 on `device`, with attention for packed sequences.

    Args:
        precision: The training precision, which affects the choice of attention implementation.
        scores: Load a reward model.
        options: Extra arguments for `from_pretrained`.

    Raises:
        ModelError: The model can't be loaded or doesn't fit the settings.
    """
    hf_config = _load_reward_model_config(config) if scores else load_model_config(config)
    text_attention = select_attention(config, hf_config, device, precision=precision)
    attention: str | dict[str, str] = text_attention
    if accepts_images(hf_config):  # a vision tower isn't causal, so it keeps Transformers' default
        attention = {"text_config": text_attention}
    options = {"dtype": torch.float32, "device_map": {"": device}, "attn_implementation": attention, **options}
    load = _load_reward_model if scores else _load_language_model
    model = load(config, hf_config, **options)
    model.config.use_cache = False
    return model


def load_for_sharding(
    config: ModelConfig,
    device: torch.device,
    *,
    precision: str,
    scores: bool = False,
    rows: Callable[[torch.Size], slice] = lambda shape: slice(None),
    experts_folder: Path | None = None,
) -> "PreTrainedModel":
    """Loads a model as load_model does, but on the CPU and in the data type of its files.

    The files are memory-mapped, so no process needs memory for the full model. The caller moves its part to `device`
    and converts it to fp32.

    Args:
        rows: Function from the shape of a weight (experts, rows, columns) to the slice of experts that the caller
            reads. The weights of other experts are undefined.
        experts_folder: Folder for temporary files with the fused experts, which then need no memory. Default: they are
            in memory.
    """
    quantization_config = getattr(load_model_config(config), "quantization_config", None) or {}
    is_bitsandbytes = get_quantization_method(quantization_config) == "bitsandbytes"  # would go to a GPU by default
    options = {"dtype": read_stored_dtype(config), "device_map": {"": "cpu"} if is_bitsandbytes else None}
    with _JoinedExperts(rows, experts_folder):
        return load_model(config, device, precision=precision, scores=scores, **options)


class _JoinedExperts(TorchFunctionMode):
    """Fuses the weights of experts, which are separate in the files, into one tensor. Copies only the selected rows.

    The operating system allocates memory only for rows that are written.

    Args:
        folder: For files that replace this memory. They have no names and disappear with the tensors.
    """

    def __init__(self, rows: Callable[[torch.Size], slice], folder: Path | None = None) -> None:
        super().__init__()
        self._rows = rows
        self._folder = folder

    def __torch_function__(
        self,
        function: Callable[..., torch.Tensor],
        types: Sequence[type],
        args: Sequence[Any] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> torch.Tensor:
        kwargs = kwargs or {}
        dims = {torch.stack: (2, 0), torch.cat: (3, 1)}.get(function)  # Transformers' MergeModulelist and Concatenate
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
            if hasattr(os, "posix_fallocate"):  # not on macOS
                os.posix_fallocate(file.fileno(), 0, tensor.nbytes)  # raises an error if the disk is full
            flat = torch.from_file(file.name, shared=True, size=tensor.numel(), dtype=tensor.dtype)
        return flat.view(tensor.shape)


def read_stored_dtype(config: ModelConfig, *, download: bool = True) -> torch.dtype:
    """Returns the dominant dtype in a model's files, by bytes.

    Args:
        download: Download a Hub model's weights. If this machine has no weights, returns the type that config.json
            names, or fp32. Without it, nothing is converted, and a model that `is_converted` counts as bf16.
    """
    if not download and is_converted(config):
        return torch.bfloat16
    dtype = find_main_dtype(read_headers(find_weight_files(config, download=download)))
    if dtype is not None:
        return dtype
    hf_config = load_model_config(config)
    configured = hf_config.dtype or hf_config.get_text_config().dtype
    return configured if isinstance(configured, torch.dtype) else torch.float32


def select_attention(
    config: ModelConfig, hf_config: "PreTrainedConfig", device: torch.device, *, precision: str
) -> str:
    """Returns Transformers' name for the attention implementation to use.

    Raises:
        ModelError: The requested implementation isn't installed or doesn't support this model, device or precision.
    """
    traits = AttentionTraits(
        unsupported=find_unsupported_attention(hf_config),
        head_dim=find_largest_head_dim(hf_config),
        dropout=get_attention_dropout(hf_config),
        precision=precision,
    )
    return resolve_attention(config.attention, device, traits)


def build_meta_model(
    config: ModelConfig, hf_config: "PreTrainedConfig | None" = None, *, scores: bool = False
) -> "PreTrainedModel":
    """Returns the model without weights, on the meta device.

    Args:
        hf_config: Result of `load_model_config`, if it is already loaded.
        scores: Return the reward model for this base model.

    Raises:
        ModelError: The model can't be loaded or doesn't fit the settings.
    """
    from transformers import AutoModelForSequenceClassification

    if scores:
        hf_config = _load_reward_model_config(config)
    elif hf_config is None:
        hf_config = load_model_config(config)
    if not scores:
        check_decoder_only(hf_config, config.path)
    origin = hf_config.name_or_path
    if runs_own_code := uses_own_model_class(config):  # Transformers looks for the model's code there
        hf_config.name_or_path = str(open_model(origin, config.revision).fetch())
    with torch.device("meta"):
        try:
            auto_class = AutoModelForSequenceClassification if scores else get_auto_class(hf_config)
            with explain_code_failure(config.path, runs_own_code):
                model = auto_class.from_config(hf_config, trust_remote_code=runs_own_code)
        except ValueError as error:
            if scores:
                problem = f"cannot become a reward model: Transformers has no classifier for {hf_config.model_type}."
                raise ModelError(config.path, problem, "Use another model.") from None
            raise _make_load_error(config.path, error) from None
        finally:
            hf_config.name_or_path = origin
    model.name_or_path = origin
    if not scores and model.get_output_embeddings() is None:
        raise explain_not_decoder_only(config.path, "has no output layer")
    return model


def load_as_stored(config: ModelConfig, **options: Any) -> "PreTrainedModel":
    """Loads a causal language model on the CPU, in the data type of its files.

    Args:
        options: Extra arguments for `from_pretrained`.

    Raises:
        ModelError: The model can't be loaded or doesn't fit the settings.
    """
    return _load_language_model(config, load_model_config(config), dtype=read_stored_dtype(config), **options)


def load_for_generation(config: ModelConfig, device: torch.device, dtype: torch.dtype) -> "PreTrainedModel":
    """Loads a causal language model with Transformers' default attention and no generation settings, so that `generate`
    uses only the caller's.

    Raises:
        ModelError: The model can't be loaded or doesn't fit the settings.
    """
    from transformers import GenerationConfig

    model = _load_language_model(config, load_model_config(config), dtype=dtype, device_map={"": device})
    model.generation_config = GenerationConfig()
    return model


def load_classifier(config: ModelConfig, device: torch.device) -> "PreTrainedModel":
    """Loads a sequence classifier in its stored dtype, with attention for padded batches."""
    hf_config = load_model_config(config)
    hf_config.get_text_config().use_cache = False
    attention = "eager" if "sdpa" in find_unsupported_attention(hf_config) else None
    dtype = read_stored_dtype(config)
    return _load_reward_model(config, hf_config, dtype=dtype, device_map={"": device}, attn_implementation=attention)


@contextlib.contextmanager
def hide_transformers_warnings() -> Iterator[None]:
    """Hides warnings about harmless quirks in a model's files. raylm's loader raises errors for the real problems."""
    from transformers.utils import logging

    verbosity = logging.get_verbosity()
    logging.set_verbosity_error()
    try:
        yield
    finally:
        logging.set_verbosity(verbosity)


def _load_reward_model_config(config: ModelConfig) -> "PreTrainedConfig":
    hf_config = load_model_config(config)
    check_num_labels(hf_config, config.path)
    hf_config.num_labels = 1
    return hf_config


def _load_reward_model(config: ModelConfig, hf_config: "PreTrainedConfig", **options: Any) -> "PreTrainedModel":
    """Loads a reward model. If the files have no score head, it is initialized with zeros, so all scores are equal."""
    from transformers import AutoModelForSequenceClassification

    with hide_transformers_warnings():  # about the replaced head
        model, missing = _from_pretrained(AutoModelForSequenceClassification, config, config=hf_config, **options)
    if missing == {"score.weight"} and not has_score_head(hf_config.architectures):
        torch.nn.init.zeros_(model.score.weight)
    elif missing:
        raise ModelError(config.path, f"lacks {sorted(missing)[0]}.", "Use a reward model or a language model.")
    return model


def _load_language_model(config: ModelConfig, hf_config: "PreTrainedConfig", **options: Any) -> "PreTrainedModel":
    check_decoder_only(hf_config, config.path)
    if config.rope is not None:
        options["config"] = hf_config
    open_model(config.path).check()
    check_generation_config(config.path, config.revision)
    model, missing = _from_pretrained(get_auto_class(hf_config), config, **options)
    if missing:
        problem = f"has no weights for {min(missing)}, which would be randomly initialized."
        raise ModelError(config.path, problem, "Use the original model, or a copy with Transformers' weight names.")
    # Old classes lack this attribute. Don't let them through: Transformers 5 leaves their RoPE buffers uninitialized.
    with explain_code_failure(config.path, uses_own_model_class(config)):
        model.generation_config = repair_generation_config(model.generation_config)
    return model


def _make_load_error(path: str, error: Exception, setting: str = "model.path") -> ModelError:
    kind = CustomCodeError if "custom code" in first_line(error) else ModelError  # Transformers has no class for it
    return kind(path, f"cannot be loaded: {first_line(error)}", f"Check {setting}.")


def _from_pretrained(
    auto_class: "type[AutoModelForCausalLM | AutoModelForImageTextToText | AutoModelForSequenceClassification]",
    model_config: ModelConfig,
    **options: Any,
) -> "tuple[PreTrainedModel, set[str]]":
    """Calls `from_pretrained` without progress bars, and restores the weights that it has rounded. Also returns the
    names of the weights that the files lack."""
    quantization_config = getattr(load_model_config(model_config), "quantization_config", None) or {}
    is_compressed = quantization_config.get("quant_method") == COMPRESSED_TENSORS
    runs_own_code = uses_own_model_class(model_config)
    warm_up_vector_math()
    # On an H100 or newer, SDPA would prefer cuDNN, which takes about a second to plan each new sequence length.
    torch.backends.cuda.enable_cudnn_sdp(False)
    try:
        # With a progress bar, because it can download the model.
        folder = resolve_weights_folder(model_config)
        with explain_code_failure(model_config.path, runs_own_code), contextlib.ExitStack() as stack:
            stack.enter_context(hide_progress_bars())
            if is_compressed:  # this library has no switch for its progress bar
                stack.enter_context(contextlib.redirect_stderr(io.StringIO()))
            model, report = auto_class.from_pretrained(
                folder,
                trust_remote_code=runs_own_code,
                use_safetensors=True,
                use_kernels=False,
                output_loading_info=True,
                **options,
            )
    except (ImportError, OSError, ValueError) as error:
        raise _make_load_error(model_config.path, error) from None
    prepare_mixers(model)
    record_origin(model.config, model_config.path, model_config.revision)
    model.name_or_path = model.config.name_or_path
    tensors = read_headers(find_weight_files(model_config, download=False))
    restore_fp32_weights(model, tensors)
    record_file_layout(model, tensors)
    if is_compressed:
        decompress_on_call(model)
    return model, set(report["missing_keys"]) & dict(model.named_parameters()).keys()
