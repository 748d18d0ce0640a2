"""`make test-ray-versions` covers both ends of the supported range, and really runs them."""

import os
import re
from pathlib import Path

import pytest
import ray
from packaging.version import Version

ROOT = Path(__file__).parents[2]
MAKEFILE = (ROOT / "Makefile").read_text()


def read_locked_version(device: str) -> str:
    [version] = re.findall(r"^ray==(.*)", (ROOT / f"requirements/{device}.lock").read_text(), re.MULTILINE)
    return str(version)


def test_the_target_covers_both_ends_of_the_range() -> None:
    [(oldest, newest)] = re.findall(r"RAY_VERSIONS := (\S+) (\S+)", MAKEFILE)
    declared = f">={oldest.removesuffix('.0')},<2.{Version(newest).minor + 1}"
    assert re.findall(r'"ray\[.*\](.*)"', (ROOT / "pyproject.toml").read_text()) == [declared]
    assert newest == read_locked_version("cpu") == read_locked_version("gpu")


@pytest.mark.slow
@pytest.mark.usefixtures("ray_cluster")
def test_the_driver_and_its_workers_run_the_expected_version() -> None:
    @ray.remote(runtime_env={"env_vars": {"OMP_NUM_THREADS": "1"}})  # training workers and replicas have one too
    def read_version() -> str:
        return ray.__version__

    expected = os.environ.get("RAYLM_TEST_RAY_VERSION") or read_locked_version("cpu")
    assert ray.__version__ == expected
    assert ray.get(read_version.remote()) == expected
