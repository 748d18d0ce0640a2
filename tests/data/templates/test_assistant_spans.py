"""Long conversations are rendered in excerpts, with the same result as if each turn had its whole history."""

import copy
from typing import Any

import pytest

from raylm.data.templates.assistant_spans import measure_common_prefix
from raylm.data.templates.chat import ChatTemplate
from raylm.data.templates.jinja import JinjaRenderer
from tests.data.support import bot, result, user
from tests.data.templates.support import CALL, TRL_TEMPLATES

END = "<|im_end|>"


def _build_template(*, start: str = "", header: str = "", prompt: str = "") -> str:
    """Returns ChatML with more Jinja: at the start, after each message's role, and in the generation prompt."""
    return (
        f"{start}{{% for m in messages %}}<|im_start|>{{{{ m.role }}}}:{header}{{{{ m.content }}}}{END}{{% endfor %}}"
        f"{{% if add_generation_prompt %}}<|im_start|>assistant:{prompt}{{% endif %}}"
    )


TEMPLATES = {
    "qwen2_5": TRL_TEMPLATES["qwen2_5"].read_text(),
    "qwen3": TRL_TEMPLATES["qwen3"].read_text(),
    "numbers its turns": _build_template(header="{{ loop.index }}", prompt="{{ messages | length + 1 }}"),
    "hides old questions": _build_template(header="{{ '(old)' if m.role == 'user' and loop.revindex > 20 }}"),
    "rejects skipped turns": _build_template(
        start="{{ raise_exception('gap') if 'Answer 9' in messages | string and 'Answer 0' not in messages | string }}"
    ),
    # The text is the same either way, but between /off and /on, the prompt has what the model would otherwise write.
    "remembers a switch": _build_template(
        start="{% set switches = messages | map(attribute='content') | select('in', ['/on', '/off']) | list %}",
        header="{{ 'Well, ' if m.role == 'assistant' }}",
        prompt="{{ 'Well, ' if switches[-1:] == ['/off'] }}",
    ),
}


def _make_chat(num_turns: int) -> list[dict[str, Any]]:
    questions = {2: "/off", 12: "/on"}
    exchanges = [(user(questions.get(turn, f"Question {turn}")), bot(f"Answer {turn}")) for turn in range(num_turns)]
    return [message for exchange in exchanges for message in exchange]


def _make_tool_loop(num_turns: int) -> list[dict[str, Any]]:
    steps = [(bot(f"<think>\nStep {turn}\n</think>\n\n", tool_calls=[CALL]), result("7")) for turn in range(num_turns)]
    return [user("How warm is it?"), *(message for step in steps for message in step)]


CHATS = {
    "turns": _make_chat(16),
    "tool loop": _make_tool_loop(15),
    "tool loop and question": [*_make_tool_loop(13), *_make_chat(1)],
    "short tool loops": [*_make_tool_loop(2), bot("Warm")] * 5,
}


def _render_like_a_server(tokenizer: Any, messages: list[dict[str, Any]]) -> list[list[tuple[str, str]]]:
    """Returns each sequence's prompts and replies."""
    sequences: list[list[tuple[str, str]]] = []
    for position, message in enumerate(messages):
        if message["role"] == "assistant":
            prompt = tokenizer.apply_chat_template(messages[:position], tokenize=False, add_generation_prompt=True)
            text = tokenizer.apply_chat_template(messages[: position + 1], tokenize=False)
            if not sequences or not prompt.startswith("".join(sequences[-1][-1])):
                sequences.append([])
            sequences[-1].append((prompt, text.removeprefix(prompt).rstrip()))
    return sequences


@pytest.mark.parametrize("chat", CHATS)
@pytest.mark.parametrize("name", TEMPLATES)
def test_each_turn_of_a_long_chat_follows_the_prompt_of_a_server(tokenizer: Any, name: str, chat: str) -> None:
    tokenizer = copy.deepcopy(tokenizer)
    tokenizer.chat_template = TEMPLATES[name]
    messages = CHATS[chat]
    sequences = ChatTemplate(tokenizer, name)._turn_renderer.render_sequences(messages, None, {})
    turns = [[(each.text[:start], each.text[start:end]) for start, end, _ in each.spans] for each in sequences]
    assert turns == _render_like_a_server(tokenizer, messages)
    positions = [position for each in sequences for _, _, position in each.spans]
    assert positions == [position for position, message in enumerate(messages) if message["role"] == "assistant"]


@pytest.mark.parametrize(
    ("name", "make_messages"), [("qwen2_5", _make_chat), ("qwen3", _make_chat), ("qwen3", _make_tool_loop)]
)
def test_the_rendered_messages_grow_linearly(
    tokenizer: Any, name: str, make_messages: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes = []
    render = JinjaRenderer.__call__

    def count(self: JinjaRenderer, messages: Any, *args: Any, **options: Any) -> str:
        sizes.append(len(messages))
        return render(self, messages, *args, **options)

    monkeypatch.setattr(JinjaRenderer, "__call__", count)
    renderer = ChatTemplate(tokenizer, name, TEMPLATES[name])._turn_renderer
    sequences = renderer.render_sequences(make_messages(100), None, {})
    assert sum(len(sequence.spans) for sequence in sequences) == 100
    assert sum(sizes) < 25 * 100  # with each turn's whole history, it would be 200 * 100


@pytest.mark.parametrize(
    ("first", "second", "length"), [("", "a", 0), ("a", "b", 0), ("ab", "abc", 2), ("abc", "ab", 2), ("abc", "axc", 1)]
)
def test_the_common_prefix(first: str, second: str, length: int) -> None:
    assert measure_common_prefix(first, second) == length
