from typing import Any

import pytest

from raylm.data.formats.columns import suggest_columns
from raylm.data.formats.parse import parse_row

TICKET = {
    "ticket_id": "T-17",
    "created_at": "2026-01-02 10:15",
    "customer_name": "Anna Maria de la Cruz Gonzalez",
    "customer_message": "Where is it?",
    "agent_reply": "It arrives on Friday.",
    "agent_page": "https://example.com/agents/anna-the-helpful-agent",
}


@pytest.mark.parametrize(
    ("row", "columns"),
    [
        (TICKET, {"prompt": "customer_message", "response": "agent_reply"}),
        ({**TICKET, "agent_reply": ""}, {"prompt": "customer_message", "response": "agent_reply"}),
        ({"prompt": "hi", "answer": "yes"}, {"response": "answer"}),
        ({"userQuestion": "hi", "expected": "yes"}, {"prompt": "userQuestion", "response": "expected"}),
        ({"nr": "1", "frage": "Wo ist es?", "kurz": "Hier bei uns."}, {"prompt": "frage", "response": "kurz"}),
        (
            {"instruction": "Sum up.", "context": "It rains.", "response": "Rain", "category": "summary"},
            {"input": "context", "output": "response"},
        ),
        ({"Title": "A Day", "Story": "Anna lost her key today."}, {"prompt": "Title", "response": "Story"}),
        ({"Story": "Anna lost her key today.", "Writer": "Jane Doe"}, {"text": "Story"}),
        ({"act": "Tour Guide", "prompt": "Act as my guide."}, {"prompt": "act", "response": "prompt"}),
        ({"prompt": "A key", "story": "Anna lost her key today."}, {"response": "story"}),
        ({"story": "Anna lost her key today.", "question": "Who?"}, {}),
        ({"intent": "track", "query": "Where is it?"}, {"prompt": "query", "response": "intent"}),
        ({"Image": "a.jpg", "q": "Who is it?", "reply": "Al"}, {"prompt": "q", "response": "reply", "images": "Image"}),
        (
            {"tone": "dry", "reader": "child", "query": "Why?", "reply": "So."},
            {"instruction": "query", "input": ("tone", "reader"), "output": "reply"},
        ),
        ({"id": 7, "body": "An article about the sea."}, {"text": "body"}),
        ({"id": 7, "dialog": [{"role": "user", "content": "hi"}]}, {"messages": "dialog"}),
        ({"dialog": '[{"from": "human", "value": "hi"}]'}, {"messages": "dialog"}),
        ({"id": 7, "date": "2026-01-02"}, {}),
    ],
)
def test_columns_are_guessed_from_names_and_texts(row: dict[str, Any], columns: dict[str, str]) -> None:
    assert suggest_columns([row]) == columns
    if columns:
        parse_row(row, "auto", {}, columns)


def test_a_column_that_some_rows_lack_is_in_a_list() -> None:
    rows = [{"query": "Why?", "reply": "So."}, {"query": "How?", "reply": "Thus.", "system_prompt": "Be brief."}]
    assert suggest_columns(rows) == {"system": ("system_prompt",), "prompt": "query", "response": "reply"}


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": "Why?", "response_a": "So.", "response_b": "No idea.", "winner": "a"},
        {"question1": "Why?", "answer1": "So.", "question2": "How?", "answer2": "Thus."},
        {"query": "Why?", "responses": ["So.", "No idea."]},
    ],
)
def test_several_completions_are_not_joined(row: dict[str, Any]) -> None:
    assert suggest_columns([row]) == {}
