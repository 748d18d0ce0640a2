from typing import Any

import pytest

from raylm.data.problems import RowProblem
from raylm.data.row_json import load_json
from raylm.data.schema import parse_conversation, parse_messages, parse_tools

USER = {"role": "user", "content": "hi"}
BOT = {"role": "assistant", "content": "hello"}


def test_the_system_prompt_becomes_the_first_message() -> None:
    instance = {"conversation_id": 7, "system": "Be brief.", "messages": [{"role": "user", "content": "ä\u2028ü"}, BOT]}
    conversation = parse_conversation(instance, {})
    assert [m["role"] for m in conversation["messages"]] == ["system", "user", "assistant"]
    assert conversation["messages"][1]["content"] == "ä\u2028ü"


def test_roles_of_other_formats() -> None:
    messages = [
        {"role": "developer", "content": "s"},
        {"role": "human", "content": "a"},
        {"role": "function", "content": "f()"},
        {"role": "observation", "content": "3"},
        {"role": "gpt", "content": "b"},
        {"role": "function", "name": "f", "content": "4"},
    ]
    roles = [m["role"] for m in parse_conversation({"messages": messages}, {})["messages"]]
    assert roles == ["system", "user", "assistant", "tool", "assistant", "tool"]


def test_text_parts_are_joined_and_calls_read() -> None:
    """Content as text or as parts, and arguments as text or as an object."""
    parts = [{"type": "text", "text": "a"}, {"type": "text", "text": "b"}]
    calls = [{"type": "function", "id": "1", "function": {"name": "f", "arguments": '{"city": "Orléans"}'}}]
    other = [{"name": "f", "arguments": {"city": "Orléans"}}]
    parsed = {"type": "function", "function": {"name": "f", "arguments": {"city": "Orléans"}}}
    for given, expected in ((calls, {**parsed, "id": "1"}), (other, parsed)):
        row = {
            "messages": [
                {"role": "user", "content": parts},
                {"role": "assistant", "content": None, "tool_calls": given},
            ]
        }
        question, answer = parse_conversation(row, {})["messages"]
        assert question["content"] == "ab"
        assert answer["content"] == ""
        assert answer["tool_calls"] == [expected]


def test_tools_keep_keys_and_order() -> None:
    functions = [{"name": "a", "parameters": {"z": 1, "b": None}}, {"name": "b"}]
    tools = [{"type": "function", "function": function} for function in functions]
    assert parse_tools(tools) == tools
    assert parse_tools(functions) == tools  # as servers show them to the model
    assert parse_tools('[{"z": 12345678901234567890, "a": {"y": 1}}]') == [{"z": 12345678901234567890, "a": {"y": 1}}]
    assert list(parse_tools('[{"z": 1, "a": 2}]')[0]) == ["z", "a"]


@pytest.mark.parametrize("text", ["NaN", "[Infinity]"])
def test_what_json_has_not_is_refused(text: str) -> None:
    with pytest.raises(RowProblem):
        load_json(text)


def test_roles_are_mapped() -> None:
    row = {"messages": [{"role": "human", "content": "hi"}, {"role": "bot", "content": "x"}]}
    conversation = parse_conversation(row, {"human": "user", "bot": "assistant"})
    assert [m["role"] for m in conversation["messages"]] == ["user", "assistant"]


@pytest.mark.parametrize(
    ("instance", "problem"),
    [
        ({}, "has no messages."),
        ({"messages": []}, "has no messages."),
        ({"messages": "hi"}, "messages is text, not a list."),
        ({"messages": ["hi"]}, "message 0 is text, not an object with role and content."),
        ({"messages": [{"content": "x"}]}, "message 0 has no role."),
        ({"messages": [{"role": "bot", "content": "x"}]}, "role 'bot' is not one of system, user, assistant, tool."),
        ({"messages": [USER, {"role": "assistant", "content": None}]}, "message 1 (assistant) has no content."),
        ({"messages": [{"role": "user", "content": 3}, BOT]}, "message 0 (user) has a number as content."),
        (
            {"messages": [USER, BOT, {"role": "system", "content": "x"}]},
            "has a system message after the first message.",
        ),
        ({"system": 3, "messages": [USER, BOT]}, "system is a number, not text."),
        (
            {"system": "a", "messages": [{"role": "system", "content": "b"}, BOT]},
            "has a system prompt and a system message.",
        ),
        (
            {"messages": [USER, {"role": "assistant", "content": "\ud800"}]},
            "message 1 (assistant) contains half of a surrogate pair, which is not valid text.",
        ),
        ({"tools": {"name": "f"}, "messages": [USER, BOT]}, "tools is an object, not a list."),
        ({"messages": [USER, {**BOT, "train": "no"}]}, "message 1: train is 'no', not true, false, 0 or 1."),
        ({"messages": [USER, {**BOT, "weight": 0.5}]}, "message 1: weight is 0.5, not true, false, 0 or 1."),
        ({"messages": [{**USER, "tool_calls": [1]}, BOT]}, "message 0 has tool_calls, but its role is user."),
        ({"messages": [{**BOT, "tool_calls": [{}]}]}, "message 0: a tool call has no function name."),
        (
            {"messages": [{**BOT, "tool_calls": [{"name": "f", "arguments": "x"}]}]},
            "message 0: the arguments of f are text, but not valid JSON: 'x'.",
        ),
        (
            {"messages": [{**BOT, "tool_calls": [{"name": "f", "arguments": "[1,2]"}]}]},
            "message 0: the arguments of f are a list, not an object.",
        ),
        (
            {"messages": [{"role": "user", "content": [{"type": "video"}]}, BOT]},
            "message 0 (user) has a content part of type 'video'; supported types: text, image, image_url, "
            "reasoning, thinking, tool_call.",
        ),
    ],
)
def test_malformed_instances_are_named(instance: Any, problem: str) -> None:
    with pytest.raises(RowProblem) as caught:
        parse_conversation(instance, {})
    assert caught.value.problem == problem


@pytest.mark.parametrize(("role", "likely"), [("bot", "assistant"), ("toolcall", "tool_call")])
def test_the_remedy_for_an_unknown_role(role: str, likely: str) -> None:
    """The suggestion must not map a tool call to `assistant`, because it would then be trained as plain text."""
    call = {"role": role, "content": '{"name": "f", "arguments": {}}'}
    with pytest.raises(RowProblem) as caught:
        parse_conversation({"messages": [call]}, {})
    assert caught.value.remedy == f"Rename it, or set 'role_map={{{role}: {likely}}}'."
    (message,) = parse_conversation({"messages": [call]}, {role: likely})["messages"]
    assert ("tool_calls" in message) == (likely == "tool_call")


def test_calls_in_a_turn_of_their_own_are_calls() -> None:
    """In ShareGPT, `function_call` turns contain JSON. Other text in such a turn stays text."""
    texts = [
        '{"name": "f", "arguments": {"a": 1}}',
        '[{"name": "f", "arguments": {}}, {"name": "g", "arguments": "{\\"b\\": 2}"}]',
        "f(1)",
        '{"name": "f"}',
    ]
    raw: list[Any] = []
    for text in texts:
        raw += [{"from": "function_call", "value": text}, {"from": "observation", "value": "3"}]
    messages = parse_messages(raw, {})[::2]
    assert [[c["function"]["name"] for c in m.get("tool_calls", ())] for m in messages] == [["f"], ["f", "g"], [], []]
    assert messages[1]["tool_calls"][1]["function"]["arguments"] == {"b": 2}
    assert [message["content"] for message in messages] == ["", "", *texts[2:]]
    assert {message["role"] for message in messages} == {"assistant"}


def test_parallel_calls_in_turns_of_their_own_are_one_assistant_turn() -> None:
    """ms-swift writes each call as a separate turn. If they stayed separate turns, the model would learn to stop after
    the first call."""
    raw = [
        USER,
        {"role": "assistant", "content": "Let me see."},
        {"role": "tool_call", "content": '{"name": "f", "arguments": {"a": 1}}'},
        {"role": "tool_call", "content": {"name": "g", "arguments": {}}},
        {"role": "tool_response", "content": "3"},
        {"role": "tool_response", "content": "4"},
        BOT,
    ]
    messages = parse_messages(raw, {})
    assert [message["role"] for message in messages] == ["user", "assistant", "tool", "tool", "assistant"]
    assert messages[1]["content"] == "Let me see."
    assert [call["function"]["name"] for call in messages[1]["tool_calls"]] == ["f", "g"]


def test_openais_former_function_call_is_a_call() -> None:
    call = {"name": "f", "arguments": '{"a": 1}'}
    messages = parse_messages([USER, {"role": "assistant", "content": None, "function_call": call}], {})
    assert messages[1]["tool_calls"][0]["function"] == {"name": "f", "arguments": {"a": 1}}
