"""Offloading LISA's master weights saves memory, and changes no bit of the losses, checkpoints and exports."""

from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from transformers import AutoModelForCausalLM

from raylm.config.train import TrainConfig
from raylm.optim.build import build_optimizer
from raylm.runs.checkpoints.layout import format_checkpoint_name
from raylm.trainer.callbacks.online_reference import _overwrite_weights
from raylm.trainer.methods.lisa import Lisa
from raylm.trainer.step import train_step
from raylm.trainer.strategies.base import Strategy
from raylm.trainer.strategies.build import build_strategy
from raylm.utils.device import autocast
from tests.support.ranks import Ranks, train_rank
from tests.support.tiny_model import build_tiny_model
from tests.trainer.strategies.support import save_model_with_experts
from tests.trainer.support import CPU, Rows, load_module, make_config, read_checkpoint, whole_state

SLOW = pytest.mark.slow
STEPS = 6
LISA = (
    *("training.method=lisa", "lisa.num_active_layers=1", "lisa.interval_steps=2", "run.seed=4"),
    *("training.precision=bf16", f"training.max_steps={STEPS}", "training.global_batch_size=6"),
    *("checkpoint.interval_steps=1", "checkpoint.keep_last=9", "optimizer.learning_rate=1e-3"),
)
DDP = ("training.strategy=ddp", "cluster.num_workers=2")
FSDP = ("training.strategy=fsdp", "cluster.num_workers=2")
HSDP = (*FSDP, "cluster.num_workers=4", "fsdp.shard_size=2", "training.global_batch_size=16", "training.num_epochs=4")
MLP_SIZE = 67
"""No number of ranks divides it."""
BLOCK = 2 * 32 * 32 + 2 * 16 * 32 + 3 * MLP_SIZE * 32
"""Elements of the matrices in a block."""


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """Models with three blocks, by the data type of their files. Only that in fp32 has tied embeddings."""
    root = tmp_path_factory.mktemp("master_weights")
    folders = {}
    for name, dtype in {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}.items():
        sizes = {"num_hidden_layers": 3, "intermediate_size": MLP_SIZE, "tie_word_embeddings": name == "fp32"}
        folders[name] = build_tiny_model(root / name, **sizes)
        AutoModelForCausalLM.from_pretrained(folders[name]).to(dtype).save_pretrained(folders[name])
    return folders


@dataclass(frozen=True)
class FinishedRun:
    folder: Path
    losses: list[float]

    def find_checkpoint(self, step: int) -> Path:
        return self.folder / "checkpoints" / format_checkpoint_name(step)

    def count_differences(self, other: "FinishedRun") -> int:
        """Returns the number of tensors in the last checkpoint whose values differ."""
        ours = read_checkpoint(self.find_checkpoint(STEPS))
        theirs = read_checkpoint(other.find_checkpoint(STEPS))
        assert ours.keys() == theirs.keys()
        return sum(not torch.equal(ours[name].double(), theirs[name].double()) for name in ours)


def _train_rank(rank: int, world_size: int, config: TrainConfig, offloads: bool, *start: Any) -> list[float]:
    with nullcontext() if offloads else mock.patch.object(TrainConfig, "offloads_master_weights", return_value=False):
        lines = train_rank(rank, world_size, config, Rows(), *start)
    return [line["train/loss"] for line in lines if "train/loss" in line]


def _run_on_ranks(pool: Ranks, config: TrainConfig, function: Any, *arguments: Any) -> list[Any]:
    if config.strategy == "single":
        return [function(0, 1, config, *arguments)]
    return pool.run(config.cluster.max_workers, function, config, *arguments)


def _train(
    pool: Ranks, model: Path, folder: Path, settings: Sequence[str], *, offloads: bool, start: tuple[Any, ...] = ()
) -> FinishedRun:
    """start: the step and the folder of a checkpoint."""
    config = make_config(model, folder, *LISA, *settings)
    return FinishedRun(folder, _run_on_ranks(pool, config, _train_rank, offloads, *start)[0])


def test_these_runs_select_a_block_again_and_never_select_another(models: dict[str, Path]) -> None:
    config = make_config(models["bf16"], Path("unused"), *LISA)
    num_layers = load_module(config, CPU, "bf16").model.config.num_hidden_layers
    first, second, third = (Lisa(config).choose_layers(num_layers, interval) for interval in range(3))
    assert first == third != second


@pytest.mark.parametrize(
    ("files", "settings"),
    [
        pytest.param("fp16", DDP, marks=SLOW),
        ("bf16", (*FSDP, "training.gradient_checkpointing=true")),
        pytest.param("fp32", (), marks=SLOW),
        pytest.param("bf16", ("training.gradient_checkpointing=true", "optimizer.name=adamw_8bit"), marks=SLOW),
        pytest.param("bf16", (*DDP, "training.global_batch_size=16", "training.num_epochs=4"), marks=SLOW),
        pytest.param("fp32", (*FSDP, "optimizer.name=muon"), marks=SLOW),
        pytest.param("fp16", (*FSDP, "training.freeze=[q_proj, layers.1.mlp, embed_tokens]"), marks=SLOW),
        pytest.param("bf16", HSDP, marks=SLOW),
        pytest.param(
            "fp16",
            (*FSDP, "fsdp.reshard_after_forward=false", "data.eval=x.json", "training.eval_interval_steps=1"),
            marks=SLOW,
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else " ".join(value),
)
def test_a_run_equals_one_without_offloading(
    pool: Ranks, models: dict[str, Path], tmp_path: Path, files: str, settings: Sequence[str]
) -> None:
    expected = _train(pool, models[files], tmp_path / "plain", settings, offloads=False)
    offloaded = _train(pool, models[files], tmp_path / "offloaded", settings, offloads=True)
    assert offloaded.losses == expected.losses
    assert offloaded.count_differences(expected) == 0


@SLOW
@pytest.mark.parametrize("settings", [(), (*FSDP, "training.freeze=[mlp.gate]")], ids=["single", "fsdp"])
def test_master_weights_of_experts_are_offloaded_with_the_same_results(
    pool: Ranks, tmp_path: Path, settings: Sequence[str]
) -> None:
    save_model_with_experts(tmp_path / "model")
    settings = (*settings, "lisa.interval_steps=1")
    expected = _train(pool, tmp_path / "model", tmp_path / "plain", settings, offloads=False)
    offloaded = _train(pool, tmp_path / "model", tmp_path / "offloaded", settings, offloads=True)
    assert offloaded.count_differences(expected) == 0


def test_one_process_trains_resumes_and_exports_as_without_offloading(
    pool: Ranks, models: dict[str, Path], tmp_path: Path
) -> None:
    model = models["fp16"]
    exports = ("export.enabled=true", "export.dtype=fp32")
    expected = _train(pool, model, tmp_path / "plain", exports, offloads=False)
    offloaded = _train(pool, model, tmp_path / "offloaded", exports, offloads=True)
    checks = ("training.check_gradients=true",)  # selects a block before the checkpoint is read
    resumed = _train(pool, model, tmp_path / "resumed", checks, offloads=True, start=(3, offloaded.find_checkpoint(3)))
    assert offloaded.losses == expected.losses
    assert offloaded.count_differences(expected) == resumed.count_differences(expected) == 0
    folders = [run.folder / "export" for run in (offloaded, expected)]
    torch.testing.assert_close(*(load_file(folder / "model.safetensors") for folder in folders), rtol=0, atol=0)
    with mock.patch("raylm.trainer.strategies.master_weights.MasterWeights._keep"):
        rounded = _train(pool, model, tmp_path / "rounded", (), offloads=True)
    assert rounded.count_differences(expected) > 0, "the comparison notices if exact values are lost"


@SLOW
@pytest.mark.parametrize(
    ("first", "then"),
    [(DDP, FSDP), (FSDP, (*FSDP, "cluster.num_workers=3"))],
    ids=["ddp to fsdp", "fsdp to three ranks"],
)
def test_checkpoints_with_and_without_offloading_resume_alike_on_other_ranks(
    pool: Ranks, models: dict[str, Path], tmp_path: Path, first: Sequence[str], then: Sequence[str]
) -> None:
    model = models["bf16"]
    sources = {
        offloads: _train(pool, model, tmp_path / f"{offloads}", first, offloads=offloads) for offloads in (False, True)
    }
    for step in (3, 4):  # within an interval, and at its end
        runs = [
            _train(
                pool,
                model,
                tmp_path / f"{step}-{wrote}-{offloads}",
                then,
                offloads=offloads,
                start=(step, source.find_checkpoint(step)),
            )
            for wrote, source in sources.items()
            for offloads in (False, True)
        ]
        assert [run.count_differences(runs[0]) for run in runs[1:]] == [0, 0, 0]


def _build(config: TrainConfig) -> Strategy:
    module = load_module(config, CPU, "bf16")
    return build_strategy(
        config,
        module,
        lambda named: build_optimizer(named, config.optimizer),
        CPU,
        precision="bf16",
    )


def _measure_offloading(rank: int, world_size: int, config: TrainConfig) -> list[tuple[int, int]]:
    """Returns the number of fp32 matrices of blocks and the bytes of the exact values, after loading and in three
    intervals."""
    sizes: set[int] = set()

    class Recorder(TorchDispatchMode):
        def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            result = function(*args, **(kwargs or {}))
            if isinstance(result, Tensor) and result.dtype == torch.float32 and not result.is_meta:
                sizes.update(result.shape)
            return result

    with Recorder():
        strategy = _build(config)
    assert 32 in sizes
    assert MLP_SIZE not in sizes, "no matrix of a block is converted to fp32 while the model loads"
    master_weights = strategy.master_weights
    assert master_weights is not None

    def measure() -> tuple[int, int]:
        matrices = [weight for weight in strategy.module.model.model.layers.parameters() if weight.ndim == 2]
        host_bytes = sum(values.nbytes for values in master_weights.host_values.values() if values is not None)
        return sum(matrix.dtype == torch.float32 for matrix in matrices), host_bytes

    measured = [measure()]
    for interval in range(3):
        strategy.train_only(Lisa(config).select_parameters(strategy.module, interval))
        measured.append(measure())
    return measured


@pytest.mark.parametrize("settings", [DDP, FSDP], ids=["ddp", "fsdp"])
def test_only_the_active_block_is_fp32_and_the_ranks_keep_one_exact_copy_of_trained_blocks(
    pool: Ranks, models: dict[str, Path], settings: Sequence[str]
) -> None:
    config = make_config(models["bf16"], Path("unused"), *LISA, *settings)
    first, second = pool.run(2, _measure_offloading, config)
    assert [count for count, _ in first] == [count for count, _ in second] == [0, 7, 7, 7]
    assert [one + other for (_, one), (_, other) in zip(first, second, strict=True)] == [0, 0, 4 * BLOCK, 4 * BLOCK]
    assert min(first[-1][1], second[-1][1]) > BLOCK


@pytest.mark.parametrize("settings", [("training.precision=fp32",), ("training.strategy=deepspeed",)])
def test_fp32_steps_and_deepspeed_offload_no_master_weights(settings: Sequence[str]) -> None:
    config = make_config(Path("model"), Path("unused"), *LISA, *settings)
    assert not config.offloads_master_weights(config.training.precision)


def test_the_reference_model_can_be_swapped_in_and_out(models: dict[str, Path]) -> None:
    """As callbacks/online_reference.py does. Its copy is made while all master weights are offloaded."""
    config = make_config(models["fp32"], Path("unused"), *LISA)
    strategy = _build(config)
    batch = Rows().batch([0, 1])

    def compute_loss() -> float:
        with torch.no_grad(), autocast("bf16", CPU):
            return float(strategy.compute_loss(batch))

    reference = [weights.clone() for weights in strategy.get_local_weights()]
    initial_loss = compute_loss()
    for interval in range(2):
        strategy.train_only(Lisa(config).select_parameters(strategy.module, interval))
        train_step(strategy, [batch], max_grad_norm=1.0, precision="bf16", step=interval + 1)
    assert compute_loss() != initial_loss
    state = whole_state(strategy)
    current = [weights.clone() for weights in strategy.get_local_weights()]
    _overwrite_weights(strategy, reference)
    assert compute_loss() == initial_loss
    _overwrite_weights(strategy, current)
    torch.testing.assert_close(whole_state(strategy), state, rtol=0, atol=0)
    constant = [name for name, tensor_range in strategy.collect_ranges().items() if tensor_range.is_constant]
    assert len(constant) == 2 * 7, "a checkpoint needs no copy of the matrices of two frozen blocks"
