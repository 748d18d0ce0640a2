"""Ends a run when its data runs out, if the number of steps was only estimated (`BatchOrder.has_open_end`)."""

from contextlib import suppress

from raylm.data.batching.reader import StepReader
from raylm.errors import DataError
from raylm.trainer.callbacks.base import Callback, Run


class DataEnd(Callback):
    """Corrects `run.num_steps` ahead of time, so that the other callbacks recognize the last step."""

    def __init__(self, steps: StepReader) -> None:
        self._steps = steps

    def start(self, run: Run) -> None:
        """Finds out whether a resumed run has any steps left."""
        self._look_ahead(run, 0)

    def before_step(self, run: Run) -> None:
        """Checks whether the data ends after this step, or after any step whose rollouts may start now."""
        rollout = run.config.rollout if run.config.objective.is_online else None
        self._look_ahead(run, (1 + rollout.max_staleness) * rollout.steps_per_generation if rollout else 1)

    def _look_ahead(self, run: Run, distance: int) -> None:
        upcoming = range(run.step, run.step + distance + 1)
        num_steps = max(run.job.num_steps, upcoming.stop)
        with suppress(DataError):  # the step that needs the window raises it, on all ranks
            num_steps = next((step for step in upcoming if not self._steps.has_step(step)), num_steps)
        # Rank 0 decides, since a read may have failed on only some ranks.
        run.extra_steps = int(run.strategy.sum_numbers([0 if run.strategy.rank else num_steps - run.job.num_steps]))
