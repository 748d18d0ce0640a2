"""The warning about an object's numbers, booleans and times. Ray's readers are in tests/sdk/test_tokenize.py."""

import datetime
import io
from pathlib import Path
from typing import Any

import datasets
import pandas as pd
import pyarrow as pa
import pytest

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.snapshots.folders import snapshot_temporarily
from raylm.data.snapshots.objects import load_with_objects
from raylm.utils.display import warn_once
from tests.data.support import bot, call, find_examples, open_train, user
from tests.support.tables import read_dataset, save_object

EVENING = datetime.datetime(2026, 3, 1, 18)
ASK = {"question": "Which one?"}
CSV = "id,question,answer\n1,Boston?,02134\n2,Holtsville?,00501\n"
CASES: dict[str, tuple[Any, dict[str, Any], list[str]]] = {
    "pandas": (pd.read_csv(io.StringIO(CSV)), {}, ["answer (as 2134)"]),
    "floats": (pa.table({"question": ["a", "b"], "answer": [20, 1.5]}), {}, ["answer (as 20.0)"]),
    "booleans": (datasets.Dataset.from_list([ASK | {"answer": True}]), {}, ["answer (as true)"]),
    "times": (pd.DataFrame([ASK | {"answer": EVENING}]), {}, ["answer (as 2026-03-01T18:00:00)"]),
    "joined prompt": (
        [{"a": "Where is", "zip": 501, "b": "Holtsville", "id": 3}],
        {"columns": {"prompt": ["a", "zip"], "response": "b"}},
        ["zip (as 501)"],
    ),
    "after a bad row": (
        [ASK | {"answer": None}, ASK | {"answer": 7}],
        {"on_bad_row": "quarantine"},
        ["answer (as 7)"],
    ),
    "content": (
        [{"messages": [user("Zip?"), {"role": "assistant", "content": 501}]}],
        {},
        ["messages.content (as 501)"],
    ),
    "arguments": (
        pa.Table.from_pylist([{"messages": [user("Go"), bot("", tool_calls=[call("pay", sum=n)])]} for n in (9.5, 10)]),
        {},
        ["messages.tool_calls.function.arguments.sum (as 10.0)"],
    ),
    "text": ([ASK | {"answer": "2026-03-01T18:00:00"}], {}, []),
    "unused columns": ([ASK | {"answer": "1", "id": 1, "created": EVENING}], {}, []),
    "message keys": ([{"messages": [user("Hi"), bot("1.0", weight=1.0, timestamp=EVENING)]}], {}, []),
    "token IDs": (pd.DataFrame({"input_ids": [[5, 6]], "labels": [[-100, 6]]}), {}, []),
    "label": ([{"prompt": "a", "completion": "true", "label": True}], {"objective": "kto"}, []),
    "margin": ([{"prompt": "a", "chosen": "1.0", "rejected": "b", "margin": 1.0}], {"objective": "dpo"}, []),
}


@pytest.fixture(autouse=True)
def _forget_warnings() -> None:
    warn_once.cache_clear()


def check(config: TrainConfig) -> None:
    open_train(config.data, config.model.path).check_first_rows(config.objective)


@pytest.mark.parametrize("case", CASES)
def test_only_trained_values_are_named_and_only_once(
    case: str, tiny_model_dir: Path, caplog: pytest.LogCaptureFixture
) -> None:
    rows, settings, expected = CASES[case]
    loaded = load_with_objects(TrainConfig, str(tiny_model_dir), {"data": rows, **settings})
    with snapshot_temporarily(loaded) as config:
        check(config)
        check(config)
    assert find_examples(caplog) == ([expected] if expected else [])


def test_the_advice_for_pandas_works(tiny_model_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    snapshot = save_object(pd.read_csv(io.StringIO(CSV), dtype=str), tmp_path)
    check(load_config(TrainConfig, str(tiny_model_dir), {"data": snapshot}))
    assert [row["answer"] for row in read_dataset(snapshot)] == ["02134", "00501"]
    assert not find_examples(caplog)
