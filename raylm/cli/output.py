"""Everything that commands print goes through here, so users' text can't control the terminal.

Logs and progress bars are escaped by the same rule, in utils/display.py and console/progress.py.
"""

import sys
from typing import TextIO

from raylm.utils.formatting import escape_controls


def show(*lines: object, file: TextIO | None = None) -> None:
    """Prints each value on its own line, with control characters spelled out. JSON keeps its exact values."""
    print(escape_controls("\n".join(map(str, lines))), file=file, flush=True)


def write_answer(text: str) -> None:
    """Writes a model's answer, or a part of it. A pipe or a file gets it unchanged."""
    print(escape_controls(text) if sys.stdout.isatty() else text, end="", flush=True)
