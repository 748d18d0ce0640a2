"""Equivalent runs without Ray: accumulation, packing, resuming and evaluation."""

import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy

from raylm.errors import TrainingError
from raylm.models.load import load_model
from raylm.runs.checkpoints.layout import find_newest_checkpoint
from raylm.runs.metrics import METRIC_NAMES
from raylm.training.callbacks import Callback, Run, StepResult
from tests.support.gradient_faults import AGREE, record_messages
from tests.trainer.support import Rows, find_sequences, make_config, make_plan, read_checkpoint, run_in_process

ROWS = Rows()


def _losses(lines: list[dict[str, Any]]) -> list[tuple[float, float]]:
    return [(line["train/loss"], line["train/grad_norm"]) for line in lines if "train/loss" in line]


def _weights(run_dir: Path) -> dict[str, torch.Tensor]:
    newest = find_newest_checkpoint(run_dir / "checkpoints")
    assert newest is not None
    return read_checkpoint(newest)


@pytest.fixture(scope="module")
def reference(tiny_model_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> list[dict[str, Any]]:
    return run_in_process(make_config(tiny_model_dir, tmp_path_factory.mktemp("reference")), ROWS)


def test_the_first_step_is_the_token_mean_of_plain_cross_entropy(tiny_model_dir: Path, tmp_path: Path) -> None:
    """Each label has the same weight, regardless of packing and accumulation."""
    config = make_config(tiny_model_dir, tmp_path, "training.max_steps=1")
    plan = make_plan(config, ROWS)
    model = load_model(config.model, torch.device("cpu")).eval()
    total = 0.0
    count = 0
    for sequence in find_sequences(plan, 0, ROWS):
        ids = ROWS.ids[sequence]
        mask = ROWS.masks[sequence]
        logits = model(input_ids=torch.tensor(ids.astype(np.int64))[None]).logits[0, :-1]
        target = torch.tensor(np.where(mask[1:], ids[1:], -100).astype(np.int64))
        total += cross_entropy(logits, target, reduction="sum").item()
        count += int(mask[1:].sum())
    (line,) = run_in_process(config, ROWS)
    assert line["train/loss_tokens"] == count
    assert line["train/loss"] == pytest.approx(total / count, rel=1e-5)


@pytest.mark.parametrize(
    "override",
    [
        "training.micro_batch_tokens=1",
        "training.micro_batch_tokens=20",
        "training.micro_batch_tokens=auto",
        "training.gradient_checkpointing=true",
        "model.attention=sdpa",
        "model.attention=eager",
    ],
)
def test_the_split_of_a_batch_changes_nothing(
    tiny_model_dir: Path, tmp_path: Path, override: str, reference: list[dict[str, Any]]
) -> None:
    other = run_in_process(make_config(tiny_model_dir, tmp_path, override), ROWS)
    np.testing.assert_allclose(_losses(other), _losses(reference), rtol=1e-4)
    assert len(_losses(other)) == make_plan(make_config(tiny_model_dir, tmp_path), ROWS).num_steps


@pytest.mark.parametrize("tokens", [1, 1024])
def test_a_run_can_resume_with_another_micro_batch_size(
    tiny_model_dir: Path, tmp_path: Path, tokens: int, reference: list[dict[str, Any]]
) -> None:
    run_in_process(make_config(tiny_model_dir, tmp_path / "cut", "checkpoint.interval_steps=1"), ROWS, stop_after=1)
    config = make_config(tiny_model_dir, tmp_path / "cut", f"training.micro_batch_tokens={tokens}")
    resumed = run_in_process(config, ROWS, start_from=tmp_path / "cut/checkpoints/step-00000001", start=1)
    assert [line["train/tokens"] for line in resumed] == [line["train/tokens"] for line in reference]
    np.testing.assert_allclose(_losses(resumed), _losses(reference), rtol=1e-4)


@pytest.mark.integration
@pytest.mark.parametrize(("method", "killed_at"), [("full", 3), ("full", 5), ("lora", 3), ("qlora", 5)])
def test_resuming_equals_the_uninterrupted_run_bit_for_bit(
    tiny_model_dir: Path, tmp_path: Path, method: str, killed_at: int
) -> None:
    """Also with dropout."""
    options = [f"training.method={method}", "checkpoint.interval_steps=2"]
    options += ["lora.dropout=0.1", "lora.rank=4"] if "lora" in method else []
    whole = run_in_process(make_config(tiny_model_dir, tmp_path / "whole", *options), ROWS)
    config = make_config(tiny_model_dir, tmp_path / "cut", *options)
    run_in_process(config, ROWS, stop_after=killed_at)
    newest = find_newest_checkpoint(tmp_path / "cut" / "checkpoints")
    assert newest is not None
    step = int(newest.name.removeprefix("step-"))
    assert step == killed_at - killed_at % 2
    resumed = run_in_process(config, ROWS, start_from=newest, start=step)
    assert _losses(resumed) == _losses(whole)
    assert [line["train/learning_rate"] for line in resumed] == [line["train/learning_rate"] for line in whole]
    expected = _weights(tmp_path / "whole")
    got = _weights(tmp_path / "cut")
    assert expected.keys() == got.keys()
    assert all(torch.equal(expected[name], got[name]) for name in expected)


def test_lora_trains_adapters_only(tiny_model_dir: Path, tmp_path: Path) -> None:
    """With gradient checkpointing and frozen embeddings, all adapters are trained."""
    config = make_config(
        tiny_model_dir, tmp_path, "training.method=lora", "lora.rank=2", "training.gradient_checkpointing=true"
    )
    lines = run_in_process(config, ROWS)
    state = _weights(tmp_path)
    assert all("lora_" in name for name in state)
    assert all(state[name].any() for name in state if name.startswith("model/") and "lora_B" in name)
    assert lines[-1]["train/loss"] < lines[0]["train/loss"]


def test_evaluation_weighs_every_label_the_same(tiny_model_dir: Path, tmp_path: Path) -> None:
    """Regardless of the rows in a batch."""
    results = []
    for number, micro in enumerate((1, 4)):
        config = make_config(tiny_model_dir, tmp_path / str(number), "training.max_steps=1", "data.eval=unused.json")
        plan = make_plan(config, ROWS)
        lines = run_in_process(config, ROWS, evaluation=lambda plan=plan, micro=micro: ROWS.stream(plan, micro))  # type: ignore[misc]
        results.append([line for line in lines if "eval/loss" in line][-1])
        assert {name for line in lines for name in line} - {"step", "time"} <= set(METRIC_NAMES)
    assert results[0]["eval/loss"] == pytest.approx(results[1]["eval/loss"], rel=1e-5)
    assert results[0]["eval/loss_tokens"] == results[1]["eval/loss_tokens"]
    assert results[0]["eval/perplexity"] == pytest.approx(math.exp(results[0]["eval/loss"]))


def test_a_non_finite_loss_stops_before_the_update(tiny_model_dir: Path, tmp_path: Path) -> None:
    config = make_config(tiny_model_dir, tmp_path, "optimizer.learning_rate=1e30", "checkpoint.interval_steps=1")
    with pytest.raises(TrainingError, match=r"step \d+: the loss is .* the weights were not updated"):
        run_in_process(config, ROWS)
    for name, tensor in _weights(tmp_path).items():
        assert torch.isfinite(tensor).all() or "optimizer" not in name


class Observes(Callback):
    def start(self, run: Run) -> None:
        self.dtypes: list[torch.dtype] = []
        run.model.model.layers[0].mlp.register_forward_hook(lambda _, inputs, output: self.dtypes.append(output.dtype))

    def after_step(self, run: Run, result: StepResult) -> None:
        (dtype,) = set(self.dtypes)
        block_rows = max(group.get("block_rows", 0) for group in run.strategy.optimizer.param_groups)
        run.log({"my/bytes": dtype.itemsize, "my/micro_batches": len(run.micro_batches), "my/block_rows": block_rows})


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ("precision=bf16 micro_batch_tokens=512", {"my/bytes": 2, "my/micro_batches": 1}),
        ("optimizer=adam_mini micro_batch_tokens=2", {"my/bytes": 4, "my/micro_batches": 5, "my/block_rows": 8}),
    ],
)
def test_settings_that_barely_change_the_loss_take_effect(
    settings: str, expected: dict[str, int], tiny_model_dir: Path, tmp_path: Path
) -> None:
    common = ["max_steps=1", "data.eval=unused.json", f"callbacks=['{__name__}:Observes']"]
    config = make_config(tiny_model_dir, tmp_path, *common, *settings.split())
    line = run_in_process(config, Rows(5), evaluation=lambda: [ROWS.batch([0])])[-1]
    assert {name: line[name] for name in expected} == expected


@pytest.mark.parametrize(("setting", "num_checks"), [("true", 1), ("auto", 0)])
def test_gradients_on_cpus_are_checked_on_request(
    setting: str, num_checks: int, tiny_model_dir: Path, tmp_path: Path
) -> None:
    with record_messages() as messages:
        run_in_process(make_config(tiny_model_dir, tmp_path, f"training.check_gradients={setting}"), Rows(1))
    assert sum(message.startswith(AGREE) for message in messages) == num_checks
