"""The engines of a training run the same model as its workers."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import raylm
from tests.tiny import build_tiny_model, build_tokenizer


@pytest.mark.slow
@pytest.mark.parametrize("rope", ["yarn", "ntk"])
def test_the_sampler_has_the_positions_and_end_tokens_of_the_trainer(
    tmp_path: Path, ray_cluster: Any, rope: str
) -> None:
    """The model does not declare the end token of the template, and its own context is shorter than the engine's."""
    model = build_tiny_model(tmp_path / "base", hidden_size=128, max_position_embeddings=32)
    tokenizer = build_tokenizer()
    tokenizer.eos_token = "<|endoftext|>"
    tokenizer.save_pretrained(model)
    end = tokenizer.convert_tokens_to_ids("<|im_end|>")
    settings = {"run.dir": str(tmp_path / "run"), "training.precision": "fp32", "data.max_seq_len": 128}
    with raylm.Session(model, settings | {"model.rope.type": rope, "model.rope.factor": 4}) as session:
        (samples,) = session.sample(["who are you?"], max_tokens=80, n=48)
        expected = session.forward([sample.row for sample in samples]).log_probs
    sampled = np.concatenate([sample.log_probs for sample in samples])
    np.testing.assert_allclose(sampled, np.concatenate(expected), atol=1e-3)
    assert any(sample.row["labels"][-1] == end for sample in samples)
    assert not any(end in sample.row["labels"][:-1] for sample in samples)
