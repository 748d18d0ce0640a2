"""A channel keeps its events until the supervisor has them."""

import errno
import pickle
import threading
from pathlib import Path

import pytest

from raylm.runs.events import EVENTS_FILE, Message, Phase, PhaseStart, read_events
from raylm.runs.run_dir import RunDir
from raylm.trainer.channel import Channel, open_channel
from raylm.trainer.supervisor import Batch, Request
from raylm.training.supervisor import RunSupervisor
from tests.support.history import connect
from tests.support.waiting import wait_until


def test_only_rank_0_shows_its_phase_but_each_knows_its_own(tmp_path: Path) -> None:
    channels = [connect(RunDir(tmp_path), rank) for rank in (0, 1)]
    for channel, phase in zip(channels, (Phase.SAVING, Phase.EVALUATING), strict=True):
        channel.send(PhaseStart(phase))
        channel.send(PhaseStart("a callback's own"))
    assert [event["phase"] for event in read_events(tmp_path)] == [Phase.SAVING, "a callback's own"]
    assert [channel.phase for channel in channels] == [Phase.SAVING, Phase.EVALUATING]


def test_events_outlast_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    channel = connect(RunDir(tmp_path))
    channel.send(Message(info="before"))
    with monkeypatch.context() as patch:
        patch.setattr("raylm.training.supervisor.append_line", fail)
        for text in ("first", "second"):
            with pytest.raises(OSError, match="No space"):
                channel.send(Message(info=text))
    channel.flush()
    assert [event["info"] for event in read_events(tmp_path)] == ["before", "first", "second"]


class Remote(RunSupervisor):
    """Makes a channel use its thread."""

    is_remote = True


def test_a_step_learns_that_a_remote_supervisor_cannot_write(tmp_path: Path) -> None:
    (tmp_path / EVENTS_FILE).mkdir()
    with open_channel(Remote(RunDir(tmp_path))) as channel:
        channel.send(Message(info="kept"))
        with pytest.raises(IsADirectoryError):
            wait_until(lambda: channel.poll() is Request.STOP, "the error")
        (tmp_path / EVENTS_FILE).rmdir()
        channel.flush()
        assert channel.poll() is Request.CONTINUE
    assert [event["info"] for event in read_events(tmp_path)] == ["kept"]


def test_an_unused_channel_calls_nobody(tmp_path: Path) -> None:
    """Ray Train copies its controller's callbacks to every worker."""
    before = set(threading.enumerate())
    Channel(Remote(RunDir(tmp_path)))
    assert set(threading.enumerate()) <= before


def test_a_signal_handler_can_log_in_the_middle_of_a_flush(tmp_path: Path) -> None:
    class Interrupted(RunSupervisor):
        def receive(self, batch: Batch) -> Request:
            if batch.number == 0:
                channel.send(Message(info="stopping"))
            return super().receive(batch)

    channel = Channel(Interrupted(RunDir(tmp_path)))
    channel.send(Message(info="training"))
    channel.close()
    assert [event["info"] for event in read_events(tmp_path)] == ["training", "stopping"]


def test_a_supervisor_in_this_process_cannot_be_copied_to_another(tmp_path: Path) -> None:
    with pytest.raises(TypeError):
        pickle.dumps(connect(RunDir(tmp_path)).send)
