"""A test run can't pass if one of its processes crashes, or by skipping the tests that need vLLM."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def run_project(
    folder: Path, files: dict[str, str], *options: str, **variables: str
) -> subprocess.CompletedProcess[str]:
    """Writes the files, and runs pytest on them with these environment variables."""
    for name, code in files.items():
        (folder / name).write_text(code)
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "RAYLM_TEST_"))}
    environment |= {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", **variables}
    command = [sys.executable, "-m", "pytest", *options, "-p", "tests.support.suites"]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)


VLLM_TESTS = """
import pytest
from raylm import MissingVllmError

@pytest.fixture
def vllm(): pass
@pytest.fixture
def engine(): import vllm

def test_setup(engine): pass
def test_import(): import vllm
def test_error(): raise MissingVllmError("m", "cannot be loaded.")
def test_fixture(vllm): assert False
@pytest.mark.needs_vllm
def test_marker(): assert False
def test_another_import(): import another_missing_package
def test_unrelated(): pass
"""
VLLM_PROJECT = {
    "hide_vllm.py": "import sys\nsys.modules['vllm'] = None\nsys.prefix = '.'",
    "no-vllm.txt": "This CPU is too old.",
    "test_a.py": "import hide_vllm, vllm",
    "test_b.py": "import another_missing_package",
    "test_c.py": VLLM_TESTS,
}


@pytest.mark.needs_vllm
def test_with_vllm_import_errors_are_failures(tmp_path: Path) -> None:
    done = run_project(tmp_path, VLLM_PROJECT, ".", "--continue-on-collection-errors", RAYLM_TEST_REQUIRE_VLLM="1")
    assert "5 failed, 1 passed" in done.stdout
    assert "3 errors in" in done.stdout


def test_ci_refuses_to_run_without_vllm(tmp_path: Path) -> None:
    assert "export RAYLM_TEST_REQUIRE_VLLM=1" in (ROOT / ".ci/run").read_text()
    done = run_project(tmp_path, VLLM_PROJECT, "-p", "hide_vllm", RAYLM_TEST_REQUIRE_VLLM="1")
    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert "This CPU is too old." in done.stderr


@pytest.mark.parametrize("delay_s", [0, 2], ids=["before the other has collected", "after"])
def test_a_process_that_dies_while_it_collects_fails_the_run(tmp_path: Path, delay_s: int) -> None:
    code = f"""
import os, time
if os.environ["PYTEST_XDIST_WORKER"] == "gw0":
    time.sleep({delay_s})
    os._exit(1)
time.sleep(1)
def test_a(): pass
"""
    options = ("-p", "xdist", "-n", "2", "--dist", "loadgroup", "--max-worker-restart=0")
    done = run_project(tmp_path, {"test_a.py": code}, *options)
    assert "gw0 crashed" in done.stdout
    assert done.returncode == pytest.ExitCode.TESTS_FAILED


def test_an_internal_error_in_the_last_running_process_fails_the_run(tmp_path: Path) -> None:
    code = """
import time
def test_a(record_property):
    time.sleep(2)  # until the other process has ended
    record_property("can't be sent to the main process", object())
    assert False
"""
    done = run_project(tmp_path, {"test_a.py": code, "test_b.py": "def test_b(): pass"}, "-p", "xdist", "-n", "2")
    assert "INTERNALERROR" in done.stdout
    assert done.returncode in (pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.INTERNAL_ERROR)
