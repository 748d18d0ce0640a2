"""Prints the names that a release documents, for documented_names.yaml. Run it in that release's source folder:

    PYTHONPATH=. python PATH/TO/freeze_names.py

test_documented_names.py explains the notation.
"""

import argparse
import inspect
import re
import textwrap
from pathlib import Path
from typing import Literal, get_args, get_origin

import raylm
from raylm.cli.entry import _build_parser
from raylm.config.base import BaseConfig
from raylm.config.names import find_section, find_section_class, list_short_names, qualify_name
from raylm.data.formats.parse import FORMATS
from raylm.data.templates.presets import PRESETS
from raylm.evaluation.questions.tasks import _load_shipped_tasks
from raylm.optim.registry import OPTIMIZERS

GUIDES = "\n".join(
    file.read_text() for file in sorted(Path("docs").glob("*.md")) if file.stem not in ("architecture", "benchmarks")
)


def list_commands(parser):
    if parser.get_default("run"):
        yield parser
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for command in action.choices.values():
                yield from list_commands(command)


def name_settings(command):
    return (command.get_default("config_class") or "").partition(":")[2]


def describe_command(command):
    required = ["x"] if name_settings(command) else []
    options = [f"**{name_settings(command)}"] if name_settings(command) else []
    for action in command._actions:
        count = action.nargs if isinstance(action.nargs, int) else 1
        values = [f"={choice}" for choice in action.choices or ()] or ["=1" * count]
        if action.option_strings:
            words = [name + value for name in action.option_strings for value in values]
            (required if action.required else options).extend(words)
        elif action.choices:
            options += action.choices
        elif action.help != argparse.SUPPRESS:
            required.append("x")
    return " ".join([*command.prog.split()[1:], *required]), [word for word in options if word not in ("-h", "--help")]


def list_values(annotation):
    if get_origin(annotation) is Literal:
        return [value for value in get_args(annotation) if isinstance(value, str)]
    return [value for inner in get_args(annotation) for value in list_values(inner)]


def list_settings(config_class, prefix=""):
    for name, field in config_class.model_fields.items():
        key = prefix + name
        yield from [f"{key}={value}" for value in list_values(field.annotation)] or [key]
        if section_class := find_section_class(field.annotation):
            is_mapping = get_origin(field.annotation) is dict
            yield from list_settings(section_class, f"{key}.x." if is_mapping else f"{key}.")


def list_names(config_class):
    names = [*list_short_names(config_class), *(n for n in config_class.model_fields if find_section(config_class, n))]
    if config_class.PASSES_ON:
        inner_class = config_class.PASSES_ON[1]
        names += [*list_short_names(inner_class), *inner_class.model_fields]
    for name in dict.fromkeys(names):
        try:
            key = qualify_name(config_class, name, "")
        except raylm.ConfigError:
            continue
        if key != name:
            yield f"{name}>{key}"


def list_parameters(function):
    for index, parameter in enumerate(inspect.signature(function).parameters.values()):
        if parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
            position = "" if parameter.kind == parameter.KEYWORD_ONLY else f"{index}:"
            yield position + parameter.name + ("!" if parameter.default is parameter.empty else "")


def list_members(owner):
    if issubclass(owner, Exception):
        return ["where", "problem", "remedy"]
    own = [base for base in owner.__mro__ if base.__module__.startswith("raylm.")]
    names = {name for base in own for name in (*vars(base), *inspect.get_annotations(base)) if name[0] != "_"}
    if owner is raylm.Run:  # most of its fields only connect raylm's own callbacks
        names &= {
            "step",
            "metrics",
            "micro_batches",
            *re.findall(r"\brun\.(\w+)", GUIDES + inspect.getdoc(raylm.Callback)),
        }
    return sorted(names)


def list_all():
    commands = list(list_commands(_build_parser()))
    configs = {name: getattr(raylm, name) for name in map(name_settings, commands) if name}
    functions = {command.get_default("function"): name_settings(command) for command in commands}
    functions |= {raylm.plan: "TrainConfig", raylm.deploy: "ServeConfig"}
    members = {"raylm": raylm.__all__}
    calls = {}
    for name in sorted(set(raylm.__all__) - {"__version__"}):
        value = getattr(raylm, name)
        if not inspect.isclass(value) or issubclass(value, BaseConfig):
            calls[f"raylm.{name} {functions.get(value, '')}".strip()] = list_parameters(value)
            continue
        members[f"raylm.{name}"] = list_members(value)
        for member in members[f"raylm.{name}"]:
            if inspect.isfunction(method := getattr(value, member, None)):
                calls[f"raylm.{name}.{member}"] = list_parameters(method)
    imports = re.findall(r"\b(raylm[\w.]+)(?::| import )(\w+)", GUIDES)
    for module, name in dict.fromkeys(imports):
        members.setdefault(module, []).append(name)
    options = {
        job.name: re.findall(r'add_argument\(\s*"(--[\w-]+)', job.read_text()) for job in Path("jobs").glob("*.py")
    }
    return {
        "setting": {name: list_settings(config_class) for name, config_class in configs.items()},
        "short name": {name: list_names(config_class) for name, config_class in configs.items()},
        "built-in": {
            "optimizer": OPTIMIZERS,
            "template": PRESETS,
            "format": FORMATS,
            "task": _load_shipped_tasks().tasks,
        },
        "option": dict(map(describe_command, commands)),
        "member": members,
        "parameter": calls,
        "job": dict(sorted(options.items())),
        "variable": {"raylm": sorted(set(re.findall(r"RAYLM_[A-Z_]+", GUIDES)))},
    }


if __name__ == "__main__":
    print(f"# The names that raylm {raylm.__version__} documents, from freeze_names.py. See test_documented_names.py.")
    for kind, owners in list_all().items():
        print(f"{kind}:")
        for owner, names in owners.items():
            if text := " ".join(names):
                line = f'  {owner}: "{text}"'
                print(
                    textwrap.fill(line, 120, subsequent_indent="    ", break_on_hyphens=False, break_long_words=False)
                )
