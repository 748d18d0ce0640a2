"""The suites.py plugin, in small projects of its own, and the ports of test processes."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from raylm.cluster.connection import connect_to_ray
from tests.support.ports import free_port

ROOT = Path(__file__).parents[2]
CONFTEST = """
from contextlib import contextmanager
import pytest

def log(event):
    with open("events", "a") as file:
        print(event, file=file)

@contextmanager
def start():
    log("start")
    yield
    log("stop")

@pytest.fixture(scope="module")
def ray_cluster(shared_processes):
    return shared_processes.get("ray_cluster", start)

@pytest.fixture(autouse=True)
def log_name(request):
    log(request.node.name.removeprefix("test_"))
"""
SUITES = {
    "test_a.py": "def test_a(ray_cluster): pass\ndef test_fast(): pass",
    "test_b.py": "import pytest\n@pytest.mark.integration\ndef test_marked(): pass",
    "test_c.py": "import pytest\ndef test_c(ray_cluster): pass\n@pytest.mark.slow\ndef test_slow(ray_cluster): pass",
}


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


def run_pytest(folder: Path, files: dict[str, str], *options: str) -> list[str]:
    """Returns the tests that ran, in order, along with each start and stop of their cluster."""
    done = run_project(folder, {"conftest.py": CONFTEST, "events": "", **files}, *options)
    assert done.returncode == 0, done.stdout
    return (folder / "events").read_text().splitlines()


@pytest.mark.parametrize(
    ("suite", "events"),
    [
        ("fast", ["fast"]),
        ("integration", ["start", "a", "c", "stop", "marked"]),
        ("slow", ["start", "slow", "stop"]),
    ],
)
def test_each_test_has_one_suite_and_a_group_starts_its_cluster_once(
    tmp_path: Path, suite: str, events: list[str]
) -> None:
    assert run_pytest(tmp_path, SUITES, "-m", suite) == events


@pytest.mark.parametrize(
    ("options", "events"),
    [
        ([], ["fast"]),
        (["test_a.py"], ["start", "a", "fast", "stop"]),
        (["-m", "not integration and not slow"], ["fast"]),
    ],
)
def test_pytest_runs_the_fast_suite_unless_it_gets_a_path_or_markers(
    tmp_path: Path, options: list[str], events: list[str]
) -> None:
    assert run_pytest(tmp_path, SUITES, *options) == events


def test_a_lengthy_file_keeps_its_heavier_tests_in_their_own_suites(tmp_path: Path) -> None:
    files = {"test_c.py": SUITES["test_c.py"] + "\npytestmark = pytest.mark.lengthy\ndef test_long(): pass"}
    assert run_pytest(tmp_path, files, "-m", "fast or lengthy") == ["long"]
    assert run_pytest(tmp_path, files, "-m", "integration or lengthy") == ["start", "c", "long", "stop"]


def test_without_a_gpu_its_tests_are_skipped_unless_their_suite_is_selected(tmp_path: Path) -> None:
    files = {"test_a.py": "import pytest\n@pytest.mark.gpu\ndef test_a(): assert False"}
    assert "1 skipped" in run_project(tmp_path, files, "test_a.py", CUDA_VISIBLE_DEVICES="").stdout
    assert "1 failed" in run_project(tmp_path, files, "-m", "gpu", CUDA_VISIBLE_DEVICES="").stdout


def test_a_file_with_many_short_tests_starts_before_one_with_a_long_test(tmp_path: Path) -> None:
    """Otherwise, one process would run it at the end, while the others have nothing to do."""
    files = {
        "test_a.py": "import pytest\n@pytest.mark.timeout(30)\ndef test_long(): pass",
        "test_b.py": "import pytest\npytestmark = pytest.mark.timeout(20)\ndef test_1(): pass\ndef test_2(): pass",
    }
    assert run_pytest(tmp_path, files) == ["1", "2", "long"]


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


def test_without_vllm_only_the_tests_that_need_it_are_skipped(tmp_path: Path) -> None:
    done = run_project(tmp_path, VLLM_PROJECT, ".", "-p", "hide_vllm", "-rs", "--continue-on-collection-errors")
    assert "1 failed, 1 passed, 6 skipped" in done.stdout
    assert "1 error in" in done.stdout
    assert done.stdout.count("SKIPPED") == done.stdout.count("vLLM is not installed. This CPU is too old.")


@pytest.mark.needs_vllm
def test_with_vllm_the_same_errors_are_failures(tmp_path: Path) -> None:
    done = run_project(tmp_path, VLLM_PROJECT, ".", "--continue-on-collection-errors", RAYLM_TEST_REQUIRE_VLLM="1")
    assert "5 failed, 1 passed" in done.stdout
    assert "3 errors in" in done.stdout


def test_ci_refuses_to_run_without_vllm(tmp_path: Path) -> None:
    assert "export RAYLM_TEST_REQUIRE_VLLM=1" in (ROOT / ".ci/run").read_text()
    done = run_project(tmp_path, VLLM_PROJECT, "-p", "hide_vllm", RAYLM_TEST_REQUIRE_VLLM="1")
    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert "This CPU is too old." in done.stderr


def test_a_fast_test_cannot_start_ray() -> None:
    with pytest.raises(pytest.fail.Exception, match="use the fixture ray_cluster"), connect_to_ray(None, num_cpus=1):
        pass


def test_test_processes_get_different_ports_outside_the_range_of_outgoing_connections() -> None:
    ours = {free_port() for _ in range(200)}
    program = "from tests.support.ports import free_port; print(*(free_port() for _ in range(200)))"
    theirs = set(map(int, subprocess.check_output([sys.executable, "-c", program], cwd=ROOT).split()))
    assert not ours & theirs
    assert all(20000 <= port <= 32767 for port in ours | theirs)


def test_a_port_in_use_is_skipped() -> None:
    taken = free_port()
    with socket.create_server(("127.0.0.1", taken)):
        assert taken not in {free_port() for _ in range(200)}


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
