"""Setting environment variables within a block."""

import os

import pytest

from raylm.utils.environment import set_default_variables, set_variables


def test_the_users_variables_are_restored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAY_TMPDIR", "long")
    with set_variables({"RAY_TMPDIR": "short"}), set_default_variables({"RAY_TMPDIR": "default", "RAYLM_NEW": "1"}):
        assert (os.environ["RAY_TMPDIR"], os.environ["RAYLM_NEW"]) == ("short", "1")
    assert (os.environ["RAY_TMPDIR"], os.environ.get("RAYLM_NEW")) == ("long", None)
