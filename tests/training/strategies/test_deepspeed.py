"""DeepSpeed's batch sizes are constants, so they must not affect the gradient."""

from pathlib import Path

import pytest

from raylm.training.callbacks import Callback, Run, StepResult
from tests.support.ranks import Ranks, train_rank
from tests.training.support import Rows, make_config, run_in_process

SGD = ("optimizer.name=sgd", "optimizer.max_grad_norm=1000", "schedule.name=constant")
"""Adam and clipping would both hide a wrong scale."""


class CountRounds(Callback):
    def after_step(self, run: Run, result: StepResult) -> None:
        run.log({"my/rounds": len(run.micro_batches)})


@pytest.mark.parametrize("offload", ["false", "true"])
@pytest.mark.parametrize("stage", [1, 2, 3])
def test_the_gradient_keeps_its_scale_when_the_number_of_rounds_varies(
    stage: int, offload: str, pool: Ranks, tiny_model_dir: Path, tmp_path: Path
) -> None:
    common = (*SGD, "training.num_epochs=2.5")
    expected = run_in_process(make_config(tiny_model_dir, tmp_path / "one", *common), Rows())
    settings = ["training.strategy=deepspeed", f"deepspeed.stage={stage}", f"deepspeed.offload_optimizer={offload}"]
    settings += ["cluster.num_workers=2", f"training.callbacks=['{__name__}:CountRounds']"]
    lines = pool.run(2, train_rank, make_config(tiny_model_dir, tmp_path / "two", *common, *settings), Rows())[0]
    assert [line["my/rounds"] for line in lines if "my/rounds" in line][:4] == [3, 2, 3, 1]
    for name in ("train/loss", "train/grad_norm"):
        found, wanted = ([line[name] for line in run if name in line] for run in (lines, expected))
        assert found == pytest.approx(wanted, rel=1e-4)
