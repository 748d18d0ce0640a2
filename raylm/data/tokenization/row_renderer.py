"""Renders parsed rows as text segments, each with a loss flag.

This is the step before encoding (row_tokenizer.py). It applies the chat template, the system prompt of `data.system`
and `data.loss_on`, and adds start and end tokens to plain text.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from raylm.config.data import DataConfig
from raylm.data.detection.resolve import SourceFile
from raylm.data.formats.images import ImageTokenExpander
from raylm.data.formats.parsed_row import ParsedRow
from raylm.data.formats.preference_pairs import RowConversations
from raylm.data.formats.preferences import build_exchange
from raylm.data.formats.reasoning import split_reasoning
from raylm.data.formats.segments import Rendering, Segment
from raylm.data.native_prompts import is_native_prompt
from raylm.data.problems import BARE_ROWS, DropReason, RowProblem, UnusedRow
from raylm.data.templates.chat import ChatTemplate
from raylm.data.templates.final_space import split_final_space
from raylm.data.templates.resolve import AUTO
from raylm.data.templates.special_tokens import ControlTokenEscaper, restore_tokens
from raylm.data.templates.written_tokens import WrittenTokens
from raylm.models.tokenizer import detect_added_bos, list_control_tokens

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_NO_END = "an end token, which the tokenizer lacks: set eos_token in tokenizer_config.json"
_NATIVE_SYSTEM = "data.system, which has no place in a format such as fill-in-the-middle"
_FOREIGN_MARKUP = "Another model's control tokens, such as <s> or [INST], are kept as text. Check data.template."


@dataclass(slots=True)
class RenderedRow:
    """A dataset row with one rendering for each of its conversations, such as the chosen and the rejected one."""

    conversations: RowConversations
    renderings: list[Rendering]

    @property
    def sequences(self) -> list[list[Segment]]:
        """The sequences of all renderings, in order."""
        return [sequence for rendering in self.renderings for sequence in rendering.sequences]


class RowRenderer:
    """Renders conversations and texts with a chat template."""

    def __init__(
        self,
        tokenizer: "PreTrainedTokenizerBase",
        config: DataConfig,
        files: Sequence[SourceFile],
        template: ChatTemplate | None,
        images: ImageTokenExpander,
    ) -> None:
        """Prepares to render the rows of these files.

        Args:
            files: The list that each method's `file` argument indexes.
            template: None if the model has none, so that only plain text can be used.
        """
        self._config = config
        self._files = files
        self._template = template
        self._is_fallback = template is not None and template.is_fallback
        # A document that happens to contain "Assistant:" wasn't rendered with the fallback.
        self._text_template = None if self._is_fallback else template
        self._images = images
        self._written = WrittenTokens(tokenizer)
        self._bos = detect_added_bos(tokenizer)
        self._eos = tokenizer.eos_token or ""
        if config.allow_special_tokens:
            self._escaper = ControlTokenEscaper(())
            self._bos_to_strip = self._bos
        else:
            self._escaper = ControlTokenEscaper(list_control_tokens(tokenizer))
            self._bos_to_strip = tokenizer.bos_token or ""

    def convert_text_pair(self, row: ParsedRow) -> ParsedRow:
        """Returns two text columns as a conversation, unless they have to stay bare. Other rows are unchanged."""
        texts = row.find_prompt_and_completion()
        if texts is None or self._split_rendered_prompt(row):
            return row
        prompt, completion = texts
        if is_native_prompt(prompt):
            return replace(row, kind="text2text", value=texts)
        if row.kind == "text2text":
            template = self._text_template
            if template is None or not (row.may_be_chat or template.wraps_text2text):
                return row
            if template.has_control_tokens(prompt + self._written.strip_ends(completion, template.get_end_tokens())):
                return row
            if not prompt.strip():
                raise UnusedRow(DropReason.EMPTY, "has no text in the column that holds its prompt.")
        conversation = {"messages": build_exchange(prompt, completion)}
        return replace(row, kind="conversation", value=conversation, has_text_prompt=True)

    def uses_fallback(self, row: RenderedRow) -> bool:
        """Returns whether a row was rendered with the fallback for models without a chat template."""
        return self._is_fallback and row.conversations.rows[0].kind in ("conversation", "image_text")

    def render(self, row: ParsedRow, file: int) -> Rendering:
        """Returns the training sequences for a conversation or text, with loss flags.

        There are several if the template rewrites earlier turns.

        Raises:
            RowProblem: The row can't be rendered.
        """
        if row.kind != "tokens" and not row.has_images:
            self._images.check_marks(row.value, row.ignored_columns)
        template = self._text_template
        end_tokens = template.get_end_tokens() if template else []
        if segments := self._split_rendered_prompt(row):
            return self._render_chat_text(segments, end_tokens)
        if row.kind in ("conversation", "image_text"):
            rendering = self.render_conversation(row.fields, file)
            if row.has_text_prompt and self._has_foreign_markup(row.fields["messages"]):
                return Rendering(rendering.sequences, rendering.dropped or _FOREIGN_MARKUP)
            return rendering
        if row.kind == "tokens":
            return Rendering([[]])
        if row.kind not in ("text", "text2text"):
            raise RowProblem(f"is a row of kind {row.kind}, which training cannot use yet.")
        if row.kind == "text" and template is not None:
            chat_segments = template.split_rendered(row.text)
            if chat_segments:
                return self._render_chat_text(chat_segments, end_tokens if row.add_eos else [])
        return self._render_plain_text(row, end_tokens)

    def render_conversation(self, conversation: Mapping[str, Any], file: int) -> Rendering:
        """Applies the chat template to a conversation, and sets the loss flags.

        Raises:
            RowProblem: The template is missing or fails, there's no assistant message, or an image can't be used.
        """
        template = self._template
        if template is None:
            raise RowProblem(
                "is a conversation, but the tokenizer has no chat template.", "Set data.template to a preset."
            )
        if not any(message["role"] == "assistant" for message in conversation["messages"]):
            raise RowProblem("has no assistant message to train on.")
        end_tokens = template.get_end_tokens()
        escaped, replaced = self._escaper.replace_tokens(self._strip_replies(conversation, end_tokens))
        rendering = template.render(escaped)
        sequences = rendering.sequences
        if replaced:
            sequences = [restore_tokens(sequence, replaced) for sequence in sequences]
        sequences = _set_loss_flags(sequences, conversation["messages"], self._config.loss_on)
        if any("images" in message for message in conversation["messages"]):
            sequences = self._images.insert(sequences, conversation["messages"], self._files[file].path)
        dropped = rendering.dropped
        if not dropped and not end_tokens:
            dropped = _NO_END
        return Rendering(sequences, dropped)

    def render_prompt(self, conversation: Mapping[str, Any], reply: str) -> str:
        """Returns a prompt and its reply without the thinking, which is no longer than their training sequence."""
        if self._template is None:
            return ""
        end_tokens = self._template.get_end_tokens()
        answer = split_reasoning(self._written.strip_ends(reply, end_tokens), self._template.reasoning_markers).answer
        return self._template.render_prompt(self._strip_replies(conversation, end_tokens)) + answer.strip()

    def _strip_replies(self, conversation: Mapping[str, Any], end_tokens: Sequence[str]) -> dict[str, Any]:
        messages = list(map(dict, conversation["messages"]))
        for message in messages:
            if message["role"] == "assistant":
                message["content"] = self._written.strip_ends(message["content"], end_tokens)
        return {**conversation, "messages": messages}

    def _has_foreign_markup(self, messages: Sequence[Mapping[str, Any]]) -> bool:
        prompts = [message["content"] for message in messages if message["role"] == "user"]
        return any(map(self._written.find_foreign_markup, prompts))

    def add_system_prompt(self, row: ParsedRow) -> ParsedRow:
        """Adds `data.system` to a conversation without a system prompt. Returns other rows unchanged."""
        system = self._config.system
        if (
            not system
            or row.kind not in ("conversation", "image_text")
            or row.fields["messages"][0]["role"] == "system"
        ):
            return row
        if self._split_rendered_prompt(row):
            return row
        messages = [{"role": "system", "content": system}, *row.fields["messages"]]
        return replace(row, value={**row.fields, "messages": messages})

    def _render_plain_text(self, row: ParsedRow, end_tokens: Sequence[str]) -> Rendering:
        """Renders a row of kind `text` or `text2text` without a chat template."""
        texts = ("", row.text) if row.kind == "text" else row.text_pair
        prompt, completion = (text.removeprefix(self._bos_to_strip) for text in texts)
        if row.add_eos:
            completion = self._written.strip_ends(completion, end_tokens)
        is_native = is_native_prompt(prompt or completion)
        end_token = self._eos if row.add_eos else ""
        if row.kind == "text":
            segments = self._render_documents(completion, end_token, is_native=is_native)
        else:
            segments = self._render_bare_pair(prompt, completion, end_token, is_native=is_native)
        dropped = ""
        if not self._eos:
            dropped = _NO_END
        elif self._written.find_foreign_markup(prompt + completion):
            dropped = _FOREIGN_MARKUP
        elif self._config.system and row.kind == "text2text":
            dropped = _NATIVE_SYSTEM if is_native else f"data.system, because {BARE_ROWS}"
        elif self._config.template != AUTO and row.kind == "text2text" and not (row.may_be_chat or is_native):
            dropped = f"data.template, because {BARE_ROWS}"
        return Rendering([segments], dropped)

    def _render_documents(self, text: str, end_token: str, *, is_native: bool) -> list[Segment]:
        fragments = self._written.split_documents(text)
        replaced: list[str] = []
        if not is_native:
            fragments[::2], replaced = self._escaper.replace_tokens(fragments[::2])
        segments = [Segment(self._bos, self._config.loss_on == "all"), Segment("".join(fragments) + end_token, True)]
        return restore_tokens(segments, replaced)

    def _render_bare_pair(self, prompt: str, completion: str, end_token: str, *, is_native: bool) -> list[Segment]:
        prompt, space = split_final_space(prompt)
        (escaped_prompt, escaped_completion), replaced = self._escaper.replace_tokens([prompt, completion])
        segments = [
            Segment(self._bos + (prompt if is_native else escaped_prompt), self._config.loss_on == "all"),
            Segment(space + escaped_completion + end_token, True, turn=0),
        ]
        return restore_tokens(segments, replaced)

    def _split_rendered_prompt(self, row: ParsedRow) -> list[Segment]:
        """Returns prompt and completion of a row whose prompt is a text that already has the chat template.

        Returns no segments for other rows. Messages never count as rendered, because the users of a server can write
        them.
        """
        template = self._text_template if row.kind == "text2text" else self._template
        texts = row.find_prompt_and_completion()
        if template is None or texts is None:
            return []
        prompt, completion = texts
        if not template.is_rendered_prompt(prompt):
            return []
        end_tokens = template.get_end_tokens()
        escaped, replaced = self._escaper.replace_tokens(self._written.strip_ends(completion, end_tokens))
        end_token = next(iter(end_tokens), "")
        prompt, space = split_final_space(prompt)
        return [Segment(prompt, False), *restore_tokens([Segment(space + escaped + end_token, True, turn=0)], replaced)]

    def _render_chat_text(self, segments: list[Segment], end_tokens: Sequence[str]) -> Rendering:
        """Renders a text that already has the chat template. Control tokens are recognized, the assistant turns carry
        loss, and the last one gets an end token if it has none."""
        sequence = list(segments)
        last = segments[-1]
        if last.turn >= 0 and end_tokens and not last.text.endswith(tuple(end_tokens)):
            sequence.append(replace(last, text=end_tokens[0]))
        if not segments[0].text.startswith(self._bos):
            sequence.insert(0, Segment(self._bos, False))
        messages = [{"role": "assistant"}] * (1 + max(segment.turn for segment in segments))
        return Rendering(_set_loss_flags([sequence], messages, self._config.loss_on))


def _set_loss_flags(
    sequences: list[list[Segment]], messages: Sequence[Mapping[str, Any]], loss_on: str
) -> list[list[Segment]]:
    """Applies `data.loss_on` and the key `train` of messages. Omits sequences that carry no loss afterwards."""
    if loss_on == "all":  # the last sequence contains the whole conversation
        return [[replace(segment, loss=True) for segment in sequences[-1]]]
    masked_turns = {position for position, message in enumerate(messages) if message.get("train") is False}
    if loss_on == "last_assistant":
        last = max(position for position, message in enumerate(messages) if message["role"] == "assistant")
        masked_turns |= set(range(len(messages))) - {last}
    if not masked_turns:
        return sequences
    flagged = [
        [replace(segment, loss=segment.loss and segment.turn not in masked_turns) for segment in sequence]
        for sequence in sequences
    ]
    return [sequence for sequence in flagged if any(segment.loss for segment in sequence)] or flagged[-1:]
