"""Submitting an application and waiting for it. test_running_plan.py does both on a real Serve."""

from types import SimpleNamespace
from unittest import mock

import pytest

from raylm.errors import ServingError
from raylm.serving import status
from raylm.serving.application import build_application
from tests.serving.in_process import make_plan


def test_an_application_is_submitted_under_its_name_and_prefix() -> None:
    plan = make_plan({"model": "m", "app_name": "mine", "route_prefix": "/team"})
    with mock.patch("ray.serve.run_many") as run_many:
        status.submit_application(build_application(plan), plan.config)
    [target] = run_many.call_args.args[0]
    assert (target.name, target.route_prefix) == ("mine", "/team")


@pytest.mark.parametrize(
    ("state", "responds", "progress_s", "waited_s"),
    [("DEPLOYING", True, 0, 7), ("RUNNING", False, 0, 7), ("DEPLOYING", False, 20, 27), ("DEPLOY_FAILED", True, 0, 0)],
)
def test_a_start_is_given_up_when_it_fails_or_stalls_for_the_timeout(
    state: str, responds: bool, progress_s: int, waited_s: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses: list[float] = []
    applications = {"mine": SimpleNamespace(status=state, message="", deployments={})}
    monkeypatch.setattr(status, "time", SimpleNamespace(sleep=pauses.append, monotonic=lambda: sum(pauses)))
    monkeypatch.setattr(status, "list_applications", lambda: applications)
    monkeypatch.setattr(status, "read_from_cluster", lambda _: b"%d" % min(sum(pauses), progress_s))
    monkeypatch.setattr(status, "is_ready", lambda _: responds)
    with pytest.raises(ServingError):
        status.wait_for_application(make_plan({"model": "m", "app_name": "mine", "start_timeout_s": 7}), "http://a")
    assert sum(pauses) == waited_s
