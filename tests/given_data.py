"""Stands in for WorkerData, so that a test can hand a worker exactly the batches it wants."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

import numpy as np

from raylm.data.batching.batch import PackedBatch
from raylm.training.callbacks.base import Run


@dataclass(frozen=True)
class GivenData:
    train: Callable[[], Iterable[PackedBatch]] = lambda: ()
    evaluation: Callable[[], Iterable[PackedBatch]] | None = None
    reference: Callable[[np.ndarray], Iterable[PackedBatch]] = lambda known: ()
    rollouts: Callable[[], object] | None = None

    def read_training(self, run: Run) -> Iterable[PackedBatch]:
        return self.train()

    def read_evaluation(self, run: Run) -> Iterable[PackedBatch]:
        return self.evaluation()

    def read_unknown(self, run: Run, known_digests: np.ndarray) -> Iterable[PackedBatch]:
        return self.reference(known_digests)

    def start_collector(self, run: Run) -> object:
        return self.rollouts()

    def find_window_start(self, run: Run) -> tuple[int, ...]:
        return ()
