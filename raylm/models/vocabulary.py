"""Adds new tokens to the embedding and the output layer of a model.

A new token starts at the mean embedding of the old tokens for the same text, so it has a similar meaning
before any training. The layers are not padded, because vLLM could sample the padding: it uses all `vocab_size` logits
and ignores `suppress_tokens`. (If it pads the layer itself, it masks the padding.)

The configuration of the model lists the new tokens under NEW_TOKENS_KEY, as `[first id, count]`. Transformers and vLLM
ignore this key. It is also in exports, so a later run can find the tokens.
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import torch

from raylm.config.shared import ModelConfig
from raylm.errors import ModelError
from raylm.models.load import load_model_config

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedModel

NEW_TOKENS_KEY = "raylm_new_tokens"


def get_new_token_ids(hf_config: "PreTrainedConfig") -> range | None:
    """Returns the ids of the new tokens that the configuration of a model lists, or None."""
    value = getattr(hf_config, NEW_TOKENS_KEY, None)
    return range(value[0], value[0] + value[1]) if value else None


def read_vocab_size(config: ModelConfig) -> int:
    """Returns the vocabulary size from the configuration. Raises ModelError if the model is quantized."""
    hf_config = load_model_config(config)
    if getattr(hf_config, "quantization_config", None) is not None:
        raise ModelError(
            config.path, "is quantized, so its embeddings cannot be changed.", "Extend the original model."
        )
    return int(hf_config.get_text_config().vocab_size)


@torch.no_grad()
def extend_embeddings(model: "PreTrainedModel", parts: Mapping[int, Sequence[int]], *, vocab_size: int) -> None:
    """Extends the embedding, the output layer and its bias to `vocab_size` tokens. Tied layers stay tied.

    Args:
        parts: Id of each new token -> ids of the old tokens for its text. Its embedding is the mean of theirs, or of
            all old tokens if there are none.

    Raises:
        ModelError: The embedding and the output layer have different sizes.
    """
    embedding = model.get_input_embeddings()
    head = model.get_output_embeddings()
    old_size = embedding.weight.shape[0]
    if head is None or head.weight.shape[0] != old_size:
        raise ModelError(model.name_or_path, "cannot be extended: no output layer matches its embedding's size.")
    assert set(range(old_size, vocab_size)) <= parts.keys(), "an embedding without a token"
    if vocab_size > old_size:
        model.resize_token_embeddings(vocab_size, mean_resizing=False)
    embedding = model.get_input_embeddings()
    head = model.get_output_embeddings()
    tensors = {tensor.data_ptr(): tensor for tensor in (embedding.weight, head.weight)}
    if getattr(head, "bias", None) is not None:
        tensors[head.bias.data_ptr()] = head.bias
    all_old_ids = range(min(parts))
    for tensor in tensors.values():
        for token_id, old in parts.items():
            tensor[token_id] = tensor[list(old or all_old_ids)].float().mean(0).to(tensor.dtype)
    earlier_ids = get_new_token_ids(model.config)
    first = earlier_ids.start if earlier_ids else min(parts)
    setattr(model.config, NEW_TOKENS_KEY, [first, max(parts) + 1 - first])
