"""Early stopping and the best checkpoint compare only scores that were measured on the same rows."""

import json
from pathlib import Path
from typing import Any

import pytest

from raylm.runs.attempts import Attempt, describe_changes
from raylm.runs.checkpoints.layout import find_checkpoint, find_newest_checkpoint, list_checkpoints
from raylm.training.callbacks import Callback, Run, StepResult
from raylm.training.data.datasets import prepare_data
from raylm.training.resolve import resolve
from raylm.training.score_name import name_score
from tests.data.support import chat, write_rows
from tests.trainer.support import Rows, make_config, run_in_process

CHATS = [chat("who?", "you"), chat("hello", "world")]
QUESTION = {"q": "who?", "c": ["I", "you"], "a": 0}
FILES = {"a": CHATS, "b": [{"input_ids": [5, 6, 7], "labels": [-100, 6, 7]}], "task": [QUESTION]}
TASK = ["evaluation.tasks=tasks.yaml", "checkpoint.metric=eval/mine/accuracy"]
REWARD = ["data.eval=a.jsonl", "rollout.rewards=named_reward.py:score", "rollout.max_tokens=8"]
GROWN = {"a": [*CHATS, chat("why?", "yes")]}
CASES = {
    "more rows": ([], GROWN, [], False),
    "other order and batches": ([], {"a": CHATS[::-1]}, ["training.micro_batch_tokens=128"], True),
    "other labels": ([], {"b": [{"input_ids": [5, 6, 7], "labels": [-100, -100, 7]}]}, [], False),
    "other direction": ([], {}, ["checkpoint.mode=max"], False),
    "its own dataset": (["checkpoint.metric=eval/a/loss"], GROWN, [], False),
    "another dataset": (["checkpoint.metric=eval/b/loss"], GROWN, [], True),
    "another answer": (TASK, {"task": [QUESTION | {"a": 1}]}, [], False),
    "the same task": (TASK, GROWN, [], True),
    "more prompts": ([*REWARD, "checkpoint.metric=eval/reward"], GROWN, [], False),
    "other reward": ([*REWARD, "checkpoint.metric=eval/reward"], {}, ["rollout.rewards=named_reward.py:other"], False),
    "a loss next to a reward": (REWARD, {}, ["rollout.rewards=named_reward.py:other"], True),
}
"""Settings, the files and settings that change, and whether the name stays the same."""


@pytest.mark.parametrize("case", CASES)
def test_the_name_changes_only_with_what_is_measured(
    case: str, tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings, new_files, new_settings, is_same = CASES[case]
    monkeypatch.chdir(tmp_path)
    write_rows(tmp_path / "train.jsonl", [chat("a", "b")])
    task = {"data": "task.jsonl", "prompt": "{{ q }}", "choices": "c", "answer": "a"}
    Path("tasks.yaml").write_text(json.dumps({"tasks": {"mine": task}}))
    Path("named_reward.py").write_text("def score(completions, **_): ...\ndef other(completions, **_): ...\n")

    def name(files: dict[str, Any], overrides: list[str]) -> str:
        for stem, rows in files.items():
            write_rows(tmp_path / f"{stem}.jsonl", rows)
        paths = ["data.train=train.jsonl", "data.eval=[a.jsonl,b.jsonl]"]
        resolved = resolve(make_config(tiny_model_dir, tmp_path / "run", *paths, *settings, *overrides))
        return name_score(resolved, prepare_data(resolved, tmp_path, tmp_path / "scratch"))

    assert (name(FILES, []) == name(new_files, new_settings)) == is_same


class Losses(Callback):
    def after_step(self, run: Run, result: StepResult) -> None:
        run.log({"eval/loss": [2.39, 2.97, 2.82, 2.7][run.step - 1]})


@pytest.mark.parametrize(("name", "last", "best"), [("new rows", 4, 4), ("old rows", 3, 1)])
def test_a_run_with_harder_rows_keeps_its_progress(
    tiny_model_dir: Path, tmp_path: Path, name: str, last: int, best: int
) -> None:
    settings = ["data.eval=unused.json", "training.eval_interval_steps=1", "training.early_stopping_patience=2"]
    settings += ["training.max_steps=4", "checkpoint.keep_last=1", f"training.callbacks=[{__file__}:Losses]"]
    config = make_config(tiny_model_dir, tmp_path, *settings)
    checkpoints = tmp_path / "checkpoints"
    attempts = (Attempt(0, 0, 4, {}, {}, score_name="old rows"), Attempt(1, 1, 4, {}, {}, score_name=name))
    run_in_process(config, Rows(), stop_after=1, attempts=attempts[:1])
    lines = run_in_process(config, Rows(), start_from=find_newest_checkpoint(checkpoints), start=1, attempts=attempts)
    assert lines[-1]["step"] == last
    assert find_checkpoint(checkpoints, "best") == find_checkpoint(checkpoints, best)
    assert list_checkpoints(checkpoints) == [find_checkpoint(checkpoints, step) for step in (1, last)]
    assert bool(describe_changes(*attempts)) == (name == "new rows")
