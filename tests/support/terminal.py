"""A fake terminal, and functions that read its lines."""

import io
import logging
import re
import time
from contextlib import AbstractContextManager

import pytest


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True

    def line_with(self, words: str) -> str:
        """Returns the only line that contains these words, without control sequences."""
        (line,) = (line for line in self.read_screen() if words in line)
        return line

    def read_screen(self) -> list[str]:
        """Returns every line that has been drawn, without control sequences."""
        return list(filter(None, re.split(r"\n|\r", re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", self.getvalue()))))


def check_log_stands_above(
    watching: AbstractContextManager[object], terminal: Terminal, drawn: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Logs a line while `drawn` is on the terminal. Checks that it gets its own line, and that the handler's stream is
    restored."""
    handler = logging.StreamHandler(terminal)
    monkeypatch.setattr(logging.root, "handlers", [handler])
    with watching:
        while drawn not in terminal.getvalue():
            time.sleep(0.01)
        logging.getLogger("raylm").warning("one line")
        time.sleep(0.3)
    assert handler.stream is terminal
    assert terminal.line_with("one line") == "one line"
