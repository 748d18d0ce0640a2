"""The keys of cached tokens change with all that changes the tokens."""

import copy
from typing import Any

import pytest

from raylm.config.data import DataConfig
from raylm.data.dataset import FileDataset
from raylm.data.detection.resolve import SourceFile
from raylm.data.streaming.piece_tokenizer import compute_cache_keys
from tests.data.support import LoadedSource

FILE = SourceFile("a.jsonl")
ROW_SETTINGS = {
    "max_seq_len": 33,
    "chunk_len": 33,
    "loss_on": "all",
    "truncation": "keep_start",
    "allow_special_tokens": True,
    "role_map": {"bot": "assistant"},
    "system": "Be brief.",
    "template": "qwen3",
}


def _compute_key(tokenizer: Any, file: SourceFile = FILE, **options: Any) -> str:
    config = DataConfig.model_validate({"train": file.path, **options})
    return compute_cache_keys(FileDataset((file,), config, model=LoadedSource("m", "m", tokenizer=tokenizer)))[0]


@pytest.mark.parametrize("name", ROW_SETTINGS)
def test_settings_of_rows_change_the_key(tokenizer: Any, name: str) -> None:
    assert _compute_key(tokenizer, **{name: ROW_SETTINGS[name]}) != _compute_key(tokenizer)


def test_settings_of_the_dataset_and_the_vocabulary_change_the_key(tokenizer: Any) -> None:
    larger = copy.deepcopy(tokenizer)
    larger.add_tokens(["new"])
    settings: list[dict[str, Any]] = [{"format": "text"}, {"columns": {"text": "body"}}, {"aliases": {"text": "body"}}]
    keys = {_compute_key(tokenizer, SourceFile("a.jsonl", **setting)) for setting in settings}
    assert len({*keys, _compute_key(larger), _compute_key(tokenizer)}) == 5


def test_settings_of_the_order_keep_the_key(tokenizer: Any) -> None:
    file = SourceFile("b.parquet", source=1, weight=2)
    options = {"shuffle": False, "window_bytes": 999, "eval_ratio": 0.1, "on_bad_row": "quarantine"}
    assert _compute_key(tokenizer, file, **options) == _compute_key(tokenizer)


def test_only_templates_with_a_date_are_tokenized_again_the_next_day(tokenizer: Any) -> None:
    dated = copy.deepcopy(tokenizer)
    dated.chat_template = "{{ strftime_now('%d %b %Y') }}" + tokenizer.chat_template
    assert _compute_key(tokenizer, date="2026-12-23") == _compute_key(tokenizer, date="2026-12-24")
    assert _compute_key(dated, date="2026-12-23") != _compute_key(dated, date="2026-12-24")


def test_a_templates_variables_change_the_key(tokenizer: Any) -> None:
    greeting = copy.deepcopy(tokenizer)
    greeting.chat_template = "{{ greeting }}" + tokenizer.chat_template
    assert len({_compute_key(greeting, chat_template_kwargs={"greeting": text}) for text in "ab"}) == 2
