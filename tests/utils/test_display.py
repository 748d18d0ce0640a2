import re
import subprocess
import sys
from dataclasses import dataclass

import pytest

from raylm.utils.display import ReadableResult

PROGRAM = """
import logging
from raylm.utils.display import shows_log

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
