"""A worker's view of the data: it turns packed windows into this rank's micro-batches.

Every rank sees the same windows in the same order, plans the same passes, and takes every `world_size`-th one. So a
step has the same rows with any number of workers, which Ray Train's `get_dataset_shard` can't guarantee.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain
from typing import TYPE_CHECKING

import numpy as np

from raylm.data.batching.passes import Pass
from raylm.data.batching.reader import FetchWindow, StepReader, StepRows
from raylm.data.batching.sampler import BatchOrder
from raylm.data.tokenization.table import TokenTable
from raylm.training.callbacks.base import Run
from raylm.training.run_length import get_evaluation_batch_size, get_pass_options

if TYPE_CHECKING:
    from raylm.data.batching.batch import PackedBatch
    from raylm.data.batching.prefetch import BatchReader
    from raylm.rollouts.collector import RolloutCollector


@dataclass(slots=True)
class WorkerData:
    """The tokenized data of a run. Each worker has its own copy, whose tables stay in Ray's shared memory."""

    first_window: TokenTable
    order: BatchOrder
    fetch_window: FetchWindow | None = None
    """Returns later windows from the feeder (training/feeder.py), if the run needs any."""
    evaluation: tuple[TokenTable, BatchOrder] | None = None
    """The evaluation rows and their order."""
    prompts: TokenTable | None = None
    """The evaluation prompts, if the run generates rollouts for them."""
    _steps: StepReader | None = field(default=None, init=False)
    _batches: "BatchReader | None" = field(default=None, init=False)

    def read_training(self, run: Run) -> "Iterable[list[PackedBatch]]":
        """Returns this rank's micro-batches for each step, from the current one on."""
        return self._read_own(run, self._open_steps(run).iter_steps(run.step))

    def read_evaluation(self, run: Run) -> "Iterable[PackedBatch]":
        """Returns this rank's batches from all evaluation sets. All ranks get the same number."""
        return chain.from_iterable(self._read_own(run, self._iter_evaluation()))

    def read_unknown(self, run: Run, known_digests: np.ndarray) -> "Iterable[PackedBatch]":
        """Returns this rank's share of the training and evaluation rows that the reference model has yet to score."""
        training = StepReader(self.first_window, self.order, self.fetch_window).iter_missing_rows(
            known_digests, packed_length=run.config.packed_length, batch_size=get_evaluation_batch_size(run.config)
        )
        known = set(known_digests.tolist())
        evaluation = (
            step for step in self._iter_evaluation() if not known.issuperset(step.table.digests[step.rows].tolist())
        )
        return chain.from_iterable(self._read_own(run, chain(training, evaluation)))

    def start_collector(self, run: Run) -> "RolloutCollector":
        """Starts the vLLM engines. Rank 0 calls it once the model is on its GPU, because vLLM measures free memory."""
        from raylm.rollouts.collector import RolloutCollector
        from raylm.rollouts.engine import start_engines

        job = run.job
        assert job.config.rollout is not None
        engines = []
        if self.prompts is not None or not job.config.rollout.replay:
            engines = start_engines(
                job.config,
                use_gpu=job.resources.use_gpu,
                gpu_fraction=job.resources.engine_gpu_share,
                run_dir=job.run.path,
            )
        steps = self._open_steps(run)
        return RolloutCollector(job.config, job.run.rollouts, steps, engines, self.prompts, attempt=job.attempt_number)

    def find_window_start(self, run: Run) -> tuple[int, ...]:
        """Returns where a run that resumes after the current step must start reading."""
        step = run.step
        if run.config.rollout and run.config.objective.is_online:  # it may generate the step's whole batch again
            step -= step % run.config.rollout.steps_per_generation
        return tuple(self._open_steps(run).find_start(step))

    def _open_steps(self, run: Run) -> StepReader:
        if self._steps is None:
            self._steps = StepReader(self.first_window, self.order, self.fetch_window, run.job.read_window_start())
        return self._steps

    def _iter_evaluation(self) -> Iterable[StepRows]:
        return StepReader(*self.evaluation).iter_steps() if self.evaluation else ()

    def _read_own(self, run: Run, steps: Iterable[StepRows]) -> "Iterator[list[PackedBatch]]":
        from raylm.data.batching.prefetch import BatchReader

        def plan_own_passes(step: StepRows) -> list[Pass]:
            strategy = run.strategy
            options = get_pass_options(
                run.config, shares_prefixes=strategy.module.shares_prefixes, world_size=strategy.world_size
            )
            passes = step.plan_passes(run.config.training.micro_batch_size, options)
            return passes[strategy.rank :: strategy.world_size]

        if self._batches is None:
            self._batches = BatchReader(run.config.model)
        return self._batches.read(steps, plan_own_passes)
