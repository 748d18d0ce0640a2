"""Gemini's rows are parsed like the same conversation in OpenAI's format."""

import json
from typing import Any

import pytest

from raylm.data.formats.parse import parse_row
from raylm.data.formats.parse_prompts import parse_prompt_row
from raylm.data.problems import RowProblem
from tests.data.support import bot, user


def turn(role: str, *parts: Any) -> dict[str, Any]:
    return {"role": role, "parts": [{"text": part} if isinstance(part, str) else part for part in parts]}


CHAT = [turn("user", "Is it ", "open?"), turn("model", "Yes.")]
MESSAGES = [{"role": "system", "content": "Be brief."}, user("Is it open?"), bot("Yes.")]


@pytest.mark.parametrize(
    ("row", "columns"),
    [
        ({"systemInstruction": turn("user", "Be brief."), "contents": CHAT}, {}),
        ({"system_instruction": {"parts": {"text": "Be brief."}}, "contents": CHAT}, {"messages": "contents"}),
        ({"systemInstruction": json.dumps(turn("system", "Be brief.")), "contents": json.dumps(CHAT)}, {}),
        ({"systemInstruction": "Be brief.", "contents": [{"parts": ["Is it open?"]}, CHAT[1]]}, {}),
        ({"system": "Be brief.", "contents": [CHAT[0], turn("model", {"text": "Yes.", "file_data": None})]}, {}),
    ],
)
def test_every_spelling_gives_the_same_messages(row: dict[str, Any], columns: dict[str, str]) -> None:
    parsed = parse_row(row, "auto", {}, columns)
    assert (parsed.value, parsed.omitted) == ({"messages": MESSAGES}, [])


def test_calls_thoughts_and_images() -> None:
    schema = {"type": "OBJECT", "properties": {"type": {"type": "STRING", "enum": ["STRING"]}}}
    gemini = {
        "contents": [
            turn("user", {"fileData": {"mimeType": "image/png", "fileUri": "a.png"}}, "When?"),
            turn("model", {"text": "Hm.", "thought": True}, {"functionCall": {"name": "tide", "args": {"day": 1}}}),
            turn("user", {"functionResponse": {"name": "tide", "response": {"at": 12}}}),
            turn("model", "At noon."),
        ],
        "tools": [{"functionDeclarations": [{"name": "tide", "parameters": schema}]}],
    }
    lowered = {"type": "object", "properties": {"type": {"type": "string", "enum": ["STRING"]}}}
    openai = {
        "messages": [
            {"role": "user", "content": [{"type": "image", "image": "a.png"}, {"type": "text", "text": "When?"}]},
            {"role": "assistant", "reasoning": "Hm.", "tool_calls": [{"name": "tide", "arguments": {"day": 1}}]},
            {"role": "tool", "name": "tide", "content": '{"at": 12}'},
            bot("At noon."),
        ],
        "tools": [{"type": "function", "function": {"name": "tide", "parameters": lowered}}],
    }
    assert parse_row(gemini, "auto", {}, {}) == parse_row(openai, "auto", {}, {})


@pytest.mark.parametrize(
    ("part", "problem"),
    [
        ({"fileData": {"mimeType": "audio/mpeg", "fileUri": "a.mp3"}}, "message 0 has a file of type audio/mpeg"),
        ({"executableCode": {"code": "1"}}, "message 0 has a part with executableCode"),
        (7, "a part is a number"),
    ],
)
def test_an_unsupported_part_is_named(part: object, problem: str) -> None:
    with pytest.raises(RowProblem, match=problem):
        parse_row({"contents": [turn("user", part), CHAT[1]]}, "auto", {}, {})


def test_other_contents_are_an_ordinary_column() -> None:
    assert parse_prompt_row({"question": "Open?", "contents": "A book."}, "auto", {}).ignored_columns == ("contents",)
