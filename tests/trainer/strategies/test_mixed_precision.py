"""Sharded runs communicate in the step's precision. With gradients sent in fp32, the results match DDP."""

from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
from torch.distributed.tensor import DTensor
from torch.utils._python_dispatch import TorchDispatchMode
from transformers import AutoModelForCausalLM

from raylm.config.train import TrainConfig
from raylm.config.trainer import FsdpConfig
from raylm.runs.checkpoints.layout import find_newest_checkpoint, list_checkpoints
from raylm.trainer.strategies.build import build_strategy
from raylm.training.callbacks import Callback, Run, StepResult
from tests.support.ranks import Ranks, train_rank
from tests.support.suites import slow_after
from tests.support.tiny_model import build_tiny_model
from tests.trainer.strategies.support import BLOCK, SEND_FP32
from tests.trainer.support import Rows, make_config, read_checkpoint, run_in_process

FAST_TOLERANCE = 2**-7
"""One bf16 rounding step. Fast layers sum some gradients in bf16, and we've seen 1.2e-3 with other CPU kernels."""
TWO_STEPS = (
    *("cluster.num_workers=2", "training.precision=bf16", "training.max_steps=2", "checkpoint.interval_steps=1"),
    "optimizer={name: sgd, options: {momentum: 0.9}, weight_decay: 0, max_grad_norm: 1000}",
    "schedule.name=constant",
    f"training.callbacks=[{__name__}:ForgetStart]",
)
"""The first checkpoint's momentum is the first step's gradient."""


SENT: dict[str, set[Any]] = {}


class ForgetStart(Callback):
    """Drops what was recorded before the first step: DeepSpeed gathers in fp32 while it starts."""

    def before_step(self, run: Run) -> None:
        """See Callback."""
        if run.step == 0:
            SENT.clear()


def _curve(lines: list[dict[str, Any]]) -> list[tuple[float, float]]:
    return [(line["train/loss"], line["train/grad_norm"]) for line in lines if "train/loss" in line]


@pytest.mark.parametrize("sharded", ["fsdp", "deepspeed"])
@pytest.mark.parametrize(("fast_layers", "tolerance"), [(False, 1e-5), (True, FAST_TOLERANCE)])
def test_matrices_are_gathered_in_bf16_and_steps_are_those_of_ddp(
    sharded: str, fast_layers: bool, tolerance: float, pool: Ranks, tiny_model_dir: Path, tmp_path: Path
) -> None:
    """Autocast rounds the weights in the same way, so only the order of sums differs. If norms were gathered in bf16
    too, losses would differ by 1e-4."""
    curves = []
    for strategy in ("ddp", sharded):
        settings = [f"training.strategy={strategy}", "cluster.num_workers=2", "training.precision=bf16"]
        settings += ["training.num_epochs=2", "optimizer.learning_rate=3e-3", f"training.fast_layers={fast_layers}"]
        settings += ["training.method=lisa", "lisa.num_active_layers=1", "lisa.interval_steps=2"]
        settings.append(f"training.callbacks=[{__name__}:ForgetStart]")
        config = make_config(tiny_model_dir, tmp_path / strategy, *settings, *SEND_FP32[strategy])
        (lines, sent), _ = pool.run(2, _train_and_record, config)
        curves.append(_curve(lines))
    np.testing.assert_allclose(curves[1][:2], curves[0][:2], rtol=tolerance)
    # Then some weights round differently. How soon depends on the processor.
    np.testing.assert_allclose(curves[1][:4], curves[0][:4], rtol=max(tolerance, 1e-3))
    gathered = sent["_allgather_base_.default"]
    if sharded == "fsdp":
        assert gathered == {(torch.bfloat16, BLOCK), (torch.float32, 288 * 32 + 5 * 32)}
    else:  # one matrix at a time, of a size that is also a multiple of 512; the embedding's is not
        assert {size % 512 for dtype, size in gathered if dtype == torch.bfloat16} == {0}
        assert 0 not in {size % 512 for dtype, size in gathered if dtype == torch.float32}
    assert {dtype for dtype, _ in sent["_reduce_scatter_base_.default"]} == {torch.float32}
    newest = find_newest_checkpoint(tmp_path / sharded / "checkpoints")
    assert newest is not None
    assert {tensor.dtype for tensor in read_checkpoint(newest).values()} == {torch.float32}


@pytest.mark.parametrize(
    ("precision", "fast_layers", "tolerance"),
    slow_after(1, [("bf16", True, FAST_TOLERANCE), ("fp32", True, 1e-5), ("bf16", False, 3e-3)]),
)
def test_a_separate_output_layer_is_gathered_for_the_loss(
    precision: str, fast_layers: bool, tolerance: float, pool: Ranks, tmp_path: Path
) -> None:
    """In the data type of its product. The embedding is gathered in fp32, because models use it without autocast."""
    model = build_tiny_model(tmp_path / "model", tie_word_embeddings=False)
    curves = []
    for strategy in ("ddp", "fsdp"):
        settings = [f"training.strategy={strategy}", "cluster.num_workers=2", f"training.precision={precision}"]
        settings += ["training.num_epochs=2", "optimizer.learning_rate=1e-3", "training.eval_interval_steps=2"]
        settings += ["data.eval=x.json", f"training.fast_layers={fast_layers}", *SEND_FP32[strategy]]
        (lines, sent), _ = pool.run(2, _train_and_record, make_config(model, tmp_path / strategy, *settings))
        curves.append([*_curve(lines), *((line["eval/loss"], 0) for line in lines if "eval/loss" in line)])
    assert len(curves[0]) > len(_curve(lines))
    np.testing.assert_allclose(curves[1], curves[0], rtol=tolerance)
    expected = {(torch.float32, 288 * 32), (torch.float32, 5 * 32)}
    product = torch.bfloat16 if precision == "bf16" else torch.float32
    assert sent["_allgather_base_.default"] == expected | {(product, 288 * 32), (product, BLOCK)}


@pytest.mark.parametrize(
    "layout",
    [
        ["strategy=fsdp"],
        ["strategy=deepspeed"],
        *(pytest.param(["strategy=deepspeed", f"deepspeed.stage={stage}"], marks=pytest.mark.slow) for stage in (1, 2)),
        *(
            pytest.param(
                ["strategy=deepspeed", f"deepspeed.stage={stage}", "deepspeed.offload_optimizer=true"],
                marks=pytest.mark.slow,
            )
            for stage in (1, 2, 3)
        ),
    ],
    ids=" ".join,
)
def test_gradients_are_sent_in_bf16_and_the_run_resumes_exactly(layout: list[str], pool: Ranks, tmp_path: Path) -> None:
    model = build_tiny_model(tmp_path / "model", tie_word_embeddings=False)
    (lines, sent), _ = pool.run(2, _train_and_record, make_config(model, tmp_path / "whole", *TWO_STEPS, *layout))
    reduced = sent.get("_reduce_scatter_base_.default", set()) | sent["allreduce_.default"]
    assert {dtype for dtype, size in reduced if size > 64} == {torch.bfloat16}  # smaller tensors are metrics
    first, last = list_checkpoints(tmp_path / "whole/checkpoints")
    gradient = next(value for name, value in read_checkpoint(first).items() if "up_proj" in name and "momentum" in name)
    if "deepspeed.stage=1" not in layout:  # which accumulates before it sends
        assert not torch.equal(gradient, gradient.bfloat16().float()), "micro-batches are added up in fp32"
    pool.run(2, train_rank, make_config(model, tmp_path / "same", *TWO_STEPS, *layout), Rows(40), 1, first)
    resumed = read_checkpoint(tmp_path / "same/checkpoints" / last.name)
    torch.testing.assert_close(resumed, read_checkpoint(last), rtol=0, atol=0)
    other = make_config(
        model, tmp_path / "other", *TWO_STEPS, "strategy=ddp" if "strategy=fsdp" in layout else "strategy=fsdp"
    )
    np.testing.assert_allclose(
        _curve(pool.run(2, train_rank, other, Rows(40), 1, first)[0]), _curve(lines)[1:], rtol=2e-3
    )
    resumed = read_checkpoint(tmp_path / "other/checkpoints" / last.name)
    for name, expected in read_checkpoint(last).items():
        assert (resumed[name] - expected).norm() <= FAST_TOLERANCE * expected.norm(), name


@pytest.mark.parametrize(
    ("precision", "shard_size", "expected"), [("bf16", 4, "bf16"), ("bf16", 2, "fp32"), ("fp16", None, "fp32")]
)
def test_hsdp_and_fp16_send_gradients_in_fp32(precision: str, shard_size: int | None, expected: str) -> None:
    assert FsdpConfig(shard_size=shard_size).choose_reduce_precision(precision, world_size=4) == expected


def _train_and_record(rank: int, world_size: int, config: Any) -> tuple[list[dict[str, Any]], dict[str, set[Any]]]:
    """Returns the metrics, and the data type and size of the result of each collective in a step."""
    SENT.clear()

    class Recorder(TorchDispatchMode):
        def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            if "_base_" in function.__name__:
                SENT.setdefault(function.__name__, set()).add((args[0].dtype, args[0].numel()))
            elif function is torch.ops.c10d.allreduce_.default:
                SENT.setdefault(function.__name__, set()).update((part.dtype, part.numel()) for part in args[0])
            return function(*args, **(kwargs or {}))

    with Recorder():
        return train_rank(rank, world_size, config, Rows(40)), SENT


@pytest.mark.parametrize("strategy", ["fsdp", "deepspeed"])
@pytest.mark.parametrize(("fast_layers", "tolerance"), slow_after(1, [(True, FAST_TOLERANCE), (False, 1e-5)]))
def test_frozen_weights_stay_in_bf16(
    strategy: str, fast_layers: bool, tolerance: float, tmp_path: Path, pool: Ranks
) -> None:
    """All frozen weights except norms need two bytes, distributed to the ranks. The steps are the same as in one
    process."""
    model = build_tiny_model(tmp_path / "model", tie_word_embeddings=False)
    AutoModelForCausalLM.from_pretrained(model).bfloat16().save_pretrained(model)
    settings = ["training.method=lora", "training.precision=bf16", "optimizer.learning_rate=3e-3"]
    settings.append(f"training.fast_layers={fast_layers}")
    # Two ranks would pack other micro-batches, which round differently.
    settings.append("training.micro_batch_tokens=1")
    settings.append(f"training.callbacks=[{__name__}:FrozenBytes]")
    expected = run_in_process(make_config(model, tmp_path / "one", *settings), Rows(20))
    settings += [f"training.strategy={strategy}", "cluster.num_workers=2", *SEND_FP32[strategy]]
    lines = pool.run(2, train_rank, make_config(model, tmp_path / "two", *settings), Rows(20))[0]
    np.testing.assert_allclose(_curve(lines)[:2], _curve(expected)[:2], rtol=tolerance)  # then roundings differ
    alone, shared = (next(line["frozen_bytes"] for line in run if "frozen_bytes" in line) for run in (expected, lines))
    assert alone == 2 * (2 * BLOCK + 2 * 287 * 32) + 4 * 5 * 32
    assert shared == pytest.approx(alone / 2, rel=0.01)


class FrozenBytes(Callback):
    """Logs the bytes of the frozen weights on rank 0."""

    def after_step(self, run: Run, result: StepResult) -> None:
        """See Callback."""
        frozen = [p for p in run.strategy.module.parameters() if not p.requires_grad]
        held = [getattr(p, "ds_tensor", p) for p in frozen]
        run.log({"frozen_bytes": sum((p.to_local() if hasattr(p, "to_local") else p).nbytes for p in held)})


class _Conversions(TorchDispatchMode):
    """Records the size of each tensor that's converted from bf16 to fp32."""

    def __init__(self) -> None:
        super().__init__()
        self.sizes: list[int] = []

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = function(*args, **(kwargs or {}))
        is_fp32_copy = "copy" in str(function) and getattr(result, "dtype", None) == torch.float32
        if is_fp32_copy and any(getattr(argument, "dtype", None) == torch.bfloat16 for argument in args):
            self.sizes.append(result.to_local().numel() if isinstance(result, DTensor) else result.numel())
        return result


def _list_conversions(rank: int, world_size: int, config: TrainConfig) -> list[int]:
    conversions = _Conversions()

    def build_and_record(*arguments: Any, **options: Any) -> Any:
        with conversions:
            return build_strategy(*arguments, **options)

    with mock.patch("raylm.trainer.main.build_strategy", build_and_record):
        train_rank(rank, world_size, config, Rows())
    return conversions.sizes


@pytest.mark.parametrize("strategy", ["fsdp", "deepspeed"])
def test_a_rank_converts_only_its_own_shards_to_fp32(strategy: str, pool: Ranks, tmp_path: Path) -> None:
    model = build_tiny_model(tmp_path / "model")
    stored = AutoModelForCausalLM.from_pretrained(model).bfloat16()
    stored.save_pretrained(model)
    config = make_config(model, tmp_path / "run", f"strategy={strategy}", "num_workers=2", "max_steps=1")
    sizes = pool.run(2, _list_conversions, config)
    assert sum(map(sum, sizes)) == stored.num_parameters()
