"""Helpers to declare commands and their arguments."""

import argparse
import difflib
import re
from collections.abc import Callable
from pkgutil import resolve_name
from typing import TYPE_CHECKING, TypeAlias

from raylm.errors import ConfigError

if TYPE_CHECKING:
    from raylm.config.base import BaseConfig


Commands: TypeAlias = "argparse._SubParsersAction[argparse.ArgumentParser]"
"""The result of `add_subparsers`, for which argparse has no public name."""


def add_group(commands: Commands, name: str, summary: str) -> Commands:
    """Adds the command group `raylm NAME …` and returns it."""
    return commands.add_parser(name, help=summary).add_subparsers(required=True, metavar="COMMAND")


def add_command(
    commands: Commands, name: str, run: Callable[[argparse.Namespace], int | None], summary: str
) -> argparse.ArgumentParser:
    """Adds a command. `run` gets the parsed options and returns an exit code, or None for 0."""
    description = f"{summary[0].upper()}{summary[1:]}."
    command = commands.add_parser(name, help=summary, description=description)
    command.add_argument("--json", action="store_true", help="print the result as one JSON object on stdout")
    command.set_defaults(run=run)
    return command


def add_overrides(command: argparse.ArgumentParser, config_class: str = "raylm.config.train:TrainConfig") -> None:
    """Adds `key=value` settings after the other arguments. config_class: the class that defines them."""
    command.add_argument("overrides", nargs="*", metavar="key=value", help="settings that override the configuration")
    command.set_defaults(config_class=config_class)


def find_class(name: str) -> "type[BaseConfig]":
    """Returns a configuration class. name: `module:Class`, so that the module is imported only when it is needed."""
    return resolve_name(name)


def is_setting(item: str, config_class: str) -> bool:
    """Tells settings from prompts, which can also contain `=`. Raises ConfigError for what looks like a misspelled
    setting."""
    key, sign, _ = item.partition("=")
    first = key.split(".")[0]
    known = find_class(config_class).model_fields
    if not sign or first in known:
        return bool(sign)
    from raylm.config.migration import SERVER_ONLY

    if first in SERVER_ONLY:
        raise ConfigError(item, "is not a setting.", SERVER_ONLY[first])
    near = difflib.get_close_matches(first, known, n=1, cutoff=0.8)
    if near and re.fullmatch(r"[\w.-]+", key):
        raise ConfigError(item, f"is not a setting. Did you mean {near[0]}?")
    return False
