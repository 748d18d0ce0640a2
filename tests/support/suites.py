"""A pytest plugin that sorts tests into suites by what they start, and distributes them to the test processes.

Most of the time of a test goes into starting Ray, vLLM or Python with PyTorch. So a test that uses one of `STARTS` is
an integration test, and the tests that use the same cluster or server run one after the other in one process, which
starts it once. The cost: a test process cannot take over a part of such a group when it has nothing else to do.

There are three suites by cost: fast, integration and slow. Each test gets its suite's marker, so `-m slow` selects one.
Plain `pytest` runs the fast suite, and `pytest FILE` runs what CI would run in that file. The plugin also skips the
tests that need a missing GPU or vLLM.
"""

import functools
import os
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import Any, TypeVar

import pytest

from raylm.engines.installation import explain_missing_vllm
from raylm.errors import MissingVllmError
from tests.support.processes import has_cuda_vllm

T = TypeVar("T")

SHARED = ("ray_cluster", "shared_server", "vllm")
"""Fixtures whose processes several files share. A file that uses more than one is in the group of the first."""
STARTS = (*SHARED, "job_cluster", "autoscaler", "hosts", "pool")
"""Fixtures that start processes with Ray, vLLM or PyTorch."""
SUITES = {
    "gpu": "needs a CUDA device",
    "cuda_build": "needs the packages of requirements/gpu.lock, but no GPU",
    "slurm": "starts a real Slurm, which needs root and its packages",
    "slow": "kills, several hosts, browsers, and long tables",
    "fast": "the default. Write it to keep a test in `make test` although it starts processes",
    "integration": "starts Ray, vLLM or PyTorch, or takes seconds",
    "lint": "the default in tests/repository, which `make lint` runs",
}
"""Markers and their meanings. The first one that a test has is its suite."""
SLOW_TIMEOUT_S = 1200
STARTS_VLLM = ("shared_server", "vllm")
"""Fixtures that imply the marker `needs_vllm`."""
WHY_NO_VLLM = explain_missing_vllm()
"""Empty if vLLM is installed. Read once, so a test that hides vLLM can't turn its own failure into a skip."""
_SKIP_REASON = f"vLLM is not installed. {WHY_NO_VLLM}"


class SharedProcesses:
    """The clusters and servers of the current group. They stop with it, because even an idle Ray uses CPU time."""

    def __init__(self) -> None:
        self._stack = ExitStack()
        self._running: dict[str, Any] = {}

    def get(self, name: str, start: Callable[[], AbstractContextManager[T]]) -> T:
        """Returns the value of the context with this name. Enters it if this group has not needed it before."""
        if name not in self._running:
            self._running[name] = self._stack.enter_context(start())
        return self._running[name]

    def close(self) -> None:
        """Leaves all contexts."""
        self._running.clear()
        self._stack.close()


_PROCESSES = pytest.StashKey[SharedProcesses]()
_GROUP = pytest.StashKey[str]()


@pytest.fixture(scope="session")
def shared_processes(pytestconfig: pytest.Config) -> SharedProcesses:
    """For the fixtures in `SHARED`, which must have the scope of a module."""
    return pytestconfig.stash[_PROCESSES]


def suite_of(item: pytest.Item) -> str:
    """Returns one of `SUITES`."""
    for name in SUITES:
        if item.get_closest_marker(name):
            return name
    if _fixtures(item) & set(STARTS):
        return "integration"
    return "lint" if item.nodeid.startswith("tests/repository/") else "fast"


def slow_after(count: int, cases: Iterable[Any]) -> list[Any]:
    """Returns cases for `parametrize`, of which only the first `count` run in CI. A tuple has several arguments."""
    return [
        pytest.param(*(case if isinstance(case, tuple) else [case]), marks=[] if index < count else pytest.mark.slow)
        for index, case in enumerate(cases)
    ]


def skip_without_vllm() -> None:
    """Skips the rest of a test or module if vLLM is not installed."""
    if WHY_NO_VLLM:
        pytest.skip(_SKIP_REASON, allow_module_level=True)


class CrashCounter:
    """Fails the run if a test process dies or has an internal error. xdist itself only counts a death inside a test."""

    def __init__(self, session: pytest.Session) -> None:
        self._session = session

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, error: object | None) -> None:
        if error:
            self._session.testsfailed += 1

    def pytest_internalerror(self) -> None:
        self._session.testsfailed += 1


def pytest_sessionstart(session: pytest.Session) -> None:
    session.config.pluginmanager.register(CrashCounter(session))


@pytest.hookimpl(tryfirst=True)  # before conftest.py reads the selection
def pytest_configure(config: pytest.Config) -> None:
    config.option.markexpr = config.option.markexpr or _choose_default_suites(config)
    for name, meaning in SUITES.items():
        config.addinivalue_line("markers", f"{name}: {meaning}")
    config.addinivalue_line("markers", "needs_vllm: skipped without vLLM, for example because a subprocess uses it")
    config.stash[_PROCESSES] = SharedProcesses()
    if WHY_NO_VLLM and os.environ.get("RAYLM_TEST_REQUIRE_VLLM"):
        raise pytest.UsageError(f"RAYLM_TEST_REQUIRE_VLLM is set, but {_SKIP_REASON}")
    if config.option.markexpr in ("integration", "slow") and has_cuda_vllm():
        raise pytest.UsageError("This suite needs vLLM's CPU build. Pass VENV=.venv-cpu DEVICE=cpu to make.")


def pytest_itemcollected(item: pytest.Item) -> None:
    """Marks a test with its suite, and skips it if this machine can't run that suite. If `-m` names the suite, the
    test runs anyway, so that a suite can't pass without running."""
    suite = suite_of(item)
    item.add_marker(suite)
    if suite != item.config.option.markexpr and (missing := _find_missing_requirement(suite)):
        item.add_marker(pytest.mark.skip(f"needs {missing}"))


@pytest.hookimpl(tryfirst=True)  # before pytest-xdist reads the groups
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Groups the selected tests, and sorts the groups so that the longest start first."""
    suites = set(config.option.markexpr.split(" or "))
    if suites <= SUITES.keys():
        # pytest would select only after the grouping, and keep a slow test whose file is marked `integration`.
        config.hook.pytest_deselected(items=[item for item in items if suite_of(item) not in suites])
        items[:] = [item for item in items if suite_of(item) in suites]
    used: dict[Path, set[str]] = defaultdict(set)
    for item in items:
        used[item.path] |= _fixtures(item)
    groups: dict[str, list[pytest.Item]] = defaultdict(list)
    for item in items:
        if _fixtures(item) & set(SHARED):
            group = next(name for name in SHARED if name in used[item.path])
        else:
            group = item.nodeid.partition("::")[0]
        groups[group].append(item)
        item.stash[_GROUP] = group
        item.add_marker(pytest.mark.xdist_group(group))
        if suite_of(item) == "slow" and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(SLOW_TIMEOUT_S))
        needs_vllm = item.get_closest_marker("needs_vllm") or _fixtures(item) & set(STARTS_VLLM)
        if needs_vllm and WHY_NO_VLLM:
            item.add_marker(pytest.mark.skip(_SKIP_REASON))
    order = sorted(groups, key=lambda name: (name in SHARED, sum(map(_timeout_s, groups[name]))), reverse=True)
    items[:] = [item for name in order for item in groups[name]]


class VllmAwareModule(pytest.Module):
    """A test file that is skipped if it imports a vLLM that isn't installed."""

    def collect(self) -> list[pytest.Item | pytest.Collector]:
        with _skip_on_missing_vllm():
            return list(super().collect())


def pytest_pycollect_makemodule(module_path: Path, parent: pytest.Collector) -> pytest.Module:
    return VllmAwareModule.from_parent(parent, path=module_path)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup() -> Generator[None, None, None]:
    with _skip_on_missing_vllm():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None, None, None]:
    with _skip_on_missing_vllm():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None, None, None]:
    """Stops the shared processes after a group, but not within a file, whose fixtures may still be using them."""
    try:
        return (yield)
    finally:
        if nextitem is None or (nextitem.stash[_GROUP] != item.stash[_GROUP] and nextitem.path != item.path):
            item.config.stash[_PROCESSES].close()


@pytest.hookimpl(wrapper=True)
def pytest_sessionfinish(session: pytest.Session) -> Generator[None, None, None]:
    """Stops the shared processes of a session that ends early, by ctrl-c or `-x`."""
    try:
        return (yield)
    finally:
        session.config.stash[_PROCESSES].close()


def _choose_default_suites(config: pytest.Config) -> str:
    if config.args_source is not pytest.Config.ArgsSource.ARGS:
        return "fast"
    names_a_test = any("::" in argument for argument in config.args)
    return "" if names_a_test else "fast or integration or lint"


@contextmanager
def _skip_on_missing_vllm() -> Iterator[None]:
    try:
        yield
    except (MissingVllmError, ModuleNotFoundError, pytest.Collector.CollectError) as error:
        cause = error.__cause__ if isinstance(error, pytest.Collector.CollectError) else error
        if isinstance(cause, MissingVllmError) or (isinstance(cause, ModuleNotFoundError) and cause.name == "vllm"):
            skip_without_vllm()
        raise


@functools.cache
def _find_missing_requirement(suite: str) -> str:
    if suite == "gpu":
        import torch

        return "" if torch.cuda.is_available() else "a GPU, and `-m gpu` or `make test-gpu` to make it visible"
    if suite == "cuda_build" and not has_cuda_vllm():
        return "the GPU packages: run `make test-cuda-build`"
    if suite == "slurm":
        return "its own Slurm cluster: run `make test-slurm`"
    return ""


def _fixtures(item: pytest.Item) -> set[str]:
    return set(getattr(item, "fixturenames", ()))


def _timeout_s(item: pytest.Item) -> float:
    """Returns the time limit that a test declares, as an estimate of its length, or 0."""
    marker = item.get_closest_marker("timeout")
    return marker.args[0] if marker else 0
