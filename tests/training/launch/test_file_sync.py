from pathlib import Path

from raylm.runs.metrics import EventsWriter, MetricsWriter, read_events, read_metrics
from raylm.runs.run_dir import RunDir
from raylm.training.launch.file_sync import FileChange, FileState, Receiver, list_changes, read_states


def test_the_driver_gets_only_what_is_new(tmp_path: Path) -> None:
    here = tmp_path / "worker"
    there = tmp_path / "driver"
    here.mkdir()
    there.mkdir()
    driver = Receiver(RunDir(there))
    (here / "events.jsonl").touch()
    sent: dict[str, FileState] = {}
    driver.write(list(list_changes(here, sent)))
    metrics = MetricsWriter(here, start_step=0)
    metrics.write(1, {"train/loss": 3.0})
    (here / "ranks").mkdir()
    (here / "ranks" / "00000.json").write_text("{}")
    (here / "checkpoints").mkdir()
    (here / "checkpoints" / "large").write_text("weights")
    driver.write(list(list_changes(here, sent)))
    EventsWriter(there).write("waiting")
    EventsWriter(here).write("training")
    metrics.write(2, {"train/loss": 2.0})
    changes = list(list_changes(here, sent))
    assert [(name, appends) for name, appends, _ in sorted(changes)] == [
        ("events.jsonl", True),
        ("metrics.jsonl", True),
    ]
    driver.write(changes)
    assert [line["phase"] for line in read_events(there)] == ["waiting", "training"]
    assert [line["train/loss"] for line in read_metrics(there)] == [3.0, 2.0]
    assert {path.name for path in there.iterdir()} == {"events.jsonl", "metrics.jsonl", "ranks"}
    assert not list(list_changes(here, sent))


def test_files_of_an_earlier_attempt_are_not_sent(tmp_path: Path) -> None:
    for name in ("failure.txt", "stopped.txt"):
        (tmp_path / name).write_text("stale")
    sent = read_states(tmp_path)
    (tmp_path / "stopped.txt").write_text("new")
    assert list(list_changes(tmp_path, sent)) == [FileChange("stopped.txt", False, b"new")]
