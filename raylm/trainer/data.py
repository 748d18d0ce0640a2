"""A worker's view of the data: it turns windows into this rank's micro-batches.

Every rank sees the same windows in the same order, plans the same micro-batches, and takes every `world_size`-th one.
So a step has the same rows with any number of workers, which Ray Train's `get_dataset_shard` can't guarantee.
"""

import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import chain
from typing import TYPE_CHECKING

import numpy as np

from raylm.cluster.placement import GpuAddress
from raylm.data.batching.micro_batches import EMPTY_MICRO_BATCH, MicroBatch, plan_micro_batches
from raylm.data.batching.reader import FetchWindow, StepReader, StepRows, split_by_tokens
from raylm.data.batching.sampler import BatchOrder
from raylm.data.tokenization.table import TokenTable, gather_examples
from raylm.errors import DataError, LateDataError
from raylm.runs.events import Phase
from raylm.trainer.callbacks.base import Run

if TYPE_CHECKING:
    from raylm.data.batching.batch import PackedBatch
    from raylm.data.batching.prefetch import BatchReader
    from raylm.rollouts.collector import RolloutCollector

_GROUP_ROUNDS = 8
"""Outside of training steps, about this many rounds of micro-batches are planned together."""
_SHORT_WAIT_S = 1.0
"""How long a worker waits for data before the progress line says so."""


@dataclass(slots=True)
class WorkerData:
    """The tokenized data of a run. Each worker has its own copy, whose tables stay in Ray's shared memory."""

    first_window: TokenTable
    order: BatchOrder
    fetch_window: FetchWindow | None = None
    """Returns later windows from the feeder (training/data/feeder.py), if the run needs any."""
    evaluation: TokenTable | None = None
    """The validation rows. Each source dataset is a separate validation set."""
    prompts: TokenTable | None = None
    """The evaluation prompts, if the run generates rollouts for them."""
    _steps: StepReader | None = field(default=None, init=False)
    _batches: "BatchReader | None" = field(default=None, init=False)

    def read_training(self, run: Run) -> "Iterable[list[PackedBatch]]":
        """Returns this rank's micro-batches for each step, from the current one on."""
        return self._read_own(run, self.open_steps(run).iter_steps(run.step))

    def read_evaluation(self, run: Run) -> "Iterable[PackedBatch]":
        """Returns this rank's batches from all evaluation sets. All ranks get the same number."""
        return chain.from_iterable(self._read_own(run, self._iter_evaluation(run)))

    def read_unknown(self, run: Run, known_digests: np.ndarray) -> "Iterable[PackedBatch]":
        """Returns this rank's share of the training and evaluation rows that the reference model has yet to score."""
        training = StepReader(self.first_window, self.order, self.fetch_window).iter_missing_rows(
            known_digests, _count_group_tokens(run)
        )
        known = set(known_digests.tolist())
        evaluation = (
            step for step in self._iter_evaluation(run) if not known.issuperset(step.table.digests[step.rows].tolist())
        )
        return chain.from_iterable(self._read_own(run, chain(training, evaluation)))

    def start_collector(self, run: Run, worker_gpus: Sequence[GpuAddress] = ()) -> "RolloutCollector":
        """Starts the vLLM engines. Rank 0 calls it once the model is on its GPU, because vLLM measures free memory."""
        from raylm.rollouts.collector import RolloutCollector
        from raylm.rollouts.pool import start_engines

        job = run.job
        engines = start_engines(
            job.config,
            use_gpu=job.resources.use_gpu,
            gpu_fraction=job.resources.engine_gpu_share,
            send=run.send,
            worker_gpus=worker_gpus,
            unfit_precisions=run.strategy.module.unfit_precisions or (),
        )
        return RolloutCollector(job.config, run.send, self.open_steps(run), engines, self.prompts)

    def find_window_start(self, run: Run) -> tuple[int, ...]:
        """Returns where a run that resumes after the current step must start reading."""
        return tuple(self.open_steps(run).find_start(run.step))

    def count_epochs(self, run: Run) -> int:
        """Returns the number of epochs that are known to be complete."""
        return self.open_steps(run).find_start(run.step).epoch

    def open_steps(self, run: Run) -> StepReader:
        """Returns this worker's reader of the training steps."""
        if self._steps is None:
            self._steps = StepReader(self.first_window, self.order, self.fetch_window, run.job.read_window_start())
        return self._steps

    def _iter_evaluation(self, run: Run) -> Iterator[StepRows]:
        if table := self.evaluation:
            for number in np.unique(table.weights.sources).tolist():
                rows = np.flatnonzero(table.weights.sources == number)
                yield from split_by_tokens(table, rows, _count_group_tokens(run), eval_set=number)

    def _read_own(self, run: Run, steps: Iterable[StepRows]) -> "Iterator[list[PackedBatch]]":
        from raylm.data.batching.prefetch import BatchReader
        from raylm.trainer.micro_batches import get_packing_options

        def plan_own_micro_batches(step: StepRows) -> list[MicroBatch]:
            options = get_packing_options(run.config, run.strategy)
            micro_batches = plan_micro_batches(gather_examples(step.table, step.rows), options)
            # The ranks of a sequence-parallel group take turns reading its micro-batches, and then split each one.
            group_size = run.config.training.sequence_parallel_size
            group, member = divmod(run.strategy.rank, group_size)
            micro_batches = micro_batches[group :: options.world_size]
            return (micro_batches + [EMPTY_MICRO_BATCH] * (-len(micro_batches) % group_size))[member::group_size]

        if self._batches is None:
            self._batches = BatchReader(run.config.model)
        return self._batches.read(steps, plan_own_micro_batches)


def receive_steps(run: Run, steps: Iterable[Sequence["PackedBatch"]]) -> Iterator[Sequence["PackedBatch"]]:
    """Yields the micro-batches of each step. Shows a long wait in the progress line. All ranks must use it.

    Raises:
        LateDataError: A rank cannot read its data, such as a window with a bad row, or an image. All ranks raise it.
    """
    iterator = iter(steps)
    while True:
        batches = None
        problem = None
        try:
            with _show_wait(run):
                batches = next(iterator, None)
        except DataError as error:
            problem = error.args
        if run.strategy.sum_numbers([problem is not None]).item():
            raise LateDataError(*next(filter(None, run.strategy.gather(problem))))
        if batches is None:
            return
        yield batches


def _count_group_tokens(run: Run) -> int:
    return _GROUP_ROUNDS * run.strategy.world_size * max(run.config.training.micro_batch_limit, run.config.max_seq_len)


@contextmanager
def _show_wait(run: Run) -> Iterator[None]:
    """Shows that the run is waiting for data if the block is slow. The next step resets the phase."""
    timer = threading.Timer(_SHORT_WAIT_S, run.show, [Phase.WAITING_FOR_DATA])
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()
