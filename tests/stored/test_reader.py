"""The table of changes, and formats outside it."""

import json

import pytest

import raylm
from raylm.cli.entry import main
from raylm.config.load import load_config
from raylm.errors import FormatError
from raylm.runs.attempts import read_attempts
from raylm.runs.resolve import resolve_model, resolve_starting_model
from raylm.stored.changes import CHANGES, FORMAT
from raylm.stored.edits import Added, Removed, Renamed
from raylm.stored.reader import upgrade
from tests.stored.support import ARCHIVES, read_files, unpack


@pytest.fixture
def runs(tmp_path):
    unpack(ARCHIVES[-1], tmp_path)
    return tmp_path / "runs"


def set_format(file, number):
    file.write_text(json.dumps(json.loads(file.read_text()) | {"format": number, "version": "7.1.0"}) + "\n")


@pytest.mark.parametrize(("number", "problem"), [(FORMAT + 1, "written by raylm 7.1.0"), (11, "has format 11")])
def test_other_formats_are_refused_but_listed(runs, capsys, number, problem):
    run = runs / "done"
    set_format(run / "attempts.jsonl", number)
    (run / "config.yaml").write_text((run / "config.yaml").read_text() + "unknown: 1\n" * (number > FORMAT))
    set_format(runs / "sweep/trials/0000/trial.json", number)
    before = read_files(runs)
    resume = ["train", str(runs.parent / "model"), f"data={runs.parent}/sums.csv", f"output={run}", "resume=auto"]
    for words in (resume, *([command, str(run)] for command in ("export", "explain", "report", "evaluate"))):
        assert main(words) == 2
        error = capsys.readouterr().err
        assert problem in error
        assert str(run / "export") in error
        assert "is gone" not in error
    with pytest.raises(FormatError, match=problem):
        resolve_starting_model(resolve_model(str(run / "export")))
    with pytest.raises(FormatError, match=problem):
        raylm.sweep(resume=runs / "sweep")
    assert main(["runs", str(runs)]) == 0
    assert str(run / "export") in capsys.readouterr().out
    assert {file: content for file, content in read_files(runs).items() if file.name != ".raylm-sweep"}.items() <= (
        before.items()
    )


def test_a_change_of_settings_reaches_every_file_that_has_them(runs, tmp_path, monkeypatch):
    changes = [
        Renamed("settings", "training.old_steps", "training.max_steps"),
        Removed("settings", "schedule.unused"),
        Added("settings", "training.vision_tower", was=True),
    ]
    monkeypatch.setattr("raylm.stored.reader.CHANGES", [*CHANGES, *changes])
    for file in (runs / "done/attempts.jsonl", runs / "done/config.yaml"):
        text = file.read_text().replace("max_steps", "old_steps").replace("decay_ratio", "unused")
        file.write_text(text.replace('"vision_tower": false, ', ""))
    (attempt,) = read_attempts(runs / "done")
    assert (attempt.load_config().training.max_steps, attempt.given["training.max_steps"]) == (4, 4)
    assert attempt.load_config().training.vision_tower
    assert load_config(raylm.TrainConfig, runs / "done/config.yaml").training.max_steps == 4
    sweep = {
        "base": {"training": {"old_steps": 1}},
        "space": {"training.old_steps": [1]},
        "set": {"schedule.unused": 1},
    }
    today = {"base": {"training": {"max_steps": 1}}, "space": {"training.max_steps": [1]}, "set": {}}
    (tmp_path / "own.yaml").write_text(json.dumps(sweep))
    assert upgrade("sweep", sweep) == today
    assert list(load_config(raylm.SweepConfig, tmp_path / "own.yaml").space) == ["training.max_steps"]


def test_upgrading_twice_changes_nothing(tmp_path):
    unpack(ARCHIVES[0], tmp_path)
    for file in tmp_path.glob("runs/*/checkpoints/*/checkpoint.json"):
        once = json.dumps(upgrade("checkpoint", json.loads(file.read_text())) | {"format": FORMAT})
        assert json.dumps(upgrade("checkpoint", json.loads(once))) == once
