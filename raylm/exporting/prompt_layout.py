"""Reduces a chat template to the fixed texts between messages, for programs that can't run Jinja.

The texts are cut from the template's own rendering of a marked chat, and must then reproduce its rendering of other
chats. So no model is known by name, and a template that does more than join messages is recognized.
"""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import cycle

from raylm.data.problems import RowProblem

RenderPrompt = Callable[[list[dict[str, str]]], str]
"""Returns the prompt for some messages, or raises RowProblem."""

_MARK = "Vx0m5xV"
_SYSTEM = 'Be "brief".\n\nUse <b>é</b> & {braces}.'
_TURNS = ("Who's there?", 'A "friend" & <co>.', "Two\n\nlines, 世界", "1. Yes\n2. No", "Why?", "C:\\new", "Thanks")


@dataclass(frozen=True, slots=True)
class PromptLayout:
    """The texts around the messages of a chat whose turns alternate, starting with the user's."""

    opening: str
    """Precedes the first question if the chat has no system message. It includes any default system prompt."""
    before_system: str
    after_system: str
    """These two replace `opening` if there is a system message."""
    before_answer: str
    """Separates a question from its answer, in earlier turns."""
    before_question: str
    """Separates an answer from the next question."""
    ending: str
    """Follows the last question."""

    @property
    def default_system(self) -> str:
        """The system prompt in `opening`, as the template renders it. Empty if there is none."""
        pattern = f"{re.escape(self.before_system)}(.*){re.escape(self.after_system)}"
        match = re.fullmatch(pattern, self.opening, re.DOTALL)
        return match[1] if match else ""

    def render(self, system: str, turns: Sequence[str]) -> str:
        """Returns the prompt for a chat that ends with a question."""
        prompt = f"{self.before_system}{system}{self.after_system}" if system else self.opening
        for turn, separator in zip(turns[:-1], cycle([self.before_answer, self.before_question])):
            prompt += turn + separator
        return prompt + turns[-1] + self.ending


def derive_layout(render: RenderPrompt) -> PromptLayout | None:
    """Returns a chat template's layout, or None if fixed texts can't reproduce its prompts."""
    texts = _render_chat(render, "", [_MARK] * 3).split(_MARK)
    if len(texts) != 4:
        return None
    opening, before_answer, before_question, ending = texts
    # If the template has no place for a system message, it starts the first question.
    layout = PromptLayout(opening, opening, "\n\n", before_answer, before_question, ending)
    systems = [""]
    around_system = _render_chat(render, _MARK, [_MARK]).split(_MARK)
    if len(around_system) > 2:
        layout = replace(layout, before_system=around_system[0], after_system=around_system[1])
        systems.append(_SYSTEM)

    chats = [(system, _TURNS[:length]) for system in systems for length in range(1, len(_TURNS) + 1, 2)]
    is_faithful = all(layout.render(*chat) == _render_chat(render, *chat) for chat in chats)
    return layout if is_faithful else None


def _render_chat(render: RenderPrompt, system: str, turns: Sequence[str]) -> str:
    """Returns the template's prompt, or an empty string if it rejects the chat."""
    messages = [{"role": "system", "content": system}] if system else []
    messages += [{"role": role, "content": turn} for turn, role in zip(turns, cycle(["user", "assistant"]))]
    try:
        return render(messages)
    except RowProblem:
        return ""
