"""The configuration reference: every setting with its type, default and description, taken from the field docstrings.

`raylm config explain KEY` prints one entry. docs/configuration.md has all; tests/config/test_reference.py writes it.
"""

import json
import typing
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import date, datetime
from types import NoneType, UnionType
from typing import Annotated, Any, Literal

from pydantic import BaseModel

from raylm.config.base import BaseConfig
from raylm.config.draft import DistillDraftConfig
from raylm.config.evaluation import EvaluateConfig, JudgeConfig
from raylm.config.generate import GenerateConfig
from raylm.config.load import find_section_class
from raylm.config.score import ScoreConfig
from raylm.config.serving import ServeConfig
from raylm.config.sweep import SweepConfig
from raylm.config.train import TrainConfig
from raylm.config.vocabulary import VocabularyConfig
from raylm.errors import ConfigError, suggest_name

COMMAND_CONFIGS: dict[str, type[BaseConfig]] = {
    "train": TrainConfig,
    "sweep": SweepConfig,
    "serve": ServeConfig,
    "generate": GenerateConfig,
    "score": ScoreConfig,
    "evaluate": EvaluateConfig,
    "judge": JudgeConfig,
    "distill-draft": DistillDraftConfig,
    "vocab extend": VocabularyConfig,
}
"""Command -> its configuration."""


@dataclass(frozen=True, slots=True)
class Setting:
    """A setting. key: dotted; `[]` marks the items of a list. default: as JSON, empty if the setting is required."""

    key: str
    type: str
    default: str
    text: str


def iter_settings(kind: type[BaseModel], prefix: str = "") -> Iterator[Setting]:
    """Yields all settings of a configuration in the order of the fields; a section comes before its own settings."""
    for name, field in kind.model_fields.items():
        key = f"{prefix}{name}"
        section = find_section_class(field.annotation)
        type_name = _type_name(field.annotation)
        is_section = section is not None and not type_name.startswith("list")
        text = " ".join((field.description or (section and section.__doc__) or "").split())
        has_default = not (field.is_required() or is_section)
        default = json.dumps(field.get_default(), default=lambda date: "today") if has_default else ""
        yield Setting(key, "section" if is_section else type_name, default, text)
        if section is not None:
            yield from iter_settings(section, f"{key}." if is_section else f"{key}[].")


def explain_setting(key: str) -> str:
    """Returns the entries of a setting, one for each command that has it; for a section also its settings.
    key: dotted, or only its last part.

    Raises ConfigError for an unknown key.
    """
    entries: list[str] = []
    known: list[str] = []
    for command, kind in COMMAND_CONFIGS.items():
        settings = list(iter_settings(kind))
        known += [setting.key for setting in settings]
        for setting in settings:
            if f".{setting.key}".endswith(f".{key}"):
                default = f", default {setting.default}" if setting.default else ""
                parts = [one.key for one in settings if one.key.removeprefix(setting.key).startswith((".", "["))]
                lines = (f"{setting.key} (raylm {command}): {setting.type}{default}", setting.text, *parts)
                entries.append("\n".join(lines))
    if not entries:
        raise ConfigError(key, "is not a setting.", suggest_name(key, dict.fromkeys(known)))
    return "\n\n".join(entries)


def _type_name(annotation: Any) -> str:
    """Returns a type as users know it from YAML."""
    origin = typing.get_origin(annotation)
    arguments = typing.get_args(annotation)
    if origin is Annotated:
        return _type_name(arguments[0])
    if origin is Literal:
        return ", ".join(f"`{json.dumps(value).strip(chr(34))}`" for value in arguments)
    if origin in (UnionType, typing.Union):
        return " or ".join(dict.fromkeys(map(_type_name, arguments)))
    if origin in (tuple, list):
        return f"list of {_type_name(arguments[0])}"
    if origin is dict:
        return "mapping"
    if annotation in (date, datetime):
        return "date"
    names = {str: "text", int: "integer", float: "number", bool: "`true`, `false`", NoneType: "`null`"}
    return names.get(annotation, "mapping" if find_section_class(annotation) else "any value")
