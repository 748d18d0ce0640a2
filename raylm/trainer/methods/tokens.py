"""Trains only the embeddings of the tokens that `raylm vocab extend` added."""

from typing import TYPE_CHECKING

from raylm.models.lora.apply import check_new_tokens
from raylm.trainer.methods.base import Method

if TYPE_CHECKING:
    from transformers import PretrainedConfig


class Tokens(Method):
    def check_model(self, model_config: "PretrainedConfig") -> None:
        check_new_tokens(model_config, self.config.model.path)
