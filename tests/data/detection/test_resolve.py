import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from raylm.config.data import SourceConfig
from raylm.config.objective import ObjectiveConfig
from raylm.data.detection.resolve import list_files
from raylm.data.detection.rows import check_first_rows, read_first_rows
from raylm.data.files.readers import READERS, RawRow, ReadOptions
from raylm.errors import ColumnsError, DataError

ROW = {"messages": [{"role": "user", "content": "hi"}, {"role": "assistant", "content": "yes"}]}
TEXT = json.dumps({"type": "conversation", "instances": [ROW, ROW]})


def _files(*paths: object) -> list[str]:
    return [Path(file.path).name for file in list_files([SourceConfig(path=str(path)) for path in paths])]


def test_folders_are_read_in_order_without_hidden_files(tmp_path: Path) -> None:
    (tmp_path / "sub").mkdir()
    for name in ("b.json", "a.jsonl", ".hidden.json", "_tmp.json", "notes.md", "sub/c.parquet", "d.csv"):
        (tmp_path / name).write_text(TEXT)
    assert _files(tmp_path) == ["a.jsonl", "b.json", "d.csv", "c.parquet"]


def test_patterns(tmp_path: Path) -> None:
    for name in ("b.json", "a.json", "c.jsonl"):
        (tmp_path / name).write_text(TEXT)
    assert _files(tmp_path / "*.json") == ["a.json", "b.json"]
    with pytest.raises(DataError, match="there is no such file or folder"):
        _files(tmp_path / "*.csv")


def test_missing_empty_unknown_and_doubled_paths(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"there is no such file or folder\. Check data\.train and data\.eval\.$"):
        _files(tmp_path / "absent.json")
    with pytest.raises(DataError, match="the folder contains no dataset files"):
        _files(tmp_path)
    with pytest.raises(DataError, match="URLs with ftp:// are not supported"):
        _files("ftp://host/a.json")
    file = tmp_path / "a.json"
    file.write_text(TEXT)
    with pytest.raises(DataError, match="is listed twice"):
        _files(file, tmp_path)
    with pytest.raises(DataError, match=r"unknown format 'alpca'. Did you mean alpaca\?"):
        list_files([SourceConfig(path=str(file), format="alpca")])


def test_the_first_row_of_each_dataset_is_looked_at(tmp_path: Path) -> None:
    (tmp_path / "good.json").write_text(TEXT)
    (tmp_path / "other.json").write_text(json.dumps({"name": "x", "questions": 3}))
    (tmp_path / "late.jsonl").write_text(json.dumps(ROW) + "\n{}\n")
    (tmp_path / "empty.jsonl").write_text("")

    def check(*names: str, objective: str = "sft", on_bad_row: str = "error") -> None:
        files = list_files([SourceConfig(path=str(tmp_path / name)) for name in names])
        check_first_rows(files, {}, ObjectiveConfig.model_validate({"name": objective}), on_bad_row=on_bad_row)

    check("good.json", "late.jsonl", "empty.jsonl")  # a later row is seen when all are read
    with pytest.raises(
        DataError, match=r"other.json: instance 0 \(line 1\): has keys \(name, questions\) that match no"
    ):
        check("good.json", "other.json")
    check("[go]*.json", on_bad_row="quarantine")  # only a part of the dataset
    with pytest.raises(DataError, match=r"good.json: instance 0 .*: conversations or texts cannot be used with"):
        check("good.json", objective="dpo")


def test_checks_share_one_read_until_the_file_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    reads = []
    read_json = READERS[".json"]

    def count_read(path: str, options: ReadOptions) -> Iterator[RawRow]:
        reads.append(path)
        return read_json(path, options)

    monkeypatch.setitem(READERS, ".json", count_read)
    path = tmp_path / "a.json"
    for num_rows in (1, 2):
        path.write_text(json.dumps([{"a": "one", "b": "two"}] * num_rows))
        files = list_files([SourceConfig(path=str(path), columns={"text": ("a", "b")})])
        check_first_rows(files, {}, ObjectiveConfig(), on_bad_row="error")
        assert len(read_first_rows(files[0], {})) == num_rows
        assert len(reads) == num_rows


@pytest.mark.parametrize(
    ("bounds", "indices"), [(":2", range(2)), ("250:253", range(250, 253)), ("50:", range(50, 250))]
)
def test_first_rows_are_those_of_the_slice(tmp_path: Path, bounds: str, indices: range) -> None:
    (tmp_path / "train.json").write_text(json.dumps([ROW] * 300))
    (file,) = list_files([SourceConfig(path=str(tmp_path), split=f"train[{bounds}]")])
    assert [row.index for row in read_first_rows(file, {})] == list(indices)


@pytest.mark.parametrize(
    "settings", [{"columns": {"prompt": "Sentence", "response": "Label"}}, {"format": "alpaca"}, {"format": "tsv"}]
)
def test_errors_say_to_rename_a_table_in_a_text_file(tmp_path: Path, settings: dict[str, object]) -> None:
    def check(path: Path, settings: dict[str, object]) -> None:
        files = list_files([SourceConfig.model_validate({"path": str(path), **settings})])
        check_first_rows(files, {}, ObjectiveConfig(), on_bad_row="error")

    path = tmp_path / "a.txt"
    path.write_text("Sentence\tLabel\nThe lamp works well.\t1\n")
    with pytest.raises(DataError, match=r"a\.txt: .*\.tsv"):
        check(path, settings)
    check(path.rename(tmp_path / "a.tsv"), {"columns": {"prompt": "Sentence", "response": "Label"}})


def test_a_large_folder_samples_only_files_that_look_different(tmp_path: Path) -> None:
    for number in range(20):
        (tmp_path / f"{number:02}.jsonl").write_text(json.dumps({"question": "Why?", "answer": "So."}))
    (tmp_path / "12.jsonl").write_text(json.dumps({"Prompt": "Why?", "Completion": "So."}))
    files = list_files([SourceConfig(path=str(tmp_path))])
    assert [number for number, file in enumerate(files) if file.is_sampled] == [*range(9), 12]
    assert all(read_first_rows(file, {})[0].row for file in files)

    odd = tmp_path / "15.jsonl"
    odd.write_text(json.dumps({"question": "Why?", "answer": "So.", "context": "A long story about the reason."}))
    with pytest.raises(ColumnsError) as error:
        check_first_rows(list_files([SourceConfig(path=str(tmp_path))]), {}, ObjectiveConfig(), on_bad_row="error")
    assert error.value.where == f"{odd}: line 1"


def test_a_vision_model_gets_the_images_of_a_late_file_whose_first_row_has_none(tmp_path: Path) -> None:
    image = "data:image/png;base64,iVBORw0KGgo="
    for number in range(10):
        rows = [{"question": "q", "answer": "a", "figure": figure} for figure in (None, image if number == 9 else None)]
        (tmp_path / f"{number}.jsonl").write_text("\n".join(map(json.dumps, rows)))
    files = list_files([SourceConfig(path=str(tmp_path))], accepts_images=lambda: True)
    assert [file.columns for file in files[-2:]] == [{}, {"images": ("figure",)}]
