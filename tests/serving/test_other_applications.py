"""Application names and route prefixes. test_upgrades.py runs two applications side by side."""

from typing import Any

import pytest

from raylm.config.load import load_config
from raylm.config.serving import ServeConfig
from raylm.errors import ConfigError
from raylm.serving.other_applications import hides_routes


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
