"""Application names and route prefixes. test_upgrades.py runs two applications side by side."""

from typing import Any

import pytest

from raylm.config.load import load_config
from raylm.config.serving import ServeConfig
from raylm.errors import ConfigError, ServingError
from raylm.serving import other_applications
from raylm.serving.other_applications import check_other_applications, hides_routes
from raylm.serving.proxy import HttpProxy
from tests.serving.in_process import make_plan


@pytest.mark.parametrize(
    ("key", "valid", "invalid"),
    [
        ("app_name", "team-a.chat_2", "team a"),
        ("route_prefix", "/a", "a"),
        ("route_prefix", "/a/b", "/a/"),
        ("route_prefix", "/a.b", "/a/.."),
        ("route_prefix", "/a-b", "/a\n"),
        ("route_prefix", "/v1/a", "/a/v1"),
        ("engine", {"seed": 1}, {"root_path": "/b"}),
    ],
)
def test_names_and_prefixes_that_would_break_routing_are_refused(key: str, valid: Any, invalid: Any) -> None:
    load_config(ServeConfig, {"model": "m", "route_prefix": "/a", key: valid})
    with pytest.raises(ConfigError, match=key):
        load_config(ServeConfig, {"model": "m", "route_prefix": "/a", key: invalid})


@pytest.mark.parametrize(
    ("inner", "server", "expected"),
    [
        ("/v1/chat", "/", True),
        ("/a/health", "/a", True),
        ("/healthy", "/", False),
        ("/a/b/health", "/a", False),
        ("/ab/health", "/a", False),
        ("/", "/a", False),
    ],
)
def test_a_prefix_hides_only_the_routes_of_a_server_above_it(inner: str, server: str, expected: bool) -> None:
    assert hides_routes(inner, server) == expected


@pytest.fixture
def shared_serve(monkeypatch: pytest.MonkeyPatch) -> None:
    """A Serve on all interfaces, with one of raylm's applications and a foreign one."""
    monkeypatch.setattr(other_applications, "list_route_prefixes", lambda: {"ours": "/a", "foreign": "/b/health"})
    monkeypatch.setattr(other_applications, "list_raylm_applications", lambda: ["ours"])
    monkeypatch.setattr(other_applications, "describe_application", str)
    monkeypatch.setattr(other_applications, "find_proxy", lambda: HttpProxy("0.0.0.0", 8000, "running", has_tls=False))


@pytest.mark.parametrize("prefix", ["/a", "/a/metrics", "/b"])
def test_a_new_application_may_not_share_routes_with_another(shared_serve: None, prefix: str) -> None:
    with pytest.raises(ServingError, match=r"^route_prefix"):
        check_other_applications(make_plan({"model": "m", "route_prefix": prefix}))


def test_an_upgrade_on_a_public_serve_needs_a_key_and_warns_of_the_ignored_port(
    shared_serve: None, caplog: pytest.LogCaptureFixture
) -> None:
    settings = {"model": "m", "app_name": "ours", "route_prefix": "/a", "port": 9000}
    with pytest.raises(ServingError, match=r"^host 0\.0\.0\.0: .*api_key_file=none"):
        check_other_applications(make_plan(settings))
    check_other_applications(make_plan({**settings, "api_key_file": "none"}))
    assert "port=8000" in caplog.text
