"""A quiet command shows signs of life."""

import logging
import threading

import pytest

from raylm.sdk.calls import api_function
from raylm.utils import silence
from raylm.utils.activity import report_activity
from tests.support.waiting import wait_until


@pytest.mark.parametrize(("activity", "shown"), [("", "still working"), ("quantizing 40%", "quantizing 40%")])
def test_a_quiet_call_keeps_saying_what_it_does(
    activity: str, shown: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(silence, "MAX_SILENCE_S", 0.01)
    caplog.set_level(logging.INFO, "raylm")

    @api_function
    def work() -> None:
        report_activity(activity)
        wait_until(lambda: caplog.text.count(shown) > 1, "two lines")
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        work()
    assert "raylm-silence" not in {thread.name for thread in threading.enumerate()}


def test_a_short_call_says_nothing(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "raylm")
    with silence.log_when_silent():
        report_activity("quantizing 40%")
    assert not caplog.messages
