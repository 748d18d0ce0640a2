"""Runs whose layout `auto` chooses. Their machines claim to be small, so that a tiny model doesn't fit."""

import shlex
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml

import raylm
from raylm.cli.entry import main
from raylm.errors import HostMemoryError, RunDirError
from raylm.runs.attempts import read_attempts
from raylm.runs.run_dir import RunDir
from raylm.trainer.job import Resources
from raylm.training.planning.hardware import PROCESS_BYTES, Machines, find_machines
from tests.data.support import write_rows
from tests.support import in_process
from tests.support.tiny_model import build_tiny_model

pytestmark = pytest.mark.integration

LimitMemory = Callable[[int, float], None]


@pytest.fixture
def settings(tmp_path: Path) -> dict[str, Any]:
    model = build_tiny_model(tmp_path / "model", hidden_size=64, num_hidden_layers=8, max_position_embeddings=256)
    rows = write_rows(tmp_path / "rows.jsonl", [{"input_ids": [5 + number] * 8} for number in range(8)])
    paths = {"model": str(model), "data": str(rows), "output": str(tmp_path / "run")}
    return {**paths, "max_steps": 2, "global_batch_size": 4}


@pytest.fixture
def limit_memory(monkeypatch: pytest.MonkeyPatch) -> LimitMemory:
    """Leaves each of some workers this many bytes."""

    def limit_memory(num_workers: int, num_bytes: float) -> None:
        def find_small_machines(config: raylm.TrainConfig, resources: Resources) -> Machines:
            machines = find_machines(config, resources)
            if resources.use_gpu:
                gpu = replace(machines.gpu, memory_bytes=round(num_bytes))
                return replace(machines, gpu=gpu, free_gpus=(num_workers,), total_gpus=(num_workers,))
            return replace(machines, host_bytes=num_workers * (PROCESS_BYTES + round(num_bytes)))

        monkeypatch.setattr("raylm.training.run.find_machines", find_small_machines)

    return limit_memory


@pytest.mark.parametrize(
    "use_gpu", [pytest.param(False, marks=pytest.mark.slow), pytest.param(True, marks=pytest.mark.gpu)]
)
@pytest.mark.parametrize(
    ("method", "share", "strategy"), [("lora", 9, "ddp"), ("full", 1.1, "deepspeed"), ("lora", 1.1, "fsdp")]
)
def test_each_automatic_strategy_exports_and_a_resumed_run_chooses_again(
    settings: dict[str, Any],
    limit_memory: LimitMemory,
    tmp_path: Path,
    use_gpu: bool,
    method: str,
    share: float,
    strategy: str,
) -> None:
    """share: the memory relative to what DDP requires, which wants a tenth to stay free."""
    if use_gpu and (torch.cuda.device_count() < 2 or torch.cuda.get_device_capability() < (8, 0)):
        pytest.skip("run on a machine with two GPUs that support bf16")
    # ZeRO-3's buffers would outweigh a smaller model.
    model = build_tiny_model(tmp_path / "larger", hidden_size=512, intermediate_size=1024, num_hidden_layers=8)
    settings["model"] = str(model)
    settings |= {"method": method, "use_gpu": use_gpu, "num_workers": "auto" if use_gpu and share < 2 else 2}
    limit_memory(2, share * raylm.plan(settings).chosen.required)
    result = raylm.train(settings)
    assert list(Path(result.export_dir).glob("model*.safetensors"))
    run = tmp_path / "run"
    assert strategy in (run / "report.html").read_text()
    limit_memory(1, 2**30)
    assert in_process.train(run / "config.yaml", ["resume=auto", "num_workers=auto", "max_steps=3"]).steps == 3
    layouts = [attempt.load_config() for attempt in read_attempts(run)]
    assert [(config.cluster.max_workers, config.strategy) for config in layouts] == [(2, strategy), (1, "single")]


def test_a_refused_command_prints_one_that_trains(
    settings: dict[str, Any], limit_memory: LimitMemory, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    settings |= {"method": "full", "use_gpu": False, "export.enabled": False}
    limit_memory(1, 0.99 * raylm.plan(settings).chosen.required)
    assert main(["train", *(f"{key}={value}" for key, value in settings.items())]) == 2
    assert not read_attempts(tmp_path / "run")
    command = shlex.split(capsys.readouterr().err.rpartition(" raylm ")[2])
    assert main(command) == 0
    training = yaml.safe_load((tmp_path / "run/config.yaml").read_text())["training"]
    assert (training["method"], training["strategy"], training["micro_batch_tokens"]) == ("lora", "auto", "auto")


def test_the_disk_must_have_room_for_what_the_run_writes(
    settings: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    settings |= {"method": "full", "use_gpu": False, "max_steps": 3, "export.dtype": "fp32", "overwrite": True}
    usage = shutil.disk_usage(tmp_path)
    in_process.train(settings)
    written = sum(file.stat().st_size for file in (tmp_path / "run").rglob("*.safetensors"))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=0.95 * written))
    with pytest.raises(RunDirError, match="on_shortage=warn"):
        in_process.train(settings, {"output": str(tmp_path / "second")})
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=1.05 * written))
    assert in_process.train(settings, {"output": str(tmp_path / "second")}).export_dir
    warnings = [record.message for record in caplog.records if record.levelname == "WARNING"]
    assert any(str(tmp_path / "second/checkpoints") in warning for warning in warnings), "a slower run would save more"
    with pytest.raises(RunDirError, match="2 checkpoints"):
        in_process.train(settings, {"output": str(tmp_path / "long"), "checkpoint.interval_minutes": 1e-9})


class Allocate(raylm.Callback):
    def before_step(self, run: raylm.Run) -> None:
        torch.empty(10**15)


def test_running_out_of_memory_names_settings_that_need_less(settings: dict[str, Any], tmp_path: Path) -> None:
    # Checkpointing only helps if the activations outweigh the gradients, so the rows are long.
    write_rows(tmp_path / "rows.jsonl", [{"input_ids": [5 + number] * 200} for number in range(8)])
    with pytest.raises(HostMemoryError) as caught:
        in_process.train(settings | {"method": "full", "use_gpu": False}, callbacks=[Allocate()])
    assert "gradient_checkpointing=true" in caught.value.remedy
    assert "gradient_checkpointing=true" in RunDir(tmp_path / "run").failure.read_text()
