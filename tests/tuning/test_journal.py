"""The journal of a sweep: reading it after the driver was killed, and the best report."""

import json
import math
import resource
from dataclasses import asdict
from pathlib import Path

import pytest

from raylm.errors import RunDirError
from raylm.runs.attempts import FORMAT
from raylm.tuning.journal import JOURNAL_FILE, Journal, SweepState, TrialReport, read_journal


def write_reports(journal: Journal, number: int, values: list[float]) -> None:
    journal.write("trial", number=number, settings={"optimizer.learning_rate": 10.0**-number})
    journal.write("start", number=number)
    for step, value in enumerate(values, start=1):
        journal.write("report", number=number, **asdict(TrialReport(step, value, 4, 10 * step)))


def test_the_best_trial_is_the_one_with_the_best_single_report(tmp_path: Path) -> None:
    """Trial 0 reports 1.0, 0.2 and 0.9, and trial 1 always 0.5. The best is trial 0 at step 2."""
    journal = Journal(tmp_path)
    write_reports(journal, 0, [1.0, 0.2, 0.9])
    write_reports(journal, 1, [0.5, 0.5, 0.5])
    write_reports(journal, 2, [math.nan, math.nan])
    best = journal.state.find_best("min")
    worst = journal.state.find_best("max")
    assert best is not None
    assert worst is not None
    assert (best[0].number, best[1].step, best[1].value) == (0, 2, 0.2)
    assert (worst[0].number, worst[1].step) == (0, 1)
    journal.close()
    read = read_journal(tmp_path).find_best("min")
    assert read is not None
    assert (read[0].number, read[1]) == (0, best[1])


def test_nan_and_infinity_are_never_the_best(tmp_path: Path) -> None:
    journal = Journal(tmp_path)
    write_reports(journal, 0, [math.nan, math.inf])
    assert journal.state.find_best("min") is None
    assert SweepState().find_best("min") is None


def test_trials_that_were_running_when_the_driver_died_are_unfinished(tmp_path: Path) -> None:
    """Ended trials stay ended. An incomplete last line is ignored and overwritten."""
    journal = Journal(tmp_path)
    journal.write("attempt", format=FORMAT, folder="/first", metric="eval/loss")
    write_reports(journal, 0, [1.0])
    journal.write("end", number=0, state="finished", reason="", is_lost=False)
    journal.write("attempt", format=FORMAT, folder="/second", metric="eval/loss")
    write_reports(journal, 1, [1.0])
    journal.write("end", number=1, state="failed", reason="out of memory", is_lost=False)
    write_reports(journal, 2, [1.0, 0.5])
    journal.close()
    with (tmp_path / JOURNAL_FILE).open("a") as file:
        file.write('{"event": "end", "number": 2, "sta')
    again = Journal(tmp_path)
    assert again.state.folder == "/first"
    states = {number: (trial.state, trial.has_ended, trial.reason) for number, trial in again.state.trials.items()}
    assert states == {
        0: ("finished", True, ""),
        1: ("failed", True, "out of memory"),
        2: ("unfinished", False, ""),
    }
    assert again.state.trials[2].last is not None
    assert again.state.trials[2].last.step == 2
    again.write("end", number=2, state="stopped", reason="", is_lost=False)
    again.close()
    lines = (tmp_path / JOURNAL_FILE).read_text().splitlines()
    assert [json.loads(line)["event"] for line in lines][-2:] == ["report", "end"]
    assert read_journal(tmp_path).trials[2].state == "stopped"


def test_a_damaged_line_in_the_middle_is_an_error(tmp_path: Path) -> None:
    line = json.dumps({"event": "attempt", "time": 1.0, "format": FORMAT, "folder": "", "metric": ""})
    (tmp_path / JOURNAL_FILE).write_text(f"{line}\n{line[:5]}\n{line}\n")
    with pytest.raises(RunDirError, match=r"journal\.jsonl:2: is damaged"):
        read_journal(tmp_path)


@pytest.mark.parametrize("line", ['{"event": "end", "number": 3, "state": "finished"}', '{"time": 1.0}', "3"])
def test_lines_without_a_valid_event_are_an_error(tmp_path: Path, line: str) -> None:
    (tmp_path / JOURNAL_FILE).write_text(line + "\n")
    with pytest.raises(RunDirError, match=r"journal\.jsonl:1: is damaged"):
        Journal(tmp_path)


def test_a_last_line_without_a_newline_is_ignored(tmp_path: Path) -> None:
    """The next write removes it, so its trial must not be used: later lines would refer to a missing trial."""
    journal = Journal(tmp_path)
    write_reports(journal, 0, [1.0])
    journal.close()
    path = tmp_path / JOURNAL_FILE
    path.write_text(path.read_text() + '{"event": "trial", "number": 1, "settings": {}}')
    assert list(read_journal(tmp_path).trials) == [0]
    again = Journal(tmp_path)
    assert list(again.state.trials) == [0]
    again.write("end", number=0, state="finished", reason="", is_lost=False)
    again.close()
    assert read_journal(tmp_path).trials[0].state == "finished"


def test_a_full_disk_leaves_no_part_of_a_line(tmp_path: Path) -> None:
    """A full disk writes a part of a line. Here, a limit of the file size has the same effect."""
    journal = Journal(tmp_path)
    write_reports(journal, 0, [1.0])
    path = tmp_path / JOURNAL_FILE
    before = path.read_bytes()
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    for room in (10, 0):
        resource.setrlimit(resource.RLIMIT_FSIZE, (len(before) + room, limits[1]))
        try:
            with pytest.raises(RunDirError, match=r"journal\.jsonl: cannot be written: .*Free disk space, .* --resume"):
                journal.write("end", number=0, state="finished", reason="", is_lost=False)
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        assert path.read_bytes() == before
        assert journal.state.trials[0].state == "running"
    journal.write("end", number=0, state="finished", reason="", is_lost=False)
    journal.close()
    assert read_journal(tmp_path).trials[0].state == "finished"


def test_wall_time_excludes_the_time_between_attempts(tmp_path: Path) -> None:
    attempts = [
        {"event": "attempt", "time": at, "format": FORMAT, "folder": "", "metric": ""} for at in (0.0, 100.0, 1000.0)
    ]
    trials = [{"event": "trial", "time": at, "number": at, "settings": {}} for at in (30, 130)]
    lines = [attempts[0], trials[0], attempts[1], trials[1], attempts[2]]
    (tmp_path / JOURNAL_FILE).write_text("".join(json.dumps(line) + "\n" for line in lines))
    assert read_journal(tmp_path).seconds == 60.0
