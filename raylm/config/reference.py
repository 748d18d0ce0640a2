"""The configuration reference: every setting with its type, default and description, taken from the field docstrings.

`raylm config explain KEY` prints one entry. docs/configuration.md has all; tests/config/test_reference.py writes it.
"""

import json
import typing
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import date
from types import NoneType, UnionType
from typing import Annotated, Any, Literal

from pydantic import BaseModel

from raylm.config.base import BaseConfig
from raylm.config.evaluation import EvaluateConfig, JudgeConfig
from raylm.config.generate import GenerateConfig
from raylm.config.load import find_section_class
from raylm.config.placement import ACTOR_PLACEMENT_KEYS, WORKER_PLACEMENT_KEYS, NodeSelectionConfig
from raylm.config.score import ScoreConfig
from raylm.config.serving import ServeConfig
from raylm.config.sweep import SweepConfig
from raylm.config.train import TrainConfig
from raylm.config.ui import UiConfig
from raylm.config.vocabulary import VocabularyConfig
from raylm.errors import ConfigError, suggest_name

COMMAND_CONFIGS: dict[str, type[BaseConfig]] = {
    "train": TrainConfig,
    "sweep": SweepConfig,
    "serve": ServeConfig,
    "ui": UiConfig,
    "generate": GenerateConfig,
    "score": ScoreConfig,
    "evaluate": EvaluateConfig,
    "judge": JudgeConfig,
    "vocab extend": VocabularyConfig,
}
"""Command -> its configuration."""


@dataclass(frozen=True, slots=True)
class Setting:
    """An entry of the configuration reference.

    key: dotted; `[]` marks the items of a list.
    type: as users know it from YAML, or `section`.
    default: as JSON; empty if the setting is required.
    text: its description.
    """

    key: str
    type: str
    default: str
    text: str


def iter_settings(config_class: type[BaseModel], prefix: str = "") -> Iterator[Setting]:
    """Yields all settings of a configuration in the order of the fields; a section comes before its own settings."""
    placement_keys = ACTOR_PLACEMENT_KEYS | WORKER_PLACEMENT_KEYS
    if issubclass(config_class, NodeSelectionConfig):  # pydantic lists inherited fields first
        fields = sorted(config_class.model_fields.items(), key=lambda item: item[0] in placement_keys)
    else:
        fields = list(config_class.model_fields.items())
    for name, field in fields:
        key = f"{prefix}{name}"
        section_class = find_section_class(field.annotation)
        type_name = _format_type(field.annotation)
        is_section = section_class is not None and not type_name.startswith("list")
        text = " ".join((field.description or (section_class and section_class.__doc__) or "").split())
        has_default = not (field.is_required() or is_section)
        default = json.dumps(field.get_default(), default=lambda date: "today") if has_default else ""
        yield Setting(key, "section" if is_section else type_name, default, text)
        if section_class is not None:
            yield from iter_settings(section_class, f"{key}." if is_section else f"{key}[].")


def explain_setting(key: str) -> str:
    """Returns the entries of a setting, one for each command that has it; for a section also its settings.

    key: dotted, or only its last part.

    Raises ConfigError for an unknown key.
    """
    entries: list[str] = []
    known: list[str] = []
    for command, config_class in COMMAND_CONFIGS.items():
        settings = list(iter_settings(config_class))
        keys = [setting.key for setting in settings]
        known += keys
        for setting in settings:
            if f".{setting.key}".endswith(f".{key}"):
                default = f", default {setting.default}" if setting.default else ""
                inner_keys = [other for other in keys if other.removeprefix(setting.key).startswith((".", "["))]
                lines = (f"{setting.key} (raylm {command}): {setting.type}{default}", setting.text, *inner_keys)
                entries.append("\n".join(lines))
    if not entries:
        raise ConfigError(key, "is not a setting.", suggest_name(key, dict.fromkeys(known)))
    return "\n\n".join(entries)


def _format_type(annotation: Any) -> str:
    """Returns a type as users know it from YAML."""
    origin = typing.get_origin(annotation)
    arguments = typing.get_args(annotation)
    if origin is Annotated:
        return _format_type(arguments[0])
    if origin is Literal:
        return ", ".join(f"`{json.dumps(value).strip(chr(34))}`" for value in arguments)
    if origin in (UnionType, typing.Union):
        return " or ".join(dict.fromkeys(map(_format_type, arguments)))
    if origin in (tuple, list):
        return f"list of {_format_type(arguments[0])}"
    if origin is dict:
        return "mapping"
    if annotation is date:
        return "date"
    names = {str: "text", int: "integer", float: "number", bool: "`true`, `false`", NoneType: "`null`"}
    return names.get(annotation, "mapping" if find_section_class(annotation) else "any value")
