"""A plain PyTorch loop to compare whole runs with. Its settings aren't raylm's defaults, so each one must arrive."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy

from raylm.config.train import TrainConfig
from raylm.runs.metrics import read_metrics
from tests.trainer.support import Rows, find_sequences, make_plan, read_checkpoint, run_in_process

SETTINGS = (
    "run.seed=4",
    "training={max_steps: 6, global_batch_size: 4}",
    "optimizer={learning_rate: 0.01, weight_decay: 0.2, decay_embeddings: false, max_grad_norm: 0.03}",
    "optimizer.learning_rates={mlp: 0.02}",
    "optimizer.options={betas: [0.8, 0.9], eps: 1.0e-3}",
    "schedule={name: polynomial, power: 2, warmup_steps: 2, min_ratio: 0.2}",
    "loss.label_smoothing=0.1",
    "checkpoint.interval_steps=3",
)
LISA = ("training.method=lisa", "lisa={num_active_layers: 1, interval_steps: 2}")
BLOCKS = [np.random.default_rng([4, 2403, step // 2]).choice(3, 1, replace=False).item() for step in range(6)]
"""Which of three blocks `LISA` trains in each step."""
_FACTORS = [0.5, 1.0, 1.0, 0.65, 0.4, 0.25]
_ROWS = Rows(16)


def assert_equals_plain_loop(config: TrainConfig, model: torch.nn.Module, blocks: Sequence[int] = ()) -> None:
    """Trains with raylm, which is killed and resumed on the way, and compares its metrics and final weights.

    Args:
        config: Includes `SETTINGS`.
        model: Has the initial weights. The plain loop trains it.
        blocks: For LISA, the block that each step trains.
    """
    run_dir = Path(config.run.output)
    run_in_process(config, _ROWS, stop_after=4)
    run_in_process(config, _ROWS, start_from=run_dir / "checkpoints/step-00000003", start=3)
    steps = [find_sequences(make_plan(config, _ROWS), step, _ROWS) for step in range(6)]
    for line, expected in zip(read_metrics(run_dir), _train(model, steps, blocks), strict=True):
        assert {name: line[name] for name in expected} == pytest.approx(expected, rel=1e-4)
    state = read_checkpoint(run_dir / "checkpoints/step-00000006")
    saved = {name.removeprefix("model/"): weight for name, weight in state.items() if name.startswith("model/")}
    trained = {name: weight.detach() for name, weight in model.named_parameters() if weight.requires_grad}
    torch.testing.assert_close(saved, trained, rtol=1e-4, atol=1e-5)


def _train(model: torch.nn.Module, steps: Sequence[Sequence[int]], blocks: Sequence[int]) -> list[dict[str, float]]:
    groups = [
        {"params": [weight], "peak": 0.02 if ".mlp." in name else 0.01, "weight_decay": 0.2 if "_proj" in name else 0}
        for name, weight in model.named_parameters()
    ]
    optimizer = torch.optim.AdamW(groups, betas=(0.8, 0.9), eps=1e-3)
    lines = []
    for step, rows in enumerate(steps):
        examples = [(torch.tensor(_ROWS.ids[row]).long(), _ROWS.masks[row][1:]) for row in rows]
        logits = torch.cat([model(ids[None]).logits[0, :-1][mask] for ids, mask in examples])
        labels = torch.cat([ids[1:][mask] for ids, mask in examples])
        loss = cross_entropy(logits, labels, label_smoothing=0.1)
        loss.backward()
        for name, weight in model.named_parameters():
            if blocks and ".layers." in name and f".layers.{blocks[step]}." not in name:
                weight.grad = None
                optimizer.state.pop(weight, None)
        norm = torch.nn.utils.clip_grad_norm_(model.parameters(), 0.03)
        assert norm > 0.03, "every step is clipped"
        for group in optimizer.param_groups:
            group["lr"] = group["peak"] * _FACTORS[step]
        optimizer.step()
        optimizer.zero_grad()
        lines.append(
            {
                "train/loss": loss.item(),
                "train/grad_norm": norm.item(),
                "train/learning_rate": 0.01 * _FACTORS[step],
                "train/tokens": sum(len(ids) for ids, _ in examples),
                "train/loss_tokens": len(labels),
            }
        )
    return lines
