"""Runs trainings without Ray, on data that is already tokenized."""

from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.batching.batch import PackedBatch, collate
from raylm.data.batching.micro_batches import PackingOptions, plan_micro_batches
from raylm.data.batching.reader import StepReader
from raylm.data.batching.sampler import BatchOrder
from raylm.data.tokenization.table import TokenTable, gather_examples
from raylm.models.gradient_checkpointing import resolve_checkpointing
from raylm.objectives.build import make_module
from raylm.objectives.load import load_weights
from raylm.objectives.module import LossModule
from raylm.objectives.roles import make_policy_use
from raylm.runs.attempts import Attempt
from raylm.runs.checkpoints.layout import list_checkpoints, read_meta
from raylm.runs.checkpoints.reader import SavedState
from raylm.runs.checkpoints.state import TensorRange
from raylm.runs.recording import dump_used_settings
from raylm.runs.run_dir import MARKER, RunDir
from raylm.storage.cache import Cache
from raylm.trainer.job import Report, WorkerJob
from raylm.trainer.main import train_worker
from raylm.trainer.supervisor import Supervisor
from raylm.training.data.steps import choose_steps, plan_order
from raylm.training.launch.export_task import export_trained_model
from raylm.training.result import read_end_event, write_end_event
from raylm.training.resume.fingerprint import fingerprint_inputs
from tests.support.auto import fill_auto
from tests.support.history import connect
from tests.support.settings import PLAIN_FULL
from tests.support.worker_data import GivenData, build_table

CPU = torch.device("cpu")
ONE_MICRO_BATCH = "training.micro_batch_tokens=1024"
"""Computes each step of `make_config` in one micro-batch per rank instead of about four, which is faster."""


def find_sequences(order: BatchOrder, step: int, rows: "Rows") -> np.ndarray:
    """Returns the indices of a step's rows."""
    return StepReader(rows.to_table(), order).get_step(step).rows


class Rows:
    """Random tokenized rows."""

    def __init__(self, count: int = 24, vocabulary: int = 200, seed: int = 0) -> None:
        rng = np.random.default_rng(seed)
        self.ids = [rng.integers(3, vocabulary, int(n)).astype(np.int32) for n in rng.integers(4, 30, count)]
        self.masks = [np.arange(len(ids)) >= rng.integers(1, len(ids)) for ids in self.ids]
        self.lengths = np.array([len(ids) for ids in self.ids], np.int32)

    def stream(self, plan: BatchOrder, micro: int, *, rank: int = 0, world: int = 1) -> Iterable[PackedBatch]:
        """Yields one rank's micro-batches, of up to `micro` x 64 tokens each."""
        options = PackingOptions(64 * micro, world_size=world)
        for step in StepReader(self.to_table(), plan).iter_steps():
            for planned in plan_micro_batches(gather_examples(step.table, step.rows), options)[rank::world]:
                yield replace(self.batch(step.rows[planned.members]), step=step.step, eval_set=step.epoch)

    def batch(self, rows: Iterable[int]) -> PackedBatch:
        """Returns some rows as one micro-batch."""
        chosen = list(rows)
        return collate([self.ids[row] for row in chosen], [self.masks[row] for row in chosen])

    def to_table(self) -> TokenTable:
        """Returns the rows as a worker gets them."""
        rows = zip(self.ids, self.masks, strict=True)
        return build_table({"input_ids": ids, "loss_mask": mask} for ids, mask in rows)


class PairRows(Rows):
    """Random preference pairs. The digest of a pair is its number."""

    def __init__(self, count: int = 24, vocabulary: int = 200, seed: int = 0) -> None:
        rng = np.random.default_rng(seed)
        self.sides: list[tuple[tuple[np.ndarray, np.ndarray], ...]] = []
        for _ in range(count):
            prompt, *answers = (rng.integers(3, vocabulary, int(n)).astype(np.int32) for n in rng.integers(2, 12, 3))
            sides = ((np.append(prompt, answer), np.arange(len(prompt) + len(answer))) for answer in answers)
            self.sides.append(tuple((ids, places >= len(prompt)) for ids, places in sides))
        self.margins = rng.random(count).astype(np.float32)
        self.lengths = np.array([sum(len(ids) for ids, _ in sides) for sides in self.sides], np.int32)

    def batch(self, rows: Iterable[int]) -> PackedBatch:
        """See Rows."""
        chosen = list(rows)
        sequences = [side for row in chosen for side in self.sides[row]]
        batch = collate([ids for ids, _ in sequences], [mask for _, mask in sequences])
        margins = torch.from_numpy(self.margins[np.array(chosen, int)])
        return replace(batch, digests=np.array(chosen, np.uint64), margins_or_labels=margins)

    def to_table(self) -> TokenTable:
        """See Rows."""
        rows = []
        for sides, margin in zip(self.sides, self.margins, strict=True):
            ids, mask = map(np.concatenate, zip(*sides, strict=True))
            rows.append({"input_ids": ids, "loss_mask": mask, "first": len(sides[0][0]), "value": margin})
        return build_table(rows)


def make_config(model: Path, run_dir: Path, *overrides: str) -> TrainConfig:
    """Returns the configuration of a short run. A later override replaces an earlier one, even for a list."""
    base = {
        **PLAIN_FULL,
        "model": {"path": str(model)},
        "data": {"train": "unused.json", "max_seq_len": 64},
        "run": {"output": str(run_dir)},
        "training": {"num_epochs": 2, "global_batch_size": 16, "micro_batch_tokens": 64, "precision": "fp32"},
        "optimizer": {"learning_rate": 1e-2, "weight_decay": 0.01},
        "export": {"enabled": False},
    }
    return load_config(TrainConfig, base, *([override] for override in overrides))


def make_attempt(config: TrainConfig) -> Attempt:
    """Returns the first attempt of a run, without its data."""
    return Attempt(0, 0, 1, dump_used_settings(config), fingerprint_inputs(config))


def load_module(config: TrainConfig, device: torch.device, precision: str) -> LossModule:
    """Returns the model of a run as a strategy gets it."""
    return make_module(load_weights(make_policy_use(config), device, precision), config, device, precision)


def make_plan(config: TrainConfig, rows: Rows) -> BatchOrder:
    """Returns the plan of a run on `rows`."""
    table = rows.to_table()
    return plan_order(choose_steps(config, table), table)


def run_in_process(
    config: TrainConfig,
    rows: Rows,
    *,
    start_from: Path | None = None,
    start: int = 0,
    stop_after: int | None = None,
    evaluation: Callable[[], Iterable[PackedBatch]] | None = None,
    rollouts: Any = None,
    is_node_preempted: Callable[[], bool] = lambda: False,
    device: torch.device = CPU,
    report: Report = lambda metrics, checkpoint: None,
    is_trial: bool = False,
    attempts: tuple[Attempt, ...] = (),
    supervisor: Supervisor | None = None,
    ends_attempt: bool = False,
) -> list[dict[str, Any]]:
    """Runs a worker and then the export in this process, and returns the lines of metrics.jsonl.

    Args:
        stop_after: Number of steps after which it is killed.
        ends_attempt: Whether to write the last event, for `read_stop_reason`.
    """
    from raylm.runs.metrics import read_metrics

    table = rows.to_table()
    config = resolve_checkpointing(fill_auto(config, table), device)
    plan = plan_order(choose_steps(config, table), table)
    run = RunDir(Path(config.run.output))
    run.path.mkdir(parents=True, exist_ok=True)
    (run.path / MARKER).touch()

    def on_read(step: int) -> None:
        assert step >= start
        if step == stop_after:
            raise Killed

    stored = (Cache(str(run.reference), "model"),)
    job = WorkerJob(config, run, plan.num_steps, plan.steps_per_epoch, start_from, reference_caches=stored)
    job = replace(job, is_trial=is_trial, attempts=attempts)
    torch.use_deterministic_algorithms(device == CPU)  # some have no such kernels on GPUs
    try:
        data = GivenData(table, plan, evaluation_batches=evaluation, on_read=on_read, rollouts=rollouts)
        channel = connect(run)
        channel.supervisor = supervisor or channel.supervisor
        result = train_worker(
            job, data, device, channel, world_size=1, is_node_preempted=is_node_preempted, report=report
        )
        export_trained_model(job, result)
        if ends_attempt:
            write_end_event(run, result)
    except Killed:
        pass
    finally:
        torch.use_deterministic_algorithms(False)
    return list(read_metrics(run.path))


class Killed(BaseException):
    """Simulates SIGKILL: no code catches it."""


def read_checkpoint(path: Path) -> dict[str, torch.Tensor]:
    """Returns all tensors of a checkpoint."""
    return dict(SavedState(path, read_meta(path)))


def list_saved_steps(run_dir: Path) -> list[int]:
    """Returns the steps that have a checkpoint."""
    return [read_meta(path).step for path in list_checkpoints(run_dir / "checkpoints")]


def read_stop_reason(run_dir: Path) -> str | None:
    """Returns why a run ended before its last step, or None if it didn't."""
    end = read_end_event(RunDir(run_dir))
    assert end is not None
    return end.reason


def num_elements(optimizer: Any) -> int:
    """Returns the number of elements of the state that a RangeOptimizer has on this rank."""
    return sum(
        tensor_range.values.numel() for tensor_range in optimizer.collect_ranges().values() if tensor_range.shape
    )


def whole_state(strategy: Any) -> dict[str, torch.Tensor]:
    """Returns copies of all full tensors on each rank, joined from the ranges of all ranks."""
    own = {
        name: TensorRange(tensor_range.values.detach().cpu().flatten().clone(), tensor_range.start, tensor_range.shape)
        for name, tensor_range in strategy.collect_ranges().items()
    }
    found = [own]
    if strategy.world_size > 1:
        found = [{} for _ in range(strategy.world_size)]
        torch.distributed.all_gather_object(found, own)
    whole: dict[str, torch.Tensor] = {}
    for ranges in found:
        for name, tensor_range in ranges.items():
            whole.setdefault(name, torch.full(tensor_range.shape, torch.nan)).view(-1)[
                tensor_range.start : tensor_range.start + tensor_range.values.numel()
            ] = tensor_range.values
    assert not any(tensor.isnan().any() for tensor in whole.values())
    return whole
