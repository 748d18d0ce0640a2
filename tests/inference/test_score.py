"""`raylm score`: scores for answers in rows of any format."""

import json
import os
from pathlib import Path
from typing import Any

import pandas as pd
import pytest
import torch
from ray.exceptions import ActorDiedError
from transformers import AutoModelForSequenceClassification, AutoTokenizer

import raylm
from raylm.cli import main
from raylm.errors import ColumnsError, ConfigError, ModelError
from raylm.inference.result_log import ResultLog
from raylm.inference.score_stage import _parse_generated_row
from tests.data.support import bot, chat, user
from tests.inference.backends.scripted_server import answer, serve_script
from tests.support.workbooks import build_workbook

ROWS: list[dict[str, Any]] = [
    chat("who?", "yes, me"),
    {"prompt": "who?", "chosen": "yes, me", "rejected": "no", "id": 7},
    {"messages": [user("who?")]},
    {"messages": [user("who?")], "completion": "no", "finish_reason": "stop"},
    {"messages": [user("who?")], "completions": [{"completion": "yes"}, {"completion": "no"}]},
    {"prompt": "who?", "answers": ["yes", "no"], "score": 3, "error": "a former one", "id": "x"},
    {"messages": [user("who?"), bot("yes, me", train=False)], "score": None, "error": "e", "error_kind": "malformed"},
    *(chat(f"question {number}", "yes " * number) for number in range(1, 30)),
]


@pytest.fixture(scope="module")
def reward_model(tiny_model_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run directory with an exported reward model."""
    folder = tmp_path_factory.mktemp("run")
    model = AutoModelForSequenceClassification.from_pretrained(tiny_model_dir, num_labels=1)
    torch.nn.init.normal_(model.score.weight, generator=torch.Generator().manual_seed(0))
    model.save_pretrained(folder / "export")
    AutoTokenizer.from_pretrained(tiny_model_dir).save_pretrained(folder / "export")
    return folder


def _expected(folder: Path, *answers: str) -> list[float]:
    """Returns the scores of answers to `who?`, computed by transformers one at a time."""
    model = AutoModelForSequenceClassification.from_pretrained(folder / "export")
    tokenizer = AutoTokenizer.from_pretrained(folder / "export")
    scores = []
    for reply in answers:
        text = tokenizer.apply_chat_template([user("who?"), bot(reply)], tokenize=False)
        with torch.no_grad():
            scores.append(float(model(tokenizer(text, return_tensors="pt").input_ids).logits[0, 0]))
    return scores


def test_unknown_columns_stop_the_command(reward_model: Path, tmp_path: Path) -> None:
    data = tmp_path / "a.csv"
    data.write_text("ticket,customer_text,agent_text\n17,Where is it?,On its way.\n")
    with pytest.raises(ColumnsError) as caught:
        raylm.score({"model": str(reward_model), "data": str(data), "output": str(tmp_path / "scores.jsonl")})
    assert caught.value.columns == {"prompt": "customer_text", "response": "agent_text"}


@pytest.mark.slow
def test_completions_of_each_format_get_their_scores_and_a_killed_call_resumes(
    reward_model: Path, tmp_path: Path, ray_cluster: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It starts in this process, and continues on Ray Data."""
    data = tmp_path / "data.jsonl"
    output = tmp_path / "scores.jsonl"
    data.write_text("".join(json.dumps(row) + "\n" for row in ROWS))
    config = {"model": str(reward_model), "data": str(data), "output": str(output), "batch_size": 4}
    add = ResultLog.add

    def add_and_die(self: ResultLog, batch: dict[str, Any]) -> None:
        add(self, batch)
        if self.totals.rows >= 8:
            raise KeyboardInterrupt

    monkeypatch.setattr(ResultLog, "add", add_and_die)
    with pytest.raises(KeyboardInterrupt):
        raylm.score(config)
    monkeypatch.setattr(ResultLog, "add", add)
    assert not output.exists()
    monkeypatch.setattr("raylm.inference.batches.MAX_LOCAL_ROWS", 0)
    result = raylm.score(config)
    assert result.resumed == 8
    assert (result.rows, result.failed) == (len(ROWS), {"malformed": 1})
    lines = [json.loads(line) for line in output.read_text().splitlines()]
    for line, row in zip(lines, ROWS, strict=True):
        assert all(line.get(f"input_{key}", line.get(key)) == value for key, value in row.items())
    yes_me, no, yes = _expected(reward_model, "yes, me", "no", "yes")
    assert lines[0]["score"] == pytest.approx(yes_me, abs=1e-4)
    assert lines[1]["scores"] == pytest.approx([yes_me, no], abs=1e-4)
    assert "score" not in lines[2]
    assert "does not end with an assistant turn" in lines[2]["error"]
    assert lines[3]["score"] == pytest.approx(no, abs=1e-4)
    assert lines[4]["scores"] == pytest.approx([yes, no], abs=1e-4)
    assert (lines[5]["scores"], "score" in lines[5]) == (pytest.approx([yes, no], abs=1e-4), False)
    assert (lines[6]["score"], "error" in lines[6]) == (pytest.approx(yes_me, abs=1e-4), False)
    assert all(isinstance(line["score"], float) for line in lines[7:])


@pytest.mark.slow
def test_a_batch_that_kills_its_actor_is_not_retried_forever(
    reward_model: Path, tmp_path: Path, ray_cluster: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    class DyingStage:
        def __init__(self, *arguments: object) -> None:
            pass

        def __call__(self, table: object) -> None:
            os._exit(1)

    monkeypatch.setattr("raylm.inference.score.ScoreStage", DyingStage)
    monkeypatch.setattr("raylm.inference.batches.MAX_LOCAL_ROWS", 0)
    data = tmp_path / "data.jsonl"
    data.write_text(json.dumps(ROWS[0]))
    with pytest.raises(ModelError) as caught:
        raylm.score({"model": str(reward_model), "data": str(data), "output": str(tmp_path / "scores.jsonl")})
    assert caught.value.where.startswith(str(reward_model))
    assert isinstance(caught.value.__context__, ActorDiedError)


def test_scores_join_the_table_that_generate_wrote(reward_model: Path, tiny_model_dir: Path, tmp_path: Path) -> None:
    frame = pd.DataFrame({"prompt": ["who?", "why?"], "id": [2, 1]})
    answers = raylm.generate(tiny_model_dir, data=frame, output=tmp_path / "answers.parquet", max_tokens=2).dataframe
    scored = raylm.score(reward_model, data=tmp_path / "answers.parquet", output=tmp_path / "scores.xlsx").dataframe
    written = pd.read_excel(tmp_path / "scores.xlsx", engine="calamine")
    assert list(scored.columns) == list(written.columns) == [*answers.columns, "score"]
    assert scored.score[0] == pytest.approx(_expected(reward_model, answers.completion[0])[0], abs=1e-4)


def test_own_values_stay_and_the_output_can_be_scored_and_trained_on(reward_model: Path, tmp_path: Path) -> None:
    own = '"score": 3.10, "scores": [1234567890123456.78], "error": "none"'
    data = tmp_path / "rated.jsonl"
    data.write_text(
        "".join(f'{{"prompt": "{prompt}", "completion": "yes", {own}, "x": NaN}}\n' for prompt in ("who?", ""))
    )
    with pytest.raises(ConfigError, match="is an input file"):
        raylm.score(reward_model, data=data, output=data, overwrite=True)
    first = tmp_path / "first.jsonl"
    second = tmp_path / "second.jsonl"
    assert raylm.score(reward_model, data=data, output=first).failed == {"empty": 1}
    raylm.score(reward_model, data=first, output=second)
    for output in (first, second):
        renamed = '"input_score": 3.10, "input_scores": [1234567890123456.78], "input_error": "none", "x": null'
        assert output.read_text().count(renamed) == 2
        assert main(["data", "preview", str(reward_model / "export"), f"data={output}", "max_bad_ratio=0.5"]) == 0
    line = json.loads(second.read_text().splitlines()[0])
    assert line["input_input_score"] == line["score"] == pytest.approx(_expected(reward_model, "yes")[0], abs=1e-4)


def test_json_lines_keep_a_sheets_prompts_and_answers_as_they_were_scored(reward_model: Path, tmp_path: Path) -> None:
    sheet = [["Instruction", "Input", "Output", "share"], ["who?", "NULL", (0.15, "0%"), (0.125, "0%")]]
    (tmp_path / "in.xlsx").write_bytes(build_workbook({"Sheet": sheet}))
    raylm.score(reward_model, data=tmp_path / "in.xlsx", output=tmp_path / "out.jsonl")
    line = json.loads((tmp_path / "out.jsonl").read_text())
    assert line.pop("score") == pytest.approx(_expected(reward_model, "15%")[0], abs=1e-4)
    assert line == {"Instruction": "who?", "Input": None, "Output": "15%", "share": 0.125}


@pytest.mark.parametrize("suffix", ["parquet", "xlsx"])
def test_a_table_with_several_answers_and_a_failed_row(suffix: str, reward_model: Path, tmp_path: Path) -> None:
    answers = tmp_path / f"answers.{suffix}"
    with serve_script() as server:
        server.reply = lambda _: answer("yes", "stop")
        frame = pd.DataFrame({"prompt": ["who?", ""]})
        raylm.generate(f"{server.url}#m", data=frame, output=answers, n=2, temperature=1.0)
    scored = raylm.score(reward_model, data=answers, output=tmp_path / "out.jsonl").dataframe
    assert list(scored.scores[0]) == pytest.approx(_expected(reward_model, "yes", "yes"), abs=1e-4)
    assert scored.error[1] == "has no completion: has an empty prompt."


def test_generated_completions_are_scored_without_their_thinking() -> None:
    answers = [{"completion": "5?4", "final_answer": "4"}, {"completion": "<think>5?</think>4"}, {"completion": "4"}]
    first, *others = _parse_generated_row({"prompt": "2 + 2?", "completions": answers})
    assert others == [first, first]


def test_a_prompt_completion_dataset_is_not_read_as_generated_output() -> None:
    assert _parse_generated_row({"prompt": [user("who?")], "completion": [bot("me")]}) == []
    assert _parse_generated_row({"prompt": "who?", "completions": [{"response": "me", "score": 1}]}) == []


def test_a_language_model_is_refused(tiny_model_dir: Path, tmp_path: Path) -> None:
    (tmp_path / "data.jsonl").write_text(json.dumps(ROWS[0]))
    with pytest.raises(ModelError, match=r"has no score head, so it is not a reward model. Train one with"):
        raylm.score(
            {"model": str(tiny_model_dir), "data": str(tmp_path / "data.jsonl")}, {"output": str(tmp_path / "o.jsonl")}
        )
