"""Runs the commands of docs/from-lmflow.md in the test process. A command is named by the comment above it."""

import io
import shlex
from contextlib import redirect_stdout
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from raylm.cli import main
from tests.e2e.documentation import read_commands
from tests.e2e.lmflow.folder import PAGE

if TYPE_CHECKING:
    from transformers import PreTrainedModel

COMMANDS = {command.comment: command.line for command in read_commands(PAGE)}


def covers(*names: str) -> pytest.MarkDecorator:
    """Runs a test for each of these commands, with its name in the argument `command`.

    The `shell` fixture checks that the test runs it.
    """
    return pytest.mark.parametrize("command", names)


def load_model(folder: Path | str) -> "PreTrainedModel":
    """Loads a model with transformers, which is the reference of these tests."""
    from transformers import AutoModelForCausalLM

    return AutoModelForCausalLM.from_pretrained(folder, dtype="float32")


class Shell:
    """Runs commands in the current folder, and remembers their output."""

    def __init__(self) -> None:
        self.requested: set[str] = set()
        """Names of the commands that the current test has asked for."""
        self._outputs: dict[tuple[str, ...], str] = {}

    def run(self, name: str, *settings: str) -> str:
        """Runs a command of raylm, unless an earlier test has, and returns its stdout. settings: are appended to it."""
        self.requested.add(name)
        program, *arguments = *shlex.split(COMMANDS[name]), *settings
        assert program == "raylm"
        key = tuple(arguments)
        if key not in self._outputs:
            with redirect_stdout(io.StringIO()) as output:
                assert main(arguments) == 0, COMMANDS[name]
            self._outputs[key] = output.getvalue()
        return self._outputs[key]

    def train(self, name: str, *settings: str) -> Path:
        """Runs a training, and returns its run directory."""
        self.run(name, *settings)
        words = [*shlex.split(COMMANDS[name]), *settings]
        folders = [word.removeprefix("output=") for word in words if word.startswith("output=")]
        return Path(folders[-1])
