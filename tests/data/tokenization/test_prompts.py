import json
from pathlib import Path

from raylm.config.data import DataConfig
from raylm.data.sources.resolve import SourceFile
from raylm.data.tokenization.prompts import PromptReader
from raylm.data.tokenization.source import TokenizerSource
from tests.data.support import table_of


def test_prompts_without_a_system_text_get_that_of_the_settings(tiny_model_dir: Path) -> None:
    section = DataConfig(train="a.jsonl", system="Be brief.")  # type: ignore[arg-type]
    source = TokenizerSource(str(tiny_model_dir), "tiny")
    reader = PromptReader([SourceFile("a.jsonl")], section, source, max_tokens=100)
    (row,) = reader.tokenize(table_of([json.dumps({"prompt": "hi"})])).to_pylist()
    assert source.load().decode(row["input_ids"]).startswith("<|im_start|>system\nBe brief.<|im_end|>")
    assert json.loads(row["row"])["prompt"] == "hi"
    rendered = "<|im_start|>user\nhi<|im_end|>\n<|im_start|>assistant\n"
    (row,) = reader.tokenize(table_of([json.dumps({"prompt": rendered})])).to_pylist()
    assert row["problem"].startswith("has a prompt with the chat template already applied")
