"""Prompts for code completion and other native formats stay bare, in training and inference."""

import copy
import json
from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.data.native_prompts import is_native_prompt
from raylm.data.prompts import NO_REWARDS, PromptParser
from raylm.data.tokenization.prompt_encoder import PromptEncoder
from tests.data.support import chat, rows_of, table_of, user, write_rows
from tests.inference.backends.scripted_server import answer, serve_script

MARKERS = ["<fim_prefix>", "<fim_suffix>", "<fim_middle>"]
PROMPT = "<fim_prefix>def f():\n    return<fim_suffix>\n<fim_middle>"
ROWS = [
    {"prompt": PROMPT, "completion": " 1"},
    {"prompt": PROMPT, "response": " 1"},
    {"input": PROMPT, "output": " 1"},
    {"instruction": PROMPT, "input": "", "output": " 1"},
    {"instruction": PROMPT, "chosen": " 1", "rejected": " 2"},
    {"prompt": PROMPT, "chosen": " 1", "rejected": " 2"},
    {"prompt": PROMPT, "completion": " 1", "label": True},
]


@pytest.mark.parametrize(
    "text",
    [
        PROMPT,
        "<|fim_prefix|><|fim_suffix|>b<|fim_middle|>a",
        "# a.py\n<|fim_prefix|>a<|fim_suffix|>b<|fim_middle|>",
        "<|repo_name|>r\n<|file_sep|>a.py\nimport",
        "<|file_sep|>a.py\nimport",
        "<\uff5cfim\u2581begin\uff5c>a<\uff5cfim\u2581hole\uff5c>b<\uff5cfim\u2581end\uff5c>",
        "<s> <PRE> a <SUF>b <MID>",
        "[SUFFIX]b[PREFIX]a",
        "<commit_before>a<commit_msg>Fix it<commit_after>",
        "<|phonemes|>a b<|audio_start|>",
    ],
)
def test_native_prompts_are_recognized(text: str) -> None:
    assert is_native_prompt(text)


@pytest.mark.parametrize(
    "text",
    [
        "What do <|fim_prefix|> and <|fim_middle|> mean?",
        "Explain <|fim_middle|>",
        "<repo_name>r</repo_name><filename>a.py</filename>",
        "<PRE>a</PRE>",
        "<table><tr>",
        "<|doc_start|>a<|doc_end|>",
        "<|user|>Hi<|assistant|>",
        "<|im_start|>user\n<|fim_prefix|>a<|fim_suffix|>b<|fim_middle|>",
    ],
)
def test_other_prompts_are_not(text: str) -> None:
    assert not is_native_prompt(text)


@pytest.fixture(params=[False, True], ids=["plain markers", "special markers"])
def coder(request: pytest.FixtureRequest, tokenizer: Any) -> Any:
    other = copy.deepcopy(tokenizer)
    other.add_tokens(MARKERS, special_tokens=request.param)
    return other


def _ask(row: dict[str, Any]) -> Any:
    return PromptParser("auto", {}, "auto", {}, "Be brief.", "last", use=NO_REWARDS).build_prompt(row)


@pytest.mark.parametrize("row", ROWS, ids=lambda row: "-".join(row))
def test_they_are_trained_and_asked_as_an_editor_sends_them(coder: Any, row: dict[str, Any]) -> None:
    (line,) = rows_of(coder, system="Be brief.").tokenize(table_of([json.dumps(row)])).to_pylist()
    sent = coder.encode(PROMPT)
    completion = coder.encode(" 1" + coder.eos_token)
    first = slice(line["first"] or None)
    assert line["input_ids"][first] == sent + completion
    assert line["loss_mask"][first] == [False] * len(sent) + [True] * len(completion)
    assert PromptEncoder(coder, "m").encode_text(_ask(row).text) == sent


def test_a_document_keeps_its_markers(coder: Any) -> None:
    (line,) = rows_of(coder).tokenize(table_of([json.dumps({"text": PROMPT + " 1"})])).to_pylist()
    assert line["input_ids"] == coder.encode(f"{PROMPT} 1{coder.eos_token}")
    assert _ask({"text": PROMPT}).text == PROMPT


def test_messages_stay_a_chat(coder: Any) -> None:
    row = chat(PROMPT, " 1")
    (line,) = rows_of(coder).tokenize(table_of([json.dumps(row)])).to_pylist()
    assert coder.decode(line["input_ids"]).startswith("<|im_start|>user")
    assert _ask(row).text is None


@pytest.mark.parametrize("space", ["", " "])
def test_generate_and_evaluate_send_only_those_rows_bare(space: str, tmp_path: Path) -> None:
    """A reference's leading space doesn't affect its score."""
    rows = [{"prompt": prompt, "completion": f"{space}4"} for prompt in (PROMPT, "2 + 2?")]
    data = str(write_rows(tmp_path / "rows.jsonl", rows))
    with serve_script() as script:
        script.reply = lambda _: answer("4")
        raylm.generate(script.url, data=data, output=str(tmp_path / "answers.jsonl"))
        (result,) = raylm.evaluate(
            script.url, data=data, metrics="exact_match", output=str(tmp_path / "scores")
        ).results
    sent = [request.get("prompt") or request["messages"] for request in script.requests]
    assert (sent.count(PROMPT), sent.count([user("2 + 2?")])) == (2, 2)
    assert [score.value for score in result.scores.values()] == [1]
