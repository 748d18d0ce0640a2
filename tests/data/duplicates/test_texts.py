"""The compared text of each kind of row."""

import json
from typing import Any

import pytest

from raylm.data.detection.resolve import SourceFile
from raylm.data.duplicates.texts import RowText, read_row_text
from raylm.data.files.readers import RawRow
from tests.data.support import bot, call, chat, result, user


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        ({"system": "Be nice.", **chat("a", "b", "c", "d")}, RowText("a\nc", "b\nd", system="Be nice.")),
        (
            {"messages": [user("a"), bot("", tool_calls=[call("f")]), result("3"), bot("b")]},
            RowText("a", '{"name": "f", "arguments": {}}\n3\nb'),
        ),
        ({"question": "a", "answer": "b"}, RowText("a", "b")),
        ({"prompt": "a"}, RowText("a")),
        ({"prompt": "a", "completion": "b"}, RowText("a", "b")),
        ({"prompt": "a", "chosen": "b", "rejected": "c"}, RowText("a", "b")),
        ({"prompt": "a", "completion": "b", "label": True}, RowText("a", "b")),
        ({"text": "a b"}, RowText("a b", is_plain_text=True)),
        ({"input_ids": [5, 6, 7], "labels": [-100, -100, 7]}, RowText("5 6", "7", is_tokens=True)),
        ({**chat("<image>a", "b"), "images": ["cat.png"]}, RowText("\ufdd0a", "b", "/data/cat.png")),
        ({**chat("<image>a", "b"), "images": ["/data/cat.png"]}, RowText("\ufdd0a", "b", "/data/cat.png")),
        ({"messages": 3}, None),
        ([], None),
    ],
)
def test_rows(row: Any, expected: RowText | None) -> None:
    assert read_row_text(RawRow(0, 1, json.dumps(row)), SourceFile("/data/a.jsonl"), {}) == expected
