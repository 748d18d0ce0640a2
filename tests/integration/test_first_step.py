"""A failure on the way to the first step isn't repeated, and ends with a command that works."""

import shlex
import threading
import time
from pathlib import Path
from typing import Any

import pytest
import torch

import raylm
from raylm.cli.entry import main, parse
from raylm.cli.training import _suggest_command
from raylm.errors import FirstStepError
from raylm.runs.events import Phase, read_events
from raylm.runs.metrics import read_latest_metrics
from raylm.runs.run_dir import RunDir
from raylm.trainer import loop
from raylm.trainer.first_collective import run_first_collective
from raylm.training.launch import ray_train
from tests.support.conversations import PAIRS, WriteDataset
from tests.support.in_process import train
from tests.support.ranks import Ranks


@pytest.fixture
def settings(tiny_model_dir: Path, write_dataset: WriteDataset, tmp_path: Path) -> list[str]:
    paths = [f"model={tiny_model_dir}", f"data={write_dataset(PAIRS)}", f"output={tmp_path / 'my run'}"]
    return [*paths, "max_steps=2", "attention=segments", "report_to=[]", "export.enabled=false"]


def break_step(monkeypatch: pytest.MonkeyPatch, step: int) -> None:
    right = loop.train_step

    def train_step(*arguments: Any, **options: Any) -> Any:
        if options["step"] == step:
            raise RuntimeError("no kernel image")
        return right(*arguments, **options)

    monkeypatch.setattr(loop, "train_step", train_step)


@pytest.mark.parametrize("start", [[], ["overwrite=true"], ["resume=auto"]], ids=str)
def test_the_printed_command_works(
    start: list[str], settings: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    if start:
        train(None, [*settings, "max_steps=1"])
    with pytest.MonkeyPatch.context() as patch:
        break_step(patch, 2 if "resume=auto" in start else 1)
        assert main(["train", *settings, *start]) == 2
    failure = RunDir(tmp_path / "my run").failure.read_text()
    assert "no kernel image" in failure
    assert "attention=sdpa" in failure
    _, *words = shlex.split(capsys.readouterr().err.splitlines()[-1])
    assert [word for word in words if "attention=" in word] == ["attention=sdpa"]
    assert main(words) == 0
    assert read_latest_metrics(tmp_path / "my run")["step"] == 2


def test_a_command_names_each_setting_once_and_no_secret() -> None:
    given = ["--method", "full", "deepspeed.stage=3", "run={seed: 1}", "data=https://host/a.jsonl?token=hunter2"]
    changes = ["training.method=qlora", "deepspeed=null", "output=a"]
    text = _suggest_command(parse(["train", "org/model", *given]), changes)
    assert "hunter2" not in text
    words = [word for word in shlex.split(text.splitlines()[-1]) if not word.startswith("data=")]
    assert words == ["raylm", "train", "org/model", "run={seed: 1}", *changes]


def test_later_errors_and_the_users_own_stay_as_they_are(settings: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    class Broken(raylm.Callback):
        def start(self, run: raylm.Run) -> None:
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        train(None, settings, callbacks=[Broken()])
    break_step(monkeypatch, 2)
    with pytest.raises(RuntimeError):
        train(None, [*settings, "overwrite=true"])


def _start_late(rank: int, world_size: int) -> None:
    time.sleep(3 * rank)
    run_first_collective(torch.device("cpu"), torch.distributed.barrier, timeout_s=2)


@pytest.mark.slow
def test_a_slow_rank_causes_no_timeout(pool: Ranks) -> None:
    pool.run(2, _start_late)


@pytest.mark.slow
@pytest.mark.usefixtures("ray_cluster")
def test_a_hanging_first_collective_ends_the_run(
    settings: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def train_with_dead_link(train_loop_config: dict[str, Any]) -> object:
        if torch.distributed.get_rank() == 1:
            torch.distributed.all_reduce = lambda tensor: threading.Event().wait()
        return ray_train.train_func(train_loop_config)  # the original, in a worker's process

    monkeypatch.setattr(ray_train, "train_func", train_with_dead_link)
    settings += ["num_workers=2", "cpus_per_worker=1", "stuck_timeout_s=150"]
    with pytest.raises(FirstStepError) as caught:
        raylm.train(None, settings)
    assert isinstance(caught.value.__cause__, torch.distributed.DistBackendError)
    phases = {event["phase"] for event in read_events(tmp_path / "my run")}
    assert phases.isdisjoint({Phase.RESTARTING_WORKERS, Phase.LOADING_MODEL})
    assert "num_workers=1" in caught.value.overrides
    assert train(None, [*settings, *caught.value.overrides]).steps == 2
