"""A quiet command shows signs of life."""

import logging
import threading

import pytest

from raylm.sdk.calls import api_function
from raylm.utils import heartbeat
from raylm.utils.activity import report_activity
from tests.support.waiting import wait_until


@pytest.mark.parametrize(("activity", "shown"), [("", "still working"), ("quantizing 40%", "quantizing 40%")])
def test_a_quiet_call_keeps_saying_what_it_does(
    activity: str, shown: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(heartbeat, "MAX_QUIET_S", 0.01)
    caplog.set_level(logging.INFO, "raylm")

    @api_function
    def work() -> None:
        report_activity(activity)
        wait_until(lambda: caplog.text.count(shown) > 1, "two heartbeats")
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        work()
    assert "raylm-heartbeat" not in {thread.name for thread in threading.enumerate()}


def test_a_short_call_says_nothing(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "raylm")
    with heartbeat.log_heartbeats():
        report_activity("quantizing 40%")
    assert not caplog.messages
