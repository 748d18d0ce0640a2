"""Reads and switches the attention implementation of a loaded model's text decoder. A vision tower keeps its own.

Transformers 5.19 has no public getter, and its `set_attn_implementation` skips classes that it doesn't recognize as
switchable. Use the public API once it can do both.
"""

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


def get_window(model: "PreTrainedModel") -> int:
    """Returns the sliding window's length in tokens, or 0 if there is none."""
    return getattr(model.config.get_text_config(), "sliding_window", None) or 0


@contextmanager
def use_window(model: "PreTrainedModel", num_tokens: int) -> Iterator[None]:
    """Changes the sliding window's length for the duration of the block. Masks read the config, but layers copy it."""
    window = get_window(model)
    with ExitStack() as stack:
        for owner in (model.config.get_text_config(), *model.get_decoder().modules()):
            if getattr(owner, "sliding_window", None) == window:
                stack.callback(setattr, owner, "sliding_window", window)
                owner.sliding_window = num_tokens
        yield
