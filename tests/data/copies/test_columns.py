"""Copies of rows lack their unused columns, and still train like their source."""

import json
from io import BytesIO
from pathlib import Path
from typing import Any

import pandas as pd
import pytest

from raylm.config.data import SourceConfig
from raylm.config.train import TrainConfig
from raylm.data.dataset import Use, open_dataset
from raylm.data.snapshots.objects import load_with_objects
from raylm.errors import ColumnsError, ConfigError, DataError
from raylm.runs.run_dir import HELD_OUT_FILE
from raylm.training.data.datasets import PreparedData, prepare_data
from raylm.training.resolve import resolve
from raylm.training.snapshots import snapshot_into_run
from raylm.ui.fine_tuning.uploads import UploadStore
from tests.data.support import chat, write_rows
from tests.support.markers import MARKER, find_text, read_folder
from tests.support.tables import read_dataset

REWARDS = """
def named(completions, target):
    return [0.0] * len(completions)

def ignores_kwargs(completions, target, **kwargs):
    return [0.0] * len(completions)

def reads_kwargs(completions, **kwargs):
    return [float(bool(email)) for email in kwargs["email"]]

def reads_email(completions, target, email=None):
    return [0.0] * len(completions)

def misspelled(completions, tagret):
    return [0.0] * len(completions)
"""
GENERATED = {"finish_reason": "stop", "prompt_tokens": 3, "completion_tokens": 2}
SHAREGPT = [{"from": "human", "value": "ask N"}, {"from": "gpt", "value": "say N"}]
GEMINI = [{"role": "user", "parts": [{"text": "ask N"}]}, {"role": "model", "parts": [{"text": "say N"}]}]
LAYOUTS: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "question": ({"question": "ask N", "answer": "say N"}, {}),
    "spelling": ({"Input": "ask N", "Output": "say N"}, {}),
    "chat": (chat("ask N", "say N"), {}),
    "hermes": ({"conversations": SHAREGPT, "category": MARKER, "subcategory": "b"}, {}),
    "text": ({"text": "words N", "url": MARKER}, {}),
    "generated": ({**chat("ask N"), "completion": "say N", **GENERATED}, {}),
    "replaced": ({"a": "ask N", "b": "say N", "prompt": MARKER}, {"data.columns": {"prompt": "a", "response": "b"}}),
    "ignored": ({"prompt": "ask N", "response": "say N", "system": MARKER}, {"data.columns": {"system": []}}),
    "joined": ({"a": "ask", "b": "N", "c": "say N"}, {"data.columns": {"prompt": ["a", "b"], "response": "c"}}),
    "nested": ({"a": "ask N", "b": {"text": ["say N"]}}, {"data.columns": {"prompt": "a", "response": "b.text"}}),
    "parts": (
        {"ticket": {"email": MARKER, "body": "ask N", "replies": [{"text": MARKER}, {"text": "say N", "by": MARKER}]}},
        {"data.columns": {"prompt": "ticket.body", "response": "ticket.replies.-1.text"}},
    ),
    "encoded": (
        {"a": "ask N", "b": json.dumps([{"text": "yes", "by": MARKER}, {"text": "sure"}])},
        {"data.columns": {"prompt": "a", "response": "b.*.text"}},
    ),
    "squad": (
        {"a": "ask N", "b": {"text": ["say N", "or N"], "answer_start": [1, 2]}},
        {"data.columns": {"prompt": "a", "response": "b.text"}},
    ),
    "gemini": ({"contents": GEMINI, "systemInstruction": {"parts": [{"text": "be brief"}]}}, {}),
    "pairs": ({"prompt": "ask N", "chosen": "good N", "rejected": "bad N"}, {"objective.name": "dpo"}),
    "labels": ({"prompt": "ask N", "completion": "say N", "label": True}, {"objective.name": "kto"}),
}
"""A row, in which N becomes its number, and the settings that read it."""


def make_rows(row: dict[str, Any], count: int = 30) -> list[dict[str, Any]]:
    text = json.dumps({**row, "email": MARKER})
    return [json.loads(text.replace(' N"', f' {number}"').replace('"N"', f'"{number}"')) for number in range(count)]


class Runs:
    """Prepares runs' data. All copies go below `output`, and the sources are elsewhere."""

    def __init__(self, model: Path, folder: Path) -> None:
        self.folder = folder
        self.output = folder / "output"
        self._settings = {
            "model.path": str(model),
            "data": {"max_seq_len": 64, "cache": str(self.output / "cache"), "eval_ratio": 0.3},
            "run": {"output": str(self.output / "run"), "overwrite": True},
        }
        (folder / "rewards.py").write_text(REWARDS)

    def prepare(self, data: Any, settings: dict[str, Any]) -> PreparedData:
        loaded = load_with_objects(TrainConfig, self._settings, {"data.train": data}, settings)
        config = snapshot_into_run(loaded, lambda config: [resolve(config)])
        (self.output / "start").mkdir(parents=True, exist_ok=True)
        return prepare_data(resolve(config), self.output / "start", self.output / "scratch")

    def write(self, name: str, rows: list[Any]) -> str:
        return str(write_rows(self.folder / name, rows))

    def online(self, reward: str) -> dict[str, Any]:
        rollout = {"rewards": f"{self.folder}/rewards.py:{reward}", "max_tokens": 8}
        return {"objective.name": "grpo", "rollout": rollout}

    def find(self, text: str) -> list[str]:
        return find_text(text, read_folder(self.output))


@pytest.fixture
def runs(tiny_model_dir: Path, tmp_path: Path) -> Runs:
    return Runs(tiny_model_dir, tmp_path)


def describe(data: PreparedData, *names: str) -> list[Any]:
    """Returns the rows that are trained on, and so the split too."""
    rows = data.table.stored.select(["index", "input_ids", "loss_mask", "prefixes", *names]).to_pylist()
    return [*rows, data.table.digests.tolist()]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_copies_train_like_a_file_that_is_read_in_place(runs: Runs, layout: str) -> None:
    row, settings = LAYOUTS[layout]
    rows = make_rows(row)
    expected = runs.prepare(runs.write("rows.jsonl", rows), settings)
    copied = runs.prepare(runs.write("rows.jsonl.gz", rows), settings)
    assert describe(copied) == describe(expected)
    assert copied.report.omitted == expected.report.omitted
    assert describe(runs.prepare(rows, settings)) == describe(expected)
    assert runs.find(MARKER) == []


def test_the_search_reaches_every_kind_of_copy(runs: Runs) -> None:
    rows = make_rows({"question": "ask N", "answer": "a used answer"})
    runs.prepare(runs.write("rows.jsonl.gz", rows), {})
    runs.prepare(rows, {})
    assert [Path(name).parts[:2] for name in runs.find("a used answer")] == [
        ("cache", "rows"),
        ("run", "datasets"),
        ("start", HELD_OUT_FILE),
    ]


def test_late_and_bad_rows_keep_only_what_they_need(runs: Runs) -> None:
    rows: list[Any] = make_rows({"question": "ask N", "answer": "say N"}, 250)
    rows += [
        {"question": "late", "answer": "b", "system": "a late system prompt", "email": MARKER},
        {**chat("another", "format"), "phone": MARKER},
        {"question": "no answer", "answer": None, "email": MARKER},
        {"unknown": MARKER, "email": MARKER},
    ]
    settings = {"data.on_bad_row": "quarantine"}
    broken = [f'{{"email": "{MARKER}", "question"', json.dumps([MARKER])]
    broken.append(f'{{"question": "a", "question": "b", "answer": "c", "email": "{MARKER}"}}')
    expected = runs.prepare(runs.write("rows.jsonl", [*rows, *broken]), settings)
    copied = runs.prepare(runs.write("rows.jsonl.gz", [*rows, *broken]), settings)
    saved = runs.prepare(rows, settings)
    assert describe(copied) == describe(saved) == describe(expected)
    problems = [[(row.reason, row.problem) for row in data.report.rejected] for data in (expected, copied, saved)]
    assert len(problems[0]) == 5
    assert problems[1:] == [problems[0], problems[0][:2]]
    assert runs.find(MARKER) == []


def test_other_columns_get_their_own_copy(runs: Runs) -> None:
    rows = make_rows({"a": "ask N", "b": "first N", "c": "second N"})
    frame = pd.DataFrame(rows)
    frame.to_csv(runs.folder / "rows.csv", index=False)
    for response in "bc":
        settings = {"data.columns": {"prompt": "a", "response": response}}
        expected = describe(runs.prepare(runs.write("rows.jsonl", rows), settings))
        assert describe(runs.prepare(str(runs.folder / "rows.csv"), settings)) == expected
        assert describe(runs.prepare(frame, settings)) == expected


def test_a_deleted_upload_leaves_no_copy(runs: Runs, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HOME", str(runs.folder / "home"))
    store = UploadStore(runs.folder / "home/runs")
    upload = store.add("rows.csv", BytesIO(b"question,answer\nask,say\n"), max_mib=1)
    assert runs.prepare(str(store.locate(upload)), {"data.cache": True, "data.eval_ratio": None}).report.used == 1
    store.delete(upload)
    assert not any(name.startswith("raylm-") and "/data/" in name for name in read_folder(runs.folder / "home"))


def test_a_snapshot_keeps_no_example_of_an_unused_number(runs: Runs) -> None:
    runs.prepare(make_rows({"question": "ask N", "answer": 1.5, "phone": 2125550123}), {})
    assert any(name.endswith("_TYPED") for name in runs.find("1.5"))
    assert runs.find("2125550123") == []


def test_digests_cover_the_unused_columns(runs: Runs) -> None:
    rows = make_rows({"question": "ask N", "answer": "say N"})
    edited = [{**rows[0], "email": "other"}, *rows[1:]]
    copies = [runs.prepare(runs.write("rows.jsonl.gz", each), {}).dataset.digest_source(0) for each in (rows, edited)]
    assert copies[0] != copies[1]
    first, second = (runs.prepare(each, {}).dataset.base.sources[0].path for each in (rows, edited))
    assert first != second
    assert read_dataset(first) == read_dataset(second)


@pytest.mark.parametrize("reward", ["named", "ignores_kwargs"])
def test_prompts_keep_the_rewards_columns_and_their_split(runs: Runs, reward: str) -> None:
    """All rows have the same prompt, so that their whole text decides the split."""
    rows = make_rows({"prompt": "Write a poem", "target": "word N", "reference": "a poem"})
    expected = runs.prepare(runs.write("rows.jsonl", rows), runs.online(reward))
    assert 0 < len(expected.table.lengths) < len(rows)
    copied = runs.prepare(runs.write("rows.jsonl.gz", rows), runs.online(reward))
    assert describe(copied, "row") == describe(expected, "row")
    assert read_dataset(runs.output / "start" / HELD_OUT_FILE)[0].keys() == {"prompt", "target", "reference"}
    for data in (copied, runs.prepare(rows, runs.online(reward))):
        arguments = data.table.stored["row"].to_pylist()  # what rollouts are saved with
        assert all(json.loads(text)["columns"]["target"].startswith("word") for text in arguments)
        assert MARKER not in str(arguments)
    assert runs.find(MARKER) == []


def test_a_reward_that_reads_its_kwargs_gets_every_column_but_none_are_cached(runs: Runs) -> None:
    rows = make_rows({"prompt": "ask N"})
    for source in (runs.write("rows.jsonl.gz", rows), rows):
        data = runs.prepare(source, runs.online("reads_kwargs"))
        assert json.loads(data.table.stored["row"][0].as_py())["columns"] == {"email": MARKER}
    assert not any(name.startswith("cache") for name in runs.find(MARKER))


def test_a_snapshot_says_that_it_lacks_a_new_rewards_column(runs: Runs) -> None:
    rows = make_rows({"prompt": "ask N", "target": "word N"})
    snapshot = runs.prepare(rows, runs.online("named")).dataset.base.sources[0].path
    with pytest.raises(DataError, match=r"data\.train\.0: was saved without the column email"):
        runs.prepare(snapshot, runs.online("reads_email"))


def test_errors_about_an_objects_columns_list_them_all_and_leave_no_copy(runs: Runs) -> None:
    with pytest.raises(ColumnsError, match=r"^data\.train\.0: row 0: .* does not use the column context"):
        runs.prepare(make_rows({"question": "ask N", "answer": "say N", "context": "Some passage."}), {})
    with pytest.raises(ConfigError, match=r"requires the argument tagret.* target, email"):
        runs.prepare(make_rows({"prompt": "ask N", "target": "word N"}), runs.online("misspelled"))
    assert runs.find("ask 1") == []


def test_a_reward_that_names_a_nested_column_gets_all_of_it(runs: Runs) -> None:
    rows = make_rows({"target": {"ask": "ask N", "check": "word N"}})
    data = runs.prepare(rows, {**runs.online("named"), "data.columns": {"prompt": "target.ask"}})
    assert json.loads(data.table.stored["row"][0].as_py())["mapped"]["target"]["check"].startswith("word")


@pytest.mark.parametrize("system", ["", "Be brief."])
def test_held_out_rows_keep_every_acceptable_answer(runs: Runs, system: str) -> None:
    rows = make_rows({"system": system, "ask": "ask N", "answers": ["yes", "sure"]})
    runs.prepare(rows, {"data.columns": {"prompt": "ask", "response": "answers.*"}})
    held_out = open_dataset([SourceConfig(path=str(runs.output / "start" / HELD_OUT_FILE))], Use.EXAMPLES, "data")
    row = next(held_out.read_rows()).row
    assert row is not None
    *earlier, _, answer = (message["content"] for message in row.fields["messages"])
    assert (earlier, answer, row.other_answers) == ([system] if system else [], "yes", ("sure",))


def test_null_stays_empty_in_held_out_prompts(runs: Runs) -> None:
    rows = make_rows({"system": "NULL", "instruction": "ask N", "input": "NULL", "target": "word N"})
    pd.DataFrame(rows).to_csv(runs.folder / "rows.csv", index=False)
    runs.prepare(str(runs.folder / "rows.csv"), runs.online("named"))
    held_out = (runs.output / "start" / HELD_OUT_FILE).read_text()
    assert "ask" in held_out
    assert "NULL" not in held_out
