"""Records each step's rows and their losses for `raylm explain`. runs/row_log.py reads the files."""

import time
from collections.abc import Sequence
from typing import IO

import numpy as np

from raylm.runs.row_log import TRAINED
from raylm.trainer.callbacks.base import Callback, Run


class RowLog(Callback):
    """Provides `run.record_losses`. Each rank appends to its own file, which needs no collective and survives
    SIGKILL."""

    def start(self, run: Run) -> None:
        """Opens this rank's file."""
        folder = run.job.run_dir.rows / run.strategy.broadcast(f"{time.time_ns()}-{run.step}-{run.job.attempt_number}")
        folder.mkdir(parents=True, exist_ok=True)
        self._file: IO[bytes] = (folder / f"{run.strategy.rank:05d}").open("ab", buffering=0)
        run.record_losses = self._record

    def _record(self, step: int, rows: np.ndarray, losses: Sequence[float]) -> None:
        records = np.empty(len(rows), TRAINED)
        records["step"] = step
        records["row"] = rows
        records["loss"] = losses
        self._file.write(records.tobytes())

    def close(self, run: Run) -> None:
        """Closes the file."""
        self._file.close()
