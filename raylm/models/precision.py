"""Chooses the precision that a model computes in, and its weights' dtypes in memory: fp32 for trainable weights, and
the stored dtype for most frozen ones.

`auto` never picks a precision that spoils a model. Workers measure that (rounding.py), checkpoints and exports record
it, and every command chooses with `choose_precision`.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from raylm.models.files.export_record import find_record
from raylm.models.files.opened import ModelFiles
from raylm.models.quantized_layers import decompress_layers
from raylm.models.structure import unwrap_model

if TYPE_CHECKING:
    from peft import PeftModel
    from transformers import PreTrainedModel

_OVERFLOW_IN_FP16 = ("gemma2", "gemma3", "glm4", "gpt_oss")
"""Prefixes of the `model_type`s whose activations exceed fp16's largest value, 65,504 (transformers#36822).
Families in which only gradients overflow aren't listed, because loss scaling handles that."""


def choose_precision(
    setting: str,
    models: Sequence[ModelFiles],
    *,
    has_bf16: bool,
    has_fp16: bool,
    unfit: Collection[str] = (),
    keep_update: bool = True,
    keep_fp16: bool = False,
    kept: str | None = None,
) -> str:
    """Returns bf16, fp16 or fp32, for training, scoring, inference and serving alike.

    `auto` is the first of these that the device has and that suits all the models. Their records name the precisions
    that spoil them (rounding.py), and those that round away their fine-tuning update (exporting/read_back.py).

    Args:
        setting: `auto`, or a precision, which is returned unchanged.
        models: The models and adapters that get the same precision.
        has_bf16: Whether the device supports bf16 natively.
        has_fp16: Whether fp16 is fast and usable, which takes a GPU.
        unfit: More precisions to avoid, such as measured ones.
        keep_update: Whether to avoid those that round away an update.
        keep_fp16: Whether to prefer fp16 if a model is stored in it.
        kept: An earlier choice. It stays if the device has it.
    """
    if setting != "auto":
        return setting
    records = [find_record(model.fetch()) for model in models]
    avoided = set(unfit).union(*(record.list_harmful_precisions(keep_update=keep_update) for record in records))
    avoided -= {kept, "fp32"}
    overflows = any(overflows_in_fp16(model.config) for model in models)
    is_possible = {"bf16": has_bf16, "fp16": has_fp16 and not overflows, "fp32": True}
    possible = [precision for precision in is_possible if is_possible[precision] and precision not in avoided]
    preferred = "fp16" if keep_fp16 and any(model.stored_dtype == "float16" for model in models) else kept
    return preferred if preferred in possible else possible[0]


def overflows_in_fp16(config_json: Mapping[str, Any]) -> bool:
    """Returns whether a model, or the language model inside it, is known to need the range of bf16 or fp32."""
    parts = (config_json, config_json.get("text_config") or {})
    return any(str(part.get("model_type")).startswith(_OVERFLOW_IN_FP16) for part in parts)


def select_weights_kept_as_stored(model: "PreTrainedModel | PeftModel", precision: str) -> set[nn.Parameter]:
    """Returns the frozen weights that can stay in their stored dtype.

    Results are unchanged, because autocast casts matrices for each matmul and `look_up_in_fp32` casts token embeddings.
    Norms, biases, score heads and other embeddings, such as position embeddings, need fp32. So do weights that PEFT
    adds updates to, because rounding the sum would lose small updates.

    Args:
        precision: The training precision. fp32 has no autocast.
    """
    if precision == "fp32":
        return set()
    unwrapped = unwrap_model(model)
    tables = _list_token_tables(unwrapped)
    needs_fp32: set[nn.Parameter] = set()
    if not unwrapped.get_output_embeddings():
        needs_fp32.update(set(unwrapped.parameters()) - set(unwrapped.base_model.parameters()))
    for module in unwrapped.modules():
        # FSDP replaces the class of a module, but not its forward pass.
        is_plain_input = module in tables and type(module).forward is nn.Embedding.forward
        if isinstance(module, nn.Embedding) and not (is_plain_input or _is_scaled(module)):
            needs_fp32.add(module.weight)
        base_layer = getattr(module, "base_layer", None)
        if isinstance(base_layer, nn.Embedding) or hasattr(module, "get_merged_weights"):  # LoRA, trainable tokens
            needs_fp32.add(module.base_layer.weight)
    return {weight for weight in unwrapped.parameters() if weight.ndim > 1 and not weight.requires_grad} - needs_fp32


def look_up_in_fp32(model: "PreTrainedModel") -> None:
    """Makes the token embeddings of a model return fp32, whatever the data type of their tables.

    Scaled embeddings, such as Gemma's and its table with rows for each layer, convert the rows before they scale them.
    """
    for table in _list_token_tables(model):
        table.register_forward_hook(lambda *call: call[-1].float())
    for module in model.modules():
        if _is_scaled(module) and not isinstance(module, _Fp32Embedding):
            module_class = type(module)
            # Until Transformers can scale in fp32: 5.19 uses the table's dtype.
            module.__class__ = type(module_class.__name__, (module_class, _Fp32Embedding), {})


def _list_token_tables(model: "PreTrainedModel") -> list[nn.Module]:
    """Returns the input embedding, and Qwen 4's n-gram tables, which have tens of billions of weights."""
    ngram_tables = [module for name, module in model.named_modules() if name.endswith(".ngram_embedding")]
    return [model.get_input_embeddings(), *ngram_tables]


class _Fp32Embedding(nn.Embedding):
    """The base class that a scaled embedding calls for its rows. A hook would get them only after the scaling."""

    def forward(self, input_ids: torch.Tensor) -> torch.Tensor:
        return super().forward(input_ids).float()


def _is_scaled(module: nn.Module) -> bool:
    """Returns whether a module is one of Transformers' embeddings that multiply their rows by a constant."""
    return isinstance(module, nn.Embedding) and type(module).__name__.endswith("ScaledWordEmbedding")


def select_autocast_matrices(block: nn.Module) -> set[nn.Parameter]:
    """Returns the weights of a decoder block that are used only in products under autocast: the matrices of linear
    layers and of experts.

    A step gives the same results if they are stored in its own data type, instead of fp32. All other parameters must
    not be rounded: norms, biases, convolutions, Mamba's `A_log`, and routers, of which some turn autocast off.
    """
    from transformers.pytorch_utils import Conv1D

    matrices: set[nn.Parameter] = set()
    for module in block.modules():
        if isinstance(module, nn.Linear | Conv1D):  # GPT-2's Conv1D is a linear layer
            matrices.update(weight for weight in module.parameters(recurse=False) if weight.ndim == 2)
        elif type(module).__name__.endswith("Experts"):
            matrices.update(weight for weight in module.parameters(recurse=False) if weight.ndim == 3)
    return matrices


def convert_weights(model: "PreTrainedModel | PeftModel", precision: str) -> None:
    """Decompresses quantized layers, and converts weights to fp32, except `select_weights_kept_as_stored`."""
    decompress_layers(model, torch.bfloat16 if precision == "bf16" else torch.float32)
    stored = select_weights_kept_as_stored(model, precision)
    # Private in PyTorch 2.13. Needed until `Module.to` can skip tensors.
    model._apply(lambda tensor: tensor if tensor in stored or not tensor.is_floating_point() else tensor.float())
