"""Trials in one process probe their model once, unless the probe could decide otherwise."""

import os
import shutil
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
import torch

from raylm.config.train import TrainConfig
from raylm.models.attention import packed
from raylm.objectives import load
from raylm.objectives.probe import Verdict
from raylm.objectives.roles import make_policy_use
from raylm.runs.run_dir import RunDir
from raylm.trainer.job import WorkerJob
from raylm.trainer.probe_key import make_probe_key
from tests.support.architectures import save_tiny_model
from tests.trainer.support import CPU, Rows, make_config, run_in_process

pytestmark = pytest.mark.integration

LORA = "training.method=lora"


def make_job(config: TrainConfig) -> WorkerJob:
    return WorkerJob(config, RunDir(Path(config.run.output)), 1, (1,), None, is_trial=True)


def make_key(model: Path, *overrides: str, device: torch.device = CPU, precision: str = "fp32") -> str | None:
    config = make_config(model, Path("run"), LORA, *overrides)
    return make_probe_key(make_job(config), make_policy_use(config), device, precision)


def test_trials_that_only_train_differently_share_a_key(tiny_model_dir: Path) -> None:
    changes = ["optimizer.name=lion", "optimizer.learning_rate=1", "run.seed=1", "run.output=other", "lora.rank=2"]
    planned = ["training.micro_batch_tokens=256", "training.global_batch_size=2", "training.resume=auto"]
    assert make_key(tiny_model_dir) == make_key(tiny_model_dir, *changes, *planned) is not None


def test_whatever_the_probe_depends_on_changes_the_key(tiny_model_dir: Path) -> None:
    changes = [
        "model.attention=eager",
        "training.method=full",
        "training.method=qlora",
        "training.fast_layers=false",
        "training.micro_batch_tokens=1",
        "objective.name=dpo",
        "loss.neftune_alpha=5",
        "lora.use_dora=true",
        "data.max_seq_len=32",
    ]
    keys = [make_key(tiny_model_dir, change) for change in changes]
    keys += [make_key(tiny_model_dir, precision=precision) for precision in ("fp32", "bf16")]
    keys.append(make_key(tiny_model_dir, device=torch.device("cuda")))
    assert len(set(keys)) == len(keys)


@pytest.mark.parametrize("name", ["model/model.safetensors", "adapter/adapter_model.safetensors"])
def test_other_files_at_the_same_path_change_the_key(name: str, tiny_model_dir: Path, tmp_path: Path) -> None:
    """Even with the same size and modification time."""
    model = shutil.copytree(tiny_model_dir, tmp_path / "model")
    (tmp_path / "adapter").mkdir()
    (tmp_path / "adapter/adapter_model.safetensors").write_bytes(b"weights")
    adapter = f"lora.adapter={tmp_path / 'adapter'}"
    before = make_key(model, adapter)
    file = tmp_path / name
    other = tmp_path / "other"
    other.write_bytes(file.read_bytes()[:-1] + b"x")
    os.utime(other, ns=(0, file.stat().st_mtime_ns))
    other.replace(file)
    assert make_key(model, adapter) != before


@pytest.mark.parametrize("strategy", ["ddp", "fsdp", "deepspeed"])
def test_several_ranks_always_probe(strategy: str, tiny_model_dir: Path) -> None:
    assert make_key(tiny_model_dir, f"training.strategy={strategy}", "cluster.num_workers=2") is None


def test_an_ordinary_run_always_probes(tiny_model_dir: Path, tmp_path: Path) -> None:
    config = make_config(tiny_model_dir, tmp_path)
    assert make_probe_key(replace(make_job(config), is_trial=False), make_policy_use(config), CPU, "fp32") is None


def test_a_reused_verdict_gives_the_same_model_and_random_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This model has a logit scale, and falls back to another attention."""
    monkeypatch.setattr(load, "_VERDICTS", {})
    monkeypatch.setattr(packed, "_check_arguments", mock.Mock(side_effect=TypeError("planted")))
    config = make_config(save_tiny_model("granite", tmp_path / "model", logits_scaling=3.0), tmp_path / "run")
    use = replace(make_policy_use(config), packs_sequences=False)

    def load_model() -> tuple[Verdict, list[int]]:
        torch.manual_seed(0)
        placed = load.load_checked(use, CPU, "fp32", lambda model: load.freeze_model(model, "fp32"), probe_key="key")
        return Verdict.read(placed.module), torch.get_rng_state().tolist()

    probed = load_model()
    assert probed[0] == Verdict("sdpa", (pytest.approx(1 / 3), None), packs_sequences=False, shares_prefixes=False)
    monkeypatch.delattr(load, "check_outputs")
    assert load_model() == probed


def test_a_second_trial_skips_the_probe_and_has_the_same_losses(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(load, "_VERDICTS", {})
    monkeypatch.setattr(load, "check_outputs", probe := mock.Mock(wraps=load.check_outputs))

    def train(name: str, *overrides: str, is_trial: bool) -> list[float]:
        settings = (LORA, "lora.dropout=0.1", "training.num_epochs=1", "checkpoint.metric=train/loss", *overrides)
        config = make_config(tiny_model_dir, tmp_path / name, *settings)
        lines = run_in_process(config, Rows(), is_trial=is_trial)
        return [line["train/loss"] for line in lines if "train/loss" in line]

    changes = ("optimizer.name=sgd", "run.seed=1", "lora.rank=2")
    train("first", is_trial=True)
    losses = train("second", *changes, is_trial=True)
    assert probe.call_count == 1
    assert len(losses) == 2
    assert losses == train("separate", *changes, is_trial=False)
    assert probe.call_count == 2
