"""A trial waits with each report until the sweep has decided."""

from dataclasses import replace
from pathlib import Path

import pytest

from raylm.runs.run_dir import RunDir
from raylm.trainer.supervisor import Decision, ScoreReport, TrialReport
from raylm.tuning.supervisor import TrialSupervisor

FIRST = ScoreReport(TrialReport(2, 1.5))
SECOND = ScoreReport(TrialReport(4, 1.0))
SAVE_FIRST = Decision(FIRST.id, saves=True)


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.tuning.supervisor._WAIT_S", 0)


def test_a_decision_only_answers_its_own_report(tmp_path: Path) -> None:
    supervisor = TrialSupervisor(RunDir(tmp_path))
    assert supervisor.wait_for_report(None) is None
    assert supervisor.report(FIRST) is None
    assert supervisor.wait_for_report(None) == FIRST
    assert supervisor.report(FIRST) is None
    assert supervisor.wait_for_report(SAVE_FIRST) is None
    assert supervisor.report(FIRST) == SAVE_FIRST
    repeated = replace(FIRST, id="from new workers")
    assert supervisor.report(repeated) is None
    assert supervisor.wait_for_report(SAVE_FIRST) == repeated


def test_both_sides_bring_a_restarted_supervisor_up_to_date(tmp_path: Path) -> None:
    TrialSupervisor(RunDir(tmp_path)).report(SECOND)
    restarted = TrialSupervisor(RunDir(tmp_path))
    assert restarted.wait_for_report(SAVE_FIRST) is None
    assert restarted.report(SECOND) is None
    assert restarted.wait_for_report(SAVE_FIRST) == SECOND
