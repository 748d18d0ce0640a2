"""Takes over the run's history from any earlier workers, and adds each step's rows for `raylm explain`."""

from collections.abc import Sequence

import numpy as np

from raylm.runs.row_log import TRAINED
from raylm.trainer.callbacks.base import Callback, Run, StepResult
from raylm.trainer.channel import Channel
from raylm.trainer.supervisor import FirstStepDone, RowLosses


class History(Callback):
    """Provides `run.record_losses`. Each rank sends its own rows, which needs no collective."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._has_stepped = False

    def start(self, run: Run) -> None:
        """Registers this group of workers."""
        group = "" if run.strategy.rank else self._channel.supervisor.begin_group(run.step, run.job.attempt_number)
        self._channel.group = run.strategy.broadcast(group)
        run.record_losses = self._record

    def after_step(self, run: Run, result: StepResult) -> None:
        """Makes sure that the driver knows of the first step before anything else can crash."""
        if not self._has_stepped:
            self._has_stepped = True
            self._channel.send(FirstStepDone())
            self._channel.flush()

    def _record(self, step: int, rows: np.ndarray, losses: Sequence[float]) -> None:
        records = np.empty(len(rows), TRAINED)
        records["step"] = step
        records["row"] = rows
        records["loss"] = losses
        self._channel.send(RowLosses(records.tobytes()))
