"""Loads the tokenizer and chat template for a dataset."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from raylm.config.data import DataConfig
from raylm.config.shared import ModelConfig
from raylm.data.formats.images import IGNORE_IMAGES
from raylm.data.templates.chat import ChatTemplate
from raylm.data.templates.resolve import AUTO, load_chat_template
from raylm.errors import ModelError
from raylm.models.files.opened import open_model
from raylm.models.tokenizer import load_processor, load_tokenizer

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase, ProcessorMixin

_UNSUPPORTED_VISION_TYPES = ("gemma4", "gemma4_unified", "llama4", "mllama")
"""Models whose images need inputs or attention masks that packed batches lack."""


@dataclass(frozen=True, slots=True)
class TokenizerSource:
    """Where workers load the tokenizer from. Messages refer to the model by `name`.

    Attributes:
        text_only: Whether to reject rows with images, whatever the model could do with them.
        allows_fallback: Whether a model without a chat template gets the plain-text one. A trained reward model must
            not, because its scores mean nothing in a format that it hasn't seen.
    """

    folder: str
    name: str
    revision: str | None = None
    trust_remote_code: bool = False
    image_options: Mapping[str, Any] = field(default_factory=dict)
    text_only: bool = False
    allows_fallback: bool = True

    def load(self) -> "PreTrainedTokenizerBase":
        """Returns the tokenizer."""
        return load_tokenizer(self.folder, revision=self.revision, trust_remote_code=self.trust_remote_code)

    def accepts_images(self) -> bool:
        """Returns whether it's a vision-language model."""
        return not self.text_only and open_model(self.folder, self.revision).has_vision_tower

    def load_processor(self) -> "ProcessorMixin | PreTrainedTokenizerBase":
        """Returns a vision-language model's processor, or any other model's tokenizer.

        Raises:
            ModelError: raylm can't pass images to the model.
        """
        model_type = open_model(self.folder, self.revision).config.get("model_type")
        if model_type in _UNSUPPORTED_VISION_TYPES:
            problem = f"raylm cannot train or score {model_type} models on images."
            raise ModelError(self.name, problem, f"Use a model that docs/vision.md lists. {IGNORE_IMAGES}")
        return load_processor(
            self.folder,
            revision=self.revision,
            trust_remote_code=self.trust_remote_code,
            image_options=self.image_options,
        )


def locate_tokenizer(config: ModelConfig) -> TokenizerSource:
    """Returns where to load a model's tokenizer from, with its revision and remote code setting."""
    folder = open_model(config.path).location
    return TokenizerSource(folder, config.path, config.revision, config.trust_remote_code, config.image_processor)


def load_template(
    config: DataConfig, source: TokenizerSource, tokenizer: "PreTrainedTokenizerBase"
) -> ChatTemplate | None:
    """Returns the chat template, or None if the model has none and can't use the fallback."""
    if config.template == AUTO and not tokenizer.chat_template and not tokenizer.eos_token:
        return None
    template = load_chat_template(
        config.template, tokenizer, source.name, config.template_options, config.fallback_template
    )
    return None if template.is_fallback and not source.allows_fallback else template
