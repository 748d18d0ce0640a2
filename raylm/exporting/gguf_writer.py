"""Writes models as GGUF files for llama.cpp, Ollama and LM Studio.

Keys and tensors follow llama.cpp's src/llama-model.cpp. Tensors are streamed one at a time, so memory use doesn't grow
with model size.
"""

import math
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from raylm.cluster.ray_jobs import check_outlasts_job
from raylm.config.shared import ModelConfig
from raylm.errors import ModelError, first_line, suggest_name
from raylm.exporting.gguf_tokenizer import NeedsConverterError, write_gguf_tokenizer
from raylm.models.files.export_record import find_record
from raylm.models.files.folder import has_score_head, list_weight_files, read_json
from raylm.models.files.generation_config import list_eos_token_ids
from raylm.models.files.weight_files import read_headers
from raylm.models.load import check_not_quantized, load_model_config
from raylm.models.rope import get_max_positions, get_original_positions
from raylm.models.sizes import get_head_dim
from raylm.models.tokenizer import load_tokenizer
from raylm.runs.outputs import check_uploads
from raylm.storage.locks import work_folder
from raylm.storage.paths import AnyPath

if TYPE_CHECKING:
    import numpy as np
    from gguf import GGMLQuantizationType, GGUFWriter, TensorNameMap
    from safetensors import safe_open
    from transformers import PreTrainedConfig

GGUF_TYPES = ("f32", "f16", "bf16", "q8_0", "q4_0")
"""Matrix data types, using llama.cpp's names."""
_OUTPUT_KEY = "lm_head.weight"


class Architecture(NamedTuple):
    """Properties of a llama.cpp architecture."""

    name: str
    swaps_halves: bool = False
    """Whether it rotates adjacent query and key dimensions, whereas Transformers rotates a head's two halves."""
    norm_offset: float = 0.0
    """Offset that Transformers adds to norm weights in each forward pass."""
    has_windows: bool = False
    """Whether it supports the model's sliding window."""
    activation: str = "silu"
    """Activation function of the feed-forward layers, by Transformers' name."""


_GELU = "gelu_pytorch_tanh"
ARCHITECTURES = {
    "llama": Architecture("llama", swaps_halves=True),
    "mistral": Architecture("llama", swaps_halves=True),
    "qwen2": Architecture("qwen2"),
    "qwen3": Architecture("qwen3"),
    "gemma": Architecture("gemma", norm_offset=1.0, activation=_GELU),
    "gemma2": Architecture("gemma2", norm_offset=1.0, has_windows=True, activation=_GELU),
    "gemma3_text": Architecture("gemma3", norm_offset=1.0, has_windows=True, activation=_GELU),
    "phi3": Architecture("phi3"),
}
"""`model_type` in config.json -> architecture."""


class GgufTensor(NamedTuple):
    """A tensor to write.

    Attributes:
        storage: Its data type in the file.
        read: Returns it as a contiguous fp32 array.
    """

    shape: tuple[int, ...]
    storage: "GGMLQuantizationType"
    read: "Callable[[], np.ndarray]"


def write_gguf(folder: Path, file: Path, gguf_type: str) -> None:
    """Writes the model in a folder to a new GGUF file.

    Args:
        gguf_type: One of GGUF_TYPES. Vectors are stored in fp32.

    Raises:
        ModelError: The model is not supported, or the file exists or cannot be written.
    """
    check_gguf_target(file, gguf_type)
    check_not_quantized(folder)
    try:
        with work_folder(file) as work:
            _write_file(folder, work / file.name, gguf_type)
            (work / file.name).rename(file)
    except (OSError, ValueError) as error:
        raise ModelError(str(file), f"cannot be written: {first_line(error)}") from None


def _write_file(folder: Path, file: Path, gguf_type: str) -> None:
    import gguf
    import numpy as np

    config = load_model_config(ModelConfig(path=str(folder)))
    architecture = _find_architecture(config, str(folder))
    with closing(gguf.GGUFWriter(file, architecture.name)) as writer, ExitStack() as files:
        tensors = _list_tensors(folder, config, architecture, gguf_type, files)
        writer.add_name(folder.parent.name if folder.name == "export" else folder.name)
        writer.add_quantization_version(gguf.GGML_QUANT_VERSION)
        file_type = "ALL_F32" if gguf_type == "f32" else f"MOSTLY_{gguf_type.upper()}"
        writer.add_file_type(gguf.LlamaFileType[file_type])
        _write_hyperparameters(writer, config, architecture)
        tensors |= _write_rope(writer, config, architecture, folder)
        vocab_size = tensors["token_embd.weight"].shape[0]
        tokenizer = load_tokenizer(str(folder))
        ends = _read_end_token_ids(folder)
        date = find_record(folder).date
        write_gguf_tokenizer(writer, tokenizer, str(folder), vocab_size=vocab_size, ends=ends, date=date)
        for name, (shape, storage, _) in tensors.items():
            block, size = gguf.GGML_QUANT_SIZES[storage]
            writer.add_tensor_info(name, shape, np.dtype(np.float32), math.prod(shape) // block * size, storage)
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_ti_data_to_file()
        for _, storage, read in tensors.values():
            writer.write_tensor_data(_quantize_tensor(read(), storage, folder))


def _find_architecture(config: "PreTrainedConfig", name: str) -> Architecture:
    """Returns the architecture of a model. Raises ModelError if none in ARCHITECTURES computes the same."""
    architecture = ARCHITECTURES.get(config.model_type)
    model_class = (config.architectures or [config.model_type])[0]
    if has_score_head(config.architectures):
        raise ModelError(name, f"is a {model_class}, which doesn't generate text.", "Use the folder with vLLM.")
    if architecture is None or not model_class.endswith("ForCausalLM"):
        raise NeedsConverterError(name, f"is a {model_class}, which raylm can't write as GGUF.")
    activation = getattr(config, "hidden_activation", None) or config.hidden_act
    if activation != architecture.activation:
        problem = f"uses the activation function {activation}, but llama.cpp uses {architecture.activation}."
        raise ModelError(name, problem, "Use the folder with vLLM.")
    return architecture


def _quantize_tensor(weights: "np.ndarray", storage: "GGMLQuantizationType", folder: Path) -> "np.ndarray":
    """Converts a tensor to the data type of the file. Raises ModelError if a value is not finite, or too large."""
    import gguf
    import numpy as np

    if not np.isfinite(weights).all():
        raise ModelError(str(folder), "has NaN or infinite weights.", "Export another checkpoint.")
    with np.errstate(over="ignore"):
        converted = gguf.quants.quantize(weights, storage)
    if converted.dtype == np.float16 and not np.isfinite(converted).all():
        raise ModelError(str(folder), "has weights that are too large for f16.", "Set type=bf16.")
    return converted


def _read_end_token_ids(folder: Path) -> list[int]:
    """Returns the ids of the tokens that end completions."""
    return list_eos_token_ids(read_json(folder / "generation_config.json").get("eos_token_id"))


def check_gguf_architecture(config: ModelConfig) -> None:
    """Raises ModelError if llama.cpp has no equivalent architecture. Reads no weights."""
    _find_architecture(load_model_config(config), config.path)


def check_gguf_target(file: AnyPath, gguf_type: str) -> None:
    """Checks that a GGUF file can be written.

    Raises:
        ModelError: The file exists, its folder is missing or the type is unknown.
        RunDirError: The file would be deleted with a Ray job, or its bucket can't be written.
    """
    check_outlasts_job(str(file), "output")
    if gguf_type not in (*GGUF_TYPES, "auto"):
        raise ModelError(f"type={gguf_type}", "is not a supported GGUF type.", suggest_name(gguf_type, GGUF_TYPES))
    if file.is_file() or file.is_dir():
        raise ModelError(str(file), "already exists.", "Delete it, or choose another name.")
    check_uploads(file.parent)
    if isinstance(file, Path) and not file.parent.is_dir():
        raise ModelError(str(file.parent), "is not a folder.", "Create it, or choose another name.")


def _write_hyperparameters(writer: "GGUFWriter", config: "PreTrainedConfig", architecture: Architecture) -> None:
    head_dim = get_head_dim(config)
    window = getattr(config, "sliding_window", None)
    context = get_max_positions(config)
    if window and getattr(config, "use_sliding_window", True):
        if architecture.has_windows:
            writer.add_sliding_window(window)
        else:  # up to this length, a window makes no difference
            context = min(context or window, window)
    writer.add_context_length(context)
    writer.add_embedding_length(config.hidden_size)
    writer.add_block_count(config.num_hidden_layers)
    writer.add_feed_forward_length(config.intermediate_size)
    writer.add_head_count(config.num_attention_heads)
    writer.add_head_count_kv(config.num_key_value_heads)
    writer.add_key_length(head_dim)
    writer.add_value_length(head_dim)
    writer.add_layer_norm_rms_eps(config.rms_norm_eps)
    if cap := getattr(config, "attn_logit_softcapping", None):
        writer.add_attn_logit_softcapping(cap)
    if cap := getattr(config, "final_logit_softcapping", None):
        writer.add_final_logit_softcapping(cap)


def _write_rope(
    writer: "GGUFWriter", config: "PreTrainedConfig", architecture: Architecture, folder: Path
) -> dict[str, GgufTensor]:
    """Writes the rotary positions.

    Returns:
        A tensor with the factors of Llama 3's scaling.

    Raises:
        ModelError: For other scalings than linear and YaRN.
    """
    import gguf

    rope = config.rope_parameters
    rope = rope.get("full_attention", rope)  # Gemma 3; llama.cpp knows the positions of its other layers
    dim = int(get_head_dim(config) * rope.get("partial_rotary_factor", 1.0))
    writer.add_rope_dimension_count(dim)
    writer.add_rope_freq_base(rope["rope_theta"])
    scaling = rope.get("rope_type", "default")
    if scaling in ("linear", "yarn"):
        writer.add_rope_scaling_type(gguf.RopeScalingType(scaling))
        writer.add_rope_scaling_factor(rope["factor"])
        if scaling == "yarn":
            writer.add_rope_scaling_orig_ctx_len(get_original_positions(config))
            writer.add_rope_scaling_yarn_beta_fast(rope.get("beta_fast") or 32.0)
            writer.add_rope_scaling_yarn_beta_slow(rope.get("beta_slow") or 1.0)
    elif scaling == "llama3" and architecture.name == "llama":
        from transformers.modeling_rope_utils import ROPE_INIT_FUNCTIONS

        scaled, _ = ROPE_INIT_FUNCTIONS[scaling](config, "cpu")
        plain = rope["rope_theta"] ** -(scaled.new_tensor(range(0, dim, 2)) / dim)
        factors = (plain / scaled).numpy()
        return {"rope_freqs.weight": GgufTensor(factors.shape, gguf.GGMLQuantizationType.F32, lambda: factors)}
    elif scaling == "longrope" and architecture.name == "phi3":
        raise NeedsConverterError(str(folder), "uses LongRoPE, which raylm can't write as GGUF.")
    elif scaling != "default":
        raise ModelError(
            f"rope_type={scaling}",
            f"is not supported by GGUF exports of {config.model_type}.",
            "Use the exported folder with vLLM.",
        )
    return {}


def _list_tensors(
    folder: Path, config: "PreTrainedConfig", architecture: Architecture, gguf_type: str, files: ExitStack
) -> dict[str, GgufTensor]:
    """Returns the tensors of the file by name, without those that Transformers ignores, because llama.cpp would refuse
    them.

    Raises:
        ModelError: For weights that the architecture does not have.
    """
    import torch
    from safetensors import safe_open
    from transformers import AutoModelForCausalLM

    names = _get_tensor_name_map(config, architecture)
    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(config, trust_remote_code=False)
    expected = [key for key, _ in model.named_parameters()]  # without a tied output layer
    if _has_own_output_layer(folder):
        expected.append(_OUTPUT_KEY)
    used_names = {names.get_name(key, try_suffixes=(".weight", ".bias")) for key in expected}
    tensors: dict[str, GgufTensor] = {}
    for path in list_weight_files(folder):
        weights = files.enter_context(safe_open(path, framework="pt"))
        for key in weights.keys():  # noqa: SIM118
            name = names.get_name(key, try_suffixes=(".weight", ".bias"))
            if name not in used_names and not has_score_head(config.architectures):
                continue
            if name is None:
                raise ModelError(f"{path}: {key}", f"is not part of llama.cpp's {architecture.name}.")
            shape = tuple(weights.get_slice(key).get_shape())
            read = partial(_read_tensor, weights, key, config, architecture)
            tensors[name] = GgufTensor(shape, _choose_storage(name, shape, gguf_type), read)
    missing = [key for key in expected if names.get_name(key, try_suffixes=(".weight", ".bias")) not in tensors]
    if missing:
        raise ModelError(str(folder), f"has no weights for {missing[0]}.", "Copy the complete model folder.")
    return tensors


def _has_own_output_layer(folder: Path) -> bool:
    """Returns whether the files have an output layer that is no copy of the embedding. Transformers then uses it, even
    if the configuration ties them."""
    stored = read_headers(list_weight_files(folder))
    output = stored.get(_OUTPUT_KEY)
    embedding = stored.get("model.embed_tokens.weight")
    return output is not None and not (embedding and output.read().equal(embedding.read()))


def _get_tensor_name_map(config: "PreTrainedConfig", architecture: Architecture) -> "TensorNameMap":
    """Returns gguf's table from the names of weights in Transformers to those in a file."""
    import gguf

    (number,) = [key for key, name in gguf.MODEL_ARCH_NAMES.items() if name == architecture.name]
    return gguf.get_tensor_name_map(number, config.num_hidden_layers)


def _choose_storage(name: str, shape: tuple[int, ...], gguf_type: str) -> "GGMLQuantizationType":
    """Returns the data type of a tensor. Embedding and output layer lose the most with 4 bits, so they get 8."""
    from gguf import GGML_QUANT_SIZES, GGMLQuantizationType

    if len(shape) == 1:
        return GGMLQuantizationType.F32
    if gguf_type == "q4_0" and not name.startswith("blk."):
        gguf_type = "q8_0"
    storage = GGMLQuantizationType[gguf_type.upper()]
    return storage if shape[-1] % GGML_QUANT_SIZES[storage][0] == 0 else GGMLQuantizationType.F16


def _read_tensor(
    weights: "safe_open", key: str, config: "PreTrainedConfig", architecture: Architecture
) -> "np.ndarray":
    """Returns a tensor in fp32, in llama.cpp's layout."""
    tensor = weights.get_tensor(key).float()
    if key.endswith("norm.weight"):
        tensor = tensor + architecture.norm_offset
    if heads := _count_swapped_heads(key, config, architecture):
        tensor = tensor.unflatten(0, (heads, 2, -1)).swapaxes(1, 2).reshape(tensor.shape)
    return tensor.contiguous().numpy()


def _count_swapped_heads(key: str, config: "PreTrainedConfig", architecture: Architecture) -> int:
    """Returns the number of heads of a weight whose rows llama.cpp has in another order, and 0 for other weights."""
    if architecture.swaps_halves and ".q_proj." in key:
        return config.num_attention_heads
    if architecture.swaps_halves and ".k_proj." in key:
        return config.num_key_value_heads
    return 0
