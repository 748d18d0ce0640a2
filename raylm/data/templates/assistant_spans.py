"""Renders a conversation as training sequences, and finds the assistant spans that count toward the loss.

An assistant turn is trained exactly as the model generates it at inference. The prompt is the rendering of all earlier
messages with the generation prompt. The labels are the text that the model then has to produce, up to the token that
ends its turn: the text that the template appends when it renders the turn as the last message. So templates need no
`{% generation %}` tags.

If the next prompt starts with this prompt and turn, both turns share a sequence. Some templates rewrite earlier turns
(they drop thinking, or end the last turn with another token); then a new sequence starts.

Rendering each turn after its whole history takes quadratic time, so a long conversation is rendered in excerpts: a few
turns at a time, right after its opening prompt. Excerpts overlap by a turn, whose two prompts show where the skipped
text belongs. That's only right if skipped turns and later ones don't change each other. So excerpts must agree on the
turn that they share, and the last turn must come out as in its full rendering. If not, each turn gets its whole
history.
"""

import contextlib
import re
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from raylm.data.problems import RowProblem
from raylm.data.schema import Message, Tool
from raylm.data.templates.jinja import JinjaRenderer

_EXCERPT_TURNS = 4
"""Assistant turns that each excerpt adds."""
_FEW_TURNS = 12
"""Excerpts save no time up to this many assistant turns."""
_MAX_CONTEXT_TURNS = 8
"""Earlier assistant turns that an excerpt may include."""
_NEEDS_HISTORY = "can't be rendered in excerpts."
_MARK = "Vx5mark5xV"
_OTHER = "\ue000"
"""Content of an assistant turn that shares no prefix with real ones."""
_TAG = re.compile(r"<[^<>\s]+>")
_EMPTY_BLOCK = re.compile(r"<([^<>\s]+)>\s*</\1>\s*")
"""An empty thinking block. Some prompts end with it to ask for a completion without thinking."""
_REOPENED = re.compile(r"^\s*</([^<>\s]+)>\s*<\1>")
"""The end of an empty thinking block and the start of another one, at the beginning of an assistant turn."""
PROBE_TOOL: dict[str, Any] = {
    "type": "function",
    "function": {
        "name": "f",
        "description": "Vx1t5xV",
        "parameters": {"type": "object", "properties": {"x": {"type": "string"}}, "required": ["x"]},
    },
}
"""A dummy tool for probing a template's output."""


@dataclass(slots=True)
class AssistantSpans:
    """The text of a sequence, and its assistant turns.

    Attributes:
        spans: (start, end, index of the message) of each trained assistant turn. Positions are in characters.
    """

    text: str
    spans: list[tuple[int, int, int]] = field(default_factory=list)


@dataclass(slots=True)
class _Turn:
    """A rendered assistant turn.

    Attributes:
        position: Index of the message.
        text: What the model has to produce after the prompt.
        trailing: What the template adds after that.
    """

    position: int
    prompt: str
    text: str
    trailing: str


@dataclass(frozen=True, slots=True)
class TurnEnding:
    """How an assistant turn ends.

    Attributes:
        token: The control token that ends it.
        extra: Text that the turn has when it's rendered as the last message, but that the model doesn't write.
        appended: Text that the model writes, but that this rendering lacks.
    """

    token: str
    extra: str
    appended: str


class AssistantTurnRenderer:
    """Renders the sequences of a conversation, with any chat template.

    Args:
        control_tokens: The tokenizer's control tokens.
        eos_token: The tokenizer's EOS token, which ends a reply if the template doesn't.
    """

    def __init__(self, render: JinjaRenderer, control_tokens: Sequence[str], eos_token: str) -> None:
        self._render = render
        self._eos = eos_token
        self._control = re.compile("|".join(map(re.escape, control_tokens)) or r"(?!)")

    def render_sequences(
        self, messages: Sequence[Message], tools: Sequence[Tool] | None, options: Mapping[str, Any]
    ) -> list[AssistantSpans]:
        """Returns the sequences of a conversation.

        An opening assistant turn, such as a greeting, has no prompt, so it's only context for the later turns. So
        are the turns before the first trained one.
        """
        replies = [position for position, message in enumerate(messages) if message["role"] == "assistant" and position]
        while len(replies) > 1 and messages[replies[0]].get("train") is False:
            del replies[0]
        if len(replies) > _FEW_TURNS:
            with contextlib.suppress(RowProblem):
                return _join_turns(self._render_in_excerpts(messages, replies, tools, options), len(messages))
        return _join_turns(self._render_replies(messages, replies, tools, options), len(messages))

    def _render_in_excerpts(
        self, messages: Sequence[Message], replies: list[int], tools: Sequence[Tool] | None, options: Mapping[str, Any]
    ) -> Iterator[_Turn]:
        """Like `_render_replies`, but the template runs on a bounded number of messages for each turn.

        Raises:
            RowProblem: Excerpts can't be trusted with this conversation, so the turns so far may be wrong.
        """
        opening = messages[: replies[0]]

        def render_excerpt(positions: list[int], first_kept: int = len(opening)) -> list[_Turn]:
            """Returns these turns as if the messages from the opening to `first_kept` didn't exist."""
            shifted = [position - first_kept + len(opening) for position in positions]
            turns = list(self._render_replies([*opening, *messages[first_kept:]], shifted, tools, options))
            if len(turns) < len(positions):
                raise RowProblem(_NEEDS_HISTORY)
            return turns

        first, latest = render_excerpt(replies[:2])
        yield from (first, latest)
        for overlap in range(1, len(replies) - 1, _EXCERPT_TURNS):
            positions = replies[overlap : overlap + 1 + _EXCERPT_TURNS]
            repeated, *turns = render_excerpt(positions, _find_excerpt_start(messages, replies[:overlap]))
            short_history, history = _remove_common_suffix(repeated.prompt, latest.prompt)
            if repeated.text != latest.text or not all(turn.prompt.startswith(short_history) for turn in turns):
                raise RowProblem(_NEEDS_HISTORY)
            for position, turn in zip(positions[1:], turns, strict=True):
                latest = _Turn(position, history + turn.prompt[len(short_history) :], turn.text, turn.trailing)
                yield latest
        if [latest] != render_excerpt(replies[-1:]):
            raise RowProblem(_NEEDS_HISTORY)

    def _render_replies(
        self, messages: Sequence[Message], replies: list[int], tools: Sequence[Tool] | None, options: Mapping[str, Any]
    ) -> Iterator[_Turn]:
        """Yields the assistant turns at these positions. Runs the template two to five times for each, with all earlier
        messages."""
        for position in replies:
            try:
                prompt = self._render(messages[:position], tools, options, add_generation_prompt=True)
            except RowProblem:
                roles = [other["role"] for other in messages]
                if "user" in roles and position < roles.index("user"):
                    continue  # a system message alone is no prompt either: Qwen 3.5
                raise
            yield _Turn(position, prompt, *self._render_turn(messages[: position + 1], tools, options, prompt))

    @cached_property
    def plain_ending(self) -> TurnEnding:
        """How assistant turns without tool calls end."""
        user_turn: Message = {"role": "user", "content": "a"}
        messages: list[Message] = [user_turn, {"role": "assistant", "content": _MARK}]
        for tools in (None, [PROBE_TOOL]):  # some templates render only conversations with tools
            with contextlib.suppress(RowProblem):
                return self._find_ending(messages, user_turn, tools)
        return TurnEnding(self._eos, "", "")

    @cached_property
    def call_ending(self) -> TurnEnding:
        """How assistant turns with tool calls end. Same as `plain_ending` if the template doesn't support them."""
        call = {"type": "function", "id": "abcde1234", "function": {"name": "f", "arguments": {"x": _MARK}}}
        messages: list[Message] = [
            {"role": "user", "content": "a"},
            {"role": "assistant", "content": "", "tool_calls": [call]},
        ]
        result: Message = {"role": "tool", "content": "b", "name": "f", "tool_call_id": "abcde1234"}
        try:
            return self._find_ending(messages, result, [PROBE_TOOL])
        except RowProblem:
            return self.plain_ending

    @cached_property
    def turn_pattern(self) -> re.Pattern[str] | None:
        """A regex that finds assistant turns in text already rendered with this template.

        Group 1 is a turn without its end token; group 2 is the end token, with which the next match may begin. None
        if the template does not mark assistant turns.
        """
        user_turn: Message = {"role": "user", "content": _MARK}
        assistant_turn: Message = {"role": "assistant", "content": _MARK}
        try:
            prompt = self._render([user_turn], add_generation_prompt=True).rpartition(_MARK)[2]
            _, before, after, _ = self._render([user_turn, assistant_turn, user_turn]).split(_MARK)
        except (RowProblem, ValueError):
            return None
        header = before[: self._find_token_start(before, measure_common_prefix(prompt, before))]
        ends = list(self.end_tokens)
        if not any(end in after for end in ends):  # turns within a conversation end with another token
            ends += [token[0] for token in self._control.finditer(after)][:1]
        if not header.strip() or not ends:
            return None
        stop = "|".join(map(re.escape, ends))
        if self._control.search(header):
            stop += r"|\Z"
        return re.compile(f"{re.escape(header)}(.*?)(?=({stop}))", re.DOTALL)

    @cached_property
    def end_tokens(self) -> tuple[str, ...]:
        """The control tokens that end assistant turns, without and with tool calls."""
        return tuple(dict.fromkeys(end.token for end in (self.plain_ending, self.call_ending) if end.token))

    def _find_ending(self, messages: list[Message], next_message: Message, tools: Sequence[Tool] | None) -> TurnEnding:
        """Determines the end of assistant turns, by comparing the text after a turn at the end of a conversation and
        within one.

        Raises:
            RowProblem: The template drops the turn.
        """
        _, mark, at_end = self._render(messages, tools).rpartition(_MARK)
        if not mark:
            raise RowProblem("the chat template drops the assistant turn.")
        in_middle = self._render([*messages, next_message], tools).rpartition(_MARK)[2]
        for text in (at_end[: measure_common_prefix(at_end, in_middle)], at_end):
            tokens = list(self._control.finditer(text))
            if tokens:
                return TurnEnding(tokens[-1][0], at_end[tokens[-1].end() :], "")
        following = self._control.match(in_middle, len(at_end))
        if following and in_middle.startswith(at_end):
            return TurnEnding(following[0], "", following[0])
        return TurnEnding(self._eos, at_end[len(at_end.rstrip()) :], self._eos)

    def _render_turn(
        self, messages: Sequence[Message], tools: Sequence[Tool] | None, options: Mapping[str, Any], prompt: str
    ) -> tuple[str, str]:
        """Returns the text that the model has to produce after the prompt, and the text that the template adds after
        it."""
        rendered = self._render(messages, tools, options)
        if rendered.startswith(prompt):
            text = rendered[len(prompt) :]
        else:
            text = self._render_mismatched_turn(messages, tools, options, prompt, rendered)
        ending = self.call_ending if messages[-1].get("tool_calls") else self.plain_ending
        produced = text.removesuffix(ending.extra)
        if ending.appended:
            return produced + ending.appended, ""
        return produced, text[len(produced) :]

    def _render_mismatched_turn(
        self,
        messages: Sequence[Message],
        tools: Sequence[Tool] | None,
        options: Mapping[str, Any],
        prompt: str,
        rendered: str,
    ) -> str:
        """Returns the text of the last assistant turn if its rendering does not start with the prompt.

        Most such prompts open a thinking block, which is missing in the rendering of a turn without thinking: the
        model then has to close the block. Other templates render earlier messages differently if an assistant turn
        follows. Comments name the templates that need a branch.
        """
        *before, turn = messages
        history = self._render(before, tools, options)
        header = prompt[measure_common_prefix(prompt, history) :]
        other_turn: Message = {"role": "assistant", "content": _OTHER}
        limit = measure_common_prefix(rendered, self._render([*before, other_turn], tools, options))
        start, matched = self._find_header(header, rendered, history, limit)
        opened = header[matched:]
        text = rendered[start:]
        if not opened.strip():  # other earlier messages: Mistral Nemo, Hermes, gpt-oss
            return text
        if block := _EMPTY_BLOCK.search(header):  # with enable_thinking=false: Qwen 3, GLM 4.6, Nemotron 3
            full = header[block.start() : matched] + text
            if empty := _EMPTY_BLOCK.match(full):  # the text of the turn has the block too
                return full[empty.end() :]
            if full.startswith(f"<{block[1]}>"):
                if options:
                    raise RowProblem(
                        "has thinking, but its prompt asks for a completion without thinking.",
                        "Remove the thinking, or turn it on in data.chat_template_kwargs or the row's "
                        "chat_template_kwargs, as in {enable_thinking: true}.",
                    )
                return full  # by default: Hunyuan 3
        if not turn.get("reasoning"):
            # A turn with thinking shows how the template closes the block: Apriel, Command A, GLM 4.7, MiniMax M2
            thinking_turn: Message = {**turn, "reasoning": _MARK}
            closing = self._render([*before, thinking_turn], tools, options)[start:].removeprefix(opened)
            if closing.startswith(_MARK):
                return _REOPENED.sub("", closing.removeprefix(_MARK))
        for size in range(min(len(opened), len(text)), 0, -1):
            if opened.endswith(text[:size]) and (size == len(opened) or _TAG.search(text[:size])):
                return text[size:]  # prompt and turn close the block: DeepSeek V3.2
        if tag := re.fullmatch(r"\s*<(\w+)>\s*", opened):  # cannot contain thinking: DeepSeek R1, RWKV, Laguna XS.2
            return _close_tag(turn, tag[1], text)
        return text  # the prompt ends with other text: Gemma 4, Solar Open

    def _find_header(self, header: str, rendered: str, history: str, limit: int) -> tuple[int, int]:
        """Returns where the assistant turn starts in its rendering, and how much of the prompt's header precedes it
        there.

        Args:
            header: The generation prompt.
            history: Rendering of the conversation before the turn, without a header.
            limit: Position of the turn's own text.
        """
        if not header:  # Mistral Nemo
            return limit, 0
        first = self._control.search(header) or _TAG.search(header)
        anchor = header[: first.end()] if first else header
        # Both texts may continue with the same control token, so the common prefix can reach into the header.
        earliest = max(0, measure_common_prefix(rendered, history) - len(anchor))
        header_start = rendered.rfind(anchor, earliest, limit + len(anchor))
        if header_start < 0:  # DeepSeek V3.2, RWKV
            if not rendered.startswith(history):
                raise RowProblem("the chat template renders the assistant turn without its generation prompt.")
            header_start = len(history)
        # Only up to the limit, because the turn's own text may begin as the header continues.
        matched = measure_common_prefix(header, rendered[header_start : max(header_start, limit)])
        matched = self._find_token_start(header, matched)
        return header_start + matched, matched

    def _find_token_start(self, text: str, index: int) -> int:
        """Returns the position, or the start of the control token or tag that contains it."""
        tokens = (*self._control.finditer(text), *_TAG.finditer(text))
        return min((token.start() for token in tokens if token.start() < index < token.end()), default=index)


def measure_common_prefix(first: str, second: str) -> int:
    """Returns the length of the common prefix of two texts."""
    return bisect_left(range(len(first)), True, key=lambda index: not second.startswith(first[: index + 1]))


def _join_turns(turns: Iterable[_Turn], num_messages: int) -> list[AssistantSpans]:
    """Returns the sequences of a conversation's turns."""
    sequences: list[AssistantSpans] = []
    for turn in turns:
        if not sequences or not turn.prompt.startswith(sequences[-1].text):
            sequences.append(AssistantSpans(""))
        sequence = sequences[-1]
        sequence.text = turn.prompt + turn.text
        sequence.spans.append((len(turn.prompt), len(sequence.text), turn.position))
        if turn.position == num_messages - 1:
            sequence.text += turn.trailing
    return sequences


def _find_excerpt_start(messages: Sequence[Message], earlier_replies: list[int]) -> int:
    """Returns the reply before the latest question, since templates rewrite a tool loop once the next question comes.
    In a long loop, it's the latest reply."""
    recent = reversed(earlier_replies[-_MAX_CONTEXT_TURNS:])
    return next((reply for reply in recent if messages[reply + 1]["role"] == "user"), earlier_replies[-1])


def _remove_common_suffix(short: str, long: str) -> tuple[str, str]:
    size = measure_common_prefix(short[::-1], long[-len(short) :][::-1])
    return short[: len(short) - size], long[: len(long) - size]


def _close_tag(turn: Message, tag: str, text: str) -> str:
    """Returns the turn after a prompt that opens <tag>, for templates that drop the turn's text in this tag."""
    closing = f"</{tag}>"
    if reasoning := turn.get("reasoning"):
        return f"{reasoning.strip()}\n{closing}\n\n{text.lstrip().removeprefix(closing).lstrip()}"
    thinking, closes, final_answer = turn["content"].rpartition(closing)
    if not closes and text.lstrip().startswith(closing):  # the template has closed it: Laguna XS.2
        return f"\n{text.lstrip()}"
    if not closes:
        return f"\n{closing}\n\n{text}"
    space = final_answer[: len(final_answer) - len(final_answer.lstrip())]
    return thinking.removeprefix(f"<{tag}>").lstrip("\n") + closing + space + text.lstrip()
