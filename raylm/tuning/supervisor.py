"""A trial's supervisor, where its ranks wait with each report until Tune has decided whether they continue."""

import threading

from raylm.runs.control import STOP_FILE
from raylm.runs.run_dir import RunDir
from raylm.trainer.supervisor import Request, ScoreReport
from raylm.training.supervisor import RunSupervisor

_WAIT_S = 1.0
"""Both sides ask again after this long, which keeps heartbeats going and brings a restarted supervisor up to date."""


class TrialSupervisor(RunSupervisor):
    """Passes reports to the trainable (trainable.py). Asking for a later report is the decision to continue."""

    def __init__(self, run: RunDir) -> None:
        super().__init__(run)
        self._changed = threading.Condition()
        self._report: ScoreReport | None = None
        self._passed_step = 0
        self._has_ended = False

    def report(self, report: ScoreReport) -> Request | None:
        """See `Supervisor`."""

        def decide() -> Request | None:
            request = self._find_request()
            return request if request is Request.STOP or report.step <= self._passed_step else None

        with self._changed:
            self._report = report
            self._changed.notify_all()
            return self._changed.wait_for(decide, _WAIT_S)

    def wait_for_report(self, passed_step: int) -> ScoreReport | None:
        """Lets the trial continue past a step, and returns its next report. None if there's none yet."""

        def find_report() -> ScoreReport | None:
            return self._report if self._report and self._report.step > passed_step else None

        with self._changed:
            self._passed_step = passed_step
            self._changed.notify_all()
            self._changed.wait_for(lambda: find_report() or self._has_ended, _WAIT_S)
            return find_report()

    def stop(self) -> None:
        """Stops the trial at its report, or else after its current step."""
        with self._changed:
            (self._run.path / STOP_FILE).touch()
            self._changed.notify_all()

    def end(self) -> None:
        """Tells the trainable that no more reports will come."""
        with self._changed:
            self._has_ended = True
            self._changed.notify_all()
