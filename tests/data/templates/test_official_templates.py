"""Loss masks with the official chat templates of current models, and the table of docs/data.md that describes them."""

import copy
import re
from datetime import date
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from jinja2 import TemplateError

from raylm.data.formats.reasoning import CompletionReader
from raylm.data.formats.segments import Segment
from raylm.data.problems import RowProblem
from raylm.data.schema import parse_conversation
from raylm.data.templates.resolve import load_chat_template
from raylm.exporting.save import encode_sample_chat
from raylm.models.tokenizer import list_control_tokens
from tests.data.support import bot, user
from tests.data.templates.support import (
    CALL,
    OFFICIAL_TEMPLATES,
    SHARED_TEMPLATES,
    TOOL,
    TRL_TEMPLATES,
    build_template_tokenizer,
)
from tests.support.tiny_model import AWKWARD_TEXT

FILES = list(OFFICIAL_TEMPLATES.values())
DOCS = Path(__file__).parents[3] / "docs" / "data.md"
NEED_CONTENT_PARTS = ("idefics3", "llava_next", "smolvlm")
UNSUPPORTED = "CohereForAI-c4ai-command-r-plus-tool_use"  # see docs/data.md

RESULT = {"role": "tool", "tool_call_id": "abcde1234", "name": "read_thermometer", "content": '{"celsius": 7}'}
CHATS: dict[str, dict[str, Any]] = {
    "system prompt": {
        "messages": [{"role": "system", "content": "Be brief."}, user("Which river?"), bot("The Danube.")]
    },
    "turns": {"messages": [user("Name a fruit."), bot("Apple."), user("Another one?"), bot("Pear.")]},
    "tool calls": {
        "messages": [user("How warm is it?"), bot("", tool_calls=[CALL]), RESULT, bot("Seven degrees.")],
        "tools": [TOOL],
    },
    "thinking": {
        "messages": [
            user("2 + 2?"),
            bot("Four", reasoning="Two pairs."),
            user("Double it."),
            bot("Eight", reasoning="Twice."),
        ]
    },
}


def _sequences(file: Path, chat: dict[str, Any]) -> list[list[Segment]] | None:
    """Returns None if the template does not support the conversation."""
    try:
        rendering = load_chat_template("auto", build_template_tokenizer(file), file.stem).render(
            parse_conversation(chat, {})
        )
    except RowProblem:
        return None
    return rendering.sequences


def _as_served(file: Path, messages: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Returns messages as vLLM passes them on: with content parts if the template reads only those."""
    if file.stem not in NEED_CONTENT_PARTS:
        return messages
    return [{**message, "content": [{"type": "text", "text": message["content"]}]} for message in messages]


def _can_express(file: Path, chat: dict[str, Any]) -> bool:
    """Returns whether the template supports all parts of the conversation, including a prompt for each turn."""
    messages = chat["messages"]
    for place, message in enumerate(messages):
        if message["role"] != "assistant":
            continue
        thinking = message.get("reasoning", "")
        last = {**message, "reasoning_content": thinking, "thinking": thinking} if thinking else message
        try:
            prompt = _prompt(file, chat, place)
            text = build_template_tokenizer(file).apply_chat_template(
                _as_served(file, [*messages[:place], last]), tools=chat.get("tools"), tokenize=False
            )
        except Exception:  # whatever a template stumbles over
            return False
        if prompt.rstrip().endswith("<think>"):  # the model thinks, even if the template never shows it
            text += thinking
        arguments = "Oslo" if message.get("tool_calls") else ""
        if not all(part in text for part in (message["content"], thinking, arguments)) or not prompt:
            return False
    return True


def _prompt(file: Path, chat: dict[str, Any], place: int) -> str:
    """Returns the prompt that vLLM renders for an assistant turn."""
    shown = [
        {**message, "reasoning_content": message["reasoning"]} if "reasoning" in message else message
        for message in chat["messages"][:place]
    ]
    text: str = build_template_tokenizer(file).apply_chat_template(
        _as_served(file, shown), tools=chat.get("tools"), tokenize=False, add_generation_prompt=True
    )
    return text


@pytest.mark.parametrize("kind", list(CHATS))
@pytest.mark.parametrize("file", FILES, ids=lambda file: file.stem)
def test_an_assistant_turn_is_trained_after_the_prompt_of_a_server(file: Path, kind: str) -> None:
    chat = CHATS[kind]
    sequences = _sequences(file, chat)
    assert (sequences is not None) == _can_express(file, chat)
    trained = []
    for sequence in sequences or []:
        before = ""
        for segment in sequence:
            if segment.loss:
                message = chat["messages"][segment.turn]
                assert before == _prompt(file, chat, segment.turn)
                arguments = "Oslo" if message.get("tool_calls") else ""
                assert all(
                    part in segment.text for part in (message["content"], message.get("reasoning", ""), arguments)
                )
                assert segment.text.endswith(list_control_tokens(build_template_tokenizer(file)))
                trained.append(segment.turn)
            before += segment.text
    assert sequences is None or trained == [
        place for place, message in enumerate(chat["messages"]) if message["role"] == "assistant"
    ]


@pytest.mark.parametrize("file", [file for file in FILES if file.stem != UNSUPPORTED], ids=lambda file: file.stem)
def test_a_conversation_can_open_with_the_assistant(file: Path) -> None:
    for system in ([], [{"role": "system", "content": "Be brief."}]):
        chat = {"messages": [*system, bot("Ahoy."), user("High tide?"), bot("At noon.")]}
        if file.stem.endswith("tool_use"):  # these render nothing without tools
            parameters = {"type": "object", "properties": {}}
            tool = {"name": "tides", "description": "Lists the tides.", "parameters": parameters}
            chat["tools"] = [{"type": "function", "function": tool}]
        try:
            prompt = _prompt(file, chat, -1)
        except TemplateError:  # the template itself refuses this order
            continue
        if "Ahoy." in prompt:
            sequences = _sequences(file, chat)
            assert sequences
            assert "".join(segment.text for segment in sequences[-1]).startswith(prompt)


WRITTEN_BY_HAND = {
    "HuggingFaceTB-SmolLM3-3B": "<think>\nTwo pairs.\n</think>\nFour",
    "Kimi-K2-Thinking": "<think>Two pairs.</think>Four",
    "MiniMax-M1": "<think>\nTwo pairs.\n</think>\nFour",
    "deepseek-ai-DeepSeek-R1-Distill-Llama-8B": "Two pairs.\n</think>\n\nFour",
    "deepseek-ai-DeepSeek-V3.1": "Two pairs.</think>Four",
    **dict.fromkeys(
        ("gemma4", "gemma4_v2", "gemma4_v3", "gemma4_v4", "google-gemma-4-31B-it"),
        "<|channel>thought\nTwo pairs.\n<channel|>Four",
    ),
    "llama-cpp-deepseek-r1": "Two pairs.\n</think>\n\nFour",
    "llama-cpp-rwkv-world": "Two pairs.</think>Four",
    "mistralai-Ministral-3-14B-Reasoning-2512": "[THINK]Two pairs.[/THINK]Four",
    "unsloth-Apriel-1.5": "Here are my reasoning steps:\nTwo pairs.\n[BEGIN FINAL RESPONSE]Four[END FINAL RESPONSE]",
}
"""Completions of models that think, but whose templates do not render the key `reasoning` of a message."""


@pytest.mark.parametrize("file", FILES, ids=lambda file: file.stem)
def test_thinking_is_split_from_the_answer(file: Path) -> None:
    """The completions are the labels of a training, and the engine's text has no control tokens."""
    tokenizer = build_template_tokenizer(file)
    template = load_chat_template("auto", tokenizer, file.stem)
    reader = CompletionReader(tokenizer, template.reasoning_markers)

    def read(prompt: str, completion: str) -> tuple[str | None, str]:
        prompt_ids, ids = tokenizer([prompt, completion], add_special_tokens=False)["input_ids"]
        parts = reader.read(prompt_ids, ids, tokenizer.decode(ids, skip_special_tokens=True))
        # Two end tokens that are ordinary text in this tokenizer, and the recipient of Functionary 3.2.
        return parts.reasoning or None, re.sub(r"<sep>|<end_of_sentence>|^all\n", "", parts.answer).strip()

    effort = "xhigh" if file.stem == "qwen3_8" else "high"
    options = {"chat_template_kwargs": {"enable_thinking": True, "thinking": True, "reasoning_effort": effort}}
    thoughtful = None
    for reasoning in ("", "Two pairs."):
        chat = {"messages": [user("2 + 2?"), bot("Four", reasoning=reasoning)], **options}
        if sequences := _sequences(file, chat):
            prompt, completion = (segment.text for segment in sequences[0][:2])
            assert read(prompt, completion) == (reasoning or None, "Four")
            thoughtful = completion if reasoning else None
    if file.stem in WRITTEN_BY_HAND:
        thoughtful = WRITTEN_BY_HAND[file.stem]
        assert read(prompt, thoughtful) == ("Two pairs.", "Four")
    assert thoughtful or not template.reasoning_markers
    if thoughtful:
        assert read(prompt, thoughtful.partition(" pairs")[0]) == ("Two", "")


def test_the_table_in_the_docs_is_of_these_templates() -> None:
    """Models that behave the same share a line. Those from RAYLM_SHARED are only checked if it's set."""
    table = DOCS.read_text().partition(f"| models | {' | '.join(CHATS)} |\n")[2].partition("\n\n")[0]
    documented: dict[str, list[str]] = {}
    for line in table.splitlines()[1:]:
        names, *cells = line.strip("| ").split(" | ")
        documented |= dict.fromkeys(names.split(", "), cells)
    for name, file in OFFICIAL_TEMPLATES.items():
        found = [_sequences(file, chat) for chat in CHATS.values()]
        cells = ["no" if one is None else "yes" if len(one) == 1 else "split" for one in found]
        assert documented.get(name) == cells, name
    if SHARED_TEMPLATES:
        assert documented.keys() == OFFICIAL_TEMPLATES.keys()


@pytest.mark.parametrize("name", TRL_TEMPLATES)
def test_the_sample_chat_is_a_whole_conversation(name: str) -> None:
    tokenizer = build_template_tokenizer(TRL_TEMPLATES[name])
    text = tokenizer.decode(encode_sample_chat(tokenizer))
    assert "What is the capital of France?" in text
    assert "The capital of France is Paris." in text
    assert "'type'" not in text


@pytest.mark.parametrize("file", FILES, ids=lambda file: file.stem)
def test_an_export_renders_the_system_prompt_as_training_did(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    day = date(2026, 12, 24)
    monkeypatch.setattr("transformers.utils.chat_template_utils.datetime", SimpleNamespace(now=lambda: day))
    template = load_chat_template("auto", build_template_tokenizer(file), file.stem, {"strftime_now": day.isoformat()})
    exported = copy.copy(build_template_tokenizer(file))
    exported.chat_template = template.export(AWKWARD_TEXT)
    assert load_chat_template("auto", exported, file.stem).get_end_tokens() == template.get_end_tokens()
    render = partial(exported.apply_chat_template, tokenize=False, add_generation_prompt=True)
    turns = CHATS["turns"]["messages"][:-1]
    default = [{"role": "system", "content": AWKWARD_TEXT}, *turns]
    own = [{"role": "system", "content": "Be brief."}, *turns]
    for tools in (None, [TOOL]):
        try:
            trained = template.render_prompt({"messages": default, "tools": tools})
        except RowProblem:
            continue  # training rejects such rows
        assert render(_as_served(file, turns), tools=tools) == trained
        assert render(_as_served(file, own), tools=tools) == template.render_prompt({"messages": own, "tools": tools})
