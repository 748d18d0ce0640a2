"""Finds the parts of vision-language models, and the processor files next to their weights."""

import json
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from raylm.models.attention.switch import get_attention, set_attention
from raylm.models.structure import get_decoder_blocks

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedModel

PROCESSOR_FILES = ("processor_config.json", "preprocessor_config.json", "video_preprocessor_config.json")


def accepts_images(hf_config: "PreTrainedConfig") -> bool:
    """Returns whether this is the configuration of a vision-language model."""
    return getattr(hf_config, "vision_config", None) is not None


def get_vision_modules(model: "PreTrainedModel") -> tuple[nn.Module, ...]:
    """Returns the modules that turn images into embeddings: the vision tower first, then all other parts outside the
    text decoder, such as the projector. Empty for models that accept only text."""
    if not accepts_images(model.config):
        return ()
    tower = model.get_encoder("image")
    decoder = model.get_decoder()
    if tower in (model, model.base_model):  # loaded without its tower
        return ()
    others = [part for part in model.base_model.children() if part is not tower and part is not decoder]
    return tower, *others


def find_audio_modules(model: "PreTrainedModel") -> dict[str, nn.Module]:
    """Returns the audio tower and its projector by their names. They are never trained, because no row has audio."""
    parts = [part for name, part in model.base_model.named_children() if "audio" in name]
    return {name: module for name, module in model.named_modules() if module in parts}


def find_cross_attention_blocks(model: "PreTrainedModel") -> nn.ModuleList:
    """Returns the decoder blocks that only run with images (Llama 3.2 Vision). Such models train on text, so these
    blocks must be frozen: DDP would wait for their gradients, and DeepSpeed would apply weight decay to them."""
    indices = getattr(model.config.get_text_config(), "cross_attention_layers", None) or ()
    return nn.ModuleList(get_decoder_blocks(model)[index] for index in indices)


def build_image_arguments(
    model: "PreTrainedModel", input_ids: Tensor, position_ids: Tensor, seq_lengths: Tensor, images: dict[str, Tensor]
) -> dict[str, Tensor | dict[str, Tensor]]:
    """Returns the positions of packed sequences, and the arguments of a vision-language model for their images.

    Args:
        input_ids: (1, tokens).
        position_ids: (1, tokens).
        images: Result of the image processor, or empty.
    """
    if not images:
        return {"position_ids": position_ids}
    is_image = input_ids == model.config.image_token_id
    if model.config.model_type == "gemma3":
        return {
            "position_ids": position_ids,
            "attention_mask": _build_gemma_masks(model, is_image[0], position_ids[0]),
            **images,
        }
    if not hasattr(model.base_model, "get_rope_index"):
        return {"position_ids": position_ids, **images}
    # Qwen's positions of image tokens have a row and a column. They are computed as if all sequences were one, and then
    # start at 0 in each.
    axes, _ = model.base_model.get_rope_index(
        input_ids, mm_token_type_ids=is_image.int(), image_grid_thw=images["image_grid_thw"]
    )
    lengths = seq_lengths.to(axes.device)
    starts = axes[..., lengths.cumsum(0) - lengths].repeat_interleave(lengths, dim=-1)
    return {"position_ids": torch.cat([position_ids[None], axes - starts]), **images}


def _build_gemma_masks(model: "PreTrainedModel", is_image: Tensor, positions: Tensor) -> dict[str, Tensor]:
    """Returns each layer type's mask, (1, 1, tokens, tokens): causal within a sequence, and bidirectional within an
    image. The sliding mask of Transformers 5.27 would put the first sequence's images into all packed sequences.
    Remove this once its masks keep them apart."""
    config = model.config.get_text_config()
    indices = torch.arange(len(positions), device=positions.device)
    queries = indices[:, None]
    image_numbers = (~is_image).cumsum(0)
    in_same_image = is_image & is_image[:, None] & (image_numbers == image_numbers[:, None])
    is_visible = in_same_image | (indices <= queries) & (indices >= queries - positions[:, None])
    in_window = indices > queries - config.sliding_window
    masks = {"full_attention": is_visible, "sliding_attention": is_visible & in_window}
    if get_attention(model) == "eager":  # it adds the mask to the scores
        masks = {name: torch.where(mask, 0.0, -torch.inf) for name, mask in masks.items()}
    return {name: mask[None, None] for name, mask in masks.items()}


def select_image_attention(model: "PreTrainedModel", *, has_images: bool) -> None:
    """Selects `sdpa` for images in Gemma 3, because the tokens of an image attend to each other in both directions.

    The selection remains until the next batch, because gradient checkpointing computes layers again.
    """
    if model.config.model_type != "gemma3":
        return
    attention = get_attention(model)
    if has_images and attention not in ("sdpa", "eager"):
        model.attention_of_texts = attention
        set_attention(model, "sdpa")
    elif not has_images:
        set_attention(model, getattr(model, "attention_of_texts", attention))


def make_zero_gradient_term(vision: Iterable[nn.Module]) -> Tensor | int:
    """Returns a zero that gives every trainable vision parameter a gradient, so all ranks reduce the same set. A batch
    without images uses none of them, and LLaVA never uses its tower's last layers. Under ZeRO-3, the parameters are
    empty here and must not get a gradient."""
    parameters = (parameter for part in vision for parameter in part.parameters() if parameter.numel())
    return sum(0 * parameter.sum() for parameter in parameters if parameter.requires_grad)


def build_non_decoder_pattern(model: "PreTrainedModel") -> str | None:
    """Returns a regular expression for the names of all modules outside the text decoder. None for models that accept
    only text."""
    if not get_vision_modules(model):
        return None
    decoder = model.get_decoder()
    name = next(name for name, module in model.named_modules() if module is decoder)
    return rf"(?!{re.escape(name)}\.).*"


def build_audio_pattern(model: "PreTrainedModel") -> str | None:
    """Returns a regular expression for the names of all modules within `find_audio_modules`. None if there are none."""
    return "|".join(rf"{re.escape(name)}\..*" for name in find_audio_modules(model)) or None


def write_image_options(folder: Path, options: Mapping[str, Any]) -> None:
    """Adds `model.image_processor` to an export's processor files, where Transformers and vLLM find it."""
    if not options:
        return
    separate = folder / "preprocessor_config.json"
    if separate.is_file():
        separate.write_text(json.dumps({**json.loads(separate.read_bytes()), **options}, indent=2))
    combined = folder / "processor_config.json"
    settings = json.loads(combined.read_bytes()) if combined.is_file() else {}
    if "image_processor" in settings:
        settings["image_processor"].update(options)
        combined.write_text(json.dumps(settings, indent=2))
