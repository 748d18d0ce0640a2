"""Helpers for the tests of the data pipeline."""

import threading
from collections.abc import Callable
from typing import Any

import pyarrow as pa

from raylm.config.data import DataConfig
from raylm.data.sources.raw_tables import build_raw_table
from raylm.data.sources.readers import RawRow
from raylm.data.sources.resolve import SourceFile
from raylm.data.tokenization.row_tokenizer import RowTokenizer
from raylm.data.tokenization.source import TokenizerSource, build_row_tokenizer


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


def rows_of(tokenizer: Any, template: str = "auto", form: str = "auto", **options: Any) -> RowTokenizer:
    section = DataConfig.model_validate({"train": "a.json", "max_seq_len": 512, "template": template, **options})
    files = [SourceFile("a.json", format=form)]
    source = TokenizerSource("m", "m")
    return build_row_tokenizer(files, section, source, tokenizer, text_only=True)


def table_of(texts: list[str | None]) -> pa.Table:
    """Returns raw rows of one file. None is a row with a problem."""
    rows = [RawRow(place, place + 1, text, "" if text else "is broken.") for place, text in enumerate(texts)]
    return build_raw_table(0, rows)


def at_once(work: Callable[[], None], count: int = 4) -> None:
    """Runs a function in several threads at the same time, and waits for all."""
    threads = [threading.Thread(target=work) for _ in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
