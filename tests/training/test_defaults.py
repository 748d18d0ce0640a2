"""Runs that set little more than a model and a dataset."""

import re
import shlex
from dataclasses import replace
from pathlib import Path

import pytest

import raylm
from raylm.cli import main
from raylm.config.load import dump_yaml, load_config
from raylm.config.train import TrainConfig
from raylm.optim.schedules import count_warmup_steps
from raylm.reports.listing import compare_runs
from raylm.runs.attempts import read_attempts
from raylm.training.resolve import resolve
from tests.support import in_process
from tests.support.conversations import PAIRS, write_conversations
from tests.trainer.support import Rows, make_attempt, make_config, run_in_process

pytestmark = pytest.mark.integration

DATA = Path(__file__).parents[2] / "examples/data/identity.json"


def load(model: Path, folder: Path, *overrides: str) -> TrainConfig:
    settings = {"model.path": str(model), "data.train": str(DATA), "run.output": str(folder / "run")}
    return load_config(TrainConfig, settings, overrides)


def test_a_default_run_keeps_its_best_step_and_its_file_extends_it(tiny_model_dir: Path, tmp_path: Path) -> None:
    """With `mode=max`, the first evaluation is the best."""
    rows = write_conversations(tmp_path / "rows.json", PAIRS[:1])
    settings = [f"data.train={rows}", f"data.eval={rows}", "checkpoint.mode=max", "export.enabled=false"]
    result = in_process.train(load(tiny_model_dir, tmp_path, *settings, "report_to=[]"))
    run = tmp_path / "run"
    assert (result.steps, result.best_step) == (5, 1)
    assert f"raylm export {run} --step best" in result.summarize(for_shell=True)
    for other in (replace(result, best_step=5), replace(result, exported_step=1)):
        assert "--step best" not in other.summarize(for_shell=True)
    assert raylm.export(run, "best").step == 1

    file = run / "config.yaml"
    assert in_process.train(file, ["resume=auto", "max_steps=6"]).steps == 6
    for config, expected in (
        (load_config(TrainConfig, file), ("auto", "auto", "auto")),
        (read_attempts(run)[-1].load_config(), (9.3e-4, 1, 256)),
    ):
        assert (config.optimizer.learning_rate, config.training.global_batch_size, config.data.max_seq_len) == expected
    full = resolve(load_config(TrainConfig, file, ["method=full", f"output={tmp_path}/full"])).config
    assert full.optimizer.learning_rate == 5e-5
    (tmp_path / "config.yaml").write_text(dump_yaml(full))
    assert compare_runs([run, tmp_path])["optimizer.learning_rate"] == [9.3e-4, 5e-5]


@pytest.mark.parametrize(("setting", "is_suggested"), [("eval_ratio=0.1", True), ("eval_ratio=0", False)])
def test_the_summary_suggests_an_evaluation_that_works(
    setting: str, is_suggested: bool, tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    result = in_process.train(load(tiny_model_dir, tmp_path / "my runs", setting, "max_steps=1", "report_to=[]"))
    commands = re.findall(r"raylm (evaluate .*)", result.summarize(for_shell=True))
    assert [main(shlex.split(command)) for command in commands] == ([0] if is_suggested else [])
    assert ('raylm.evaluate("my runs/run")' in str(result)) == is_suggested


@pytest.mark.parametrize(
    ("setting", "expected"), [("name=cosine", 5), ("warmup_steps=2", 2), ("warmup_steps=0", 0), ("warmup_ratio=0", 0)]
)
def test_an_explicit_warmup_wins_even_over_stored_settings(setting: str, expected: int, tmp_path: Path) -> None:
    (tmp_path / "config.yaml").write_text(dump_yaml(load(Path("m"), tmp_path)))
    config = load_config(TrainConfig, tmp_path / "config.yaml", [f"schedule.{setting}"])
    assert count_warmup_steps(config.schedule, 100) == expected


def test_a_resumed_run_keeps_its_rate(tiny_model_dir: Path, tmp_path: Path) -> None:
    run_dir = tmp_path / "run"
    first = ("training.method=lora", "training.max_steps=1", "optimizer.learning_rate=2e-5")
    config = make_config(tiny_model_dir, run_dir, *first)
    run_in_process(config, Rows(4), attempts=(make_attempt(config),))

    def resolve_rate(*overrides: str) -> float:
        return resolve(load(tiny_model_dir, tmp_path, *overrides)).config.optimizer.learning_rate

    assert resolve_rate("training.resume=auto") == 2e-5
    assert resolve_rate("training.resume=auto", "optimizer.learning_rate=2e-4") == 2e-4
    assert resolve_rate("run.overwrite=true") == 1e-3
