"""Tool calls are counted, and checked against their rows' tools."""

import json
from pathlib import Path
from typing import Any

import pytest

from raylm.config.objective import ObjectiveConfig
from raylm.data.inspection.preview import check_dataset
from raylm.data.inspection.stats import compute_data_stats, format_data_stats
from raylm.errors import DataError
from tests.data.support import (
    bot,
    call,
    chat,
    make_data_config,
    open_train,
    result,
    rows_of,
    table_of,
    user,
    write_rows,
)

TOOLS = [{"name": "rate", "parameters": {"type": "object", "properties": {"stars": {"type": "integer"}}}}]
GOOD = bot("", tool_calls=[call("rate", stars=5)])
BAD = bot("", tool_calls=[call("rat", stars=5)])
UNKNOWN = "calls rat, which isn't among its tools."
TEMPLATE = "qwen2_5_1m"


def _row(*turns: Any) -> dict[str, Any]:
    return {"messages": [user("q"), *turns], "tools": TOOLS}


def _open(model: Path, folder: Path, rows: list[Any], template: str = TEMPLATE) -> Any:
    file = write_rows(folder / "a.jsonl", rows)
    return open_train(make_data_config(folder, file, template=template, max_seq_len=1024), model)


@pytest.mark.parametrize(
    ("row", "calls", "misfit"),
    [
        (chat("q", "a"), None, None),
        (_row(bot("a")), [], None),
        (_row(GOOD, result("ok"), BAD), ["rate", "rat"], UNKNOWN),
        (_row({**BAD, "train": False}, result("no such tool"), GOOD), ["rate"], None),
        ({"messages": [user("q"), GOOD]}, ["rate"], "calls rate, but has no tools."),
        ({"messages": [user("q"), GOOD], "system": "Be brief."}, ["rate"], "calls rate, but has no tools."),
        ({"messages": [user("q"), GOOD], "system": "You can call rate(stars)."}, ["rate"], None),
        ({"prompt": [user("q")], "chosen": [GOOD], "rejected": [BAD], "tools": TOOLS}, ["rate"], None),
        ({"prompt": [user("q")], "chosen": [BAD], "rejected": [GOOD], "tools": TOOLS}, ["rat"], UNKNOWN),
        ({"prompt": [user("q")], "completion": [BAD], "label": False, "tools": TOOLS}, None, None),
        ({"prompt": [user("q")], "completion": [BAD], "label": True, "tools": TOOLS}, ["rat"], UNKNOWN),
    ],
)
def test_only_calls_that_a_row_teaches_are_checked(tokenizer: Any, row: Any, calls: Any, misfit: Any) -> None:
    (found,) = rows_of(tokenizer, TEMPLATE, max_seq_len=1024).tokenize(table_of([json.dumps(row)])).to_pylist()
    assert (found["problem"], found["calls"], found["misfit"]) == ("", calls, misfit)


def test_misfits_are_reported_by_row_and_still_trained(
    tiny_model_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    wrong_type = bot("", tool_calls=[call("rate", stars="five")])
    rows = [_row(GOOD, result("ok"), GOOD), _row(BAD), _row(bot("a")), chat("q", "a"), _row(wrong_type)]
    dataset = _open(tiny_model_dir, tmp_path, rows)
    assert check_dataset(dataset, ObjectiveConfig()).used == 5
    assert "2 rows: Tool calls that don't fit" in caplog.text
    assert f"line 2: {UNKNOWN}" in caplog.text
    assert "line 5: its call to rate doesn't fit the schema: stars: 'five' is not of type 'integer'." in caplog.text
    stats = compute_data_stats(dataset)
    assert (stats["tool_calls"]["by_tool"], stats["tool_calls"]["rows_without_call"]) == ({"rate": 3, "rat": 1}, 2)
    text = "\n".join(format_data_stats(stats))
    assert "tool calls   4; 2 rows without a call" in text
    assert f"line 2: {UNKNOWN}" in text


def test_an_error_does_not_advise_skipping_all_tool_examples(tiny_model_dir: Path, tmp_path: Path) -> None:
    dataset = _open(tiny_model_dir, tmp_path, [_row(GOOD), chat("q", "a")] * 101, "chatml")
    with pytest.raises(
        DataError, match=r"another template.* 100 of the first 200 rows checked can't be used"
    ) as caught:
        check_dataset(dataset, ObjectiveConfig(), only_first_rows=True)
    assert "quarantine" not in str(caught.value)
