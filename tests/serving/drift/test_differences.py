"""Requests are compared with the profile of real rows. Each difference has a near miss."""

import json
from functools import cache
from typing import Any

import pytest

from raylm.data.templates.chat import ChatTemplate
from raylm.data.templates.traits import find_defaults
from raylm.models.export.input_profile import InputProfile
from raylm.serving.drift.differences import RequestComparer
from tests.data.support import bot, chat, user
from tests.serving.drift.support import (
    DEFAULT_SYSTEM,
    SYSTEM,
    TEMPLATE,
    TOOLS,
    build_thinking_tokenizer,
    profile_rows,
)

ROW = chat("hello", "yes")
VARIABLES = {"enable_thinking": False, "persona": 'Zoë "Z"'}
TRAININGS: dict[str, tuple[list[dict[str, Any]], dict[str, Any]]] = {
    "plain": ([ROW], {}),
    "system": ([ROW], {"system": SYSTEM}),
    "empty": ([{"messages": [{"role": "system", "content": ""}, *ROW["messages"]]}], {}),
    "varied": ([{**ROW, "system": SYSTEM, "tools": TOOLS}, ROW], {}),
    "tools": ([{**ROW, "tools": [tool["function"] for tool in TOOLS]}], {}),
    "thinking": ([{"messages": [user("hello"), bot("yes", reasoning="hm")]}], {}),
    "no thinking": ([ROW], {"chat_template_kwargs": {"enable_thinking": False}}),
    "variables": ([ROW], {"chat_template_kwargs": VARIABLES}),
}
"""Name -> rows, and settings of `data`."""
REORDERED_TOOLS = json.loads(json.dumps(TOOLS[::-1], sort_keys=True))
FORCED_TOOL = {"function": {"name": "stop", "strict": True, "parameters": {"type": "object", "properties": {}}}}


@cache
def train(name: str) -> InputProfile:
    rows, options = TRAININGS[name]
    profile = profile_rows(rows, **options)
    assert profile is not None
    return profile


def ask(system: Any = None, role: str = "system", **options: Any) -> dict[str, Any]:
    first = [] if system is None else [{"role": role, "content": system}]
    return {"messages": [*first, user("hello")], **options}


def list_reasons(training: str, body: dict[str, Any], template: str = TEMPLATE, **server_variables: Any) -> list[str]:
    comparer = RequestComparer(find_defaults(template), server_variables)
    return [difference.reason for difference in comparer.compare(train(training), body, 1)]


@pytest.mark.parametrize(
    ("training", "body", "reasons"),
    [
        ("system", ask(SYSTEM), []),
        ("system", ask(f"{SYSTEM}\n", "developer"), []),
        ("system", ask([{"type": "text", "text": SYSTEM}]), []),
        ("system", ask(), ["missing_system_prompt"]),
        ("system", ask(""), ["missing_system_prompt"]),
        ("system", ask(SYSTEM, "user"), ["missing_system_prompt"]),
        ("system", ask(SYSTEM[:-1]), ["other_system_prompt"]),
        ("system", ask("\ud800"), ["other_system_prompt"]),
        ("plain", ask(), []),
        ("plain", ask(DEFAULT_SYSTEM, tools=[]), []),
        ("plain", ask(SYSTEM, tools=TOOLS), ["added_system_prompt", "added_tools"]),
        ("empty", ask(""), []),
        ("empty", ask(), ["missing_system_prompt"]),
        ("empty", ask(SYSTEM), ["added_system_prompt"]),
        ("varied", ask("Anything.", tools=TOOLS[:1]), []),
        ("tools", ask(tools=REORDERED_TOOLS), []),
        ("tools", ask(tools=[TOOLS[0], FORCED_TOOL]), []),
        ("tools", ask(tools=TOOLS[:1]), ["other_tools"]),
        ("tools", ask(tools=json.loads(json.dumps(TOOLS).replace("integer", "number"))), ["other_tools"]),
        ("tools", ask(), ["missing_tools"]),
        ("thinking", ask(), []),
        ("thinking", ask(chat_template_kwargs={"enable_thinking": True, "unknown": 1}), []),
        ("thinking", ask(chat_template_kwargs={"enable_thinking": None}, reasoning_effort="none"), []),
        ("thinking", ask(chat_template_kwargs={"enable_thinking": False}), ["thinking"]),
        ("thinking", ask(reasoning_effort="none"), ["thinking"]),
        ("no thinking", ask(reasoning_effort="none"), []),
        ("no thinking", ask(), ["thinking"]),
        ("plain", ask(chat_template_kwargs={"enable_thinking": False, "persona": "Tiny"}), []),
        ("plain", ask(chat_template_kwargs={"persona": "Ann"}), ["template_variable"]),
    ],
)
def test_reasons(training: str, body: dict[str, Any], reasons: list[str]) -> None:
    assert list_reasons(training, body) == reasons


def test_the_defaults_of_the_server_count_as_part_of_a_request() -> None:
    """The exported template has the variables of the training. An adapter is served with the template of its base."""
    exported = ChatTemplate(build_thinking_tokenizer(), "m", options=VARIABLES).to_jinja()
    assert list_reasons("variables", ask(), exported) == []
    assert list_reasons("variables", ask(reasoning_effort="low"), exported) == ["thinking"]
    assert list_reasons("variables", ask()) == ["thinking", "template_variable"]
    assert list_reasons("variables", ask(), TEMPLATE, **VARIABLES) == []
    assert list_reasons("system", ask(), TEMPLATE.replace(DEFAULT_SYSTEM, SYSTEM)) == []
    assert list_reasons("plain", ask(), TEMPLATE.replace(DEFAULT_SYSTEM, SYSTEM)) == ["other_system_prompt"]


def test_an_input_is_long_above_twice_the_length_of_the_training() -> None:
    comparer = RequestComparer(find_defaults(TEMPLATE))
    profile = InputProfile(10, prompt_tokens=(20, 600))
    assert list(comparer.compare(profile, ask(), 1200)) == []
    assert list(comparer.compare(profile, ask(), 1201)) == [
        ("long_input", "with prompts of 20 to 600 tokens; this request has 1,201")
    ]
