"""Finds the parts of vision-language models, and the processor files next to their weights."""

import re
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from raylm.errors import ModelError

PROCESSOR_FILES = ("processor_config.json", "preprocessor_config.json", "video_preprocessor_config.json")


def accepts_images(model_config: Any) -> bool:
    """Returns whether this is the configuration of a vision-language model."""
    return getattr(model_config, "vision_config", None) is not None


def get_vision_modules(causal: Any) -> tuple[nn.Module, ...]:
    """Returns the modules that turn images into embeddings: the vision tower first, then the projector. Empty for
    models that accept only text."""
    if not accepts_images(causal.config):
        return ()
    tower = causal.get_encoder("image")
    decoder = causal.get_decoder()
    if tower in (causal, causal.base_model):  # loaded without its tower
        return ()
    others = [part for part in causal.base_model.children() if part is not tower and part is not decoder]
    return tower, *others


def build_image_arguments(
    causal: Any, input_ids: Tensor, position_ids: Tensor, seq_lengths: Tensor, images: dict[str, Tensor]
) -> dict[str, Any]:
    """Returns the positions of packed sequences, and the arguments of a vision-language model for their images.

    input_ids, position_ids: (1, tokens). images: result of the image processor, or empty. Raises ModelError.
    """
    if causal.config.model_type == "gemma3":
        _select_attention(causal, bool(images))
    if not images:
        return {"position_ids": position_ids}
    if causal.config.model_type in ("llama4", "mllama"):
        raise ModelError(causal.name_or_path, "cannot be trained on images.", "Remove them, or use another model.")
    is_image = input_ids == causal.config.image_token_id
    if causal.config.model_type == "gemma3":
        return {"position_ids": position_ids, "token_type_ids": is_image.long(), **images}
    if not hasattr(causal.base_model, "get_rope_index"):
        return {"position_ids": position_ids, **images}
    # Qwen's positions of image tokens have a row and a column. They are computed as if all sequences were one, and then
    # start at 0 in each.
    axes, _ = causal.base_model.get_rope_index(
        input_ids, mm_token_type_ids=is_image.int(), image_grid_thw=images["image_grid_thw"]
    )
    lengths = seq_lengths.to(axes.device)
    starts = axes[..., lengths.cumsum(0) - lengths].repeat_interleave(lengths, dim=-1)
    return {"position_ids": torch.cat([position_ids[None], axes - starts]), **images}


def _select_attention(causal: Any, has_images: bool) -> None:
    """Selects `sdpa` for images in Gemma 3, because the tokens of an image attend to each other in both directions.

    The selection remains until the next batch, because gradient checkpointing computes layers again.
    """
    config = causal.config.get_text_config()
    if has_images and config._attn_implementation not in ("sdpa", "eager"):
        causal.attention_of_texts = config._attn_implementation
        config._attn_implementation = "sdpa"
    elif not has_images:
        config._attn_implementation = getattr(causal, "attention_of_texts", config._attn_implementation)


def make_zero_gradient_term(vision: Iterable[nn.Module]) -> Any:
    """Returns 0, which gives the trainable parameters of the vision parts a gradient of zero in a batch without images.
    Otherwise, ranks with images would wait for others. With ZeRO-3, they are empty here and must get none."""
    parameters = (parameter for part in vision for parameter in part.parameters() if parameter.numel())
    return sum(0 * parameter.sum() for parameter in parameters if parameter.requires_grad)


def build_non_decoder_pattern(causal: Any) -> str | None:
    """Returns a regular expression for the names of all modules outside the text decoder. None for models that accept
    only text."""
    if not get_vision_modules(causal):
        return None
    decoder = causal.get_decoder()
    name = next(name for name, module in causal.named_modules() if module is decoder)
    return rf"(?!{re.escape(name)}\.).*"


def copy_processor(folder: str, revision: str | None, target: Path) -> None:
    """Copies the settings of the image processor from a model to an export. folder: hub id or folder. Training does not
    change them."""
    from transformers.utils import cached_file

    for name in PROCESSOR_FILES:
        options = {"revision": revision, "_raise_exceptions_for_missing_entries": False}
        if found := cached_file(folder, name, **options):
            shutil.copyfile(found, target / name)
