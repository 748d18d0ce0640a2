"""The engines of a training run the same model as its workers."""

from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from raylm.models.load import load_model
from raylm.rollouts.engine import PolicyWeights, Prompt, RolloutRequest
from raylm.rollouts.pool import EnginePool, start_engines
from tests.support.tiny_model import build_tiny_model, build_tokenizer
from tests.trainer.support import CPU, Rows, make_config, run_in_process


@pytest.mark.slow
@pytest.mark.parametrize("rope", ["yarn", "ntk"])
def test_the_sampler_has_the_positions_and_end_tokens_of_the_trainer(
    rope: str, tmp_path: Path, ray_cluster: Any
) -> None:
    """The model does not declare the end token of the template, and its own context is shorter than the engine's."""
    model = build_tiny_model(tmp_path / "base", hidden_size=128, max_position_embeddings=32)
    tokenizer = build_tokenizer()
    tokenizer.eos_token = "<|endoftext|>"
    tokenizer.save_pretrained(model)
    end = tokenizer.convert_tokens_to_ids("<|im_end|>")
    settings = [f"model.rope.type={rope}", "model.rope.factor=4", "data.max_seq_len=128"]
    # The engine loads a checkpoint. At this learning rate, it has the base model's weights.
    one_step = ["training.max_steps=1", "optimizer.learning_rate=1.0e-12"]
    run_in_process(make_config(model, tmp_path / "run", *settings, *one_step), Rows())
    weights = PolicyWeights(1, tmp_path / "run/checkpoints/step-00000001")
    online = ["objective.name=grpo", "rollout.rewards=unused.py:reward", "rollout.max_tokens=80"]
    config = make_config(model, tmp_path / "run", *settings, *online, "model.attention=eager")
    prompt_ids = [5, 6, 7]
    with closing(
        EnginePool(start_engines(config, use_gpu=False, gpu_fraction=1.0, send=lambda event: None))
    ) as engines:
        [(_, rollouts)] = engines.generate(weights, [RolloutRequest(Prompt(prompt_ids, "{}"), "key", 48)])
    sequences = [rollout.sequences[0] for rollout in rollouts]
    trainer = load_model(config.model, CPU).requires_grad_(False)
    for sequence in sequences:
        logits = trainer(torch.tensor([[*prompt_ids, *sequence.token_ids]])).logits[0, len(prompt_ids) - 1 : -1]
        losses = torch.nn.functional.cross_entropy(logits, torch.tensor(sequence.token_ids), reduction="none")
        np.testing.assert_allclose(sequence.log_probs, -losses.numpy(), atol=1e-3)
    assert any(sequence.token_ids[-1] == end for sequence in sequences)
    assert not any(end in sequence.token_ids[:-1] for sequence in sequences)
