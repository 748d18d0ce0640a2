"""Rows whose tokens are split among ranks: the same steps as in one process."""

from pathlib import Path

import numpy as np
import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from raylm.errors import ConfigError, ModelError
from raylm.models.attention.ulysses import check_heads
from raylm.training.callbacks import Callback, Run, StepResult
from tests.support.ranks import Ranks, train_rank
from tests.trainer.support import ONE_MICRO_BATCH, Rows, make_config, run_in_process

SETTINGS = (
    "training.num_epochs=1",
    "training.global_batch_size=10",
    "model.attention=segments",
    "optimizer.learning_rate=3e-3",
)


@pytest.mark.parametrize(
    ("strategy", "ranks", "size"),
    [("ddp", 4, 4), ("fsdp", 4, 2), pytest.param("deepspeed", 2, 2, marks=pytest.mark.slow)],
)
def test_ranks_take_the_steps_of_one_process(
    strategy: str, ranks: int, size: int, tiny_model_dir: Path, tmp_path: Path, pool: Ranks
) -> None:
    """The model has four heads, and two for keys and values. A step has fewer micro-batches than ranks."""
    expected = run_in_process(make_config(tiny_model_dir, tmp_path / "one", *SETTINGS), Rows())
    split = [f"training.strategy={strategy}", f"cluster.num_workers={ranks}", f"training.sequence_parallel_size={size}"]
    lines = pool.run(ranks, train_rank, make_config(tiny_model_dir, tmp_path / "split", *SETTINGS, *split), Rows())[0]
    for name in ("train/loss", "train/grad_norm"):
        found, wanted = ([line[name] for line in run if name in line] for run in (lines, expected))
        np.testing.assert_allclose(found, wanted, rtol=1e-4)


class CountTokens(Callback):
    def after_step(self, run: Run, result: StepResult) -> None:
        tokens = run.strategy.gather(sum(batch.num_tokens for batch in run.micro_batches))
        run.log({"my/first_group": sum(tokens[:2]) / sum(tokens), "my/micro_batches": len(run.micro_batches)})


def test_all_groups_get_work_although_one_micro_batch_could_hold_the_step(
    tiny_model_dir: Path, tmp_path: Path, pool: Ranks
) -> None:
    settings = ["cluster.num_workers=4", "training.sequence_parallel_size=2", "training.max_steps=2", ONE_MICRO_BATCH]
    config = make_config(
        tiny_model_dir, tmp_path, *SETTINGS, *settings, f"training.callbacks=['{__name__}:CountTokens']"
    )
    lines = [line for line in pool.run(4, train_rank, config, Rows())[0] if "my/micro_batches" in line]
    assert [line["my/micro_batches"] for line in lines] == [1, 1]
    assert [line["my/first_group"] for line in lines] == pytest.approx([0.5, 0.5], abs=0.05)


def test_models_and_settings_that_cannot_be_split_are_refused(tiny_model_dir: Path, tmp_path: Path) -> None:
    two = ("cluster.num_workers=2", "training.sequence_parallel_size=2")
    for settings, problem in (
        (("training.sequence_parallel_size=2",), "needs a fixed number of workers"),
        (("sequence_parallel_size=2", "num_workers=3"), "does not divide num_workers"),
        (two, "needs attention=segments"),
        ((*two, "model.attention=segments", "loss.neftune_alpha=1"), "can't be combined with .*neftune_alpha"),
    ):
        with pytest.raises(ConfigError, match=problem):
            make_config(tiny_model_dir, tmp_path, *settings)
    with torch.device("meta"):
        causal = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(tiny_model_dir))
    check_heads(causal, 4)
    with pytest.raises(ModelError, match=r"3 ranks cannot evenly share the model's 4 heads .* Use a divisor of 2"):
        check_heads(causal, 3)
