"""Reads the commands and files that a page of the documentation shows."""

import re
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
HUB_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
MODEL = "models/SmolLM2-135M-Instruct"
"""The folder of the tiny model that replaces it."""


@dataclass(frozen=True, slots=True)
class Command:
    """A line of a `bash` block, joined with its continuation lines. comment: the comment in the line above, if any."""

    line: str
    comment: str


def read_commands(page: Path) -> list[Command]:
    """Returns the commands of a page in their order."""
    commands = []
    for block in re.findall(r"```bash\n(.*?)```", page.read_text(), re.DOTALL):
        comment = ""
        for line in block.replace("\\\n", " ").splitlines():
            if line.strip() and not line.startswith("#"):
                commands.append(Command(line, comment))
            comment = line.removeprefix("# ") if line.startswith("#") else ""
    return commands


def read_files(page: Path) -> dict[str, str]:
    """Returns the text of files by their names: blocks that follow a line with `NAME:`, or begin with `# NAME`."""
    text = page.read_text()
    named = re.findall(r"^`([\w.]+)`:\n\n```(?:yaml|jinja)\n(.*?)```", text, re.DOTALL | re.MULTILINE)
    programs = re.findall(r"```python\n# ([\w.]+)\n(.*?)```", text, re.DOTALL)
    return dict(named + programs)


def read_snippets(page: Path) -> list[str]:
    """Returns the `python` blocks of a page that are not files."""
    return re.findall(r"```python\n(?!# [\w.]+\n)(.*?)```", page.read_text(), re.DOTALL)


def use_tiny_model(text: str) -> str:
    """Returns a configuration or command with the tiny model."""
    return text.replace(HUB_MODEL, MODEL)
