"""Settings that may change when a run resumes, and the description of the next step."""

import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM

from raylm.errors import CheckpointError
from raylm.runs.checkpoints.layout import CheckpointMeta, check_fingerprint, find_newest_checkpoint, list_checkpoints
from raylm.training.fingerprint import compute_run_fingerprint
from raylm.training.resume import describe_resume
from tests.training.support import Rows, make_config, read_checkpoint, run_in_process

OTHER = "learning rate {} (with the previous 20 steps: {})"


@pytest.mark.parametrize(
    ("step", "num_steps", "former", "line"),
    [
        (10, 20, 20, "step 11 of 20 steps, learning rate 5e-05"),
        (10, 20, None, "step 11 of 20 steps, learning rate 5e-05"),
        (10, 40, 20, f"step 11 of 40 steps, {OTHER.format('7.5e-05', '5e-05')}"),
        (20, 40, 20, f"step 21 of 40 steps, {OTHER.format('5e-05', '0')}"),
        (20, 20, 20, "all 20 steps are done"),
        (20, 10, 20, "all 10 steps are done"),
    ],
)
def test_a_run_of_another_length_says_its_next_learning_rate(
    tiny_model_dir: Path, tmp_path: Path, step: int, num_steps: int, former: int | None, line: str
) -> None:
    config = make_config(
        tiny_model_dir, tmp_path, "schedule.name=linear", "schedule.warmup_steps=0", "optimizer.learning_rate=1e-4"
    )
    assert describe_resume(config, step, num_steps, former) == line


def _identity(
    tiny_model_dir: Path, run_dir: Path, *overrides: str, digests: tuple[int, int] = (1, 2)
) -> dict[str, Any]:
    table = SimpleNamespace(lengths=np.array([5, 7], np.int32), digests=np.array(digests), count_loss_tokens=lambda: 6)
    table.compute_digest = lambda: str(digests)
    dataset = SimpleNamespace(windows=[[]])
    return compute_run_fingerprint(make_config(tiny_model_dir, run_dir, *overrides), dataset, table)  # type: ignore[arg-type]


def test_rates_decay_clipping_and_schedule_may_change_when_a_run_resumes(tiny_model_dir: Path, tmp_path: Path) -> None:
    before = CheckpointMeta(4, _identity(tiny_model_dir, tmp_path))
    changes = ["optimizer.learning_rate=0.002", "optimizer.weight_decay=0.5", "optimizer.max_grad_norm=0.1"]
    changes += ["optimizer.learning_rates={norm: 0.003}", "schedule.name=linear"]
    now = _identity(tiny_model_dir, tmp_path, *changes)
    assert now != before.fingerprint
    check_fingerprint(tmp_path, before, now)


def test_another_template_in_the_same_file_is_refused(tiny_model_dir: Path, tmp_path: Path) -> None:
    file = tmp_path / "mine.yaml"
    file.write_text("{base: chatml, default_system: You are kind.}")
    before = CheckpointMeta(4, _identity(tiny_model_dir, tmp_path, f"data.template={file}"))
    file.write_text("{base: chatml, default_system: You are Bob.}")
    with pytest.raises(CheckpointError, match=r"was made with data.template \(its content\)"):
        check_fingerprint(tmp_path, before, _identity(tiny_model_dir, tmp_path, f"data.template={file}"))


def test_other_assistant_turns_of_the_same_length_are_refused(tiny_model_dir: Path, tmp_path: Path) -> None:
    before = CheckpointMeta(4, _identity(tiny_model_dir, tmp_path))
    with pytest.raises(CheckpointError, match="was made with data"):
        check_fingerprint(tmp_path, before, _identity(tiny_model_dir, tmp_path, digests=(2, 1)))


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("optimizer.name=lion", r'optimizer\.name="adamw", the configuration says "lion"'),
        (
            "optimizer.options={betas: [0.9, 0.99]}",
            r"optimizer\.options\.betas=null, the configuration says \[0\.9, 0\.99",
        ),
        ("loss.label_smoothing=0.1", r"loss\.label_smoothing=0\.0, the configuration says 0\.1"),
        ("data.date=2026-07-04", r'data\.date \(in templates\)="[\d-]+", the configuration says "2026-07-04"'),
        ("training.method=lora", r'training\.method="full", the configuration says "lora"'),
        (f"data.template={'x' * 200}{{input_text}}", rf'the configuration says "{"x" * 200}'),
    ],
)
def test_every_other_setting_is_named_with_both_values(
    tiny_model_dir: Path, tmp_path: Path, override: str, message: str
) -> None:
    before = CheckpointMeta(4, _identity(tiny_model_dir, tmp_path))
    with pytest.raises(CheckpointError, match=message):
        check_fingerprint(tmp_path, before, _identity(tiny_model_dir, tmp_path, override, "optimizer.learning_rate=1"))


def test_the_base_model_may_move_but_not_change(tiny_model_dir: Path, tmp_path: Path) -> None:
    """Its weights may also be sharded in another way, and they may change if the checkpoint has all weights."""
    moved = tmp_path / "moved"
    lora = "training.method=lora"
    model = AutoModelForCausalLM.from_pretrained(tiny_model_dir)
    before = CheckpointMeta(4, _identity(tiny_model_dir, tmp_path, lora))
    shutil.copytree(tiny_model_dir, moved, ignore=shutil.ignore_patterns("*.safetensors"))
    model.save_pretrained(moved, max_shard_size="40KB")
    assert len(list(moved.glob("*.safetensors"))) > 1
    check_fingerprint(tmp_path, before, _identity(moved, tmp_path, lora))
    before, full = (CheckpointMeta(4, _identity(moved, tmp_path, *method)) for method in ([lora], []))
    with torch.no_grad():
        model.model.layers[0].mlp.up_proj.weight.mul_(1.01)
    model.save_pretrained(moved, max_shard_size="40KB")
    check_fingerprint(tmp_path, full, _identity(moved, tmp_path))
    with pytest.raises(CheckpointError, match="was made with model"):
        check_fingerprint(tmp_path, before, _identity(moved, tmp_path, lora))


def test_a_new_commit_of_a_hub_model_is_refused_with_the_revision_to_set(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    folder = tmp_path / "models--me--tiny"
    (folder / "refs").mkdir(parents=True)
    identities = []
    for commit in ("a" * 40, "b" * 40):
        shutil.copytree(tiny_model_dir, folder / "snapshots" / commit)
        (folder / "refs" / "main").write_text(commit)
        identities.append(_identity(Path("me/tiny"), tmp_path, "training.method=lora"))
    with pytest.raises(CheckpointError, match=f"model.revision={'a' * 40}"):
        check_fingerprint(tmp_path, CheckpointMeta(4, identities[0]), identities[1])
    pinned = _identity(Path("me/tiny"), tmp_path, "training.method=lora", f"model.revision={'a' * 40}")
    check_fingerprint(tmp_path, CheckpointMeta(4, identities[0]), pinned)


def test_a_resumed_run_takes_its_steps_with_the_new_rate(tiny_model_dir: Path, tmp_path: Path) -> None:
    """The optimizer state in the checkpoint must not restore the old learning rate.
    tests/training/strategies/test_strategies.py tests other strategies."""
    rows = Rows()
    run_in_process(make_config(tiny_model_dir, tmp_path / "run", "training.max_steps=2"), rows)
    start = find_newest_checkpoint(tmp_path / "run" / "checkpoints")
    assert start is not None
    before = read_checkpoint(start)
    rates = ("schedule.name=constant", "optimizer.learning_rate=1e-12", "optimizer.weight_decay=0.5")
    run_in_process(make_config(tiny_model_dir, tmp_path / "run", *rates), rows, start_from=start, start=2)
    after = read_checkpoint(list_checkpoints(tmp_path / "run" / "checkpoints")[-1])
    assert all(torch.allclose(after[name], before[name], atol=1e-9) for name in before if name.startswith("model/"))
    assert after["optimizer/model.norm.weight/step"] > before["optimizer/model.norm.weight/step"]
