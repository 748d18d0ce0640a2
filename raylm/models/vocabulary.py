"""Adds rows for new tokens to the embedding and the output layer of a model.

A new row is the mean of the rows of the old tokens for the same text, so a new token has a similar meaning before any
training. There are no rows without a token, because vLLM could sample them: it uses all `vocab_size` rows and ignores
`suppress_tokens`. (If it pads the layer itself, it masks the padding.)

The configuration of the model lists the new rows as `"raylm_new_tokens": [first, number]`. transformers and vLLM ignore
this key. It is also in exports, so a later training can find the rows.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from raylm.config.shared import ModelConfig
from raylm.errors import ModelError
from raylm.models.load import load_model_config

NEW_TOKENS_KEY = "raylm_new_tokens"


def get_new_token_ids(model_config: Any) -> range | None:
    """Returns the new rows that the configuration of a model lists, or None."""
    value = getattr(model_config, NEW_TOKENS_KEY, None)
    return range(value[0], value[0] + value[1]) if value else None


def read_vocab_size(section: ModelConfig) -> int:
    """Returns the number of embedding rows from the configuration. Raises ModelError if the model is quantized."""
    config = load_model_config(section)
    if getattr(config, "quantization_config", None) is not None:
        raise ModelError(section.path, "is quantized, so its rows cannot be changed.", "Extend the original model.")
    return int(config.get_text_config().vocab_size)


@torch.no_grad()
def extend_embeddings(model: Any, parts: Mapping[int, Sequence[int]], *, num_rows: int) -> None:
    """Extends the embedding, the output layer and its bias to `num_rows` rows. Tied layers stay tied.

    parts: id of each new token -> ids of the old tokens for its text. The new row is the mean of their rows, or of all
    old rows if there are none. Raises ModelError if embedding and output layer have different numbers of rows.
    """
    embedding = model.get_input_embeddings()
    head = model.get_output_embeddings()
    before = embedding.weight.shape[0]
    if head is None or head.weight.shape[0] != before:
        raise ModelError(
            model.name_or_path, "has no output layer with a row for each row of the embedding: it cannot be extended."
        )
    assert set(range(before, num_rows)) <= parts.keys(), "a row without a token"
    if num_rows > before:
        model.resize_token_embeddings(num_rows, mean_resizing=False)
    embedding = model.get_input_embeddings()
    head = model.get_output_embeddings()
    tensors = {tensor.data_ptr(): tensor for tensor in (embedding.weight, head.weight)}
    if getattr(head, "bias", None) is not None:
        tensors[head.bias.data_ptr()] = head.bias
    everything = range(min(parts))
    for tensor in tensors.values():
        for number, old in parts.items():
            tensor[number] = tensor[list(old or everything)].float().mean(0).to(tensor.dtype)
    known = get_new_token_ids(model.config)
    first = known.start if known else min(parts)
    setattr(model.config, NEW_TOKENS_KEY, [first, max(parts) + 1 - first])
