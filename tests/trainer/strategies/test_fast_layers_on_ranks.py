"""Fast layers change the order in which modules run, which decides when sharded weights are gathered and released."""

from pathlib import Path

import numpy as np
import pytest
from torch import nn
from torch.distributed.tensor import DTensor

from raylm.models.structure import get_decoder_blocks
from raylm.training.callbacks import Callback, Run, StepResult
from tests.support.ranks import Ranks, train_rank
from tests.support.suites import slow_after
from tests.support.tiny_model import build_tiny_model
from tests.trainer.strategies.support import BLOCK
from tests.trainer.support import ONE_MICRO_BATCH, Rows, make_config

ZERO_3 = [
    "training.strategy=deepspeed",
    "deepspeed.stage=3",
    # As for a large model, DeepSpeed may keep and prefetch only a small part of the weights.
    "deepspeed.config={zero_optimization: {stage: 3, max_reuse_distance: 0, param_persistence_threshold: 0, "
    "max_live_parameters: 4096}}",
]


class GatheredWeights(Callback):
    """Logs how many of the blocks' weights, apart from adapters and norms, are gathered during and after a step."""

    def before_step(self, run: Run) -> None:
        """See Callback."""
        self._counts: list[int] = []
        blocks = get_decoder_blocks(run.model)
        self._layers = [
            layer for name, layer in blocks.named_modules() if isinstance(layer, nn.Linear) and "lora" not in name
        ]
        self._hooks = [layer.register_forward_pre_hook(self._count) for layer in self._layers]

    def _count(self, *_: object) -> None:
        # Reading `layer.weight` would make DeepSpeed gather it.
        weights = [weight for layer in self._layers for weight in layer.parameters()]
        self._counts.append(sum(weight.numel() for weight in weights if not isinstance(weight, DTensor)))

    def after_step(self, run: Run, result: StepResult) -> None:
        """See Callback."""
        for hook in self._hooks:
            hook.remove()
        self._count()
        run.log({"peak_gathered": max(self._counts), "left_gathered": self._counts[-1]})


@pytest.mark.parametrize("method", slow_after(1, ["lora", "full"]))
@pytest.mark.parametrize("strategy", [["training.strategy=fsdp"], ZERO_3], ids=["fsdp", "zero3"])
def test_steps_match_and_no_more_stays_gathered(strategy: list[str], method: str, pool: Ranks, tmp_path: Path) -> None:
    model = build_tiny_model(tmp_path / "model", num_hidden_layers=4)
    common = [
        *strategy,
        f"training.method={method}",
        "cluster.num_workers=2",
        "training.precision=bf16",
        ONE_MICRO_BATCH,
    ]
    common += ["training.max_steps=3", "training.global_batch_size=4", "optimizer.learning_rate=1e-3"]
    common += ["training.gradient_checkpointing=true", f"training.callbacks=[{__name__}:GatheredWeights]"]

    def train(setting: str) -> dict[str, list[float]]:
        lines = pool.run(2, train_rank, make_config(model, tmp_path / setting, *common, setting), Rows())[0]
        keys = ("train/loss", "train/grad_norm", "peak_gathered", "left_gathered")
        return {key: [line[key] for line in lines if key in line] for key in keys}

    fast = train("training.check_gradients=true")  # which switches between both orders
    plain = train("training.fast_layers=false")
    np.testing.assert_allclose(fast["train/loss"], plain["train/loss"], rtol=2e-3)
    np.testing.assert_allclose(fast["train/grad_norm"], plain["train/grad_norm"], rtol=2e-2)
    assert fast["left_gathered"] == [0, 0, 0]
    assert 0 < max(fast["peak_gathered"]) <= max(plain["peak_gathered"]) < 2 * BLOCK
