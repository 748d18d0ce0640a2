"""ZeRO takes stock DeepSpeed's steps, and the constant batch sizes that it gets don't affect the gradient."""

from pathlib import Path

import pytest
import torch

from benchmarks.zero_vs_stock import LMFLOW, ZeroCase, run_case, save_model
from raylm.config.train import TrainConfig
from raylm.models.experts.routers import find_routers
from raylm.models.structure import get_decoder_blocks
from raylm.training.callbacks import Callback, Run, StepResult
from tests.support.ranks import Ranks, train_rank
from tests.support.suites import slow_after
from tests.trainer.strategies.support import save_model_with_experts
from tests.trainer.support import Rows, make_config, run_in_process

SGD = ("optimizer.name=sgd", "optimizer.max_grad_norm=1000", "schedule.name=constant")
"""Adam and clipping would both hide a wrong scale."""


class CountRounds(Callback):
    def after_step(self, run: Run, result: StepResult) -> None:
        run.log({"my/rounds": len(run.micro_batches)})


@pytest.mark.parametrize("offload", slow_after(1, ["false", "true"]))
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


class OverwritesWeights(Callback):
    """Shrinks the weights between steps, as online training swaps them, and logs a block's bytes per element."""

    def before_step(self, run: Run) -> None:
        for weights in run.strategy.get_local_weights():
            weights.mul_(0.9)
        run.strategy.refresh_gathered_weights()

    def after_step(self, run: Run, result: StepResult) -> None:
        block = get_decoder_blocks(run.model)[0]
        run.log({"my/matrix": block.mlp.up_proj.weight.itemsize, "my/norm": block.input_layernorm.weight.itemsize})


@pytest.mark.parametrize(
    "method",
    [["method=full", "gradient_checkpointing=2"], ["method=lisa", "num_active_layers=1", "lisa.interval_steps=2"]],
    ids=["full", "lisa"],
)
def test_matrices_stay_in_bf16_once_gathered_and_the_steps_are_the_same(
    method: list[str], pool: Ranks, tiny_model_dir: Path, tmp_path: Path
) -> None:
    """The reference offloads its parameters, so DeepSpeed widens the gathered matrices to fp32."""
    settings = [*SGD, *method, "strategy=deepspeed", "num_workers=2", "precision=bf16", "max_steps=4"]
    settings += ["check_gradients=true", f"training.callbacks=['{__name__}:OverwritesWeights']"]
    rounded, widened = (
        pool.run(2, train_rank, make_config(tiny_model_dir, tmp_path / name, *settings, name), Rows())[0]
        for name in ("offload_param=false", "offload_param=true")
    )
    for lines, sizes in ((rounded, (2, 4)), (widened, (4, 4))):
        assert {(line["my/matrix"], line["my/norm"]) for line in lines if "my/norm" in line} == {sizes}
    for name in ("train/loss", "train/grad_norm"):
        found, wanted = ([line[name] for line in run if name in line] for run in (rounded, widened))
        assert found == pytest.approx(wanted, rel=1e-5)


class WatchesRouter(Callback):
    """Logs the share of a gathered router's weights that bf16 can't represent."""

    def before_step(self, run: Run) -> None:
        self._hook = find_routers(run.model)[0].register_forward_pre_hook(self._measure)

    def _measure(self, router: torch.nn.Module, _: object) -> None:
        weight = next(router.parameters())
        self._share = (weight != weight.bfloat16()).float().mean().item()

    def after_step(self, run: Run, result: StepResult) -> None:
        self._hook.remove()
        run.log({"my/unrounded": self._share})


def test_routers_are_gathered_without_rounding(pool: Ranks, tmp_path: Path) -> None:
    """Without a threshold, DeepSpeed treats a tiny router like a real one."""
    save_model_with_experts(tmp_path / "model")
    settings = ["num_workers=2", "precision=bf16", "max_steps=2", f"training.callbacks=['{__name__}:WatchesRouter']"]
    settings.append("deepspeed.config={zero_optimization: {stage: 3, param_persistence_threshold: 0}}")
    lines = pool.run(2, train_rank, make_config(tmp_path / "model", tmp_path / "run", *settings), Rows())[0]
    assert min(line["my/unrounded"] for line in lines if "my/unrounded" in line) > 0.9


@pytest.mark.integration
@pytest.mark.parametrize(("precision", "tolerance"), [("fp32", 2e-6), ("bf16", 2e-3)])
def test_losses_match_stock_deepspeed(precision: str, tolerance: float, tmp_path: Path) -> None:
    model = save_model(tmp_path, num_layers=2)
    stock = run_case(ZeroCase("stock", model, precision))
    ours = run_case(ZeroCase("deepspeed", model, precision))
    assert ours.losses == pytest.approx(stock.losses, abs=tolerance)
    assert stock.losses[0] - stock.losses[-1] > 10 * tolerance, "a missing update would show"


@pytest.mark.slow
@pytest.mark.parametrize(("tuning", "quantity", "max_ratio"), [({}, "sent_bytes", 1.05), (LMFLOW, "peak_bytes", 1.1)])
def test_an_8b_model_sends_and_holds_about_what_stock_deepspeed_does(
    tuning: dict[str, float], quantity: str, max_ratio: float, tmp_path: Path
) -> None:
    model = save_model(tmp_path, num_layers=32)
    stock = run_case(ZeroCase("stock", model, world_size=8, num_micro_batches=1, tuning=tuning))
    ours = run_case(ZeroCase("deepspeed", model, world_size=8, num_micro_batches=1, tuning=tuning))
    assert getattr(ours, quantity) / getattr(stock, quantity) <= max_ratio


def _read_allocator_settings(rank: int, world_size: int, config: TrainConfig, users: str) -> str:
    torch._C._accelerator_setAllocatorSettings(users)
    train_rank(rank, world_size, config, Rows())
    return torch._C._accelerator_getAllocatorSettings()


@pytest.mark.parametrize(
    ("users", "added"), [("max_split_size_mb:64", "pinned_max_cached_size_mb:8,"), ("pinned_max_cached_size_mb:99", "")]
)
def test_offloading_avoids_pinned_rounding_and_keeps_the_users_settings(
    users: str, added: str, pool: Ranks, tiny_model_dir: Path, tmp_path: Path
) -> None:
    settings = ["strategy=deepspeed", "num_workers=1", "offload_param=true", "max_steps=1", "check_gradients=false"]
    config = make_config(tiny_model_dir, tmp_path, *settings)
    assert pool.run(1, _read_allocator_settings, config, users) == [added + users]
