"""Sophia's estimate of the curvature: sampled labels, the estimate, and the steps at which it is updated."""

import itertools
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from raylm.config.shared import ModelConfig
from raylm.config.trainer import LossConfig, OptimizerConfig
from raylm.data.batching.batch import collate
from raylm.data.schema import IGNORE_INDEX
from raylm.errors import ConfigError
from raylm.models.load import load_model
from raylm.models.structure import OutputLayer, get_output_layer, unwrap_model
from raylm.objectives.module import LossModule
from raylm.objectives.sft import SftObjective
from raylm.optim.build import build_optimizer
from raylm.optim.checks import check_optimizer_use
from raylm.optim.grad_scaler import LossScaler
from raylm.runs.checkpoints.layout import list_checkpoints
from raylm.trainer.callbacks.hessian import _draw_uniforms, draw_labels, estimate_hessian
from raylm.trainer.strategies.base import SingleStrategy
from raylm.training.callbacks import Run
from tests.trainer.support import Rows, make_config, read_checkpoint, run_in_process

CPU = torch.device("cpu")
ROWS = Rows()


def test_labels_are_drawn_from_the_softmax() -> None:
    """20,000 samples with a vocabulary of five. Their frequencies are within four standard deviations, with any
    chunk size."""
    generator = torch.Generator().manual_seed(1)
    hidden = torch.tensor([[1.0, -0.5, 2.0]]).expand(20_000, 3)
    weight = torch.randn(5, 3, generator=generator)
    bias = torch.randn(5, generator=generator)
    uniforms = torch.rand(20_000, generator=generator)
    head = OutputLayer(weight, bias, cap=1.5)
    drawn = draw_labels(hidden, head, uniforms, chunk_tokens=999)
    assert torch.equal(drawn, draw_labels(hidden, head, uniforms, chunk_tokens=10**6))
    chances = (1.5 * torch.tanh((weight @ hidden[0] + bias) / 1.5)).softmax(0).numpy()
    shares = np.bincount(drawn.numpy(), minlength=5) / 20_000
    assert np.all(np.abs(shares - chances) < 4 * np.sqrt(chances * (1 - chances) / 20_000))


def test_the_ends_of_the_range_are_words() -> None:
    uniforms = torch.tensor([0.0, 0.5, 1.0, 1.0 - 1e-7])
    drawn = draw_labels(torch.zeros(4, 2), OutputLayer(torch.zeros(7, 2)), uniforms)
    assert drawn.tolist() == [0, 3, 6, 6]


def _strategy(model_dir: Path, extras: LossConfig | None = None, **options: Any) -> SingleStrategy:
    module = LossModule(load_model(ModelConfig(path=str(model_dir)), CPU), SftObjective(extras)).train()
    section = OptimizerConfig(learning_rate=2e-5, name="sophia", options=options)
    return SingleStrategy(module, lambda named: build_optimizer(named, section), CPU)


def _hessians(strategy: SingleStrategy) -> dict[str, torch.Tensor]:
    return {name: strategy.optimizer.state[p]["hessian"] for name, p in strategy.module.named_trainable_parameters()}


def test_an_estimate_is_labels_times_the_squared_gradient(tiny_model_dir: Path) -> None:
    """Compared with plain cross-entropy on the sampled labels, one sequence at a time, for two micro-batches.
    Optional loss terms are not included."""
    strategy = _strategy(tiny_model_dir, LossConfig(label_smoothing=0.3), betas=(0.9, 0.75))
    rows = [(ROWS.ids[number], ROWS.masks[number]) for number in range(4)]
    batches = [collate(*map(list, zip(*rows[:3], strict=True))), collate([rows[3][0]], [rows[3][1]])]
    drawn: list[torch.Tensor] = []
    for ids, mask in rows:
        single = collate([ids], [mask])
        with torch.no_grad():
            causal = unwrap_model(strategy.module.model)
            hidden = strategy.module.compute_hidden_states(causal, single)
            samples = draw_labels(hidden, get_output_layer(causal), _draw_uniforms(single, 5))
            drawn.append(samples.where(single.labels != IGNORE_INDEX, IGNORE_INDEX))
    number = sum(int((labels != IGNORE_INDEX).sum()) for labels in drawn)
    total = torch.zeros(())
    for (ids, _), labels in zip(rows, drawn, strict=True):
        logits = strategy.module.model(torch.from_numpy(ids.astype(np.int64))[None]).logits[0]
        total = total + torch.nn.functional.cross_entropy(logits, labels, ignore_index=IGNORE_INDEX, reduction="sum")
    named = strategy.module.named_trainable_parameters()
    gradients = torch.autograd.grad(total / number, [parameter for _, parameter in named])
    estimate_hessian(Run(None, strategy, micro_batches=batches), seed=5)
    assert all(parameter.grad is None for _, parameter in named)
    for (name, _), gradient in zip(named, gradients, strict=True):
        expected = 0.25 * number * gradient**2
        torch.testing.assert_close(_hessians(strategy)[name], expected, rtol=1e-3, atol=float(expected.max()) * 1e-5)


def test_scaled_losses_give_the_same_estimate_and_overflows_none(tiny_model_dir: Path) -> None:
    batch = collate([ROWS.ids[0]], [ROWS.masks[0]])
    plain, scaled, lost = (_strategy(tiny_model_dir) for _ in range(3))
    estimate_hessian(Run(None, plain, micro_batches=[batch]), seed=3)
    estimate_hessian(Run(None, scaled, scaler=LossScaler(initial=1024.0), micro_batches=[batch]), seed=3)
    for name, value in _hessians(plain).items():
        torch.testing.assert_close(_hessians(scaled)[name], value, rtol=1e-4, atol=0)
    estimate_hessian(Run(None, lost, scaler=LossScaler(initial=1e39), micro_batches=[batch]), seed=3)
    assert not lost.optimizer.state
    assert all(parameter.grad is None for _, parameter in lost.module.named_trainable_parameters())


def test_draws_change_with_the_seed_and_not_with_packing(tiny_model_dir: Path) -> None:
    rows = [(ROWS.ids[number], ROWS.masks[number]) for number in range(3)]
    packed = [collate(*map(list, zip(*rows, strict=True)))]
    alone = [collate([ids], [mask]) for ids, mask in rows]
    found = []
    for batches, seed in ((packed, 1), (alone, 1), (packed, 2)):
        strategy = _strategy(tiny_model_dir)
        estimate_hessian(Run(None, strategy, micro_batches=batches), seed=seed)
        found.append(_hessians(strategy))
    for name, value in found[0].items():
        torch.testing.assert_close(value, found[1][name], rtol=1e-3, atol=float(value.max()) * 1e-5)
    assert any(not torch.allclose(value, found[2][name], rtol=0.1) for name, value in found[0].items())


def test_the_loop_estimates_every_few_steps_and_resumes_bit_for_bit(tiny_model_dir: Path, tmp_path: Path) -> None:
    settings = [
        "optimizer.name=sophia",
        "optimizer.learning_rate=1e-3",
        "optimizer.options={hessian_interval_steps: 2}",
    ]
    settings += ["checkpoint.interval_steps=1", "checkpoint.keep_last=99"]
    config = make_config(tiny_model_dir, tmp_path / "straight", *settings)
    lines = run_in_process(config, ROWS)
    assert lines[-1]["train/loss"] < lines[0]["train/loss"]
    states = [read_checkpoint(path) for path in list_checkpoints(tmp_path / "straight" / "checkpoints")]
    name = next(key for key in states[0] if key.endswith("/hessian"))
    changes = [not torch.equal(left[name], right[name]) for left, right in itertools.pairwise(states)]
    assert float(states[0][name].max()) > 0
    assert changes == [step % 2 == 0 for step in range(1, len(states))]
    again = make_config(tiny_model_dir, tmp_path / "again", *settings)
    run_in_process(again, ROWS, stop_after=3)
    run_in_process(again, ROWS, start_from=tmp_path / "again" / "checkpoints" / "step-00000003", start=3)
    last = read_checkpoint(list_checkpoints(tmp_path / "again" / "checkpoints")[-1])
    assert last.keys() == states[-1].keys()
    assert all(torch.equal(value, states[-1][key]) for key, value in last.items())


def test_lisa_begins_intervals_with_an_estimate(tiny_model_dir: Path, tmp_path: Path) -> None:
    settings = ["optimizer.name=sophia", "training.method=lisa", "lisa.num_active_layers=1"]
    check_optimizer_use(make_config(tiny_model_dir, tmp_path, *settings, "lisa.interval_steps=20"))
    with pytest.raises(ConfigError, match="25 is not a multiple of sophia's hessian_interval_steps=10"):
        check_optimizer_use(make_config(tiny_model_dir, tmp_path, *settings, "lisa.interval_steps=25"))
