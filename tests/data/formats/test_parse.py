import json
from typing import Any

import pytest

from raylm.data.files.readers import LMFLOW_TYPES
from raylm.data.formats.parse import FORMATS, parse_row
from raylm.data.formats.parsed_row import ParsedRow
from raylm.data.problems import RowProblem
from raylm.data.schema import IMAGE_MARK
from tests.data.support import bot, call, chat, user

HI = chat("hi", "yes")
ROWS: list[tuple[str, dict[str, Any], ParsedRow]] = [
    ("conversation", HI, ParsedRow("conversation", HI)),
    (
        "sharegpt",
        {
            "system": "s",
            "tools": '[{"name": "f"}]',
            "chat_template_kwargs": '{"enable_thinking": false}',
            "conversations": [
                {"from": "human", "value": "hi"},
                {"from": "function_call", "value": "f()"},
                {"from": "observation", "value": "3"},
                {"from": "gpt", "value": "yes"},
            ],
        },
        ParsedRow(
            "conversation",
            {
                "messages": [
                    {"role": "system", "content": "s"},
                    user("hi"),
                    bot("f()"),
                    {"role": "tool", "content": "3"},
                    bot("yes"),
                ],
                "tools": [{"type": "function", "function": {"name": "f"}}],
                "chat_template_kwargs": {"enable_thinking": False},
            },
        ),
    ),
    (
        "alpaca",
        {"instruction": "add", "input": "1 2", "output": "3", "history": [["a", "b"]], "system": "s"},
        ParsedRow(
            "conversation",
            {"messages": [{"role": "system", "content": "s"}, *chat("a", "b", "add\n1 2", "3")["messages"]]},
        ),
    ),
    ("alpaca", {"instruction": "hi", "input": "", "output": "yes"}, ParsedRow("conversation", HI)),
    ("prompt_completion", {"prompt": "hi", "completion": " yes"}, ParsedRow("text2text", ("hi", " yes"))),
    (
        "prompt_completion",
        {"prompt": [user("hi")], "completion": [bot("yes")]},
        ParsedRow("conversation", HI),
    ),
    ("prompt_response", {"prompt": "hi", "response": "yes"}, ParsedRow("conversation", HI)),
    ("question_answer", {"question": "hi", "answer": "yes"}, ParsedRow("conversation", HI)),
    ("query_response", {"query": "hi", "response": "yes"}, ParsedRow("conversation", HI)),
    ("hermes", {"conversations": HI["messages"], "category": "", "subcategory": ""}, ParsedRow("conversation", HI)),
    ("glaive", {"system": "", "chat": "USER: hi\n\nASSISTANT: yes <|endoftext|>"}, ParsedRow("conversation", HI)),
    ("xlam", {"query": "hi", "answers": "yes", "tools": "[]"}, ParsedRow("conversation", HI)),
    ("text2text", {"input": "hi", "output": "yes"}, ParsedRow("text2text", ("hi", "yes"))),
    ("text", {"text": "hi"}, ParsedRow("text", "hi")),
    ("lines", {"text": "hi"}, ParsedRow("text", "hi")),
    ("tokens", {"input_ids": [5, 6], "labels": [-100, 6]}, ParsedRow("tokens", ([5, 6], [-100, 6]))),
    (
        "preference",
        {"conversations": [{"from": "human", "value": "q"}], "chosen": {"from": "gpt", "value": "a"}, "rejected": "b"},
        ParsedRow("preference", {"prompt": [user("q")], "chosen": [bot("a")], "rejected": [bot("b")]}),
    ),
    (
        "preference",
        {"chosen": chat("q", "a"), "rejected": chat("q", "b")},
        ParsedRow("preference", {"prompt": [user("q")], "chosen": [bot("a")], "rejected": [bot("b")]}),
    ),
    (
        "paired_text_to_text",
        {"prompt": "q", "chosen": "a", "rejected": "b"},
        ParsedRow("preference", {"prompt": [user("q")], "chosen": [bot("a")], "rejected": [bot("b")]}),
    ),
    (
        "preference_messages",
        {"chosen_messages": chat("q", "a")["messages"], "rejected_messages": chat("q", "b")["messages"]},
        ParsedRow("preference", {"prompt": [user("q")], "chosen": [bot("a")], "rejected": [bot("b")]}),
    ),
    (
        "openai_preference",
        {
            "input": {"messages": [user("q")], "tools": [{"name": "f"}], "parallel_tool_calls": True},
            "preferred_output": [bot("a")],
            "non_preferred_output": [bot("b")],
        },
        ParsedRow(
            "preference",
            {
                "prompt": [user("q")],
                "tools": [{"type": "function", "function": {"name": "f"}}],
                "chosen": [bot("a")],
                "rejected": [bot("b")],
            },
        ),
    ),
    ("prompt_completion", {"prompt": [user("hi")], "completion": "yes"}, ParsedRow("conversation", HI)),
    ("gemini", {"contents": [{"parts": "hi"}, {"role": "model", "parts": "yes"}]}, ParsedRow("conversation", HI)),
    ("squad", {"question": "hi", "answers": {"text": ["yes"], "answer_start": [0]}}, ParsedRow("conversation", HI)),
    ("intents", {"patterns": "hi", "responses": ["yes", "no"]}, ParsedRow("conversation", HI)),
    (
        "kto",
        {"prompt": "q", "completion": "a", "label": False},
        ParsedRow("kto", {"prompt": [user("q")], "completion": [bot("a")], "label": False}),
    ),
    (
        "kto_messages",
        {**chat("q", "a"), "label": True},
        ParsedRow("kto", {"prompt": [user("q")], "completion": [bot("a")], "label": True}),
    ),
    (
        "rejected_response",
        {**chat("q", "a"), "rejected_response": "b"},
        ParsedRow("preference", {"prompt": [user("q")], "chosen": [bot("a")], "rejected": [bot("b")]}),
    ),
    (
        "text_to_textlist",
        {"input": "q", "output": ["a", "b"]},
        ParsedRow("ranked", {"input": "q", "outputs": ["a", "b"]}),
    ),
    (
        "text_to_scored_textlist",
        {"input": "q", "output": [{"score": 1, "text": "a"}]},
        ParsedRow("scored", {"input": "q", "outputs": [(1.0, "a")]}),
    ),
    (
        "image_text",
        {"images": ["1.jpg"], "text": "a cat"},
        ParsedRow("image_text", {"messages": [{**user(IMAGE_MARK), "images": ["1.jpg"]}, bot("a cat")]}),
    ),
]


@pytest.mark.parametrize(("name", "instance", "parsed"), ROWS)
def test_each_format(name: str, instance: dict[str, Any], parsed: ParsedRow) -> None:
    assert parse_row(instance, name, {}, {}) == parsed
    assert parse_row(instance, "auto", {}, {}) == parsed


def test_every_format_is_tested_and_every_lmflow_type_is_known() -> None:
    assert {name for name, _, _ in ROWS} == set(FORMATS)
    assert set(LMFLOW_TYPES.values()) <= set(FORMATS)


def test_columns_are_mapped() -> None:
    row = {"problem": "hi", "solution": "yes", "text": "unused"}
    columns = {"question": "problem", "answer": "solution"}
    assert parse_row(row, "question_answer", {}, columns).value == HI
    with pytest.raises(RowProblem, match="has no column 'problem', which is set in columns"):
        parse_row({"q": 1}, "auto", {}, columns)
    with pytest.raises(RowProblem, match="has a column set as response, but its other columns match a format without"):
        parse_row({"text": "a ticket", "label": "urgent"}, "auto", {}, {"response": "label"})


@pytest.mark.parametrize(
    ("form", "instance", "problem"),
    [
        ("auto", [1], "is a list, not an object."),
        ("auto", {"a": 1, "b": 2}, "has keys (a, b) that match no format."),
        ("alpaca", {"instruction": "a"}, "has no output, which format alpaca needs."),
        ("auto", {"instruction": "a", "output": None}, "output is null, not text."),
        ("auto", {"instruction": "a", "output": "b", "history": [["x"]]}, "history 0 is not a pair"),
        ("auto", {"text": 3}, "text is a number, not text."),
        ("auto", {"text": "\ud800"}, "text contains half of a surrogate pair"),
        ("auto", {"conversations": []}, "has no conversations."),
        ("auto", {"conversations": [{"from": "cat", "value": "x"}]}, "role 'cat' is not one of"),
        (
            "auto",
            {"chosen": "a", "rejected": "b"},
            "has no prompt, and chosen and rejected begin with different messages.",
        ),
        (
            "auto",
            {"prompt": "q", "chosen": [user("a")], "rejected": "b"},
            "chosen does not end with an assistant message.",
        ),
        ("auto", {**chat("q"), "label": True}, "does not end with an assistant message"),
        ("auto", {"prompt": "q", "completion": "a", "label": 2}, "label is a number, not true or false."),
        ("text_to_textlist", {"input": "q", "output": "a"}, "output is text, not a list"),
        ("text_to_scored_textlist", {"input": "q", "output": [{"text": "a"}]}, "output 0 has no score."),
        ("auto", {"images": "a.jpg"}, "has no text."),
        (
            "auto",
            {"messages": [user("q"), bot("", tool_calls=[call("f")])], "tools": "x"},
            "tools is text, but not valid JSON",
        ),
    ],
)
def test_faulty_rows_are_named(form: str, instance: Any, problem: str) -> None:
    with pytest.raises(RowProblem) as caught:
        parse_row(instance, form, {}, {})
    assert str(caught.value).startswith(problem)


CALLS = {"messages": [user("q"), bot("", tool_calls=[call("f", a=1)]), {"role": "tool", "content": "3"}, bot("yes")]}


@pytest.mark.parametrize(
    "row",
    [
        CALLS,
        {"conversations": [{"from": "human", "value": "hi"}, {"from": "gpt", "value": "[yes]"}]},
        {"prompt": [user("hi")], "completion": [bot("yes")]},
        {"chosen": chat("q", "a")["messages"], "rejected": chat("q", "b")["messages"]},
        {"instruction": "hi", "output": "yes", "history": [["a", "b"]]},
        {"input": chat("q"), "preferred_output": [bot("a")], "non_preferred_output": [bot("b")]},
        {"chosen_messages": chat("q", "a")["messages"], "rejected_messages": chat("q", "b")["messages"]},
        {"images": ["a.jpg"], "text": "hi"},
        {"prompt": "q", "completion": "a", "label": True},
        {"prompt": "[1] is a list", "completion": '[{"role": "admin"}]'},
    ],
)
def test_lists_may_be_json_text(row: dict[str, Any]) -> None:
    """CSV files and many Parquet files store lists as JSON text. Completions that are JSON stay text."""
    written = {key: value if isinstance(value, str) else json.dumps(value) for key, value in row.items()}
    assert parse_row(written, "auto", {}, {}) == parse_row(row, "auto", {}, {})


@pytest.mark.parametrize(
    "row",
    [
        chat("q", "a"),
        {"conversations": [{"from": "human", "value": "q"}, {"from": "gpt", "value": "a"}]},
        {"prompt": [user("q")], "completion": [bot("a")]},
        {"prompt": "q", "chosen": "a", "rejected": "b"},
        {"prompt": "q", "completion": "a", "label": True},
    ],
    ids=lambda row: "-".join(row),
)
def test_functions_are_the_tools_of_older_openai_data(row: dict[str, Any]) -> None:
    function = {"name": "tide_at", "parameters": {"type": "object", "properties": {}}}
    tools = [{"type": "function", "function": function}]
    for functions in ([function], json.dumps([function])):
        assert parse_row({**row, "functions": functions}, "auto", {}, {}).value.get("tools") == tools


def test_a_list_of_columns_is_joined_without_those_that_a_row_lacks() -> None:
    row = {"passage": "It rains.", "query": "Wet?", "choices": ["no", "yes"], "gold": 1}
    columns = {"prompt": ("passage", "hint", "query", "choices"), "response": ("gold",), "system": ("persona",)}
    assert parse_row(row, "auto", {}, columns).value == chat("It rains.\n\nWet?\n\nno\nyes", "1")


def test_a_column_that_a_mapped_one_replaces_is_listed() -> None:
    row = {"prompt": "Be brief.", "query": "hi", "response": "yes"}
    assert parse_row(row, "auto", {}, {"prompt": "query"}).ignored_columns == ("prompt",)


def test_content_parts_may_have_values_of_each_type() -> None:
    """As LLaMA-Factory writes them."""

    def message(role: str, loss_weight: float, **parts: str) -> dict[str, Any]:
        content = [{"type": kind, "value": value} for kind, value in parts.items()]
        return {"role": role, "content": content, "loss_weight": loss_weight}

    function = json.dumps({"name": "f", "arguments": {"a": 1}})
    messages = [
        message("user", 1.0, text="q"),
        message("assistant", 0.0, reasoning="hm", text="wait", tool_call=function),
        message("tool", 1.0, text="3"),
        message("assistant", 1.0, text="yes"),
    ]
    calling = bot("wait", reasoning="hm", tool_calls=[call("f", a=1)], train=False)
    expected = {"messages": [user("q"), calling, {"role": "tool", "content": "3"}, bot("yes")]}
    assert parse_row({"messages": messages}, "auto", {}, {}) == ParsedRow("conversation", expected)
    with pytest.raises(RowProblem, match=r"loss_weight is 0\.5"):
        parse_row({"messages": [message("assistant", 0.5, text="yes")]}, "auto", {}, {})


def test_calls_may_be_json_text() -> None:
    function = {"name": "f", "arguments": json.dumps({"a": 1})}
    for calls in (json.dumps([{"function": function}]), [json.dumps({"function": json.dumps(function)})]):
        turns = [*CALLS["messages"][:1], bot("", tool_calls=calls), *CALLS["messages"][2:]]
        assert parse_row({"messages": turns}, "auto", {}, {}).value == CALLS


def test_text_that_is_no_json_list_is_refused() -> None:
    with pytest.raises(RowProblem, match="may be stored as text, but only as JSON"):
        parse_row({"messages": "[{'role': 'user', 'content': 'hi'}]"}, "auto", {}, {})


@pytest.mark.parametrize("images", [None, []])
def test_rows_without_images_are_text(images: Any) -> None:
    """Also if other rows of the dataset have images."""
    assert parse_row({"images": images, "text": "no cat"}, "auto", {}, {}) == ParsedRow("text", "no cat")


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (42, "42"),
        (0, "0"),
        (False, "false"),
        ({"name": "Zoë", "role": "pilot"}, '{"name": "Zoë", "role": "pilot"}'),
        ({"name": "Ann", "role": "developer"}, '{"name": "Ann", "role": "developer"}'),
        ({"from": "USD", "to": "EUR", "value": "5"}, '{"from": "USD", "to": "EUR", "value": "5"}'),
        ([{"type": "ship", "text": "Fern"}], '[{"type": "ship", "text": "Fern"}]'),
        (["Fern", "Tern"], '["Fern", "Tern"]'),
        ([{"name": "Fern"}], '[{"name": "Fern"}]'),
    ],
)
def test_a_completion_that_is_not_text_is_written_as_json(value: Any, text: str) -> None:
    layouts: list[tuple[dict[str, Any], str]] = [
        ({"instruction": "q", "input": ""}, "output"),
        ({"question": "q"}, "answer"),
        ({"query": "q"}, "response"),
        ({"prompt": "q"}, "completion"),
        ({"prompt": [{"role": "user", "content": "q"}]}, "completion"),
        ({"prompt": "q", "rejected": "no"}, "chosen"),
    ]
    for row, key in layouts:
        expected = parse_row({**row, key: text}, "auto", {}, {})
        assert parse_row({**row, key: value}, "auto", {}, {}) == expected
        assert parse_row({**row, key: value}, "auto", {}, {key: (key,)}) == expected
    if not isinstance(value, list):
        parsed = parse_row({"messages": [{"role": "assistant", "content": value}]}, "auto", {}, {})
        assert parsed.fields["messages"][0]["content"] == text


@pytest.mark.parametrize("value", [None, [{"role": "assistant", "contnet": "a"}]])
def test_null_and_malformed_messages_are_not_written_as_json(value: Any) -> None:
    for row in ({"instruction": "q", "output": value}, {"prompt": "q", "completion": value}):
        with pytest.raises(RowProblem):
            parse_row(row, "auto", {}, {})


@pytest.mark.parametrize("history", [[["q1", "a1"]], '[["q1", "a1"]]'])
def test_the_history_of_a_query_comes_before_it(history: Any) -> None:
    row = parse_row({"system": "S", "query": "q2", "response": "a2", "history": history}, "auto", {}, {})
    assert [message["content"] for message in row.fields["messages"]] == ["S", "q1", "a1", "q2", "a2"]


@pytest.mark.parametrize("value", [[{"type": "text", "text": "hi"}], {"text": "hi", "score": 9}])
def test_a_wrapper_around_a_completion_is_not_trained(value: Any) -> None:
    for row in ({"response": value}, {"completion": value}, {"chosen": value, "rejected": "no"}):
        with pytest.raises(RowProblem, match="wraps its text"):
            parse_row({"prompt": "q", **row}, "auto", {}, {})


@pytest.mark.parametrize(("answer", "text"), [("4", "Add.\nCarry.\n\n4"), (None, "Add.\nCarry.")])
def test_a_list_that_is_joined_with_another_column_becomes_lines(answer: str | None, text: str) -> None:
    row = {"question": "q", "steps": ["Add.", "Carry."], "answer": answer}
    assert parse_row(row, "auto", {}, {"answer": ("steps", "answer")}).value == chat("q", text)


def test_an_lmflow_id_and_empty_placeholders_change_nothing() -> None:
    row = parse_row({"conversation_id": 7, "system": "", "tools": [""], **HI}, "conversation", {}, {})
    assert row.value == HI
    assert not row.omitted
