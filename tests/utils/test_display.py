import logging
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

from raylm.utils.display import ReadableResult, make_log_formatter, shorten_paths
from raylm.utils.formatting import format_labeled

PROGRAM = """
import logging
import os
from raylm.sdk.calls import shows_log

@shows_log
def work(name):
    logging.getLogger("raylm.training").info("%s began", name)
    logging.getLogger("raylm.training").warning("%s warns", name)

{before}
work("first")
{between}
work("second")
"""
CONFIGURE = "logging.basicConfig(format='own: %(message)s')"
RECORD = """
from raylm.utils.display import InternalHandler
work = shows_log(lambda name, work=work: (logging.root.addHandler(InternalHandler(logging.ERROR)), work(name)))
"""
"""Adds a handler during the call, as an export in the driver does."""


@pytest.mark.parametrize(
    ("before", "between", "expected"),
    [
        ("", "", ["INFO first began", "WARNING first warns", "INFO second began", "WARNING second warns"]),
        ("logging.getLogger('raylm').setLevel('WARNING')", "", ["WARNING first warns", "WARNING second warns"]),
        ("", "os.environ['RAYLM_LOG_LEVEL'] = 'ERROR'", ["INFO first began", "WARNING first warns"]),
        (RECORD, "", ["INFO first began", "WARNING first warns", "INFO second began", "WARNING second warns"]),
        (CONFIGURE, "", ["own: first warns", "own: second warns"]),
        ("", CONFIGURE, ["INFO first began", "WARNING first warns", "own: second began", "own: second warns"]),
    ],
)
def test_the_log_is_printed_once_unless_the_program_decides(before: str, between: str, expected: list[str]) -> None:
    program = PROGRAM.format(before=before, between=between)
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert re.sub(r"[-\d]{10} [:\d]{8} ", "", done.stderr).splitlines() == expected


def test_a_result_has_a_line_for_each_field() -> None:
    @dataclass(frozen=True, slots=True)
    class Example(ReadableResult):
        output: str
        kept_ratio: float

    assert str(Example("a.jsonl", 0.98765)) == "output      a.jsonl\nkept_ratio  0.9877"


def test_only_paths_inside_the_working_directory_become_relative(monkeypatch: pytest.MonkeyPatch) -> None:
    here = Path.cwd()
    others = f"{here}-2/a /copy{here}/a file://{here}/a {here}/"
    assert shorten_paths(f"{here}/runs/a, output={here}/b {others}") == f"runs/a, output=b {others}"
    record = logging.makeLogRecord({"msg": "loading %s", "args": (here / "a",)})
    assert make_log_formatter().format(record).endswith("loading a")
    monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", "{}")
    assert shorten_paths(f"{here}/runs/a") == f"{here}/runs/a"


def test_a_summary_wraps_its_text_but_not_its_commands() -> None:
    command = f"raylm train {'a' * 60} resume=auto"
    lines = format_labeled([("note", "word " * 14), ("try it", command)]).splitlines()
    assert lines == [f"note{' ' * 11}{' word' * 13}", f"{' ' * 16}word", f"try it          {command}"]


@pytest.mark.parametrize("is_terminal", [True, False])
def test_only_a_terminal_wraps_the_header(is_terminal: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stderr.isatty", lambda: is_terminal)
    text = "word " * 14 + "learning_rate=0.001"
    line = make_log_formatter().format(logging.makeLogRecord({"msg": format_labeled([("auto", text)])}))
    assert ("\n" in line) == is_terminal
    assert line.endswith(text) != is_terminal
