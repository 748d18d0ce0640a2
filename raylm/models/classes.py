"""Finds the Transformers class for a language model, and refuses models of other kinds."""

from typing import TYPE_CHECKING

from raylm.errors import ModelError
from raylm.models.vision import accepts_images

if TYPE_CHECKING:
    from transformers import AutoModelForCausalLM, AutoModelForImageTextToText, PreTrainedConfig


def get_auto_class(hf_config: "PreTrainedConfig") -> "type[AutoModelForCausalLM | AutoModelForImageTextToText]":
    """Returns the class of Transformers that creates a language model from this configuration.

    It is the class of the published weights. For some of them, such as Qwen 3.5, there is also a class for text only,
    which would save the memory of the vision tower. But its modules have other names, so vLLM would ignore adapters.
    """
    from transformers import (
        MODEL_FOR_CAUSAL_LM_MAPPING,
        MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING,
        AutoModelForCausalLM,
        AutoModelForImageTextToText,
    )

    config_class = type(hf_config)
    needs_images = accepts_images(hf_config) or config_class not in MODEL_FOR_CAUSAL_LM_MAPPING
    has_tower = needs_images and config_class in MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING
    return AutoModelForImageTextToText if has_tower else AutoModelForCausalLM


def check_decoder_only(hf_config: "PreTrainedConfig", name: str) -> None:
    """Raises ModelError for encoder-decoder models, such as T5 and BART, and for encoders, such as BERT."""
    from transformers import MODEL_FOR_MASKED_LM_MAPPING

    if hf_config.is_encoder_decoder:
        raise explain_not_decoder_only(name, "is an encoder-decoder model")
    if type(hf_config) in MODEL_FOR_MASKED_LM_MAPPING:
        raise explain_not_decoder_only(name, "is an encoder")


def explain_not_decoder_only(name: str, problem: str) -> ModelError:
    """Returns the error for a model that isn't a causal language model."""
    remedy = "Use a model such as Llama, Qwen or Gemma (docs/models.md)."
    return ModelError(name, f"{problem}, but raylm trains and runs decoder-only language models.", remedy)
