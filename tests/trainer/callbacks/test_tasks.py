"""Accuracies on tasks that are measured during training."""

import json
from pathlib import Path

import pytest

import raylm
from raylm.errors import ConfigError
from raylm.runs.checkpoints.layout import find_checkpoint
from raylm.training.resolve import make_paths_absolute, resolve
from tests.support.ranks import Ranks, train_rank
from tests.trainer.support import Rows, make_config, run_in_process

TRAINING = ("data.eval=unused.json", "training.eval_on_start=true", "training.eval_interval_steps=2")


@pytest.fixture
def task(tmp_path: Path) -> Path:
    """A YAML file with a task of 30 questions."""
    rows = [
        {"q": f"question {number}, who?", "c": ["yes", "no", "the answer"], "a": number % 3} for number in range(30)
    ]
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    file = tmp_path / "mine.yaml"
    file.write_text("tasks: {mine: {data: rows.jsonl, prompt: '{{ q }}', choices: c, answer: a}}")
    return file


def test_the_accuracy_before_the_first_step_is_that_of_the_model(
    tiny_model_dir: Path, task: Path, tmp_path: Path
) -> None:
    config = make_config(
        tiny_model_dir, tmp_path / "run", *TRAINING, "training.max_steps=3", f"evaluation.tasks={task}"
    )
    lines = run_in_process(config, Rows(), evaluation=lambda: [Rows(5).batch(range(5))])
    accuracies = {line["step"]: line["eval/mine/accuracy"] for line in lines if "eval/mine/accuracy" in line}
    assert list(accuracies) == [0, 2, 3]
    config = {"model": str(tiny_model_dir), "tasks": str(task), "output": str(tmp_path / "evals")}
    (alone,) = raylm.evaluate(config, {"precision": "fp32"}).results
    assert accuracies[0] == alone.scores["tiny-llama"].value


def test_the_best_checkpoint_can_be_that_with_the_highest_accuracy(
    tiny_model_dir: Path, task: Path, tmp_path: Path
) -> None:
    settings = ["training.eval_interval_steps=1", "training.max_steps=8", "optimizer.learning_rate=0.1"]
    settings += ["export.which=best", "checkpoint.keep_last=1", "data.eval=unused.json", f"evaluation.tasks={task}"]
    config = make_config(tiny_model_dir, tmp_path / "run", *settings, "checkpoint.metric=eval/mine/accuracy")
    lines = run_in_process(config, Rows(), evaluation=lambda: [Rows(5).batch(range(5))])
    accuracies, losses = (
        {line["step"]: line[name] for line in lines if name in line} for name in ("eval/mine/accuracy", "eval/loss")
    )
    best = max(accuracies, key=lambda step: accuracies[step])
    assert best not in (8, min(losses, key=lambda step: losses[step])), "nothing is tested"
    assert find_checkpoint(tmp_path / "run" / "checkpoints", "best").name == f"step-{best:08}"


def test_each_strategy_measures_the_same_accuracy(
    tiny_model_dir: Path, task: Path, tmp_path: Path, pool: Ranks
) -> None:
    """FSDP shards the weights, and so does DeepSpeed in ZeRO stage 3, its default."""
    found = []
    for strategy in ("ddp", "fsdp", "deepspeed"):
        settings = (*TRAINING, "cluster.num_workers=2", f"training.strategy={strategy}", "training.max_steps=2")
        config = make_config(tiny_model_dir, tmp_path / strategy, *settings, f"evaluation.tasks={task}")
        lines = pool.run(2, train_rank, config, Rows())[0]
        found.append([line["eval/mine/accuracy"] for line in lines if "eval/mine/accuracy" in line])
    assert len(found[0]) == 2
    assert found[0] == found[1] == found[2]


def test_tasks_are_checked_before_the_run_starts(tiny_model_dir: Path, tmp_path: Path) -> None:
    (tmp_path / "gsm8k.jsonl").write_text(json.dumps({"question": "1 + 1?", "answer": "#### 2"}))
    settings = [f"evaluation.task_data={tmp_path}", "evaluation.tasks=gsm8k"]
    config = make_paths_absolute(make_config(tiny_model_dir, tmp_path / "run", *settings))
    with pytest.raises(ConfigError, match="gsm8k is a generative task"):
        resolve(config)
    (tmp_path / "piqa.jsonl").write_text('{"goal": "Sit.", "sol1": "a", "sol2": "b", "label": 0}')
    settings[1:] = ["evaluation.tasks=piqa", "checkpoint.metric=eval/piqua/accuracy"]
    with pytest.raises(ConfigError, match=r"is not measured\. Did you mean eval/piqa/accuracy\?"):
        resolve(make_config(tiny_model_dir, tmp_path / "run", *settings))
