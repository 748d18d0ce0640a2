"""Detects a chat template's thinking markers by rendering an assistant turn with and without thinking.

Comments name the templates behind each special case.
"""

import contextlib
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from raylm.data.formats.reasoning import APRIEL_MARKERS, ReasoningMarkers
from raylm.data.problems import RowProblem
from raylm.data.schema import Message, Tool
from raylm.data.templates.assistant_spans import PROBE_TOOL, measure_common_prefix
from raylm.data.templates.jinja import JinjaRenderer

_USER_TEXT = "Vx0q5xV"
_THINKING = "Vx1r5xV"
_ANSWER = "Vx1c5xV"
_UNKNOWN_VALUE = "Vx1u5xV"
"""Value of a key that no template knows. It is rendered only if a template prints a list of parts as it is."""
_TAG = r"<[^<>\s]+>|\[/?[A-Z_ ]+\]"
_ENABLE_THINKING = {"enable_thinking": True, "thinking": True}
_CALL = {"type": "function", "id": "abcde1234", "function": {"name": "f", "arguments": {"x": "y"}}}
_PARTS = [{"type": "thinking", "thinking": _THINKING, "other": _UNKNOWN_VALUE}, {"type": "text", "text": _ANSWER}]
_THINKING_TURNS: tuple[dict[str, Any], ...] = (
    {"role": "assistant", "content": _ANSWER, "reasoning": _THINKING},
    {"role": "assistant", "content": _PARTS},  # Ministral
    {"role": "assistant", "content": "", "reasoning": _THINKING, "tool_calls": [_CALL]},  # Gemma 4, Kimi K2
)


def find_markers(
    render: JinjaRenderer, options: Mapping[str, Any], control_tokens: Sequence[str], end_token: str
) -> ReasoningMarkers | None:
    """Returns the markers of a template, or None if it shows no thinking.

    Args:
        options: Variables of the template. Thinking is also enabled for the search, because rows can enable it.
        control_tokens: The control tokens of the tokenizer.
        end_token: The control token that ends an assistant turn.
    """
    tags = re.compile("|".join([*map(re.escape, control_tokens), _TAG]))
    probes = [_Probe(render, variables, tags, end_token) for variables in (options, {**options, **_ENABLE_THINKING})]
    for turn in _THINKING_TURNS:
        for probe in probes:
            with contextlib.suppress(RowProblem):
                if markers := probe.read_turn(turn):
                    return markers
    for probe in probes:
        with contextlib.suppress(RowProblem):
            if markers := probe.read_prompt():
                return markers
    return None


@dataclass(frozen=True, slots=True)
class _Probe:
    """Renders assistant turns after one user turn. Its methods raise RowProblem if the template rejects them."""

    render: JinjaRenderer
    options: Mapping[str, Any]
    tags: re.Pattern[str]
    end_token: str

    def read_turn(self, turn: Mapping[str, Any]) -> ReasoningMarkers | None:
        """Returns the markers around the thinking of an assistant turn, or None if the template does not mark it."""
        tools = [PROBE_TOOL] if "tool_calls" in turn else None
        rendered = self._render_after_user_text([turn], tools)
        before, has_thinking, after_thinking = rendered.partition(_THINKING)
        between, has_answer, after = after_thinking.partition(_ANSWER)
        if not has_thinking or _UNKNOWN_VALUE in rendered or not between.strip() or not (has_answer or tools):
            return None
        prompt = self._render_after_user_text([], tools)
        before_plain = self._render_before_plain_answer(tools)
        header_end = self._measure_common_prefix([before, prompt, before_plain])
        if before[header_end:].strip():
            opening = before[header_end:].strip()
        elif before.strip() == before_plain.strip():  # only the prompt opens the thinking: Apriel
            opening = prompt[header_end:].strip()
        else:  # each turn has thinking, which may be empty: Qwen 3.5, Hunyuan 3
            opening = self._find_last_marker(before, between)
        first_tag = self.tags.search(between)
        closing = between[: first_tag.end()].strip() if first_tag else between.strip()
        if tools:
            return ReasoningMarkers(opening, closing) if first_tag else None
        if closing in opening:  # the same tag ends all parts: Kimi K3
            closing = between.strip()
        answer_start = before_plain[header_end:].strip()
        if closing in answer_start:
            answer_start = ""
        answer_end = ""
        if self.end_token:
            answer_end = after.partition(self.end_token)[0].strip()
        return ReasoningMarkers(
            opening, closing, separator=between.strip(), answer_start=answer_start, answer_end=answer_end
        )

    def read_prompt(self) -> ReasoningMarkers | None:
        """Returns the markers of a template that drops thinking, but opens a tag for it in the prompt (DeepSeek R1), or
        asks for them in its system prompt (Apriel 1.5)."""
        messages: list[Message] = [{"role": "user", "content": _USER_TEXT}]
        if APRIEL_MARKERS.closing in self.render(messages, None, self.options, add_generation_prompt=True):
            return APRIEL_MARKERS
        tag = re.search(r"<(\w[\w:|]*)>\s*\Z", self._render_after_user_text([], None))
        if tag is None:
            return None
        markers = ReasoningMarkers(f"<{tag[1]}>", f"</{tag[1]}>")
        before_plain = self._render_before_plain_answer(None)
        is_header = markers.opening in before_plain and markers.closing not in before_plain
        return None if is_header else markers

    def _render_after_user_text(self, turns: Sequence[Any], tools: Sequence[Tool] | None) -> str:
        """Returns the rendering after the text of the user turn. Without assistant turns, it is the end of the
        prompt."""
        messages: list[Any] = [{"role": "user", "content": _USER_TEXT}, *turns]
        return self.render(messages, tools, self.options, add_generation_prompt=not turns).rpartition(_USER_TEXT)[2]

    def _render_before_plain_answer(self, tools: Sequence[Tool] | None) -> str:
        return self._render_after_user_text([{"role": "assistant", "content": _ANSWER}], tools).partition(_ANSWER)[0]

    def _measure_common_prefix(self, texts: list[str]) -> int:
        """Returns the length of the common prefix of texts, without a tag that it contains only partly."""
        length = min(measure_common_prefix(texts[0], text) for text in texts[1:])
        starts = [tag.start() for text in texts for tag in self.tags.finditer(text) if tag.start() < length < tag.end()]
        return min(starts, default=length)

    def _find_last_marker(self, before: str, between: str) -> str:
        """Returns the shortest end of the text before the thinking that starts with a tag and occurs only there."""
        for tag in reversed(list(self.tags.finditer(before))):
            marker = before[tag.start() :].strip()
            if marker not in before[: tag.start()] + between:
                return marker
        return before.strip().rpartition("\n")[2]
