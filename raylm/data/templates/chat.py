"""Applies a chat template to conversations, producing training sequences and prompts."""

import json
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, lru_cache
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

from raylm.data.formats.reasoning import ReasoningMarkers, split_reasoning
from raylm.data.formats.segments import Rendering, Segment
from raylm.data.problems import DROPPED_THINKING, DROPPED_TOOLS, DropReason, RowProblem, TemplateRejection, UnusedRow
from raylm.data.schema import Message
from raylm.data.templates.assistant_spans import PROBE_TOOL, AssistantSpans, AssistantTurnRenderer
from raylm.data.templates.final_space import trim_generation_prompt
from raylm.data.templates.jinja import UNSUPPORTED, JinjaRenderer, list_variables
from raylm.data.templates.reasoning_probe import find_markers
from raylm.models.template_defaults import (
    add_default_variable,
    remove_default_system,
    set_default_system,
    wraps_text2text,
)
from raylm.models.tokenizer import list_control_tokens

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_MARK = re.compile(r"Vx\d+([cra])5xV")
_NAMES = {
    "system": "the system prompt",
    "user": "the text of a message",
    "assistant": "an assistant turn's text",
    "tool": "a tool result",
    "r": "an assistant turn's thinking",
    "a": "a tool call",
}


_Outline = tuple[tuple[str, bool, bool, int], ...]
"""For each message: its role, whether it has text, whether it has thinking, and its number of tool calls."""


class ChatTemplate:
    """A chat template and the tokenizer that defines its control tokens."""

    def __init__(
        self,
        tokenizer: "PreTrainedTokenizerBase",
        name: str,
        jinja: str | None = None,
        options: Mapping[str, Any] = MappingProxyType({}),
        suggest: Callable[[str], str] = lambda marked: UNSUPPORTED,
        *,
        is_fallback: bool = False,
    ) -> None:
        """Prepares a template for a tokenizer.

        Args:
            tokenizer: A fast tokenizer.
            name: Name of the template, for messages.
            jinja: Source of the template; None for the tokenizer's own.
            options: Variables of the template, such as `enable_thinking`.
            suggest: Returns the remedy for a conversation that the template does not support. Its argument is the
                result of `_mark`.
            is_fallback: Whether raylm chose it because the model has none. It then applies only to conversations.
        """
        self.name = name
        self.is_fallback = is_fallback
        self.wraps_text2text = wraps_text2text(jinja or str(tokenizer.chat_template))
        self._source = jinja
        self._options = dict(options)
        self._tokenizer = tokenizer
        self._render = JinjaRenderer(
            lambda tools: trim_generation_prompt(tokenizer.get_chat_template(jinja, tools)),
            tokenizer.special_tokens_map,
            name,
        )
        self._turn_renderer = AssistantTurnRenderer(
            self._render, list_control_tokens(tokenizer), tokenizer.eos_token or ""
        )
        # Limited, because rows can have variables of their own, such as a date.
        self._cached_mark = lru_cache(maxsize=512)(self._mark)
        self._cached_find_dropped = lru_cache(maxsize=512)(self._find_dropped)
        self._suggest_remedy = lru_cache(maxsize=512)(suggest)

    def render(self, conversation: Mapping[str, Any]) -> Rendering:
        """Returns the sequences that train the assistant turns of a conversation.

        Raises:
            RowProblem: The template rejects the conversation, or drops a message, thinking or a tool call.
        """
        messages = conversation["messages"]
        tools = conversation.get("tools")
        row_options = conversation.get("chat_template_kwargs", {})
        options = self._options | row_options
        marked = self._cached_mark(_outline(messages), bool(tools), json.dumps(row_options) if row_options else "{}")
        dropped_part, drops_tools = self._cached_find_dropped(marked)
        if dropped_part:
            raise RowProblem(f"{self.name} drops {dropped_part}.", self._suggest_remedy(marked))
        try:
            sequences = self._turn_renderer.render_sequences(messages, tools, options)
        except TemplateRejection as rejection:
            raise TemplateRejection(rejection.problem, self._suggest_remedy(marked)) from None
        if not sequences:
            raise UnusedRow(DropReason.NO_LOSS, "has no assistant turn that follows a prompt.")
        dropped = DROPPED_TOOLS if drops_tools else ""
        if unknown := row_options.keys() - self.variables:
            dropped = f"the variable {min(unknown)}"
        if not _shows_thinking(messages, sequences, self.reasoning_markers):
            dropped = DROPPED_THINKING
        if dropped:
            dropped += ", which the chat template drops"
        return Rendering([_split_into_segments(sequence) for sequence in sequences], dropped)

    @cached_property
    def variables(self) -> frozenset[str]:
        """Variables that users can set, such as `enable_thinking`. Presets have none."""
        self.get_end_tokens()  # raises ModelError if the template is not valid Jinja
        if self._source:
            return frozenset()
        sources = [self._tokenizer.get_chat_template(tools=tools) for tools in (None, [""])]
        return frozenset().union(*map(list_variables, sources)).difference(self._tokenizer.special_tokens_map)

    @cached_property
    def reasoning_markers(self) -> tuple[ReasoningMarkers, ...]:
        """The template's thinking markers, for `split_reasoning`. Empty if it doesn't render thinking."""
        end_token = self._turn_renderer.plain_ending.token
        markers = find_markers(self._render, self._options, list_control_tokens(self._tokenizer), end_token)
        return (markers,) if markers else ()

    def split_rendered(self, text: str) -> list[Segment]:
        """Splits text already rendered with this template into segments. Any other text yields no segments.

        The `turn` of a segment counts the assistant turns.
        """
        spans: list[tuple[int, int, int]] = []
        pattern = self._turn_renderer.turn_pattern
        if pattern is None:
            return []
        for match in pattern.finditer(text):
            start = match.start(1)
            if spans and match.start() < spans[-1][1]:  # the same turn continues after its thinking
                start = spans.pop()[0]
            spans.append((start, match.end(2), len(spans)))
        if not spans:
            return []
        return _split_into_segments(AssistantSpans(text, spans))

    def is_rendered_prompt(self, text: str) -> bool:
        """Returns whether a text has this template's user-turn markup and ends with its generation prompt."""
        return any(start in text and text.rstrip().endswith(end) for start, end in self._prompt_markups)

    def has_control_tokens(self, text: str) -> bool:
        """Returns whether a text contains a control token that this template writes around turns."""
        return any(token in text for token in self._turn_tokens)

    @cached_property
    def _turn_tokens(self) -> list[str]:
        markup = "".join(self.get_end_tokens())
        with suppress(RowProblem):
            markup += self._render([{"role": "user", "content": "Hi"}], None, self._options)
        return [token for token in list_control_tokens(self._tokenizer) if token in markup]

    @cached_property
    def _prompt_markups(self) -> set[tuple[str, str]]:
        """The last characters before a user turn and the text after it, with and without thinking. An exported system
        prompt is left out, because some templates put it right before the user's text."""
        source = remove_default_system(self._tokenizer.get_chat_template(self._source))
        render = JinjaRenderer(lambda tools: source, self._tokenizer.special_tokens_map, self.name)
        messages: list[Message] = [{"role": "user", "content": "Qq"}]
        markups = set()
        for options in ({}, {"enable_thinking": False}, {"enable_thinking": True}):
            with suppress(RowProblem):
                prompt = render(messages, None, self._options | options, add_generation_prompt=True)
                before, _, after = prompt.rpartition("Qq")
                if before.strip() and after.strip():
                    markups.add((before.rstrip()[-6:], after.strip()))
        return markups

    def _mark(self, outline: _Outline, has_tools: bool, row_options: str) -> str:
        """Returns the messages, tools and options of a marked conversation (`_mark_texts`). The result and
        `row_options` are JSON."""
        tools = [PROBE_TOOL] if has_tools else []
        return json.dumps([_mark_texts(outline), tools, self._options | json.loads(row_options)])

    def _find_dropped(self, marked: str) -> tuple[str, bool]:
        """Returns the part of a marked conversation for which rows are rejected, or "", and whether its tools are
        dropped."""
        messages, tools, options = json.loads(marked)
        try:
            part = _find_dropped(messages, self._turn_renderer.render_sequences(messages, tools, options))
            return part, bool(tools) and PROBE_TOOL["function"]["description"] not in self._render(
                messages, tools, options
            )
        except RowProblem:  # the template may support the real conversation, or its error is more specific
            return "", False

    def render_prompt(self, conversation: Mapping[str, Any]) -> str:
        """Returns the prompt for the next assistant turn.

        Raises:
            RowProblem: The template rejects the conversation or fails while rendering it.
        """
        options = self._options | conversation.get("chat_template_kwargs", {})
        return self._render(conversation["messages"], conversation.get("tools"), options, add_generation_prompt=True)

    def get_end_tokens(self) -> list[str]:
        """Returns the control tokens that end assistant turns."""
        return list(self._turn_renderer.end_tokens)

    def to_jinja(self, system: str | None = None) -> str:
        """Returns the template for servers, with `system` and the options as defaults, except the date."""
        return self._add_defaults(self._source or str(self._tokenizer.get_chat_template()), system)

    def export(self, system: str | None) -> str | dict[str, str]:
        """Returns an export's `chat_template`: like `to_jinja`, plus any named variants."""
        sources = self._source or self._tokenizer.chat_template
        if isinstance(sources, dict):
            return {name: self._add_defaults(source, system) for name, source in sources.items()}
        return self._add_defaults(sources, system)

    def _add_defaults(self, source: str, system: str | None) -> str:
        source = trim_generation_prompt(source)
        if system and not self._rejects_system_role(source):
            source = set_default_system(source, system, as_parts=self._render.needs_content_parts(source))
        for name, value in self._options.items():
            if name != "strftime_now":
                source = add_default_variable(source, name, value)
        return source

    def _rejects_system_role(self, source: str) -> bool:
        """Returns whether a system message breaks a chat that works without it. Runs on plain text never notice."""
        render = JinjaRenderer(lambda tools: source, self._tokenizer.special_tokens_map, self.name)

        def accepts(*roles: str) -> bool:
            try:
                render([{"role": role, "content": "Hi"} for role in roles], None, self._options)
            except RowProblem:
                return False
            return True

        return accepts("user") and not accepts("system", "user")


def _split_into_segments(sequence: AssistantSpans) -> list[Segment]:
    segments = []
    offset = 0
    for start, end, turn in sequence.spans:
        segments += [Segment(sequence.text[offset:start], False), Segment(sequence.text[start:end], True, turn=turn)]
        offset = end
    return [segment for segment in (*segments, Segment(sequence.text[offset:], False)) if segment.text]


def _shows_thinking(
    messages: Sequence[Mapping[str, Any]], sequences: Sequence[AssistantSpans], markers: Sequence[ReasoningMarkers]
) -> bool:
    """Whether each assistant turn is trained with the thinking in its text."""
    for sequence in sequences:
        for start, end, turn in sequence.spans:
            thinking = split_reasoning(messages[turn]["content"], markers).reasoning
            if thinking and thinking not in sequence.text[start:end]:
                return False
    return True


def _outline(messages: Sequence[Message]) -> _Outline:
    outline = []
    for message in messages:
        num_calls = len(message.get("tool_calls") or ())
        outline.append((message["role"], bool(message["content"].strip()), bool(message.get("reasoning")), num_calls))
    return tuple(outline)


def _mark_texts(outline: _Outline) -> list[Message]:
    """Returns a conversation with a mark in place of each content, thinking and argument.

    Rendering it shows what a template drops. That depends on the roles and rarely on the content.
    """
    marked: list[Message] = []
    total_calls = 0
    for position, (role, has_text, has_thinking, num_calls) in enumerate(outline):
        marked_message: Message = {"role": role, "content": f"Vx{position}c5xV" if has_text else ""}
        if has_thinking:
            marked_message["reasoning"] = f"Vx{position}r5xV"
        for _ in range(num_calls):  # gpt-oss renders only a turn's first call
            function = {"name": "f", "arguments": {"x": f"Vx{total_calls}a5xV"}}
            call = {"type": "function", "id": f"call{total_calls:05}", "function": function}
            marked_message.setdefault("tool_calls", []).append(call)
            total_calls += 1
        if role == "tool":
            marked_message |= {"name": "f", "tool_call_id": f"call{max(total_calls - 1, 0):05}"}
        marked.append(marked_message)
    return marked


def _find_dropped(marked: Sequence[Message], sequences: Sequence[AssistantSpans]) -> str:
    """Describes the first part of a marked conversation that the template drops. Empty if nothing is dropped.

    An assistant turn must be in its own span, other messages in the last sequence. Messages after the last assistant
    turn are ignored.
    """
    trained = {message: sequence.text[start:end] for sequence in sequences for start, end, message in sequence.spans}
    last_text = sequences[-1].text if sequences else ""
    for position, message in enumerate(marked[: max(trained, default=-1) + 1]):
        text = trained.get(position, last_text)
        for mark in _MARK.finditer(str(message)):
            if mark[0] not in text:
                is_content = mark[1] == "c"
                return _NAMES[message["role"]] if is_content else _NAMES[mark[1]]
    return ""
