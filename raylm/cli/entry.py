"""Entry point for the `raylm` command.

Exit codes: 0 success; 1 a bug (with a traceback); 2 a one-line error the user can fix; 3 finished, but some rows have
no completion or score, a planned run won't fit in memory, a replayed step differs, or a server is running a different
model; 4 `raylm verify` or `--fail-if` was inconclusive. With --json, stdout is a single JSON object and everything else
goes to stderr.
"""

import argparse
import errno
import logging
import os
import select
import signal
import sys
from collections.abc import Sequence

import raylm
from raylm.cli import chat, data, evaluation, inference, runs, serving, training, ui, weights
from raylm.cli.arguments import find_class
from raylm.errors import RaylmError, suggest_name
from raylm.utils.display import make_log_formatter

# In the order of `raylm --help`.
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


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs one command and returns its exit code."""
    options = parse(arguments)
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(make_log_formatter())
    logging.basicConfig(handlers=[handler])  # of other libraries, only warnings
    logging.getLogger("raylm").setLevel(logging.INFO)
    try:
        code: int = options.run(options) or 0
        sys.stdout.flush()
    except RaylmError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    except OSError as error:
        if isinstance(error, BrokenPipeError) and _discard_output():
            return 128 + signal.SIGPIPE
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        where = f"{error.filename}: " if error.filename else ""
        print(f"error: {where}{error.strerror}. Free up disk space and rerun the command.", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        return 130
    except SystemExit as end:
        if end.code != signal.SIGTERM:
            raise
        print("terminated", file=sys.stderr)
        return 128 + signal.SIGTERM
    return code


def _discard_output() -> bool:
    """Returns whether the reader of stdout has ended, such as `head`. The rest of the output is then discarded."""
    stdout = select.poll()
    stdout.register(sys.stdout, 0)
    if not any(event & select.POLLERR for _, event in stdout.poll(0)):
        return False
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    return True


def parse(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    """Returns the options of a command line. Exits with a usage message if it is invalid.

    argparse does not assign positional arguments after an option. They are added to the prompts or settings before it.
    """
    parser = _build_parser()
    options, extra = parser.parse_known_args(arguments)
    positional = next((name for name in ("prompts", "overrides") if name in options), None)
    unknown = [item for item in extra if item.startswith("-") or ("=" not in item and positional != "prompts")]
    if extra and (unknown or positional is None):
        parser.error(f"unrecognized arguments: {' '.join(unknown or extra)}{_suggest_setting(unknown, options)}")
    if positional is not None:
        setattr(options, positional, [*getattr(options, positional), *extra])
    return options


def _suggest_setting(unknown: Sequence[str], options: argparse.Namespace) -> str:
    """Returns `. Did you mean training.max_steps=3?` for `--max_steps=3`. Empty if no setting is similar."""
    from raylm.config.load import find_nearest_key

    if not unknown or "config_class" not in options:
        return ""
    name, _, value = unknown[0].lstrip("-").partition("=")
    key = find_nearest_key(name.replace("-", "_").split("."), find_class(options.config_class))
    return f". Did you mean {key}={value or '…'}?" if key else ""


class _Parser(argparse.ArgumentParser):
    """Lists the settings of a command in its help. Suggests the nearest command for an unknown one, as argparse does
    from Python 3.14 on."""

    def format_help(self) -> str:
        if config_class := self.get_default("config_class"):
            names = ", ".join(find_class(config_class).model_fields)
            self.epilog = f"settings: {names}. Run `raylm config explain KEY` for details."
        return super().format_help()

    def _check_value(self, action: argparse.Action, value: str) -> None:
        if action.choices is not None and value not in action.choices:
            remedy = suggest_name(str(value), action.choices)
            raise argparse.ArgumentError(action, f"unknown value {value!r}. {remedy}")


def _build_parser() -> argparse.ArgumentParser:
    parser: argparse.ArgumentParser = _Parser(
        prog="raylm", description="Fine-tune, evaluate and serve large language models on Ray."
    )
    parser.add_argument("--version", action="version", version=f"raylm {raylm.__version__}")
    commands = parser.add_subparsers(title="commands", required=True, metavar="COMMAND")
    for add in _COMMANDS:
        add(commands)
    return parser
