"""Finds the parts of a Transformers model: the model inside PEFT's wrapper, its decoder blocks, embedding and head.

Model families give these parts different names, so they are found by structure or by the accessors of Transformers.
"""

from collections import Counter
from functools import cache
from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import nn

from raylm.errors import ModelError

if TYPE_CHECKING:
    from peft import PeftModel
    from transformers import PreTrainedModel


class LogitTransform(NamedTuple):
    """What a model does to its output layer's result: it multiplies it by `scale`, then soft-caps it at `cap`."""

    scale: float = 1.0
    cap: float | None = None


class OutputLayer(NamedTuple):
    """The layer that turns hidden states into logits (the LM head).

    Attributes:
        weight: (vocab_size, hidden_size).
        bias: (vocab_size,).
        cap: For soft-capping. The logits are cap x tanh(logits / cap) (Gemma 2).
    """

    weight: torch.Tensor
    bias: torch.Tensor | None = None
    cap: float | None = None


def unwrap_model(model: "PreTrainedModel | PeftModel") -> "PreTrainedModel":
    """Returns the Transformers model inside a PEFT model, or the model itself."""
    return model.get_base_model() if hasattr(model, "get_base_model") else model


def get_decoder_blocks(model: "PreTrainedModel | PeftModel") -> nn.ModuleList:
    """Returns the decoder blocks of a Transformers or PEFT model.

    They are the text decoder's outermost list of modules, and can have different classes. Among several lists, the
    one with the most submodules wins. Weight sizes play no part, because sharding and quantization change them.

    Raises:
        ModelError: The model has no list of modules.
    """
    model = unwrap_model(model)
    for parent in (model.get_decoder(), model):  # in some models, `decoder` is the output layer
        lists = {name: module for name, module in parent.named_modules() if isinstance(module, nn.ModuleList)}
        if lists:
            min_depth = min(name.count(".") for name in lists)
            outermost = [blocks for name, blocks in lists.items() if name.count(".") == min_depth]
            return max(outermost, key=lambda blocks: len(list(blocks.modules())))
    raise ModelError(model.name_or_path, "has no list of decoder blocks.", "Use another model.")


def find_tied_linears(model: nn.Module) -> set[nn.Linear]:
    """Returns the linear modules that share their weight with another one."""
    linears = [module for module in model.modules() if isinstance(module, nn.Linear)]
    num_uses = Counter(id(linear.weight) for linear in linears)
    return {linear for linear in linears if num_uses[id(linear.weight)] > 1}


def find_tied_names(model: nn.Module) -> dict[str, str]:
    """Returns a second name for each parameter that has one, such as a tied output layer's, by its usual name."""
    usual_names = {parameter: name for name, parameter in model.named_parameters()}
    all_names = model.named_parameters(remove_duplicate=False)
    return {usual_names[parameter]: name for name, parameter in all_names if name != usual_names[parameter]}


def get_untied_embeddings(model: "PreTrainedModel | PeftModel") -> tuple[nn.Embedding, nn.Linear] | tuple[None, None]:
    """Returns the embedding and the output layer, or (None, None) if they are tied or are not plain PyTorch layers."""
    model = unwrap_model(model)
    embedding = model.get_input_embeddings()
    head = model.get_output_embeddings()
    if isinstance(embedding, nn.Embedding) and type(head) is nn.Linear and embedding.weight is not head.weight:
        return embedding, head
    return None, None


def get_head(model: "PreTrainedModel") -> nn.Module:
    """Returns the output layer of a language model, or the score head of a reward model."""
    return model.get_output_embeddings() or model.score


def get_output_layer(model: "PreTrainedModel") -> OutputLayer:
    """Returns a language model's output layer weights, including PEFT's trainable tokens."""
    head = model.get_output_embeddings()
    cap = get_logit_transform(model).cap
    token_adapter = getattr(head, "token_adapter", head)
    if hasattr(token_adapter, "get_merged_weights"):  # the attribute `weight` does not include trainable tokens
        return OutputLayer(token_adapter.get_merged_weights(token_adapter.active_adapters), None, cap)
    return OutputLayer(head.weight, getattr(head, "bias", None), cap)


def get_logit_transform(model: "PreTrainedModel") -> LogitTransform:
    """Returns what `load_checked` has measured. Without weights, it guesses the cap, which matters for memory plans."""
    if hasattr(model, "logit_transform"):
        return model.logit_transform
    return LogitTransform(cap=getattr(model.config.get_text_config(), "final_logit_softcapping", None))


def get_backbone(model: "PreTrainedModel") -> nn.Module:
    """Returns the module that computes the hidden states. Llama 4 has a wrong prefix, and no such module for images."""
    decoder = getattr(model, model.base_model_prefix, None) or getattr(model, "model", None)
    if decoder is None:
        return get_backbone(model.get_decoder())
    children = dict(decoder.named_children())
    if list(children) == ["decoder"]:  # OPT has a wrapper around it, which the model does not call
        return children["decoder"]
    return decoder


def add_mixin(module: nn.Module, mixin: type) -> None:
    """Overrides a module's methods with the mixin's. The module keeps its class name, parameters and hooks."""
    base: type = type(module)
    module.__class__ = _make_subclass(base, mixin)


@cache
def _make_subclass(base: type, mixin: type) -> type:
    """Cached because torch.compile would compile each block separately if their modules had different classes."""
    return type(base.__name__, (mixin, base), {})
