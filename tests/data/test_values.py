"""Typed values are trained as their file spells them."""

import io
import json
from datetime import datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.json
import pyarrow.parquet as pq
import pytest

from raylm.config.data import DataConfig
from raylm.data.formats.content import load_row
from raylm.data.inspection.preview import preview_rows
from raylm.data.prompts import serialize_reward_arguments
from raylm.data.row_json import dump_json, load_json
from raylm.data.schema import parse_conversation
from raylm.data.snapshots.object_rows import encode_object
from raylm.data.templates.jinja import JinjaRenderer
from tests.data.support import open_train

ASK = [{"role": "user", "content": "It's {a} {b}?"}]
REPLY = [{"content": 'Say "hi".', "role": "assistant"}]


def read_trained(file: Path, model: Path, **settings: Any) -> list[str]:
    """Returns each row's trained text, or its problem."""
    rows = preview_rows(open_train(DataConfig(train=str(file), **settings), model), count=20)
    texts = (row.problem or "".join(text for _, text, has_loss in row.tokens if has_loss) for row in rows)
    return [text.removesuffix("<|im_end|>") for text in texts]


@pytest.mark.parametrize("name", ["a.jsonl", "a.json"])
def test_json_numbers_keep_their_spelling(tiny_model_dir: Path, tmp_path: Path, name: str) -> None:
    answers = ["24.50", "0.00001", "1E3", '{"total": 10.00, "items": [1.10, 2], "city": null}']
    (tmp_path / name).write_text("".join(f'{{"question": "Price?", "answer": {answer}}}\n' for answer in answers))
    assert read_trained(tmp_path / name, tiny_model_dir) == answers
    plain = [json.dumps(json.loads(answer)) for answer in answers]
    assert read_trained(tmp_path / name, tiny_model_dir, plain_values=True) == plain


def test_tool_calls_keep_their_spelling_and_tools_are_written_as_servers_do() -> None:
    row = load_json(
        '{"messages": [{"role": "assistant", "tool_calls": [{"name": "pay", "arguments": {"sum": 9.50}}]}],'
        '"tools": [{"name": "pay", "minimum": 0.10}]}'
    )
    conversation = parse_conversation(row, {})
    source = (
        "{% set arguments = messages[0].tool_calls[0].function.arguments %}"
        "{{ arguments | tojson }} {{ arguments.sum }} {{ arguments.sum is number }} {{ tools[0].function | tojson }}"
    )
    rendered = JinjaRenderer(lambda _: source, {}, "test")(conversation["messages"], conversation["tools"])
    assert rendered == '{"sum": 9.50} 9.50 True {"name": "pay", "minimum": 0.1}'
    assert '{"sum": 9.50}' in dump_json(conversation)


def test_rewards_get_numbers() -> None:
    row = load_json('{"prompt": "Price?", "price": 24.50, "is_hard": true}')
    assert json.loads(serialize_reward_arguments(row, {}, ASK, {}))["columns"] == {"price": 24.5, "is_hard": True}


def test_a_repeated_key_rejects_its_row(tiny_model_dir: Path, tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text(
        '[{"question": "a", "answer": "b", "answer": "c"}, {"question": "a", "answer": "d"}]'
    )
    problem, answer = read_trained(tmp_path / "a.json", tiny_model_dir)
    assert ("repeats the key 'answer'" in problem, answer) == (True, "d")
    assert read_trained(tmp_path / "a.json", tiny_model_dir, plain_values=True) == ["c", "d"]


@pytest.mark.parametrize(
    ("value", "shown", "plain"),
    [
        (Decimal("1234567890123456.70"), "1234567890123456.70", "1234567890123456.8"),
        (datetime(2026, 3, 2), "2026-03-02T00:00:00", "2026-03-02"),
        ({"sum": Decimal("0.10"), "city": None}, '{"sum": 0.10, "city": null}', '{"sum": 0.1}'),
    ],
)
def test_parquet_values_follow_their_type(
    tiny_model_dir: Path, tmp_path: Path, value: object, shown: str, plain: str
) -> None:
    table = pa.table({"question": ["What?"], "answer": [value]})
    pq.write_table(table, tmp_path / "a.parquet")
    for is_plain, expected in ((False, shown), (True, plain)):
        assert read_trained(tmp_path / "a.parquet", tiny_model_dir, plain_values=is_plain) == [expected]
        assert expected in next(encode_object(table, {}, "/", plain=is_plain))


def test_a_data_frame_has_dates_if_pandas_shows_dates() -> None:
    frame = pd.DataFrame({"day": [datetime(2026, 3, 1), None], "at": [datetime(2026, 3, 1), datetime(2026, 3, 1, 9)]})
    rows = list(map(json.loads, encode_object(frame, {}, "/")))
    assert rows == [{"day": "2026-03-01", "at": "2026-03-01T00:00:00"}, {"day": None, "at": "2026-03-01T09:00:00"}]


def test_a_date_that_arrow_read_from_json_stays_a_date() -> None:
    line = '{"answer": {"day": "2026-03-01"}}'
    assert list(encode_object(pyarrow.json.read_json(io.BytesIO(line.encode())), {}, "/")) == [line]


@pytest.mark.parametrize("container", [list, np.array])
def test_messages_that_pandas_saved_are_messages(tiny_model_dir: Path, tmp_path: Path, container: Any) -> None:
    prompt = container([*ASK, *REPLY, *ASK])
    nested = [{**REPLY[0], "tool_calls": np.array([], object)}]
    pd.DataFrame({"prompt": [prompt] * 2, "completion": [container(REPLY), nested]}).to_csv(tmp_path / "a.csv")
    answer, problem = read_trained(tmp_path / "a.csv", tiny_model_dir)
    assert answer == 'Say "hi".'
    assert "Python source" in problem
    assert load_row(json.dumps({"prompt": str(prompt)}), plain=False) == {"prompt": list(prompt)}


@pytest.mark.parametrize(
    "text", ["[{'name': 'Ann', 'role': 'user'}]", "[{'role': 'user', 'content': 'a'}] fails. Why?"]
)
def test_other_python_source_stays_text(text: str) -> None:
    assert load_row(json.dumps({"prompt": text}), plain=False) == {"prompt": text}
