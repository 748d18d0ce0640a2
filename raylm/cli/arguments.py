"""Declares commands, and reads their settings.

Every command with settings reads the same words: a model, run or YAML file first, and then `key=value` or `--key value`
in any order. argparse only sees the command's own options, such as `--json`.
"""

import argparse
import difflib
import inspect
import re
from collections import deque
from collections.abc import Callable, Sequence
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Literal, NoReturn, TypeAlias, get_args, get_origin

import yaml

from raylm.errors import ConfigError
from raylm.sdk.keywords import DEFAULT
from raylm.storage.urls import hide_secrets

if TYPE_CHECKING:
    from raylm.config.base import BaseConfig


Commands: TypeAlias = "argparse._SubParsersAction[argparse.ArgumentParser]"
"""The result of `add_subparsers`, for which argparse has no public name."""
MODEL_HELP = "Hub ID, folder, URI or run; or a YAML file with settings"
_ASSIGNMENT = re.compile(r"(?P<name>[A-Za-z_][\w.-]*)=(?P<value>.*)", re.DOTALL)
_OPTION = re.compile(r"--(?P<name>[A-Za-z][\w.-]*)(=(?P<value>.*))?", re.DOTALL)
_ENGINE_SWITCH = re.compile(r"engine\.(trust_remote_code|enforce_eager|(enable|disable)_\w+)")
_BOOLEANS = ("true", "false")


class StoreOnce(argparse.Action):
    """For an option that users may expect to add up, but that takes only one target."""

    def __call__(self, parser: object, namespace: object, values: object, option_string: str | None = None) -> None:
        """Stores the value, unless it would replace an earlier one."""
        if getattr(namespace, self.dest) is not None:
            raise argparse.ArgumentError(self, "can't be repeated. Run the command once for each.")
        setattr(namespace, self.dest, values)


def add_group(commands: Commands, name: str, summary: str) -> Commands:
    """Adds the command group `raylm NAME …` and returns it."""
    group = commands.add_parser(name, help=summary)
    group.set_defaults(command=group, summary=summary)
    return group.add_subparsers(title="commands", metavar="COMMAND")


def add_command(
    commands: Commands, name: str, run: Callable[[argparse.Namespace], int | None], summary: str, example: str
) -> argparse.ArgumentParser:
    """Adds a command.

    Args:
        commands: Its group.
        name: Its last word.
        run: Gets the parsed options, and returns an exit code, or None for 0.
        summary: What it does, in lowercase.
        example: Typical arguments, with which its help starts.
    """
    description = f"{summary[0].upper()}{summary[1:]}."
    command = commands.add_parser(name, help=summary, description=description, allow_abbrev=False)
    command.add_argument("--json", action="store_true", help="print the result as one JSON object on stdout")
    command.set_defaults(run=run, command=command, summary=summary, example=f"{command.prog} {example}".strip())
    return command


def add_settings(
    command: argparse.ArgumentParser,
    config_class: str,
    function: Callable[..., object],
    *,
    first: tuple[str, str] = ("MODEL", MODEL_HELP),
    takes_prompts: bool = False,
) -> None:
    """Lets a command take settings. Its options then have `config` (the first argument, or None), `overrides` (a list
    of `key=value`) and `prompts`.

    Args:
        command: The result of `add_command`.
        config_class: `module:Class`, so that the module is imported only when it's needed.
        function: The command's Python function. The help lists its keywords.
        first: The first argument's name and description.
        takes_prompts: Whether further words are prompts rather than mistakes.
    """
    prompts = " [PROMPT ...]" if takes_prompts else ""
    command.usage = f"%(prog)s [{first[0]}]{prompts} [key=value ...] [options]"
    command.set_defaults(config_class=config_class, function=function, first=first, takes_prompts=takes_prompts)


def format_override(name: str, value: str | list[str]) -> str:
    """Returns `name=value`, quoted so that the text arrives unchanged."""
    return f"{name}=" + yaml.safe_dump(value, default_style='"').strip()


def find_class(name: str) -> "type[BaseConfig]":
    """Returns the configuration class named `module:Class`."""
    return resolve_name(name)


def list_usual_settings(command: argparse.ArgumentParser) -> dict[str, str]:
    """Returns the first sentence about each setting that a command's Python function spells out."""
    from raylm.config.names import find_field, qualify_name

    function = command.get_default("function")
    config_class = find_class(command.get_default("config_class"))
    summaries = {}
    for name, parameter in inspect.signature(function).parameters.items() if function else ():
        field = find_field(config_class, qualify_name(config_class, name, ""))
        if field and field.description and parameter.default is DEFAULT:
            sentence = re.split(r"(?<=\.) ", " ".join(field.description.split()))[0]
            choices = get_args(field.annotation) if get_origin(field.annotation) is Literal else ()
            summaries[name] = f"{sentence} One of {', '.join(choices)}." if choices else sentence
    return summaries


def read_settings(options: argparse.Namespace, words: Sequence[str], literal_words: Sequence[str]) -> list[str]:
    """Sets `config`, `overrides` and `prompts` on a command's options.

    Args:
        options: What argparse has recognized.
        words: The rest, up to `--`.
        literal_words: The words after `--`, which are never settings.

    Returns:
        The command's own options that were spelled as settings, such as `dry_run=true`, in argparse's spelling.

    Raises:
        ConfigError: A word is neither a setting nor an argument of the command.
    """
    from raylm.config.names import is_setting

    config_class = find_class(options.config_class)
    own_options = _list_own_options(options)
    arguments: list[str] = []
    respelled: list[str] = []
    unknown: list[str] = []
    options.overrides = []
    remaining = deque(words)
    while remaining:
        word = remaining.popleft()
        match = _OPTION.fullmatch(word) or _ASSIGNMENT.fullmatch(word)
        if match is None or _is_sentence(options, word, match["name"]):
            arguments.append(word)
            continue
        name = match["name"]
        value = match["value"]
        own_name = name.replace("-", "_")
        if own_name in own_options:
            respelled += _respell_option(own_name, value, remaining, is_switch=own_options[own_name])
        elif name == "config":
            arguments.insert(0, _check_config_file(_take_value(name, remaining) if value is None else value))
        elif is_setting(config_class, name):
            value = _take_setting_value(config_class, name, remaining) if value is None else value
            options.overrides.append(f"{name}={value}")
        else:
            unknown.append(name)
    if unknown:
        _refuse_names(options, unknown)
    if mistaken := [word for word in arguments if re.fullmatch(r"-+[A-Za-z]\S*", word)]:
        raise ConfigError(mistaken[0], "is not an option.", f"See {options.command.prog} --help.")
    _assign_arguments(options, deque([*arguments, *literal_words]))
    return respelled


def _list_own_options(options: argparse.Namespace) -> dict[str, bool]:
    """Returns whether each of a command's argparse options is a switch, which takes no value."""
    return {action.dest: action.nargs == 0 for action in options.command._actions}


def _is_sentence(options: argparse.Namespace, word: str, name: str) -> bool:
    """Tells the prompt "x=2, so what's 3x?" from the setting "system=Be brief.", even if that's misspelled."""
    from raylm.config.names import is_setting

    if not options.takes_prompts or len(word.split()) == 1 or word.startswith("-"):
        return False
    config_class = find_class(options.config_class)
    is_close = "_" in name or difflib.get_close_matches(name, config_class.model_fields, cutoff=0.8)
    return not (is_close or name in _list_own_options(options) or is_setting(config_class, name))


def _refuse_names(options: argparse.Namespace, names: Sequence[str]) -> NoReturn:
    """Reports all unknown names at once, since a command pasted from another tool has many."""
    from raylm.config.names import suggest_setting

    config_class = find_class(options.config_class)
    hints = {}
    for name in names:
        hint = suggest_setting(config_class, name.replace("-", "_").split(".")[:1], list(config_class.model_fields))
        hints[name] = hint or f"See {options.command.prog} --help."
    remedy = hints.pop(names[0])
    if options.takes_prompts:
        remedy += " If it's a prompt, put -- before it."
    others = [f"Neither is {name}. {hint}" for name, hint in hints.items()]
    raise ConfigError(names[0], f"is not a setting of {options.command.prog}.", "\n".join([remedy, *others]))


def _check_config_file(path: str) -> str:
    from raylm.config.load import is_yaml_file

    if not is_yaml_file(path):
        raise ConfigError("config", "must be a YAML file.", "For DeepSpeed's JSON file, write deepspeed=FILE.")
    return path


def _respell_option(name: str, value: str | None, remaining: deque[str], *, is_switch: bool) -> list[str]:
    option = f"--{name.replace('_', '-')}"
    if not is_switch:
        return [f"{option}={_take_value(name, remaining) if value is None else value}"]
    if value is not None and value.lower() not in _BOOLEANS:
        raise ConfigError(f"{name}={value}", "is not valid.", "Use true or false.")
    return [option] if value is None or value.lower() == "true" else []


def _take_value(name: str, remaining: deque[str]) -> str:
    if not remaining or _OPTION.fullmatch(remaining[0]):
        raise ConfigError(f"--{name}", "needs a value.", f"Write --{name} VALUE or {name}=VALUE.")
    return remaining.popleft()


def _take_setting_value(config_class: "type[BaseConfig]", name: str, remaining: deque[str]) -> str:
    """Returns the word after `--name`, or `true` if the setting is used as a switch."""
    from raylm.config.base import collect_types
    from raylm.config.load import is_yaml_file
    from raylm.config.names import find_field, qualify_name

    key = qualify_name(config_class, name, "")
    field = find_field(config_class, key)
    types = collect_types(field.annotation) if field else {bool}
    following = remaining[0] if remaining else ""
    has_value = bool(remaining) and not (_OPTION.fullmatch(following) or _ASSIGNMENT.fullmatch(following))
    if name.endswith("resume") and not (field and field.annotation is bool):
        return remaining.popleft() if has_value and not is_yaml_file(following) else "auto"
    if bool not in types:
        return _take_value(name, remaining)
    if (field and field.annotation in (bool, bool | None)) or _ENGINE_SWITCH.fullmatch(key):
        has_value = following.lower() in (*_BOOLEANS, "yes", "no", "on", "off", "0", "1")
    return remaining.popleft() if has_value else "true"


def _assign_arguments(options: argparse.Namespace, arguments: deque[str]) -> None:
    from raylm.config.load import is_yaml_file

    has_file = bool(arguments) and is_yaml_file(arguments[0])
    has_named_model = any(override.startswith("model=") for override in options.overrides)
    starts_with_prompt = options.takes_prompts and has_named_model and not has_file
    options.config = arguments.popleft() if arguments and not starts_with_prompt else None
    if options.config == "":
        raise ConfigError(options.first[0], "is empty.", "Check for an unset shell variable.")
    options.prompts = list(arguments)
    if arguments and not options.takes_prompts:
        remedy = f"Write settings as key=value, and lists as 'key=[a, b]', for example: {options.example}"
        raise ConfigError(hide_secrets(arguments[0]), "is not a setting.", remedy)
