"""Reads and switches the attention implementation of a loaded model's text decoder. A vision tower keeps its own.

Transformers 5.19 has no public getter, and its `set_attn_implementation` skips classes that it doesn't recognize as
switchable. Use the public API once it can do both.
"""

import math
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from transformers import PreTrainedModel


def get_attention(model: "PreTrainedModel") -> str:
    """Returns the name under which the current implementation is registered with Transformers."""
    return model.config.get_text_config()._attn_implementation


def set_attention(model: "PreTrainedModel", attention: str) -> None:
    """Switches to a registered implementation, without checking that the model supports it."""
    model.config.get_text_config()._attn_implementation = attention


@contextmanager
def use_attention(model: "PreTrainedModel", attention: str) -> Iterator[None]:
    """Switches the implementation for the duration of the block."""
    previous = get_attention(model)
    set_attention(model, attention)
    try:
        yield
    finally:
        set_attention(model, previous)


@contextmanager
def shorten_window(model: "PreTrainedModel", num_tokens: int, *, max_seq_len: int | None) -> Iterator[None]:
    """Shortens the model's sliding window for the duration of the block, unless no sequence would ever exceed it."""
    config = model.config.get_text_config()
    window = getattr(config, "sliding_window", None) or 0
    with ExitStack() as stack:
        if num_tokens < window < (max_seq_len or math.inf):
            for owner in (config, *model.get_decoder().modules()):  # masks read the config, but layers keep a copy
                if getattr(owner, "sliding_window", None) == window:
                    stack.callback(setattr, owner, "sliding_window", window)
                    owner.sliding_window = num_tokens
        yield
