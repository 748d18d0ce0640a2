import json
from pathlib import Path
from typing import Any

import pytest

from raylm.cli import main
from raylm.config.data import DataConfig
from raylm.data.dataset import FileDataset
from raylm.data.detection.resolve import SourceFile
from raylm.data.prompts import NO_REWARDS, PromptOptions, PromptUse
from raylm.data.tokenization.source import TokenizerSource
from tests.data.support import table_of
from tests.support.tiny_model import build_tokenizer


def test_prompts_without_a_system_text_get_that_of_the_settings(tiny_model_dir: Path) -> None:
    section = DataConfig(train="a.jsonl", system="Be brief.")  # type: ignore[arg-type]
    source = TokenizerSource(str(tiny_model_dir), "tiny")
    reader = FileDataset((SourceFile("a.jsonl"),), section, model=source, prompts=PromptOptions(100, NO_REWARDS))
    (row,) = reader.tokenize(table_of([json.dumps({"prompt": "hi"})])).to_pylist()
    assert source.load().decode(row["input_ids"]).startswith("<|im_start|>system\nBe brief.<|im_end|>")
    assert json.loads(row["row"])["prompt"] == "hi"
    rendered = "<|im_start|>user\nhi<|im_end|>\n<|im_start|>assistant\n"
    (row,) = reader.tokenize(table_of([json.dumps({"prompt": rendered})])).to_pylist()
    assert row["problem"].startswith("has a prompt with the chat template already applied")


def read_rewarded(model: Path, row: dict[str, object], **settings: str) -> dict[str, Any]:
    """Returns a row as online training reads it, with its prompt decoded as `text`."""
    source = TokenizerSource(str(model), "tiny")
    section = DataConfig.model_validate({"train": "a.jsonl", **settings})
    use = PromptUse(frozenset({"answer"}), has_kwargs=True, has_rewards=True)
    reader = FileDataset((SourceFile("a.jsonl"),), section, model=source, prompts=PromptOptions(100, use))
    (prompt,) = reader.tokenize(table_of([json.dumps(row)])).to_pylist()
    assert not prompt["problem"]
    return {**prompt, "text": source.load().decode(prompt["input_ids"])}


@pytest.mark.parametrize(
    "columns",
    [
        {"question": "who are you?", "answer": "4"},
        {"source_prompt": [{"role": "user", "content": "Solve this"}], "solution": "4"},
        {"messages": [{"role": "user", "content": "other"}, {"role": "assistant", "content": "4"}]},
        {"instruction": "other", "output": 4, "label": 7, "completion": {"a": 1}, "text": "other"},
    ],
)
@pytest.mark.parametrize("is_chat", [True, False])
def test_with_rewards_other_columns_never_replace_the_prompt(
    tiny_model_dir: Path, columns: dict[str, object], is_chat: bool
) -> None:
    messages = [{"role": "system", "content": "Use tags."}, {"role": "user", "content": "who are you?"}]
    prompt = messages if is_chat else "who are you?"
    row = read_rewarded(tiny_model_dir, {"prompt": prompt, **columns})
    turns = messages if is_chat else messages[1:]
    assert row["text"] == build_tokenizer().apply_chat_template(turns, tokenize=False, add_generation_prompt=True)
    assert json.loads(row["row"]) == {"prompt": prompt, "columns": columns}


def test_a_context_that_neither_the_prompt_nor_a_reward_uses_is_reported(tiny_model_dir: Path) -> None:
    row = {"prompt": "Q: who?", "question": "who?", "answer": "Ann", "context": "Ann opened the shop."}
    assert read_rewarded(tiny_model_dir, row)["omitted"] == ["the column context"]


def test_plain_text_is_continued_unless_there_is_a_system_prompt(tmp_path: Path, tiny_model_dir: Path) -> None:
    tokenizer = build_tokenizer()
    tokenizer.chat_template = None
    tokenizer.save_pretrained(tmp_path)
    row = read_rewarded(tmp_path, {"text": "The film was"})
    assert (row["text"], row["uses_fallback_template"]) == ("The film was", False)
    assert read_rewarded(tiny_model_dir, {"text": "hi"}, system="Be brief.")["text"].endswith("assistant\n")


def test_data_commands_show_the_prompt_that_an_online_run_uses(
    tiny_model_dir: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    prompt = [{"role": "system", "content": "Use tags."}, {"role": "user", "content": "who?"}]
    (tmp_path / "a.jsonl").write_text(json.dumps({"prompt": prompt, "question": "who?", "answer": "4"}))
    settings = [f"{tmp_path}/a.jsonl", f"model={tiny_model_dir}", "objective=grpo", "rewards=a.py:f", "--json"]
    expected = build_tokenizer().apply_chat_template(prompt, add_generation_prompt=True, return_dict=False)
    assert main(["data", "preview", *settings]) == 0
    [row] = json.loads(capsys.readouterr().out)
    assert [token for token, _, _ in row["tokens"]] == expected
    assert main(["data", "stats", *settings]) == 0
    assert json.loads(capsys.readouterr().out)["percentiles"]["100%"] == len(expected)
    assert main(["data", "stats", *settings[:-1]]) == 0
