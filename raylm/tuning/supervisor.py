"""A trial's supervisor, where its ranks wait with each report until the sweep has decided what they do next."""

import threading

from raylm.runs.run_dir import RunDir
from raylm.trainer.supervisor import Decision, ScoreReport
from raylm.training.supervisor import RunSupervisor

_WAIT_S = 1.0
"""Both sides ask again after this long, which keeps heartbeats going and brings a restarted supervisor up to date."""


class TrialSupervisor(RunSupervisor):
    """Passes reports to the trainable (trainable.py), and its decisions back."""

    def __init__(self, run: RunDir) -> None:
        super().__init__(run)
        self._changed = threading.Condition()
        self._report: ScoreReport | None = None
        self._decision: Decision | None = None
        self._has_ended = False

    def report(self, report: ScoreReport) -> Decision | None:
        """See `Supervisor`."""
        with self._changed:
            self._report = report
            self._changed.notify_all()
            return self._decision if self._changed.wait_for(lambda: self._is_decided(report), _WAIT_S) else None

    def wait_for_report(self, decision: Decision | None) -> ScoreReport | None:
        """Answers the trial's previous report, and returns its next one. None if there's none yet."""

        def find_report() -> ScoreReport | None:
            return self._report if self._report and not self._is_decided(self._report) else None

        with self._changed:
            self._decision = decision
            self._changed.notify_all()
            self._changed.wait_for(lambda: find_report() or self._has_ended, _WAIT_S)
            return find_report()

    def end(self) -> None:
        """Tells the trainable that no more reports will come."""
        with self._changed:
            self._has_ended = True
            self._changed.notify_all()

    def _is_decided(self, report: ScoreReport) -> bool:
        return self._decision is not None and self._decision.report_id == report.id
