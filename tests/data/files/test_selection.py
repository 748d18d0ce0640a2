"""Every setting of a dataset takes effect or is refused, and splits mean what they mean in `datasets`."""

import io
import json
import re
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from raylm.config.data import SHEET_CHOICES, DataConfig, EvalSourceConfig, SourceConfig
from raylm.config.evaluation import EvaluateConfig, TaskFile
from raylm.config.generate import GenerateConfig
from raylm.config.load import load_config
from raylm.data.detection.resolve import list_files, name_files
from raylm.data.files.readers import read_rows
from raylm.data.snapshots.objects import load_with_objects
from raylm.errors import ConfigError, DataError
from raylm.evaluation.questions.tasks import load_tasks
from tests.data.remote_support import put, read, values_of
from tests.data.support import iterate_rows
from tests.support.http_server import serve_http

SHARDS = {
    "data/train-00000-of-00002.parquet": "abcd",
    "data/train-00001-of-00002.parquet": "efgh",
    "data/validation-00000-of-00001.parquet": "vw",
    "data/test-00000-of-00001.parquet": "xy",
}
CARD = """---
configs:
- {config_name: default, data_files: [{split: train, path: "one/*"}, {split: test, path: ./two.parquet}]}
- {config_name: other, data_dir: other}
---
"""
WITH_CARD = {"README.md": CARD, "one/a.parquet": "abcd", "two.parquet": "xy", "other/train.parquet": "o"}


def make_rows(letters: str) -> list[dict[str, str]]:
    return [{"text": letter, "id": letter.upper()} for letter in letters]


def encode(name: str, letters: str) -> bytes:
    """Returns a file with one row for each letter."""
    if name.endswith((".json", ".jsonl")):
        return "".join(json.dumps(row) + "\n" for row in make_rows(letters)).encode()
    if name.endswith(".parquet"):
        sink = io.BytesIO()
        pq.write_table(pa.Table.from_pylist(make_rows(letters)), sink)
        return sink.getvalue()
    return letters.encode()


def write(folder: Path, files: dict[str, str]) -> str:
    for name, letters in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(encode(name, letters))
    return str(folder)


def read_letters(path: str, **settings: Any) -> str:
    return "".join(row.row.text if row.row else "!" for row in iterate_rows([SourceConfig(path=path, **settings)]))


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> dict[str, bytes]:
    """The files of one dataset of each kind, whose default rows are abcd."""
    import datasets

    folder = tmp_path_factory.mktemp("kinds")
    write(folder, {"plain/a.jsonl": "ab", "plain/latest.jsonl": "cd"})
    write(folder, {"splits/train.jsonl": "abcd", "splits/test.jsonl": "xy"})
    write(folder / "card", WITH_CARD)
    train, test = (datasets.Dataset.from_list(make_rows(letters)) for letters in ("abcd", "xy"))
    datasets.DatasetDict(train=train, test=test).save_to_disk(folder / "saved")
    return {str(file.relative_to(folder)): file.read_bytes() for file in folder.rglob("*.*")}


@pytest.fixture(params=["local", "s3", "hub", "web"])
def root(request: pytest.FixtureRequest, files: dict[str, bytes], tmp_path: Path) -> Iterator[str]:
    for name, content in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(content)
    if request.param == "s3":
        for name, content in files.items():
            put(request.getfixturevalue("bucket"), name, content)
        yield "s3://data"
    elif request.param == "hub":
        request.getfixturevalue("hub").commit(files)
        yield "hf://org/rows"
    elif request.param == "web":
        with serve_http(partial(SimpleHTTPRequestHandler, directory=tmp_path)) as url:
            yield url
    else:
        yield str(tmp_path)


SETTINGS = [
    ("format", "alpaca"),
    ("columns", {"text": "id"}),
    ("split", "train[1:3]"),
    ("split", "test"),
    ("config", "other"),
    ("revision", "absent"),  # tests/storage/test_hub_files.py has one that exists
]
REFUSED = None
EXPECTED = {
    "splits/train.jsonl": ["!!!!", "ABCD", REFUSED, REFUSED, REFUSED, REFUSED],
    "plain/*.jsonl": ["!!!!", "ABCD", REFUSED, REFUSED, REFUSED, REFUSED],
    "saved/train": ["!!!!", "ABCD", REFUSED, REFUSED, REFUSED, REFUSED],
    "plain": ["!!!!", "ABCD", "bc", REFUSED, REFUSED, REFUSED],
    "splits": ["!!!!", "ABCD", "bc", "xy", REFUSED, REFUSED],
    "saved": ["!!!!", "ABCD", "bc", "xy", REFUSED, REFUSED],
    "card": ["!!!!", "ABCD", "bc", "xy", "o", REFUSED],
}


def test_every_setting_with_every_kind_of_source(root: str) -> None:
    others = {"path", "weight", "sheet", "encoding", "image_folder", *SHEET_CHOICES}
    assert {*others, *dict(SETTINGS)} == SourceConfig.model_fields.keys()
    for kind in ["splits/train.jsonl"] if root.startswith("http") else EXPECTED:
        path = f"{root}/{kind}"
        assert read_letters(path) == "abcd", kind
        assert {file.weight for file in list_files([SourceConfig(path=path, weight=2)])} == {2}
        for (name, value), expected in zip(SETTINGS, EXPECTED[kind], strict=True):
            if expected is REFUSED:
                with pytest.raises(DataError, match=f"`{name}`"):
                    read_letters(path, **{name: value})
            else:
                assert read_letters(path, **{name: value}) == expected, (kind, name)


@pytest.mark.parametrize("name", ["split", "config", "revision", "sheet", "template"])
def test_settings_that_python_objects_refuse(name: str) -> None:
    with pytest.raises(ConfigError, match=name):
        load_with_objects(DataConfig, {"train": {"path": make_rows("a"), name: "train"}})


WEIGHTED = {"path": "a.jsonl", "weight": 2}


@pytest.mark.parametrize(
    ("kind", "settings", "message"),
    [
        (DataConfig, {"train": {"path": "a.jsonl", "template": "deepseek"}}, "template"),
        (DataConfig, {"train": "b.jsonl", "eval": WEIGHTED}, "`weight` has no effect"),
        (EvaluateConfig, {"model": "m", "data": WEIGHTED}, "`weight` has no effect"),
        (GenerateConfig, {"model": "m", "data": WEIGHTED, "output": "o.jsonl"}, "`weight` has no effect"),
        (TaskFile, {"tasks": {"t": {"prompt": "p", "data": {"path": "a", "columns": {"a": "b"}}}}}, "`columns` has no"),
        (TaskFile, {"tasks": {"t": {"data": {"path": "lm_eval:piqa", "split": "test"}}}}, "`split` has no effect"),
    ],
)
def test_settings_that_a_command_would_ignore(kind: Any, settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load_config(kind, settings)


@pytest.mark.parametrize(
    ("layout", "splits"),
    [
        (SHARDS, ["all", "train[:30%]", "train[3:5]+test", "train[-3:]", "train[4:99]", "train[:2]+train[2:]"]),
        ({"data/train_sft-00000-of-00001.parquet": "a", "data/test_sft-00000-of-00001.parquet": "b"}, []),
        ({"my_train.jsonl": "abc", "dev.jsonl": "d", "test1.jsonl": "e", "contest.jsonl": "f"}, ["train[1:-1]"]),
        ({"train/test.jsonl": "a", "train/b.json": "b", "eval/c.jsonl": "c"}, []),
        ({"train.jsonl": "a", "train.parquet": "b"}, []),
        (WITH_CARD, []),
    ],
)
def test_splits_have_the_same_rows_as_in_datasets(tmp_path: Path, layout: dict[str, str], splits: list[str]) -> None:
    import datasets

    folder = write(tmp_path / "rows", layout)
    builder = datasets.load_dataset_builder(folder, cache_dir=str(tmp_path / "cache"))
    builder.download_and_prepare()
    for split in (*builder.info.splits, *splits):
        assert read_letters(folder, split=split) == "".join(builder.as_dataset(split)["text"]), split


def test_training_defaults_to_train_and_evaluation_needs_a_split(tmp_path: Path) -> None:
    folder = write(tmp_path, SHARDS)
    assert len(values_of(read(folder))) == len(values_of(read(f"hf://{folder}"))) == 8
    with pytest.raises(DataError, match=r"needs an explicit `split`. Its splits: train, validation, test\."):
        list_files([EvalSourceConfig(path=folder)])
    (tmp_path / "tasks.yaml").write_text("tasks: {mine: {prompt: p, data: {path: ., split: test}}}")
    (file,) = list_files([load_tasks([f"{folder}/tasks.yaml"], None, None)["mine"].data])
    assert values_of(list(read_rows(file.path, file.options))) == make_rows("xy")


def test_a_folder_of_test_files_is_not_trained_on_by_default(tmp_path: Path) -> None:
    folder = write(tmp_path, {"test_252.jsonl": "xy"})
    with pytest.raises(DataError, match="has no train split"):
        read(folder)
    assert list_files([EvalSourceConfig(path=folder)]) == list_files([SourceConfig(path=folder)], for_training=False)


def test_files_outside_the_splits_get_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    assert read_letters(write(tmp_path, {"train.jsonl": "a", "test.jsonl": "b", "README.md": "# Hi"})) == "a"
    assert not caplog.messages
    assert read_letters(write(tmp_path, {"more.jsonl": "c"})) == "a"
    assert "split=train skips more.jsonl, test.jsonl." in caplog.text


@pytest.mark.parametrize(
    ("data", "unread"),
    [
        ({"a.md": "a", "sub/b.txt": "b"}, []),
        ({"a.md": "a", "licensee.txt": "b"}, ["LICENSE.txt", "_draft.md", "c.pdf", "sub/readme.txt"]),
        ({"a.jsonl": "ab"}, ["NOTES.md"]),
        ({"train.jsonl": "ab"}, ["c.docx", "training.md"]),
    ],
)
def test_unread_files_are_named(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, data: dict[str, str], unread: list[str]
) -> None:
    others = dict.fromkeys(["README.md", ".git/a.txt", "_SUCCESS", "~$a.xlsx", *unread], "x")
    assert read_letters(write(tmp_path, data | others)) == "ab"
    assert len(caplog.messages) == bool(unread)
    assert [name for name in others if name in caplog.text] == unread
    assert (f"{tmp_path}/**/*.md" in caplog.text) == bool(unread)


def test_markdown_topics_are_not_splits(tmp_path: Path) -> None:
    assert read_letters(write(tmp_path / "a", {"dev/faq.md": "a", "testing.md": "b", "training.md": "c"})) == "abc"
    assert read_letters(write(tmp_path / "b", {"train.md": "a", "test.md": "b"})) == "a"


def test_a_readme_is_data_only_on_request(tmp_path: Path) -> None:
    folder = write(tmp_path, {"README.md": "r", "a.md": "a"})
    assert read_letters(f"{folder}/*.md") == "a"
    assert read_letters(f"{folder}/README.md") == "r"


def test_slices_count_the_rows_of_the_chosen_format(tmp_path: Path) -> None:
    assert read_letters(write(tmp_path, {"train.txt": "a\nb\nc\nd"}), format="lines", split="train[50%:]") == "cd"


def test_accidental_splits_get_a_pattern_for_all_files(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=re.escape(f"{tmp_path}/**/*.txt")):
        read(write(tmp_path, {"drug-testing.txt": "a", "hr.txt": "b"}))


@pytest.mark.parametrize(
    ("layout", "choices"),
    [
        ({"billing.jsonl": "a", "returns.jsonl": "b", "staff-training.jsonl": "c"}, ["abc", "c"]),
        ({"billing.parquet": "a", "training.jsonl": "b"}, ["ab", "b"]),
        ({"drug-testing.txt": "a", "safety-training.txt": "b"}, ["ab", "b"]),
        ({"sales/a.jsonl": "a", "training/b.jsonl": "b"}, ["ab", "b"]),
        ({"FAQ.jsonl": "a", "Hours.jsonl": "b", "FAQ Test.jsonl": "c"}, ["ab", "abc"]),
        ({"faq.jsonl": "ab", "faq.parquet": "ab", "more.jsonl": "c"}, ["abc", "abc", "aabbc"]),
    ],
)
def test_an_unclear_folder_offers_choices_that_work(tmp_path: Path, layout: dict[str, str], choices: list[str]) -> None:
    with pytest.raises(DataError) as refusal:
        read(write(tmp_path, layout))
    configs = [load_config(DataConfig, {}, [f"train={value}"]) for value in re.findall("`(.*?)`", refusal.value.remedy)]
    assert ["".join(sorted(row.row.text for row in iterate_rows(config.train))) for config in configs] == choices


@pytest.mark.parametrize(
    "names",
    [
        ["Train.jsonl", "Test.jsonl"],
        ["Train.jsonl", "test.jsonl", "notes.jsonl"],
        ["TRAIN/a.jsonl", "Test/a.jsonl"],
        ["FAQ Training.jsonl", "FAQ Testing.jsonl"],
        ["training_data/train.jsonl", "training_data/test.jsonl"],
        ["train_test_split/train.jsonl", "train_test_split/test.jsonl"],
        ["training_data_train.jsonl", "training_data_test.jsonl"],
        ["alpaca_train.jsonl", "gsm_test.jsonl", "sample_submission.jsonl"],
        ["support_training.jsonl", "test.jsonl"],
    ],
)
def test_files_that_are_named_for_splits_need_no_choice(tmp_path: Path, names: list[str]) -> None:
    folder = write(tmp_path, dict(zip(names, "abc", strict=False)))
    assert [read_letters(folder, split=split) for split in (None, "train", "test")] == ["a", "a", "b"]


@pytest.mark.parametrize(
    "names", [["Billing.jsonl", "Staff Training.jsonl"], ["Billing.txt", "Eye Test.txt"], ["a.jsonl", "a.parquet"]]
)
def test_ordinary_folders_are_read_whole(tmp_path: Path, names: list[str]) -> None:
    assert read_letters(write(tmp_path, dict(zip(names, "ab", strict=True)))) == "ab"


def test_a_hub_dataset_needs_no_choice(hub: Any) -> None:
    table = b"question,answer\nWhat?,NULL\n"
    hub.commit({"billing.csv": table, "staff-training.csv": table})
    assert values_of(read("hf://org/rows")) == [{"question": "What?", "answer": ""}]


def test_slices_keep_their_positions_in_the_file(tmp_path: Path) -> None:
    source = {"path": write(tmp_path, {"train.jsonl": "abcd"}), "split": "train[3:]+train[1:2]"}
    assert [(row.index, row.line) for row in read(source)] == [(3, 4), (1, 2)]
    assert name_files(list_files([SourceConfig(**source)])) == [f"{tmp_path}/train.jsonl", f"{tmp_path}/train.jsonl#2"]


@pytest.mark.parametrize(
    ("changes", "split", "message"),
    [
        ({}, "train[:3]+train[2:]", "is listed twice"),
        ({}, "train[9:]", "has no rows"),
        ({}, "train[1]", "Write a slice as"),
        ({"README.md": CARD.replace("default", "first")}, "train", "needs `config`. Choose one of first, other"),
        ({"README.md": CARD.replace("default,", "default, columns: [id],")}, "train", "loader option `columns`"),
        ({"README.md": CARD.replace("./two", "../two")}, "test", "two.parquet is missing"),
        ({"README.md": CARD.replace("one/", "none/")}, "train+test", "the split train has no files"),
        ({"README.md": CARD.replace("]", "")}, "train", "README.md.* cannot be read"),
    ],
)
def test_selections_that_cannot_be_read(tmp_path: Path, changes: dict[str, str], split: str, message: str) -> None:
    with pytest.raises(DataError, match=message):
        read_letters(write(tmp_path, WITH_CARD | changes), split=split)


def test_a_snapshot_in_the_hub_cache_links_to_blobs(tmp_path: Path) -> None:
    (tmp_path / "0a1b").write_bytes(encode(".parquet", "ab"))
    (tmp_path / "train.parquet").symlink_to("0a1b")
    assert read_letters(str(tmp_path)) == "ab"


def test_a_test_file_in_camel_case_is_not_trained_beside_its_train_file(tmp_path: Path) -> None:
    sources = [SourceConfig(path=str(tmp_path))]
    for name in ("TrainData.jsonl", "UnitTest.jsonl"):
        (tmp_path / name).write_text('{"text": "a"}\n')
    assert len(list_files(sources)) == 2
    (tmp_path / "TestData.jsonl").write_text('{"text": "b"}\n')
    with pytest.raises(DataError, match=r"would be trained together with TestData\.jsonl, which"):
        list_files(sources)
