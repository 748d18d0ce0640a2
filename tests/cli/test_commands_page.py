"""docs/commands.md, which is generated from the parsers.

argparse's own help is not used, because it depends on the version of Python and the width of the terminal.
"""

import argparse
import html
from pathlib import Path

import pytest

from raylm.cli import entry
from raylm.cli.arguments import MODEL_HELP, find_class
from raylm.config.reference import COMMAND_CONFIGS
from tests.cli.commands import iter_commands

PAGE = Path(__file__).parents[2] / "docs" / "commands.md"
INTRODUCTION = """\
# Commands

This page lists every command and its options. To see the same in your terminal, run `raylm COMMAND --help`.

Most commands take [settings](configuration.md), as in `raylm COMMAND [MODEL] [key=value ...] [options]`, and all read
them the same way:

- `MODEL` is a Hub ID, folder, URI or run, or a YAML file with settings. You can also leave it out and write `model=…`.
- `learning_rate=1e-4`, `--learning-rate 1e-4` and `--learning_rate=1e-4` mean the same, as does the Python keyword.
- A name needs its section, as in `optimizer.name`, only if several sections have it. A plain value sets a section's
  main setting, as in `optimizer=lion`.
- Values are YAML, so quote lists and mappings: `'data=[a.jsonl, b.jsonl]'`. Plain names only need commas:
  `tasks=piqa,gsm8k`. Any list takes a single value, as in `report_to=wandb`.
- An empty value is an error, so write `null` to unset something.
- Repeated lists and mappings add up, as in `--data a.jsonl --data b.jsonl`, and together replace a YAML file's value.
  A second `adapter`, `against` or model to run is an error. For other settings, the last value wins.
- In stop strings and tokens, an uppercase marker such as `[END]` is text. `stop='\\n'` stops at a line break.
- Words after `--` are never settings, which helps if a prompt looks like one.

Add `--verbose` before or after any command's name for [debug logs](troubleshooting.md#getting-debug-logs).

For scripts, add `--json` to any command. It prints one JSON object to stdout and sends everything else to stderr.
If the command fails, the object's `error` has `kind`, `where`, `problem` and `remedy`, and lists invalid settings under
`faults`. The kind is an exception's name, such as `ConfigError` or `UsageError`, or else `DiskFull`,
`Interrupted` or `Bug`. An interrupted run or sweep that has saved its progress prints its result, with `signal` set.

| exit code | meaning |
|---|---|
| 0 | success |
| 1 | a bug, with a traceback |
| 2 | an error that you can fix |
| 3 | finished, but some rows have no completion or score, a planned run won't fit in memory, \
a failed trial cut a sweep's walk short, a sweep's export failed, or the `--fail-if` condition is met |
| 4 | `--fail-if` was inconclusive |
| 130, 143 | Ctrl-C or SIGTERM. The command cleans up and then dies of that signal, so Ctrl-C stops a shell loop too |
"""


def format_argument(action: argparse.Action) -> str:
    """Returns an argument as in a usage line, such as `--step N` or `[key=value ...]`."""
    value = str(action.metavar or action.dest.upper())
    if action.choices:
        value = "{" + ",".join(map(str, action.choices)) + "}"
    forms: dict[int | str | None, str] = {0: "", "?": f"[{value}]", "*": f"[{value} ...]", "+": f"{value} ..."}
    if isinstance(action.metavar, tuple):
        first, second = action.metavar
        forms[action.nargs] = f"{first} [{second} ...]" if action.nargs == "+" else f"{first} {second}"
    return f"{', '.join(action.option_strings)} {forms.get(action.nargs, value)}".strip()


def format_row(action: argparse.Action) -> str:
    assert action.help, f"{format_argument(action)} has no help"
    cells = (f"`{format_argument(action)}`", html.escape(action.help % vars(action), quote=False))
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"


def format_command(command: argparse.ArgumentParser) -> list[str]:
    shown = [action for action in command._actions if action.help != argparse.SUPPRESS]
    actions = [action for action in shown if action.dest not in ("help", "json", "verbose")]
    required = [action for action in actions if action.required or not action.option_strings]
    usage = [command.prog, *map(format_argument, required), *(["[OPTIONS]"] if required != actions else [])]
    rows = list(map(format_row, actions))
    if first := command.get_default("first"):
        usage = [str(command.usage) % {"prog": command.prog}]
        if first[1] != MODEL_HELP:  # which the introduction gives once
            rows.insert(0, f"| `{first[0]}` | {first[1]} |")
    description = str(command.description)
    if config_class := command.get_default("config_class"):
        name = next(name for name, kind in COMMAND_CONFIGS.items() if kind is find_class(config_class))
        description += f" See its [settings](configuration.md#raylm-{name.replace(' ', '-')})."
    lines = [f"## `{command.prog}`", "", description, ""]
    if " ".join(usage).removeprefix(command.prog) not in ("", " [MODEL] [key=value ...] [options]"):
        lines += ["```text", " ".join(usage), "```", ""]
    if rows:
        lines += ["| argument | description |", "|---|---|", *rows, ""]
    return lines


def test_the_page_is_current(request: pytest.FixtureRequest) -> None:
    commands = iter_commands(entry._build_parser())
    text = "\n".join([INTRODUCTION, *(line for command in commands for line in format_command(command))])
    if request.config.getoption("--write-docs"):
        PAGE.write_text(text, encoding="utf-8")
    assert PAGE.read_text(encoding="utf-8") == text, "run: pytest tests/cli/test_commands_page.py --write-docs"
