"""A JSON file's nested rows are read as if they had been saved as a flat list."""

import json
import logging
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raylm.config.data import SourceConfig
from raylm.data.dataset import Use, open_dataset
from raylm.data.files.nested_rows import locate_value
from raylm.data.files.readers import RawRow, read_rows

PAIRS = [{"question": "Open?", "answer": "Yes."}, {"question": "Late?", "answer": "No."}]


def read(tmp_path: Path, content: object) -> list[RawRow]:
    path = tmp_path / "a.json"
    path.write_text(content if isinstance(content, str) else json.dumps(content, indent=1))
    return list(read_rows(str(path)))


def load(tmp_path: Path, content: object) -> list[Any]:
    return [json.loads(row.text or "") for row in read(tmp_path, content)]


@pytest.mark.parametrize(
    "document",
    [
        {"faqs": PAIRS},
        {"version": 1.1, "tags": ["a"], "data": PAIRS, "errors": [], "about": {"by": "us"}},
        {"schema": {"fields": [{"name": "question"}]}, "data": PAIRS},
        {"result": {"count": 2, "items": PAIRS}},
        {"conversations": PAIRS},
        {"messages": PAIRS},
    ],
)
def test_the_only_list_holds_the_rows(document: object, tmp_path: Path) -> None:
    assert load(tmp_path, document) == PAIRS


@pytest.mark.parametrize(
    "row",
    [
        {"question": "Which?", "answer": [{"name": "cod"}]},
        {"dialog": [{"role": "user", "content": "Hi"}]},
        {"body": "A whole article.", "meta": {"authors": [{"name": "Ann"}]}},
        {"contents": [{"parts": [{"text": "Hi"}]}]},
        {"data": {"question": "Which?", "answer": [{"name": "cod"}]}},
        {"prompt": "Which?", "completion": "Both.", "patterns": ["a", "b"], "responses": ["c"]},
    ],
)
def test_a_lone_row_stays_a_row(row: object, tmp_path: Path) -> None:
    assert load(tmp_path, row) == [row]


def test_rows_keep_their_lines_and_spelling(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    rows = read(tmp_path, '\n{"name": "prices",\n "rows":\n [{"answer": 24.50},\n\n {"answer": 1e3}]}')
    assert [(row.index, row.line, row.text) for row in rows] == [(0, 4, '{"answer": 24.50}'), (1, 6, '{"answer": 1e3}')]
    with caplog.at_level(logging.INFO, "raylm"):
        open_dataset([SourceConfig(path=str(tmp_path / "a.json"))], Use.EXAMPLES, "data").log_layouts()
    assert "the list in 'rows'" in caplog.text


KEYS = st.text('a"{}:, \\', max_size=3)
VALUES = st.recursive(st.integers() | KEYS, lambda inner: st.lists(inner) | st.dictionaries(KEYS, inner), max_leaves=5)


@settings(max_examples=50, deadline=None, derandomize=True)
@given(st.dictionaries(KEYS, VALUES, min_size=1), st.sampled_from([None, 2]))
def test_values_are_located_where_json_finds_them(inner: dict[str, Any], indent: int | None) -> None:
    text = json.dumps({"before": inner, "in": inner, "after": 1}, indent=indent)
    for key, value in inner.items():
        assert json.loads(text[locate_value(text, ("in", key))]) == value


def test_each_pattern_is_a_row_and_the_responses_take_turns(tmp_path: Path) -> None:
    intents = [
        {"tag": "hi", "patterns": ["Hi", "", "Hey", "Yo"], "responses": ["Hello!", "Welcome!"]},
        {"tag": "unknown", "patterns": [], "responses": ["Pardon?"]},
    ]
    assert [(row["patterns"], *row["responses"]) for row in load(tmp_path, {"intents": intents})] == [
        ("Hi", "Hello!", "Welcome!"),
        ("Hey", "Welcome!", "Hello!"),
        ("Yo", "Hello!", "Welcome!"),
    ]


def test_squad_gives_the_hubs_rows(tmp_path: Path) -> None:
    known = {"id": "1", "question": "When?", "answers": [{"answer_start": 3, "text": "noon"}]}
    unknown = {"id": "2", "question": "Why?", "answers": [], "plausible_answers": known["answers"]}
    articles = [{"title": "Tides", "paragraphs": [{"context": "At noon.", "qas": [known, unknown]}]}]
    shared = {"title": "Tides", "context": "At noon."}
    flat = [
        {**shared, "id": "1", "question": "When?", "answers": {"text": ["noon"], "answer_start": [3]}},
        {**shared, "id": "2", "question": "Why?", "answers": {"text": [], "answer_start": []}},
    ]
    assert load(tmp_path, {"version": "2", "data": articles}) == load(tmp_path, articles) == flat
