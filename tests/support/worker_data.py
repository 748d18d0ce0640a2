"""A worker's data, with hooks that let a test interrupt reading and choose the evaluation batches or the rollouts."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

import pyarrow as pa
import torch

from raylm.config.data import SourceConfig
from raylm.data.batching.batch import PackedBatch
from raylm.data.batching.sampler import BatchOrder
from raylm.data.detection.resolve import SourceFile
from raylm.data.tokenization.report import make_table
from raylm.data.tokenization.row_tokenizer import TOKENS_SCHEMA
from raylm.data.tokenization.table import TokenTable
from raylm.trainer.callbacks.base import Run
from raylm.trainer.data import WorkerData


def build_table(rows: Iterable[dict[str, object]] = ()) -> TokenTable:
    """Returns a table of rows that have at least `input_ids` and `loss_mask`. A row's default digest is its index."""
    complete = []
    for index, row in enumerate(rows):
        head = {"file": 0, "index": index, "line": index + 1, "first": 0, "reason": "", "digest": index, "prompt": 0}
        complete.append({**head, "length": len(row["input_ids"]), "loss_tokens": sum(row["loss_mask"]), **row})
    return make_table([pa.Table.from_pylist(complete, TOKENS_SCHEMA)], [SourceFile("a")], [SourceConfig(path="a")])[0]


@dataclass(slots=True)
class GivenData(WorkerData):
    first_window: TokenTable = field(default_factory=build_table)
    order: BatchOrder = field(default_factory=lambda: BatchOrder(1, 0, ()))
    evaluation_batches: Callable[[], Iterable[PackedBatch]] | None = None
    on_read: Callable[[int], None] = lambda step: None
    rollouts: Callable[[], object] | None = None

    def __post_init__(self) -> None:
        if self.evaluation_batches:
            self.evaluation = self.first_window

    def read_training(self, run: Run) -> Iterable[list[PackedBatch]]:
        for batches in WorkerData.read_training(self, run):
            self.on_read(batches[0].step)
            yield batches

    def read_evaluation(self, run: Run) -> Iterable[PackedBatch]:
        return self.evaluation_batches()

    def start_collector(self, run: Run, worker_gpus: object = ()) -> object:
        return self.rollouts()


@dataclass(slots=True)
class GivenRollouts:
    """Stands in for RolloutCollector, with fixed generation batches."""

    batches: Sequence[pa.Table]
    progress: str = ""
    seconds: dict[str, float] = field(default_factory=dict)

    def start(self) -> torch.dtype:
        return torch.float32

    def collect(self, number: int, weights: object) -> pa.Table:
        return self.batches[number]

    def close(self) -> None:
        pass
