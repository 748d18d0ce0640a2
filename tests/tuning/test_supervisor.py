"""A trial waits with each report until the sweep has decided."""

from pathlib import Path

import pytest

from raylm.runs.run_dir import RunDir
from raylm.trainer.supervisor import Request, ScoreReport
from raylm.tuning.supervisor import TrialSupervisor

FIRST = ScoreReport(2, 1.5, 50.0, {})
SECOND = ScoreReport(4, 1.0, 75.0, {})


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.tuning.supervisor._WAIT_S", 0)


def test_asking_for_the_next_report_continues_the_trial(tmp_path: Path) -> None:
    """No checkpoint is involved."""
    supervisor = TrialSupervisor(RunDir(tmp_path))
    assert supervisor.wait_for_report(0) is None
    assert supervisor.report(FIRST) is None
    assert supervisor.wait_for_report(0) == FIRST
    assert supervisor.report(FIRST) is None
    assert supervisor.wait_for_report(2) is None
    assert supervisor.report(FIRST) is Request.CONTINUE
    assert supervisor.report(SECOND) is None
    supervisor.stop()
    assert supervisor.report(SECOND) is Request.STOP


def test_both_sides_bring_a_restarted_supervisor_up_to_date(tmp_path: Path) -> None:
    TrialSupervisor(RunDir(tmp_path)).report(SECOND)
    restarted = TrialSupervisor(RunDir(tmp_path))
    assert restarted.wait_for_report(2) is None
    assert restarted.report(SECOND) is None
    assert restarted.wait_for_report(2) == SECOND
    restarted.stop()
    assert TrialSupervisor(RunDir(tmp_path)).report(SECOND) is Request.STOP
