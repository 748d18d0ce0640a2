"""Removes the parts of a long row that truncation would drop, before they're rendered and tokenized.

What's left is still too long, so truncation (row_tokenizer.py) keeps the same tokens as it would from the whole row.
The cost: the row's full length is only an estimate.
"""

from bisect import bisect_left
from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import chain, pairwise
from typing import Any

from raylm.data.formats.parsed_row import ParsedRow
from raylm.data.formats.reasoning import split_reasoning
from raylm.data.formats.segments import Rendering, Segment, count_chars, slice_segments
from raylm.data.problems import RowProblem
from raylm.data.schema import Message
from raylm.data.tokenization.encoder import PIECE_CHARS, Encoder
from raylm.data.tokenization.row_renderer import RowRenderer

_FEW_MESSAGES = 64
_MAX_TOKEN_CHARS = 8
"""Few texts average more characters per token. It only decides what to try first."""
_MARGIN_TOKENS = 4
"""Tokens can merge where two texts meet."""


@dataclass(frozen=True, slots=True)
class RowShortener:
    """Renders as much of a row as `data.truncation` needs."""

    renderer: RowRenderer
    encoder: Encoder
    max_seq_len: int
    truncation: str

    def render(self, row: ParsedRow, file: int) -> tuple[ParsedRow, Rendering]:
        """Returns a row without the turns that can't be trained, and its rendering. See `RowRenderer.render`."""
        share = 1.0
        if row.kind == "conversation" and self._is_long_chat(row.fields["messages"]) and not row.has_images:
            keeps_end = self.truncation == "keep_end"
            messages = self._drop_first_turns(row.fields, file) if keeps_end else self._drop_last_turns(row.fields)
            share = min(1, len(str(messages)) / len(str(row.fields["messages"])))
            row = replace(row, value={**row.fields, "messages": messages})
        rendering = self.renderer.render(row, file)
        num_chars = sum(map(count_chars, rendering.sequences))
        if num_chars > PIECE_CHARS and not self._needs_all_text(row, rendering):
            rendering.sequences = list(map(self.clip, rendering.sequences))
            share *= sum(map(count_chars, rendering.sequences)) / num_chars
        rendering.share = share
        return row, rendering

    def clip(self, segments: list[Segment]) -> list[Segment]:
        """Empties the segments well past `max_seq_len`. Sequences with images stay whole."""
        size = max(PIECE_CHARS, _MAX_TOKEN_CHARS * self.max_seq_len)
        while 2 * size < count_chars(segments) and not any(segment.image for segment in segments):
            if len(self.encoder.encode_slice(segments, 0, size).input_ids) > self.max_seq_len:
                return list(slice_segments(segments, 0, 2 * size))
            size *= 2
        return segments

    def list_starts(self, conversation: Mapping[str, Any]) -> list[int]:
        """Returns the user messages at which `keep_end` may start: the last that's certainly too early, and all later
        ones. The conversation must end with an assistant turn."""
        *messages, reply = conversation["messages"]
        system = messages[:1] if messages[0]["role"] == "system" else []
        starts = [start for start in range(len(system) + 1, len(messages)) if messages[start]["role"] == "user"]

        def may_fit(start: int) -> bool:
            return not self._is_too_long(conversation, system + messages[start:], reply["content"])

        return starts[max(0, bisect_left(starts, True, key=may_fit) - 1) :]

    def _is_long_chat(self, messages: list[Message]) -> bool:
        """Returns whether a chat is so far past `max_seq_len` that searching for its cut beats tokenizing all of it."""
        return len(messages) > _FEW_MESSAGES and len(str(messages).encode()) > _MAX_TOKEN_CHARS * self.max_seq_len

    def _needs_all_text(self, row: ParsedRow, rendering: Rendering) -> bool:
        is_split = self.truncation == "split" and all(segment.turn < 0 for segment in rendering.sequences[0])
        return row.kind == "text" and (is_split or self.truncation == "keep_end")

    def _drop_last_turns(self, conversation: Mapping[str, Any]) -> list[Message]:
        """Returns the messages through an assistant turn whose prompt is too long, as are all later prompts."""
        messages: list[Any] = conversation["messages"]
        roles = [message["role"] for message in messages]
        last_user = max((position for position, role in enumerate(roles) if role == "user"), default=0)
        replies = [position for position, role in enumerate(roles) if role == "assistant" and position]
        # A prompt within a tool loop can be longer than later ones, because templates drop old thinking.
        ends = [end for end in replies if roles[end - 1] == "user" or end > last_user]
        index = bisect_left(ends, True, key=lambda end: self._is_too_long(conversation, messages[:end]))
        if index == len(ends):
            return messages
        end = ends[index]
        is_trained = any(messages[later].get("train") is not False for later in replies if later >= end)
        return [*messages[:end], {**messages[end], "train": is_trained}]

    def _drop_first_turns(self, conversation: Mapping[str, Any], file: int) -> list[Message]:
        """Returns the system prompt and last turns, if they share one sequence with all earlier turns.

        Otherwise the template rewrites earlier turns, and `keep_end` trains each of them after its own history.
        """
        messages: list[Any] = conversation["messages"]
        end = max((position for position, message in enumerate(messages) if message["role"] == "assistant"), default=0)
        if not end or messages[end].get("train") is False:
            return messages
        starts = self.list_starts({**conversation, "messages": messages[: end + 1]})
        system = messages[:1] if messages[0]["role"] == "system" else []
        if not starts or not self._is_too_long(
            conversation, system + messages[starts[0] : end], messages[end]["content"]
        ):
            return messages
        users = [position for position in range(end) if messages[position]["role"] == "user"]
        exchanges = (messages[start:stop] for start, stop in pairwise(users))
        one_of_each = {frozenset(map(_describe_shape, exchange)): exchange for exchange in exchanges}
        middle = 2 * list(chain(*one_of_each.values()))  # twice, so that each kind also follows every other
        sample = [*messages[: users[0]], *middle, *messages[users[-1] :]]
        if len(self.renderer.render_conversation({**conversation, "messages": sample}, file).sequences) > 1:
            return messages
        return system + messages[starts[0] :]

    def _is_too_long(self, conversation: Mapping[str, Any], prompt: list[Message], reply: str = "") -> bool:
        """Returns whether these messages and a reply certainly exceed `max_seq_len`. Runs the template only once."""
        try:
            text = self.renderer.render_prompt({**conversation, "messages": prompt}, reply)
            tokens = self.encoder.encode_slice(self.clip([Segment(text, False)]), 0, len(text))
        except RowProblem:
            return False
        return len(tokens.input_ids) > self.max_seq_len + _MARGIN_TOKENS


def _describe_shape(message: Mapping[str, Any]) -> tuple[object, ...]:
    """Returns what can decide whether a template rewrites a message once others follow."""
    text = message["content"]
    has_thinking = split_reasoning(text).reasoning is not None
    return message["role"], *message, message.get("train"), has_thinking, bool(text), text == text.strip()
