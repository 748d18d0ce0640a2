"""Entry point for the `raylm` command.

Exit codes: 0 success; 1 a bug (with a traceback); 2 a one-line error the user can fix; 3 finished, but some rows have
no completion or score, a planned run won't fit in memory, or a sweep's export failed; 4 `--fail-if` was inconclusive;
130 and 143 interrupted, which is how a shell reports the signal that ends the process. With --json, stdout is a single
JSON object, with the key `error` after a failure, and everything else goes to stderr.
"""

import argparse
import ctypes
import json
import os
import select
import shutil
import signal
import sys
import textwrap
import traceback
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from itertools import takewhile
from typing import Any, NoReturn

import raylm
from raylm.cli import chat, data, evaluation, inference, runs, serving, training, ui, weights
from raylm.cli.arguments import find_class, list_usual_settings, read_settings
from raylm.cli.output import show
from raylm.cluster.launchers import check_launcher
from raylm.console.error_reports import BUG, report_error
from raylm.console.log_setup import set_up_command_logging
from raylm.errors import ErrorReport, UsageError, suggest_name
from raylm.storage.urls import hide_arguments
from raylm.utils.display import escape_log
from raylm.utils.log_level import LEVEL_VARIABLE

_JSON_OPTIONS = ("--json", "--json=true", "json=true")
"""Spellings to look for in a command line that can't be parsed."""
_GROUPS = {
    "main commands": ("train", "chat", "evaluate", "sweep", "serve"),
    "before training": ("data", "plan", "config", "optim"),
    "runs": ("ui", "runs", "report", "explain"),
    "models": ("export", "adapter", "vocab", "deploy"),
    "batch inference": ("generate", "score"),
}
"""How `raylm --help` lists the commands."""
_COMMANDS = (
    training.add,
    chat.add,
    serving.add,
    ui.add,
    inference.add,
    evaluation.add,
    data.add,
    weights.add_vocabulary,
    weights.add_optimizers,
    weights.add_adapters,
    runs.add,
    training.add_config,
)


def run_and_exit() -> NoReturn:
    """Runs this process's command line. A command that a signal has stopped cleans up, and then dies of that signal.

    If it only exited with 130, a shell would assume that it had dealt with Ctrl-C, and go on with its script or loop.
    """
    try:
        sys.exit(main())
    except SystemExit as end:
        for number in (signal.SIGINT, signal.SIGTERM):
            if end.code == 128 + number:
                _raise_at_exit(number)
        raise
    except Exception:  # a bug, whose message may quote the user's text
        show(escape_log(traceback.format_exc().rstrip()), file=sys.stderr)
        sys.exit(1)


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs one command and returns its exit code."""
    words = sys.argv[1:] if arguments is None else arguments
    as_json = any(word.lower() in _JSON_OPTIONS for word in takewhile(lambda word: word != "--", words))
    try:
        options = parse(words)
        as_json = options.json
        if "verbose" in options:
            os.environ[LEVEL_VARIABLE] = "debug"
        set_up_command_logging()
        check_launcher()
        code: int = options.run(options) or 0
        sys.stdout.flush()
    except Exception as error:
        if isinstance(error, BrokenPipeError) and _discard_output():
            return 128 + signal.SIGPIPE
        report = _report(error, as_json=as_json)
        if report.kind == BUG:
            raise
        show(f"error: {report}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        return _report_signal(signal.SIGINT, "interrupted", as_json=as_json)
    except SystemExit as end:
        if isinstance(end.__cause__, UsageError):
            _report(end.__cause__, as_json=as_json)
        if end.code != signal.SIGTERM:
            raise
        return _report_signal(signal.SIGTERM, "terminated", as_json=as_json)
    return code


def _raise_at_exit(number: signal.Signals) -> None:
    """Has the C library raise a signal once Python has shut down. PID 1 is immune to it, and keeps its exit code.

    Python's `atexit` would be too early, because files that the user's code left open are flushed after it.
    """
    signal.signal(number, signal.default_int_handler)  # Python replaces its own handlers with SIG_DFL as it shuts down
    libc = ctypes.CDLL(None)
    libc["__cxa_atexit"](libc["raise"], ctypes.c_void_p(number), None)  # like atexit(3), but with an argument


def _report_signal(number: int, problem: str, *, as_json: bool) -> int:
    show(problem, file=sys.stderr)
    if as_json:
        with suppress(OSError):  # the signal may have ended the reader too
            show(json.dumps({"error": asdict(ErrorReport("Interrupted", "", problem))}))
    return 128 + number


def _report(error: Exception, *, as_json: bool) -> ErrorReport:
    report = report_error(error)
    if as_json:
        with suppress(OSError):  # stdout may be on the disk that is full
            show(json.dumps({"error": asdict(report)}))
    return report


def _discard_output() -> bool:
    """Returns whether the reader of stdout has ended, such as `head`. The rest of the output is then discarded."""
    stdout = select.poll()
    stdout.register(sys.stdout, 0)
    if not any(event & select.POLLERR for _, event in stdout.poll(0)):
        return False
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    return True


def parse(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    """Returns the options of a command line. Prints the help and exits if it names no command.

    Raises:
        ConfigError: A setting is unknown. Other mistakes exit with a usage message.
    """
    words = list(sys.argv[1:] if arguments is None else arguments)
    end = words.index("--") if "--" in words else len(words)
    parser = _build_parser()
    options, rest = parser.parse_known_args(words[:end])
    if "run" not in options and not rest:
        options.command.print_help()
        parser.exit()
    if "config_class" not in options:
        return parser.parse_args(words)
    is_bare = ["raylm", *words] == options.command.prog.split()
    if is_bare and find_class(options.config_class).ARGUMENT == "model":  # `raylm ui` has a default folder
        options.command.error("needs a model or a YAML file")
    if respelled := read_settings(options, rest, words[end + 1 :]):
        options.command.parse_args(respelled, options)
    return options


class _Parser(argparse.ArgumentParser):
    """Adds a command's example to its help and usage errors, and its settings to its help. Suggests the nearest command
    for an unknown one, as argparse does from Python 3.14 on."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        # With a default, a command's parser would overwrite a --verbose that came before its name.
        self.add_argument("--verbose", action="store_true", default=argparse.SUPPRESS, help="log debug messages")

    def format_help(self) -> str:
        parts = [f"example: {self.get_default('example')}\n", super().format_help()]
        if first := self.get_default("first"):
            settings = list_usual_settings(self)
            parts.append(_format_list("arguments", dict([first])))
            parts += [_format_list("common settings (key=value or --key value)", settings)] if settings else []
            parts.append("For any setting, run `raylm config explain KEY`, or see docs/configuration.md.\n")
        return "\n".join(parts if self.get_default("example") else parts[1:])

    def error(self, message: str) -> NoReturn:
        problem = hide_arguments(message)
        example = f"example: {self.get_default('example')}\n" if self.get_default("run") else ""
        show(f"{self.format_usage()}{example}{self.prog}: error: {problem}", file=sys.stderr)
        raise SystemExit(2) from UsageError(self.prog, problem, f"See `{self.prog} --help`.")

    def _check_value(self, action: argparse.Action, value: str) -> None:
        if value == "":
            raise argparse.ArgumentError(action, "is empty. Check for an unset shell variable.")
        if action.choices is not None and value not in action.choices:
            remedy = suggest_name(str(value), action.choices)
            raise argparse.ArgumentError(action, f"unknown value {value!r}. {remedy}")


def _format_list(title: str, descriptions: dict[str, str], column: int = 24) -> str:
    width = max(shutil.get_terminal_size().columns - 2, 2 * column)
    indent = " " * column
    lines = [
        textwrap.fill(text, width, initial_indent=f"  {name} ".ljust(column), subsequent_indent=indent)
        for name, text in descriptions.items()
    ]
    return "\n".join([f"{title}:", *lines, ""])


def _build_parser() -> argparse.ArgumentParser:
    parser: argparse.ArgumentParser = _Parser(
        prog="raylm",
        usage="%(prog)s COMMAND ...",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.set_defaults(command=parser, example="raylm train MODEL data=chats.jsonl output=runs/mine")
    parser.add_argument("--version", action="version", version=f"raylm {raylm.__version__}")
    commands = parser.add_subparsers(prog="raylm", metavar="COMMAND", help=argparse.SUPPRESS)
    for add in _COMMANDS:
        add(commands)
    lists = [
        _format_list(title, {name: commands.choices[name].get_default("summary") for name in names}, column=14)
        for title, names in _GROUPS.items()
    ]
    parser.description = "\n".join(["Fine-tune, evaluate and serve large language models on Ray.\n", *lists])
    return parser
