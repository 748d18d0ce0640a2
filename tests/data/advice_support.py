"""Rows with recognizable texts, and what training renders or advises for them."""

import csv
import json
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from raylm.config.data import DataConfig
from raylm.config.load import load_config
from raylm.data.detection.resolve import list_files
from raylm.data.detection.rows import check_columns
from raylm.data.prompts import PromptOptions, PromptUse, check_prompt_columns
from raylm.data.tokenization.prompt_reader import PromptReader
from raylm.data.tokenization.raw_tables import read_files
from raylm.data.tokenization.report import make_table
from raylm.data.tokenization.row_tokenizer import RowTokenizer
from raylm.errors import ColumnsError
from tests.data.support import TEXT_SOURCE, bot, user

Row = dict[str, Any]
SYSTEM = "You are a harbor guide."
EARLIER = "Is the harbor open?"
REPLIED = "It opens at six."
CONTEXT = "The table lists the tides of May."
HINT = "Look at the second line."
QUESTION = "When is high tide?"
THOUGHT = "The second line says twelve."
ANSWER = "High tide is at noon."
BAD = "I have no idea."
TOOL = "Returns the tide of a harbor."
TEXTS = (SYSTEM, EARLIER, REPLIED, CONTEXT, HINT, QUESTION, THOUGHT, ANSWER, BAD, TOOL)
HISTORY = [user(EARLIER), bot(REPLIED)]


def name_of(row: Row) -> str:
    return "-".join(row)


def write(path: Path, rows: list[Row]) -> Path:
    if path.suffix == ".parquet":
        pq.write_table(pa.Table.from_pylist(rows), path)
    elif path.suffix == ".csv":
        with path.open("w", newline="") as file:
            writer = csv.DictWriter(file, list(rows[0]))
            writer.writeheader()
            for row in rows:
                writer.writerow({key: json.dumps(v) if isinstance(v, list | dict) else v for key, v in row.items()})
    else:
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def train_on(dataset: object, tokenizer: Any, use: PromptUse | None = None) -> list[str]:
    """Returns the rendered rows of a dataset. Raises the errors with which training stops."""
    section = load_config(DataConfig, {"template": "qwen2_5", "max_seq_len": 4096}, [f"train={dataset}"])
    files = list_files(section.train)
    reader: Any = RowTokenizer(files, section, TEXT_SOURCE, tokenizer)
    if use:
        check_prompt_columns(files, {}, use)
        reader = PromptReader(files, section, TEXT_SOURCE, tokenizer, PromptOptions(4096, use))
    else:
        check_columns(files, {})
    blocks = [reader.tokenize(raw) for raw in read_files(range(len(files)), files, section)]
    _, report = make_table(blocks, files, section.train)
    report.check("data.train", on_bad_row="error", max_bad_ratio=0)
    return [tokenizer.decode(ids) for block in blocks for ids in block["input_ids"].to_pylist()]


def refuse(path: Path, tokenizer: Any, use: PromptUse | None = None) -> str:
    """Returns the error with which training asks for a file's `columns`."""
    with pytest.raises(ColumnsError) as caught:
        train_on(path, tokenizer, use)
    assert caught.value.where.startswith(f"{path}: ")
    return str(caught.value)


def map_columns(path: Path, **columns: str) -> str:
    return json.dumps({"path": str(path), "columns": columns})


def texts_of(value: object) -> set[str]:
    return {text for text in TEXTS if text in str(value)}
