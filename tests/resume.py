"""A pytest plugin that lets a run of hours continue with the tests that have not passed.

`--record FILE` lists a test in the file as soon as it has passed. With `--resume`, the tests in the file do not run
again. Without it, a run of all tests begins a new record, and a run of some tests (paths, `-k`, `-m`) updates their
lines. pytest's own `--last-failed` forgets everything if the run is killed, and omits the tests that had not started.
"""

import subprocess
from collections.abc import Container
from pathlib import Path
from typing import Any

import pytest

from raylm.utils.files import write_atomically


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--record", type=Path, metavar="FILE", help="list the tests that pass in this file")
    parser.addoption("--resume", action="store_true", help="omit the tests that the file of --record lists")


def pytest_configure(config: pytest.Config) -> None:
    file = config.getoption("--record")
    if file is None and config.getoption("--resume"):
        raise pytest.UsageError("--resume needs --record FILE.")
    if file is None:
        return
    if hasattr(config, "workerinput"):  # a process of pytest-xdist, which only runs tests
        config.pluginmanager.register(_Selection(config.workerinput["omitted"]))
        return
    resumes = config.getoption("--resume")
    passed = _read_record(file) if resumes or _selects_some(config) else {}
    omitted = dict(passed) if resumes else {}
    config.pluginmanager.register(_Selection(omitted))
    if not config.getoption("--collect-only"):
        config.pluginmanager.register(_Recorder(file, passed, omitted, _describe_commit(config.rootpath)))


class _Selection:
    """Deselects the tests with the given names."""

    def __init__(self, omitted: Container[str]) -> None:
        self._omitted = omitted

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        config.hook.pytest_deselected(items=[item for item in items if _test_name(item.nodeid) in self._omitted])
        items[:] = [item for item in items if _test_name(item.nodeid) not in self._omitted]


class _Recorder:
    """Writes the record. passed: commit by test, for the lines that it begins with. omitted: those that do not run."""

    def __init__(self, file: Path, passed: dict[str, str], omitted: dict[str, str], commit: str) -> None:
        self._file = file
        self._passed = passed
        self._omitted = omitted
        self._commit = commit
        self._awaiting_teardown: set[str] = set()

    def pytest_sessionstart(self) -> None:
        self._file.parent.mkdir(parents=True, exist_ok=True)
        self._write()

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node: Any) -> None:
        """Sends the selection to a test process. The file changes while tests run, and all processes must select the
        same tests."""
        node.workerinput["omitted"] = self._omitted

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        name = _test_name(report.nodeid)
        if report.when == "setup" and self._passed.pop(name, None):
            self._write()
        elif report.when == "call" and report.passed:
            self._awaiting_teardown.add(name)
        elif report.when == "teardown" and report.passed and name in self._awaiting_teardown:
            self._passed[name] = self._commit
            self._write()

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        """A resumed run without tests is a success, unless a wrong selection may be the cause."""
        is_empty = session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED
        if is_empty and self._omitted and not _selects_some(session.config):
            session.exitstatus = pytest.ExitCode.OK

    def pytest_terminal_summary(self, terminalreporter: Any) -> None:
        if self._omitted:
            commits = ", ".join(dict.fromkeys(self._omitted.values()))
            terminalreporter.write_line(f"Not run again: {len(self._omitted)} that passed earlier, on {commits}.")

    def _write(self) -> None:
        write_atomically(self._file, "".join(f"{commit} {name}\n" for name, commit in self._passed.items()))


def _selects_some(config: pytest.Config) -> bool:
    return config.args_source is pytest.Config.ArgsSource.ARGS or bool(config.option.keyword or config.option.markexpr)


def _read_record(file: Path) -> dict[str, str]:
    """Returns the commit by test."""
    lines = file.read_text().splitlines() if file.is_file() else []
    return {name: commit for commit, name in (line.split(" ", 1) for line in lines)}


def _test_name(nodeid: str) -> str:
    """Removes `@GROUP`, which pytest-xdist appends. Parameters in brackets may contain the same sign."""
    return nodeid.rpartition("@")[0] if nodeid.rfind("@") > nodeid.rfind("]") else nodeid


def _describe_commit(root: Path) -> str:
    try:
        command = ["git", "describe", "--always", "--dirty"]
        return subprocess.check_output(command, cwd=root, text=True, stderr=subprocess.DEVNULL).strip()
    except (OSError, subprocess.CalledProcessError):
        return "unknown"
