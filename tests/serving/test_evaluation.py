"""Losses and tasks with choices on a real server, against the local scorer (evaluation/measuring/server_scorer.py)."""

import json
import logging
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from transformers import AutoModelForCausalLM, AutoTokenizer

import raylm
from raylm.errors import ConfigError, ServingError
from raylm.evaluation.measuring.cache import CacheEntry
from raylm.evaluation.results import read_results
from raylm.inference.backends.client import ApiClient
from raylm.models.files.export_record import ExportRecord
from raylm.models.template_defaults import set_default_system
from tests.serving.servers import KEY, Running
from tests.support.tiny_model import CHATML


def write_rows(file: Path, rows: list[dict[str, Any]]) -> str:
    file.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    return str(file)


def chat(*texts: str) -> dict[str, Any]:
    roles = ["user", "assistant"] * len(texts)
    return {"messages": [{"role": role, "content": text} for role, text in zip(roles, texts, strict=False)]}


@pytest.fixture
def settings(server: Running, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """More rows than a batch has. Their common start is longer than a block of the prefix cache."""
    monkeypatch.setenv("VLLM_API_KEY", KEY)
    rows = [chat(f"{'z' * 130} {number}?", f"é {number}", "who?", "the zebra") for number in range(66)]
    data = write_rows(tmp_path / "rows.jsonl", rows)
    return {"model": f"{server.url}/v1", "data": data, "output": str(tmp_path / "evals"), "sample_completions": 2}


@pytest.fixture
def tokenizer_dir(served_model_dir: Path, tmp_path: Path) -> Path:
    """The files of the served model without its weights."""
    return shutil.copytree(served_model_dir, tmp_path / "tokenizer", ignore=shutil.ignore_patterns("*.safetensors"))


def test_each_row_has_the_result_of_the_local_model(
    settings: dict[str, Any], served_model_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    tokenizer = AutoTokenizer.from_pretrained(served_model_dir)
    model = AutoModelForCausalLM.from_pretrained(served_model_dir)
    written = tokenizer.decode(model(tokenizer("who are", return_tensors="pt").input_ids).logits[0, -1].argmax())
    questions = [
        {"q": "who are", "options": [written]},
        {"q": "who are", "options": [" zebra"]},
        {"q": "hello world?", "options": [" yes", " no, the answer", " 世界"]},
        {"q": "z" * 254, "options": ["z", "q"]},  # the longest that the server accepts
        {"q": "z" * 256, "options": ["z", "q"]},
    ]
    task = {"data": write_rows(tmp_path / "q.jsonl", questions), "prompt": "{{ q }}", "choices": "options"}
    task["completion"] = "{{ choice }}"
    (tmp_path / "tasks.yaml").write_text(json.dumps({"tasks": {"plain": task, "chat": {**task, "chat": True}}}))
    settings |= {
        "model": f"{settings['model']}?token=hidden-value",
        "against": str(shutil.copytree(served_model_dir, tmp_path / "local")),
        "tasks": str(tmp_path / "tasks.yaml"),
        "system": "Be brief.",
        "precision": "fp32",
    }
    with caplog.at_level(logging.INFO, "raylm"):
        result = raylm.evaluate(settings)
    assert "hidden-value" not in caplog.text
    local, served = (read_results(Path(folder), ["plain", "chat", "rows"]) for folder in result.folders.values())
    for name, lines in local.items():
        for expected, found in zip(lines, served[name], strict=True):
            for key in expected.keys() & {"nats", "log_likelihoods"}:
                expected[key] = pytest.approx(expected[key], abs=2e-3)
            if "error" in expected:
                expected["error"] = expected["error"].replace("=256", "=255")
            assert found == expected
    assert [line["correct"] for line in served["plain"][:2]] == [True, False]
    assert [line.get("error_kind") for line in served["plain"][3:]] == [None, "too_long"]
    assert sum("nats" in line for line in served["rows"]) == 66
    assert sum("answer" in line for line in served["rows"]) == 2


def test_a_tokenizer_that_differs_only_on_the_data_is_refused(settings: dict[str, Any], tokenizer_dir: Path) -> None:
    tokenizer = AutoTokenizer.from_pretrained(tokenizer_dir)
    tokenizer.add_tokens(["zebra"])
    tokenizer.save_pretrained(tokenizer_dir)
    with pytest.raises(ConfigError, match="has a different tokenizer from"):
        raylm.evaluate(settings | {"tokenizer": str(tokenizer_dir)})
    assert not list(Path(settings["output"]).glob("*/*.jsonl"))


def test_another_chat_template_is_refused_unless_it_is_requested(settings: dict[str, Any], tokenizer_dir: Path) -> None:
    (tokenizer_dir / "chat_template.jinja").write_text(CHATML.replace("\n", ": "))
    settings |= {"tokenizer": str(tokenizer_dir), "max_rows": 1}
    with pytest.raises(ConfigError, match=r"has a different chat template from .*user\\nHi.*user: Hi"):
        raylm.evaluate(settings)
    assert not Path(settings["output"]).exists()
    assert raylm.evaluate(settings | {"template": "chatml"}).results[0].rows == 1


def test_a_local_model_gets_the_system_prompt_of_the_served_one(
    settings: dict[str, Any], served_model_dir: Path, tokenizer_dir: Path, tmp_path: Path
) -> None:
    (tokenizer_dir / "chat_template.jinja").write_text(set_default_system(CHATML, "Be brief."))
    ExportRecord(system="Be brief.").write(tokenizer_dir)
    against = str(shutil.copytree(served_model_dir, tmp_path / "local"))
    settings |= {"tokenizer": str(tokenizer_dir), "against": against, "max_rows": 1, "precision": "fp32"}
    local, served = raylm.evaluate(settings).rows_dataframe["nats"]
    assert served == pytest.approx(local, abs=2e-3)


def test_rows_longer_than_the_servers_context_cannot_be_requested(settings: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match="256 is above the 255 tokens"):
        raylm.evaluate(settings | {"max_seq_len": 256})


def shift_to_logits(choice: dict[str, Any]) -> None:
    for position in choice["prompt_logprobs"][1:]:
        for entry in position.values():
            entry["logprob"] -= 100  # as in GPT-2, whose logits are all negative


@pytest.mark.parametrize(
    ("change", "message"),
    [(shift_to_logits, "are not log-probabilities"), (lambda choice: choice.pop("prompt_logprobs"), "returns no log")],
)
def test_a_response_without_log_probabilities_is_an_error(
    settings: dict[str, Any], monkeypatch: pytest.MonkeyPatch, change: Callable[[dict[str, Any]], None], message: str
) -> None:
    post = ApiClient.post

    def post_and_change(*arguments: Any, required: str) -> Any:
        response = post(*arguments, required=required)
        if required == "choices":
            change(response["choices"][0])
        return response

    monkeypatch.setattr(ApiClient, "post", post_and_change)
    with pytest.raises(ServingError, match=message):
        raylm.evaluate(settings)


def test_served_scores_are_only_reused_on_request(settings: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.evaluation.measuring.measure.BATCH_ROWS", 1)
    settings |= {"max_rows": 2, "sample_completions": 0}
    add = CacheEntry.add
    starts = []

    def add_and_interrupt(entry: CacheEntry[Any], rows: dict[int, Any]) -> None:
        add(entry, rows)
        starts.extend(rows)
        if len(starts) == 1:
            raise KeyboardInterrupt

    monkeypatch.setattr(CacheEntry, "add", add_and_interrupt)
    with pytest.raises(KeyboardInterrupt):
        raylm.evaluate(settings)
    raylm.evaluate(settings, resume=True)
    raylm.evaluate(settings)
    assert starts == [0, 33, 0, 33]
