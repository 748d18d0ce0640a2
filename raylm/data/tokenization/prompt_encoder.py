"""Encodes prompts as token ids exactly as training does.

Servers and engine chat functions turn control token names in user text into real control tokens. Passing token ids
instead keeps user text as text.
"""

from collections.abc import Mapping
from contextlib import suppress
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

from raylm.config.data import FallbackTemplate
from raylm.data.formats.segments import Segment
from raylm.data.native_prompts import is_native_prompt
from raylm.data.problems import RowProblem
from raylm.data.templates.chat import ChatTemplate
from raylm.data.templates.final_space import split_final_space
from raylm.data.templates.resolve import AUTO, PLAIN, load_chat_template
from raylm.data.templates.special_tokens import ControlTokenEscaper, restore_tokens
from raylm.data.tokenization.encoder import Encoder
from raylm.errors import ModelError
from raylm.models.tokenizer import detect_added_bos, list_control_tokens

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


class PromptEncoder:
    """Encodes prompts with a tokenizer and a chat template."""

    def __init__(
        self,
        tokenizer: "PreTrainedTokenizerBase",
        name: str,
        template: str = AUTO,
        options: Mapping[str, Any] = MappingProxyType({}),
        fallback: FallbackTemplate | None = None,
    ) -> None:
        """Raises DataError and ModelError if the template is not supported.

        Args:
            tokenizer: A fast tokenizer.
            name: Name of the model, for messages.
            template: As `data.template`, or `none` for plain text only.
            options: As `data.chat_template_kwargs`.
            fallback: As `data.fallback_template`.
        """
        self._template = None if template == PLAIN else load_chat_template(template, tokenizer, name, options, fallback)
        self.uses_fallback_template = self._template is not None and self._template.is_fallback
        self._bos = detect_added_bos(tokenizer)
        self._written_bos = tokenizer.bos_token or ""
        self._own_template = ChatTemplate(tokenizer, f"the chat template of {name}")
        end_tokens = self._template.get_end_tokens() if self._template else []
        self.stop_token_ids: list[int] = [tokenizer.convert_tokens_to_ids(token) for token in end_tokens]
        """Control tokens that end an assistant turn with this template. Engines know only the model's own end
        tokens."""
        self._encoder = Encoder(tokenizer)
        self._escaper = ControlTokenEscaper(list_control_tokens(tokenizer))

    def encode_conversation(self, conversation: Mapping[str, Any]) -> list[int]:
        """Returns the token ids of the prompt for the next assistant turn. Control tokens in messages stay text.

        Raises:
            RowProblem: The template rejects the conversation, or the tokenizer cannot keep the names as text.
        """
        escaped, replaced = self._escaper.replace_tokens(dict(conversation))
        return self._encode(self.render_conversation(escaped), replaced)

    def render_conversation(self, conversation: Mapping[str, Any]) -> str:
        """Returns the prompt for the next assistant turn as text, to pass to an image processor.

        Raises:
            RowProblem: There's no chat template, or it can't render the conversation.
        """
        if self._template is None:
            raise RowProblem("is a conversation, but template=none is for plain text.", "Set template.")
        return self._template.render_prompt(conversation)

    def is_rendered(self, text: str) -> bool:
        """Returns whether a prompt already has the template applied."""
        return self._template is not None and self._template.is_rendered_prompt(text)

    def encode_text(self, text: str) -> list[int]:
        """Returns the token ids of plain text to continue, with the start token that the tokenizer adds.

        As in training, a space at the end is left for the completion to write. Control tokens stay text, unless the
        text is in the model's own chat template or another of its formats.

        Raises:
            RowProblem: The text can't be encoded.
        """
        text = split_final_space(text)[0]
        if self._has_own_template_applied(text):
            return self._encode(self._bos + text.removeprefix(self._bos), [])
        text = text.removeprefix(self._written_bos)
        if is_native_prompt(text):
            return self._encode(self._bos + text, [])
        escaped, replaced = self._escaper.replace_tokens(text)
        return self._encode(self._bos + escaped, replaced)

    def _has_own_template_applied(self, text: str) -> bool:
        with suppress(ModelError, ValueError):  # template=none may replace a broken template, or none at all
            return self._own_template.is_rendered_prompt(text)
        return False

    def _encode(self, text: str, replaced: list[str]) -> list[int]:
        segments = restore_tokens([Segment(text, False)], replaced)
        tokens = self._encoder.encode([segments])[0]
        if isinstance(tokens, RowProblem):
            raise tokens
        ids: list[int] = tokens.input_ids.tolist()
        return ids
