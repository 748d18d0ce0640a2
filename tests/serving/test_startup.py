"""Submitting an application and waiting for it. test_running_plan.py does both on a real Serve."""

from types import SimpleNamespace
from unittest import mock

import pytest

from raylm.errors import ClusterError, ServingError
from raylm.serving import startup, status
from raylm.serving.application import build_application
from raylm.utils.activity import listen_to_activity
from tests.serving.in_process import make_plan


@pytest.fixture
def pauses(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The pauses of a wait, which only move its clock."""
    slept: list[float] = []
    monkeypatch.setattr(startup, "time", SimpleNamespace(sleep=slept.append))
    monkeypatch.setattr("raylm.cluster.waiting.time", SimpleNamespace(monotonic=lambda: sum(slept)))
    return slept


def test_an_application_is_submitted_under_its_name_and_prefix() -> None:
    plan = make_plan({"model": "m", "app_name": "mine", "route_prefix": "/team"})
    with mock.patch("ray.serve.run_many") as run_many:
        startup.submit_application(build_application(plan), plan.config)
    [target] = run_many.call_args.args[0]
    assert (target.name, target.route_prefix) == ("mine", "/team")


@pytest.mark.parametrize(
    ("state", "responds", "progress_s", "waited_s"),
    [("DEPLOYING", True, 0, 7), ("RUNNING", False, 0, 7), ("DEPLOYING", False, 20, 27), ("DEPLOY_FAILED", True, 0, 0)],
)
def test_a_start_is_given_up_when_it_fails_or_stalls_for_the_timeout(
    state: str, responds: bool, progress_s: int, waited_s: int, pauses: list[float], monkeypatch: pytest.MonkeyPatch
) -> None:
    applications = {"mine": SimpleNamespace(status=state, message="", deployments={})}
    monkeypatch.setattr(status, "list_applications", lambda: applications)
    monkeypatch.setattr(startup, "read_activity", lambda _: str(int(min(sum(pauses), progress_s))))
    monkeypatch.setattr(startup, "is_ready", lambda _: responds)
    with pytest.raises(ServingError):
        startup.wait_for_application(make_plan({"model": "m", "app_name": "mine", "start_timeout_s": 7}), "http://a")
    assert sum(pauses) == waited_s


@pytest.mark.integration
@pytest.mark.usefixtures("ray_cluster", "pauses")
@pytest.mark.parametrize(
    ("num_cpus", "error", "expected"), [(7, ClusterError, ["waiting for 1 replica with 7 CPUs"]), (1, ServingError, [])]
)
def test_an_unscheduled_replica_only_waits_for_resources_if_there_is_no_room(
    num_cpus: int, error: type[Exception], expected: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = SimpleNamespace(message="has 1 replicas that have taken more than 30s to be scheduled.", status_trigger="")
    applications = {"mine": SimpleNamespace(status="DEPLOYING", message="", deployments={"engine": engine})}
    monkeypatch.setattr(status, "list_applications", lambda: applications)
    plan = make_plan({"model": "m", "app_name": "mine", "start_timeout_s": 12, "num_cpus": num_cpus})
    shown: list[str] = []
    with listen_to_activity(shown.append), pytest.raises(error):
        startup.wait_for_application(plan, "http://a")
    assert shown == expected
