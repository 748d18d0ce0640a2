"""Finds the setting that a name means, such as `optimizer.learning_rate` for `learning_rate`.

A name needs no section if it's unique or in the configuration's `SHORT_NAMES`, and a plain value for a section sets its
`MAIN_SETTING`. The command line, Python keywords and files all go through `qualify_name`. Settings can also be
found by the `Mark` on their fields.
"""

import difflib
import typing
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any

from pydantic.fields import FieldInfo

from raylm.config.base import BaseConfig, ConfigT, Mark, ValueT, collect_types
from raylm.config.data import SourceConfig, find_object_type
from raylm.config.migration import SETTING, find_advice
from raylm.errors import ConfigError

_CLEAR_WITHOUT_SECTION = (
    *("model.", "data.", "run.", "training.", "cluster."),
    *("objective.name", "optimizer.name", "optimizer.learning_rate", "schedule.name"),
)
"""Prefixes of the keys that advice shortens. Others need their section to be understood, such as `lora.rank`."""


def qualify_name(config_class: type[BaseConfig], name: str, value: object = None) -> str:
    """Returns the dotted key that `name=value` sets, or the name itself if it's unknown.

    Raises:
        ConfigError: Several sections have a setting with this name.
    """
    key = _find_key(config_class, name)
    if key is None:
        return name
    section_class = find_section(config_class, key)
    if section_class and section_class.MAIN_SETTING and not _is_section(value, section_class):
        return f"{key}.{section_class.MAIN_SETTING}"
    return key


def is_setting(config_class: type[BaseConfig], name: str) -> bool:
    """Returns whether a name starts with a setting or section. Raises ConfigError if it's ambiguous."""
    return _find_key(config_class, name) is not None


def list_short_names(config_class: type[BaseConfig]) -> dict[str, str]:
    """Returns the dotted key for each name that needs no section."""
    names = _map_names_to_keys(config_class)
    return {name: keys[0] for name, keys in names.items() if len(keys) == 1 and keys[0] != name}


@cache
def list_advised_names(config_class: type[BaseConfig]) -> Mapping[str, str]:
    """Returns the short name that advice uses for each dotted key that has one, such as `method` or `optimizer`."""
    names = {key: name for name, key in list_short_names(config_class).items()}
    names |= {qualify_name(config_class, section, ""): section for section in config_class.model_fields}
    return {key: name for key, name in names.items() if key.startswith(_CLEAR_WITHOUT_SECTION)}


def flatten_sections(config_class: type[BaseConfig], settings: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Returns nested sections as dotted keys. Mappings such as `optimizer.learning_rates` are values."""
    flat: dict[str, Any] = {}
    for name, value in settings.items():
        key = f"{prefix}{name}"
        if isinstance(value, dict) and value and find_section(config_class, key):
            flat |= flatten_sections(config_class, value, f"{key}.")
        else:
            flat[key] = value
    return flat


def suggest_setting(config_class: type[BaseConfig], path: Sequence[str], known: Sequence[str]) -> str:
    """Returns a hint for an unknown key, or "" if nothing is close.

    Args:
        config_class: The whole configuration.
        path: The parts of the unknown key.
        known: The keys of its section.
    """
    *sections, name = path
    section = ".".join(sections)
    prefix = f"{section}." if find_section(config_class, section) else ""  # a list's items have no dotted keys
    keys = _map_names_to_keys(config_class)
    if not sections and (hint := config_class.HINTS.get(name.replace("-", "_"))):
        return hint
    if not sections and name in SourceConfig.model_fields and "data" in keys:
        return f"It belongs to a dataset, as in 'data={{path: FILE, {name}: …}}'."
    advice = "" if name in keys else find_advice(name)
    if counterpart := SETTING.search(advice):
        key = counterpart[1]
        if find_field(config_class, key):
            return f"Did you mean {key}?" if advice == f"`{key}`" else f"In raylm: {advice.replace('`', '')}."
        name = key.rpartition(".")[2]
    if name not in known and sections and name in keys:
        return f"Did you mean {keys[name][0]}?"
    if matches := difflib.get_close_matches(name, known, n=1, cutoff=0.8):
        return f"Did you mean {prefix}{matches[0]}?"
    if matches := difflib.get_close_matches(name, keys, n=1, cutoff=0.8):
        return f"Did you mean {' or '.join(keys[matches[0]])}?"
    if not sections and config_class.PASSES_ON:
        return suggest_setting(config_class.PASSES_ON[1], path, known)
    if matches := difflib.get_close_matches(name, known, n=1, cutoff=0.6 if sections else 0.7):
        return f"Did you mean {prefix}{matches[0]}?"
    return f"If it's a vLLM option, write engine.{name}=…." if not sections and "engine" in known else ""


def find_section_class(annotation: Any) -> type[BaseConfig] | None:
    """Returns the section class that a field contains: directly, optionally, or as items of a list."""
    if isinstance(annotation, type) and issubclass(annotation, BaseConfig):
        return annotation
    for argument in typing.get_args(annotation):
        if section_class := find_section_class(argument):
            return section_class
    return None


def find_section(config_class: type[BaseConfig], dotted: str) -> type[BaseConfig] | None:
    """Returns the section class at a dotted key; None for values (including mappings) and unknown keys."""
    field = find_field(config_class, dotted)
    if field is None or collect_types(field.annotation) & {dict, list, tuple}:
        return None
    return find_section_class(field.annotation)


def find_field(config_class: type[BaseConfig], dotted: str) -> FieldInfo | None:
    """Returns the field of a dotted key; None for unknown keys and inside mappings without fixed keys."""
    parent, dot, name = dotted.rpartition(".")
    section_class = find_section(config_class, parent) if dot else config_class
    if config_class.PASSES_ON and parent == config_class.PASSES_ON[0]:
        section_class = config_class.PASSES_ON[1]
    return section_class.model_fields.get(name) if section_class else None


@cache
def list_marked(config_class: type[BaseConfig], marks: Mark) -> tuple[str, ...]:
    """Returns the dotted keys of the settings with any of these marks. `*` stands for the items of a list."""
    keys = []
    for name, field in config_class.model_fields.items():
        if _has_mark(field.rebuild_annotation(), marks):
            keys.append(name)
        elif section_class := find_section_class(field.annotation):
            prefix = name if find_section(config_class, name) else f"{name}.*"
            keys += [f"{prefix}.{key}" for key in list_marked(section_class, marks)]
    return tuple(keys)


def read_marked(config: BaseConfig, marks: Mark) -> dict[str, list[str]]:
    """Returns the non-empty values of the marked settings by key. The items of a list share the list's key."""
    values: dict[str, list[str]] = {}
    for key in list_marked(type(config), marks):
        _map_marked_setting(config, key, values.setdefault(key.partition(".*")[0], []).append)
    return {key: items for key, items in values.items() if items}


def map_marked(config: ConfigT, marks: Mark, change: Callable[[ValueT], ValueT]) -> ConfigT:
    """Returns the configuration with `change` applied to each non-empty value of the marked settings."""
    for key in list_marked(type(config), marks):
        config = _map_marked_setting(config, key, change)
    return config


def _map_marked_setting(config: ConfigT, key: str, change: Callable[[Any], object]) -> ConfigT:
    if key in list_marked(type(config), Mark.OR_BUILT_IN):
        return map_setting(config, key, lambda name: change(name) if ":" in name else name)
    return map_setting(config, key, change)


def map_setting(value: Any, key: str, change: Callable[[Any], object]) -> Any:
    """Returns a section with `change` applied to each non-empty value of the setting with this dotted key."""
    if not value:
        return value
    if isinstance(value, list | tuple):
        return tuple(map_setting(item, key.removeprefix("*."), change) for item in value)
    if not key:
        return change(value)
    name, _, inner_key = key.partition(".")
    old = getattr(value, name)
    new = map_setting(old, inner_key, change)
    return value if new == old else value.replace({name: new})  # an update would count as set by the user


def _has_mark(annotation: object, marks: Mark) -> bool:
    if isinstance(annotation, Mark):
        return bool(annotation & marks)
    return any(_has_mark(argument, marks) for argument in typing.get_args(annotation))


def _find_key(config_class: type[BaseConfig], name: str) -> str | None:
    first, *inner_names = name.split(".")
    keys = _map_names_to_keys(config_class).get(first.replace("-", "_"))
    if config_class.PASSES_ON and (keys is None or name.startswith(f"{config_class.PASSES_ON[0]}.")):
        prefix, inner_class = config_class.PASSES_ON
        key = _find_key(inner_class, name.removeprefix(f"{prefix}."))
        if key:
            return f"{prefix}.{key}"
    if keys is None:
        return None
    if len(keys) > 1:
        raise ConfigError(first, "is ambiguous.", f"Write {', '.join(keys[:-1])} or {keys[-1]}.")
    key = keys[0]
    for inner_name in inner_names:
        spelled = f"{key}.{inner_name.replace('-', '_')}"
        key = spelled if key == "engine" or find_field(config_class, spelled) else f"{key}.{inner_name}"
    return key


@cache
def _map_names_to_keys(config_class: type[BaseConfig]) -> dict[str, list[str]]:
    """Returns each name's possible dotted keys. Settings of list items have none."""
    keys: dict[str, list[str]] = {}
    for key in _list_keys(config_class):
        keys.setdefault(key.rpartition(".")[2], []).append(key)
    keys = {name: found for name, found in keys.items() if name not in config_class.HINTS}
    keys |= {name: [key] for name, key in config_class.SHORT_NAMES.items()}
    return keys | {name: [name] for name in config_class.model_fields}


def _list_keys(config_class: type[BaseConfig]) -> list[str]:
    keys = []
    for name in config_class.model_fields:
        keys.append(name)
        if section_class := find_section(config_class, name):
            keys += [f"{name}.{key}" for key in _list_keys(section_class)]
    return keys


def _is_section(value: object, section_class: type[BaseConfig]) -> bool:
    """Tells `data={train: …}` from `data={path: …}` and from datasets that are mappings."""
    if not isinstance(value, Mapping) or find_object_type(value):
        return value is None or isinstance(value, section_class)
    return "path" not in value or "path" in section_class.model_fields
