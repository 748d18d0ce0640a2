"""Text files give the same rows in every encoding, and in every command."""

import json
from pathlib import Path

import pytest

from raylm.config.data import SourceConfig
from raylm.config.evaluation import EvaluateConfig
from raylm.config.generate import GenerateConfig
from raylm.config.load import load_config
from raylm.config.score import ScoreConfig
from raylm.config.train import TrainConfig
from raylm.data.dataset import Use, open_dataset
from raylm.data.files.readers import ReadOptions, read_rows
from raylm.data.streaming.pieces import parse_piece
from raylm.errors import ConfigError, DataError
from raylm.inference.reading import check_text_files
from tests.data.support import make_piece_source

ROWS = [{"text": "Café €5"}, {"text": "b"}]
TEXTS = {
    "a.csv": "text\nCafé €5\nb\n",
    "a.txt": "Café €5\nb\n",
    "a.json": json.dumps(ROWS, ensure_ascii=False, indent=1),
    "a.jsonl": "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in ROWS),
}


@pytest.mark.parametrize("name", TEXTS)
def test_encodings_and_line_ends_change_nothing(tmp_path: Path, name: str) -> None:
    for encoding in ("utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32", "cp1252"):
        for newline in ("\n", "\r\n", "\r"):
            (tmp_path / name).write_text(TEXTS[name], encoding, newline=newline)
            for setting in {"cp1252", "cp1252" if encoding == "cp1252" else None}:
                rows = read_rows(str(tmp_path / name), ReadOptions(by_line=True, encoding=setting))
                assert [json.loads(row.text) for row in rows] == ROWS, (encoding, newline, setting)


@pytest.mark.parametrize(
    "content",
    [TEXTS["a.jsonl"].encode("utf-16"), TEXTS["a.json"].encode(), TEXTS["a.jsonl"].replace("\n", "\r").encode()],
)
def test_json_lines_that_cannot_be_cut_at_line_feeds_are_streamed(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "a.jsonl").write_bytes(content)
    source = make_piece_source(tmp_path, tmp_path / "a.jsonl")
    tables = [parse_piece(*read) for read in source.read_pieces(source.list_pieces())]
    assert [json.loads(text) for table in tables for text in table["text"].to_pylist()] == ROWS


@pytest.mark.parametrize("name", ["a.csv", "a.txt"])
@pytest.mark.parametrize("config_class", [TrainConfig, EvaluateConfig, GenerateConfig, ScoreConfig])
def test_the_setting_that_the_error_names_works(tmp_path: Path, config_class: type, name: str) -> None:
    (tmp_path / name).write_text(TEXTS[name], "cp1252")

    def read(*settings: str) -> list[object]:
        data = load_config(config_class, "model", [f"data={tmp_path / name}", *settings]).data
        dataset = open_dataset(getattr(data, "train", data), Use.GENERATION, "data")
        check_text_files(dataset)
        return [json.loads(row.text) for row in dataset.read_raw_rows(0)]

    with pytest.raises(DataError, match="set encoding=cp1252"):
        read()
    assert read("encoding=cp1252") == ROWS
    with pytest.raises(ConfigError, match="unknown encoding 'zip'"):
        read("encoding=zip")


def test_a_workbook_under_another_name_is_recognized(tmp_path: Path) -> None:
    import openpyxl

    openpyxl.Workbook().save(tmp_path / "a.csv")
    (row,) = read_rows(str(tmp_path / "a.csv"))
    assert row.problem.startswith("is an Excel workbook")


@pytest.mark.parametrize("text", ["Who?\tMe.\nWhen?\tNow.\n", "question,answer\nWho?,Me.\n"])
def test_a_table_is_not_taken_for_prompts(tmp_path: Path, text: str) -> None:
    path = tmp_path / "a.txt"
    path.write_text(text)
    with pytest.raises(DataError, match="looks like a table"):
        open_dataset([SourceConfig(path=str(path))], Use.GENERATION, "data")
    dataset = open_dataset([SourceConfig(path=str(path), format="lines")], Use.GENERATION, "data")
    assert [json.loads(row.text)["text"] for row in dataset.read_raw_rows(0)] == text.splitlines()
