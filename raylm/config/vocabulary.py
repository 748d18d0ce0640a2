"""Configuration for `raylm vocab extend`."""

from typing import Annotated, Self

from pydantic import Field, model_validator

from raylm.config.base import Location, Mark
from raylm.config.data import Encoding, SheetChoices, Sources, Texts
from raylm.config.shared import ModelConfig


class VocabularyConfig(SheetChoices):
    """Configuration for `raylm vocab extend`.

    Example:
        config = raylm.VocabularyConfig(model="openai-community/gpt2", tokens=("raylm",), output="extended")
    """

    KIND = "vocabulary settings"

    model: Annotated[Location, Mark.MODEL] = Field(min_length=1)
    """Model to extend: Hub ID, folder or run."""
    output: Location = Field(min_length=1)
    """Folder or URI for the extended model. It must be new or empty."""
    revision: str | None = None
    """Branch, tag or commit on the Hub."""
    trust_remote_code: bool = False
    """Run Python code from the model's repository. Enable it only for authors you trust."""
    encoding: Encoding = None
    """Encoding of the files in `corpus` that aren't Unicode, as in `encoding=cp1252`."""
    corpus: Sources = ()
    """Datasets to learn new tokens from, specified like `data.train`."""
    size: Annotated[int, Field(ge=1)] | None = None
    """Number of tokens to learn from `corpus`."""
    min_frequency: int = Field(default=5, ge=1)
    """Learn a token only if it shortens `corpus` by at least this many tokens."""
    tokens: Texts = ()
    """Strings that become one token each, wherever they occur. Use this for tags in answers, such as `<sum>`."""
    special: Texts = ()
    """Control tokens, such as `<|act|>`. Clients and reward functions don't see them in answers, and training treats
    them as plain text unless `data.allow_special_tokens` is set."""

    @model_validator(mode="after")
    def check_input(self) -> Self:
        if not (self.corpus or self.tokens or self.special):
            raise ValueError("set corpus, tokens or special")
        return self

    @model_validator(mode="after")
    def check_corpus(self) -> Self:
        if bool(self.corpus) != (self.size is not None):
            raise ValueError("corpus needs size, and vice versa. Set both, or neither")
        return self

    @model_validator(mode="after")
    def check_tokens(self) -> Self:
        named = [*self.tokens, *self.special]
        duplicate = next((token for position, token in enumerate(named) if token in named[:position]), None)
        if duplicate is not None:
            raise ValueError(f"token {duplicate!r} is listed twice")
        blank = next((token for token in named if not token or token != token.strip()), None)
        if blank is not None:
            raise ValueError(f"token {blank!r} is empty, or begins or ends with whitespace")
        return self

    @property
    def base_model_config(self) -> ModelConfig:
        """The model as a `model` section."""
        return ModelConfig(path=self.model, revision=self.revision, trust_remote_code=self.trust_remote_code)
