"""The fixture that creates isolated hosts."""

import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.cluster.hosts import Hosts


@pytest.fixture(scope="module")
def hosts() -> Iterator[Callable[..., Hosts]]:
    """Returns a function that creates hosts, with the arguments of Hosts. They are removed at the end of the file."""
    if obstacle := _find_obstacle():
        if os.environ.get("RAYLM_TEST_REQUIRE_HOSTS"):
            pytest.fail(obstacle)
        pytest.skip(obstacle)
    created: list[Hosts] = []

    def create(*arguments: Any, **options: Any) -> Hosts:
        created.append(Hosts(*arguments, **options))
        return created[-1]

    yield create
    for one in created:
        one.close()


def _find_obstacle() -> str:
    """Returns why this process can't create hosts, or an empty string."""
    if os.geteuid():
        return "run as root to create isolated hosts"
    if missing := [name for name in ("ip", "unshare", "nsenter") if not shutil.which(name)]:
        return f"isolated hosts need {', '.join(missing)}: install iproute2 and util-linux"
    allowed = subprocess.run(["unshare", "--net", "--mount", "--pid", "--fork", "true"], capture_output=True, text=True)
    if allowed.returncode:  # root in a container
        return f"isolated hosts need namespaces, so use a VM or a privileged container: {allowed.stderr.strip()}"
    return ""
