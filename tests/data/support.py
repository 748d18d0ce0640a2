"""Helpers for the tests of the data pipeline."""

import gzip
import json
import re
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from raylm.config.data import DataConfig, SourceConfig
from raylm.data.dataset import FileDataset, Use, open_dataset
from raylm.data.detection.resolve import SourceFile, list_files
from raylm.data.detection.rows import FileRow
from raylm.data.files.readers import RawRow
from raylm.data.formats.content import load_row
from raylm.data.prompts import PromptOptions
from raylm.data.streaming.index import PieceSource
from raylm.data.streaming.window_reader import WindowedDataset, WindowReader, split_into_windows
from raylm.data.streaming.windows import PieceSlice
from raylm.data.tokenization.raw_tables import build_raw_table
from raylm.data.tokenization.row_tokenizer import RowTokenizer
from raylm.data.tokenization.source import TokenizerSource
from raylm.data.tokenization.table import SourceWeights, TokenTable
from tests.support.worker_data import build_table

TEXT_SOURCE = TokenizerSource("m", "m", text_only=True)
"""For a tokenizer that's already loaded."""


@dataclass(frozen=True)
class LoadedSource(TokenizerSource):
    tokenizer: Any = None

    def load(self) -> Any:
        return self.tokenizer


def user(text: str) -> dict[str, Any]:
    return {"role": "user", "content": text}


def bot(text: str, **more: Any) -> dict[str, Any]:
    return {"role": "assistant", "content": text, **more}


def result(text: str) -> dict[str, Any]:
    return {"role": "tool", "content": text}


def call(name: str, **arguments: Any) -> dict[str, Any]:
    return {"type": "function", "function": {"name": name, "arguments": arguments}}


def chat(*contents: str) -> dict[str, Any]:
    """Returns a conversation with alternating user and assistant messages."""
    return {"messages": [(user, bot)[place % 2](text) for place, text in enumerate(contents)]}


def bare(prompt: str, completion: str) -> dict[str, Any]:
    """Returns a text pair that is trained without a chat template."""
    return {"type": "text2text", "input": prompt, "output": completion}


def rows_of(tokenizer: Any, template: str = "auto", form: str = "auto", **options: Any) -> RowTokenizer:
    section = DataConfig.model_validate({"train": "a.json", "max_seq_len": 512, "template": template, **options})
    files = [SourceFile("a.json", format=form)]
    return RowTokenizer(files, section, TEXT_SOURCE, tokenizer)


def open_train(
    config: DataConfig, model: Path | str | TokenizerSource, prompts: PromptOptions | None = None
) -> FileDataset:
    """Opens `data.train` as a run does."""
    source = model if isinstance(model, TokenizerSource) else TokenizerSource(str(model), "tiny")
    dataset = open_dataset(
        config.train, Use.PROMPTS if prompts else Use.EXAMPLES, "data.train", config=config, model=source
    )
    return dataset.copy_with(prompts=prompts)


def iterate_rows(sources: Sequence[SourceConfig]) -> Iterator[FileRow]:
    return open_dataset(sources, Use.CORPUS, "data").read_rows()


def table_of(texts: list[str | None]) -> pa.Table:
    """Returns raw rows of one file. None is a row with a problem."""
    rows = [RawRow(place, place + 1, text, "" if text else "is broken.") for place, text in enumerate(texts)]
    return build_raw_table(0, rows)


def write_rows(path: Path, rows: Iterable[Any]) -> Path:
    """Writes JSON Lines, compressed if the name ends with .gz. A string is written as it is."""
    content = "".join((row if isinstance(row, str) else json.dumps(row)) + "\n" for row in rows).encode()
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(gzip.compress(content) if path.suffix == ".gz" else content)
    return path


def find_examples(caplog: pytest.LogCaptureFixture) -> list[list[str]]:
    """Returns the examples in each warning about numbers, booleans or times."""
    warnings = [record.getMessage() for record in caplog.records if record.name.endswith("typed_values")]
    return [re.findall(r"\S+ \(as [^)]+\)", warning) for warning in warnings]


def make_texts(numbers: Iterable[int]) -> list[dict[str, str]]:
    """Returns rows of 25 bytes each, including the end of the line."""
    return [{"text": f"number {number:05d}"} for number in numbers]


def make_data_config(folder: Path, train: Any, **options: Any) -> DataConfig:
    """Returns the section `data`, with its cache in `folder`. train: its value, or the path of a file."""
    train = str(train) if isinstance(train, Path) else train
    return DataConfig.model_validate({"train": train, "cache": str(folder / "cache"), "max_seq_len": 64, **options})


def make_piece_source(folder: Path, train: Any, **options: Any) -> PieceSource:
    """Returns the source of small pieces, with its cache and its scratch folder in `folder`."""
    config = make_data_config(folder, train, **{"piece_bytes": 256, **options})
    return PieceSource.open(FileDataset(tuple(list_files(config.train)), config), folder / "scratch")


def open_windows(model: Path, folder: Path, train: Any, **options: Any) -> WindowedDataset:
    """Opens datasets, with the cache and the scratch folder in `folder`."""
    return split_into_windows(open_train(make_data_config(folder, train, **options), model), folder / "scratch")


def fill_cache(dataset: WindowedDataset) -> int:
    """Reads each piece by itself, which needs no Ray. Returns the number of pieces that were not in the cache."""
    windows = [[PieceSlice(piece, 0, piece.num_rows)] for piece in dataset.pieces]
    reader = WindowReader(replace(dataset, windows=windows), "test")
    for number in range(len(windows)):
        reader.read(number)
    return reader.num_tokenized


def make_token_table(tokens: Iterable[int]) -> TokenTable:
    """Returns a sequence for each number: 2 to 4 tokens with this id. Its digest is the number too."""
    sequences = ([token] * (2 + token % 3) for token in tokens)
    return build_table({"input_ids": ids, "loss_mask": [True] * len(ids), "digest": ids[0]} for ids in sequences)


def make_length_table(lengths: Iterable[int], weights: SourceWeights | None = None) -> TokenTable:
    """Returns a table without tokens. A length of 0 is another turn of the previous conversation."""
    sizes = np.fromiter(lengths, np.int32)
    rows = np.arange(len(sizes))
    weights = weights or SourceWeights(np.zeros_like(rows), np.ones(1))
    return TokenTable(sizes, sizes, rows, rows, rows, weights, pa.table({}))


def at_once(work: Callable[[], None], count: int = 4) -> None:
    """Runs a function in several threads at the same time, and waits for all."""
    threads = [threading.Thread(target=work) for _ in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


BUG_ROW = {"prompt": "bug", "completion": "a"}


def break_parser(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes this process raise an unexpected exception when it parses BUG_ROW."""

    def load_with_bug(text: str, *, plain: bool) -> Any:
        row = load_row(text, plain=plain)
        return row.missing if row == BUG_ROW else row

    monkeypatch.setattr("raylm.data.detection.rows.load_row", load_with_bug)
