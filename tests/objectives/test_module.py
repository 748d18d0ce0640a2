"""The loss module in training mode and in evaluation mode."""

from pathlib import Path

import numpy as np
import torch

from raylm.config.shared import ModelConfig
from raylm.config.trainer import LossConfig
from raylm.data.batching.batch import collate
from raylm.models.load import load_model
from raylm.objectives.module import LossModule
from raylm.objectives.sft import SftObjective


def _module(folder: Path, neftune_alpha: float = 0.0, **extras: float) -> LossModule:
    model = load_model(ModelConfig(path=str(folder)), torch.device("cpu"))
    return LossModule(model, SftObjective(LossConfig(**extras)), neftune_alpha=neftune_alpha)


def test_noise_is_uniform_within_what_the_paper_says_for_each_packed_sequence(tiny_model_dir: Path) -> None:
    """arXiv:2310.05914, Algorithm 1: the limit is alpha / sqrt(L d)."""
    module = _module(tiny_model_dir, neftune_alpha=5.0)
    lengths = [3, 200, 40]
    batch = collate([np.zeros(n, np.int32) for n in lengths], [np.ones(n, bool) for n in lengths])
    embedding = module.model.get_input_embeddings()
    plain = embedding.weight[0].detach()
    seen: list[torch.Tensor] = []
    embedding.register_forward_hook(lambda *arguments: seen.append(arguments[-1].detach() - plain))
    module.train()
    module(batch)
    start = 0
    for length in lengths:
        noise = seen[0][0, start : start + length]
        bound = 5.0 / (length * plain.numel()) ** 0.5
        assert noise.abs().max() <= bound * 1.0001
        assert noise.abs().max() > bound * 0.9
        assert abs(noise.mean()) < 4 * bound / (3 * noise.numel()) ** 0.5
        start += length
    module.eval()
    module(batch)
    assert not seen[1].any()


def test_evaluation_is_the_plain_loss(tiny_model_dir: Path) -> None:
    batch = collate([np.arange(3, 30, dtype=np.int32)], [np.ones(27, bool)])
    plain = _module(tiny_model_dir).train()(batch)
    other = _module(tiny_model_dir, neftune_alpha=5.0, label_smoothing=0.2)
    torch.testing.assert_close(other.eval()(batch), plain)
    torch.manual_seed(0)
    first = other.train()(batch)
    assert abs(first - plain) > 1
    torch.manual_seed(0)
    torch.testing.assert_close(other(batch), first)  # a function of the seed
