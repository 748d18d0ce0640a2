"""Loads YAML files, command-line settings and Python keywords into configuration sections."""

import logging
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, TypeGuard

import yaml
from pydantic import BaseModel, ValidationError
from pydantic.fields import FieldInfo

from raylm.cluster.ray_jobs import make_job_paths_relative
from raylm.config.base import (
    STORED,
    BaseConfig,
    ConfigT,
    Mark,
    accepts,
    collect_types,
    convert_path,
    map_texts,
    map_values,
    read_resume,
    takes_list,
    wrap_single_item,
)
from raylm.config.deepspeed import derive_deepspeed_settings, forget_replaced_json
from raylm.config.migration import refuse_cluster_file, refuse_other_tool
from raylm.config.names import (
    find_field,
    find_section,
    find_section_class,
    flatten_sections,
    qualify_name,
    suggest_setting,
)
from raylm.config.yaml_files import UniqueKeyLoader, read_yaml, to_yaml
from raylm.errors import ConfigError, SettingFault, join_names
from raylm.storage.filesystem import get_scheme
from raylm.storage.urls import hide_secrets, to_local_path
from raylm.stored.reader import update_names
from raylm.utils.formatting import quote_argument

logger = logging.getLogger(__name__)

RUN_MARKER = ".raylm-run"
"""File that marks a folder as a run directory."""
Overrides = Sequence[str] | Mapping[str, Any]
DATA_FILE = re.compile(r"\.(jsonl?|csv|tsv|ndjson|parquet|arrow|xls[xm]?|txt|md)(\.(gz|zst|bz2))?$")
_COMMA_LIST = re.compile(r"[\w./-]+(, ?[\w./-]+)+")
_ONE_MODEL = ("model", "against", "adapter", "adapters")
"""Settings that users may expect to add up, as `data` does, but that take one value."""


def load_config(
    config_class: type[ConfigT],
    source: str | os.PathLike[str] | Mapping[str, Any] | ConfigT | None,
    *overrides: Overrides,
    is_stored: bool = False,
) -> ConfigT:
    """Reads a command's first argument, applies overrides in order, and validates the result.

    Keys may be short names (names.py). A training run's DeepSpeed file is read too (deepspeed.py).

    Args:
        config_class: The command's configuration.
        source: A YAML file, a mapping or a configuration. Any other path is the class's first argument, usually the
            model.
        overrides: `["a.b=value", …]` as on a command line (values are YAML) or `{"a.b": value}`. Overriding a section
            changes only the keys that are named; all other values, including mappings, are replaced. Within one
            command line, repeated lists and mappings add up, and `[]`, `{}` or `null` starts over.
        is_stored: The source is a run's file, whose paths are already expanded. Environment variables are then refused,
            because someone else's run could use them to send a secret to a URL.

    Raises:
        ConfigError: A setting is unknown or invalid. The message names the file and the key.
    """
    where = "settings"
    settings: Mapping[str, Any] = {}
    if is_yaml_file(source):
        where = os.fspath(source)
        settings = read_yaml(to_local_path(where))
        refuse_cluster_file(settings, where)
        update_setting_names(config_class, settings, where)
    elif isinstance(source, str | os.PathLike):
        overrides = (_name_first_argument(config_class, os.fspath(source), overrides), *overrides)
    elif isinstance(source, BaseModel):
        settings = source.model_dump(exclude_unset=True)
    elif isinstance(source, Mapping):
        settings = source
    elif source is not None:
        problem = f"is a {type(source).__name__}, not a model, a YAML file or a mapping."
        raise ConfigError("the first argument", problem, "Pass a dataset as data=….")
    if "training" in config_class.model_fields:
        refuse_other_tool(settings, where)
    if is_yaml_file(source):
        _refuse_duplicates(config_class, settings, where)
    tree: dict[str, Any] = {}
    for changes in _list_changes(config_class, settings):
        _merge(tree, changes, config_class)
    has_deepspeed = "deepspeed" in config_class.model_fields
    all_changes = [changes for layer in overrides for changes in _list_changes(config_class, layer)]
    if has_deepspeed:
        forget_replaced_json(tree, {key: value for changes in all_changes for key, value in changes.items()})
    for changes in all_changes:
        _merge(tree, changes, config_class)
    if has_deepspeed:
        _merge(tree, derive_deepspeed_settings(tree), config_class)
    if is_yaml_file(source):
        _follow_moved_run(tree, settings, to_local_path(where))
    try:
        return config_class.model_validate(tree, context=STORED if is_stored else None)
    except ValidationError as error:
        remedy = _suggest_resuming(source, tree)
        raise _explain(where, error.errors(), config_class, tree, remedy) from None


def update_setting_names(config_class: type[BaseConfig], settings: Mapping[str, Any], where: str) -> None:
    """Edits a file's settings to have today's names (stored/changes.py)."""
    trees = [(config_class.KIND, settings)]
    if config_class.PASSES_ON:
        trees += [(config_class.PASSES_ON[1].KIND, tree) for tree in (settings, *settings.values())]
    for kind, tree in trees:
        for key in update_names(kind, tree):
            logger.warning("%s: %s no longer exists, so it's ignored. See the changelog.", where, key)


def replace_overrides(config_class: type[BaseConfig], overrides: Sequence[str], changes: Sequence[str]) -> list[str]:
    """Returns a command line's overrides followed by `changes`, without the ones that these replace under any name."""

    def to_prefix(override: str) -> str:
        return f"{qualify_name(config_class, *_parse_override(override, config_class))}."

    replaced = tuple(map(to_prefix, changes))
    return [*(override for override in overrides if not to_prefix(override).startswith(replaced)), *changes]


def is_yaml_file(source: object) -> TypeGuard[str | os.PathLike[str]]:
    """Returns whether a command's first argument names a configuration file."""
    return isinstance(source, str | os.PathLike) and os.fspath(source).lower().endswith((".yaml", ".yml"))


def dump_yaml(config: BaseConfig) -> str:
    """Returns the resolved configuration as YAML that `load_config` can read back. Secrets in URLs are hidden, and
    paths inside a Ray job's temporary folder are made relative."""
    return to_yaml(make_job_paths_relative(hide_secrets(config.model_dump(mode="json"))))


def _name_first_argument(config_class: type[BaseConfig], path: str, overrides: Sequence[Overrides]) -> dict[str, str]:
    """Returns the setting that a first argument stands for. Raises ConfigError if an override would replace it."""
    name = config_class.ARGUMENT
    key = qualify_name(config_class, name, path)
    shown = hide_secrets(path)
    if name == "model" and DATA_FILE.search(path):
        raise ConfigError(
            shown, "is not a model or a YAML file.", f"If it's a dataset, write data={quote_argument(shown)}."
        )
    changes = [change for layer in overrides for change in _list_changes(config_class, layer)]
    if any(key in flatten_sections(config_class, change) for change in changes):
        remedy = "Remove one of them, or write data=… if it's a dataset."
        raise ConfigError(shown, f"as the first argument it sets {name}, which is set again.", remedy)
    return {key: path}


def _suggest_resuming(source: object, tree: Mapping[str, Any]) -> str:
    """Returns advice for `raylm train RUN resume=auto`, where the run would be the model of a new run."""
    if not isinstance(source, str | os.PathLike) or "data" in tree or "training" not in tree:
        return ""
    file = Path(source, "config.yaml")
    return f"To continue this run instead, pass {file} with resume=auto." if file.is_file() else ""


def _follow_moved_run(tree: dict[str, Any], settings: Mapping[str, Any], file: Path) -> None:
    """Makes a run's own config.yaml with `resume=auto` mean that run, even if its folder was moved or copied."""
    run = tree.get("run")
    resumes = read_resume(_get_nested(tree, "training.resume")) == "auto"
    if not (resumes and isinstance(run, dict) and file.name == "config.yaml" and file.with_name(RUN_MARKER).is_file()):
        return
    is_overridden = any(run.get(name) != _get_nested(settings, f"run.{name}") for name in ("output", "storage_path"))
    if not (is_overridden or get_scheme(run.get("storage_path") or "")):
        run["output"] = os.path.abspath(file.parent)


def _refuse_duplicates(config_class: type[BaseConfig], settings: Mapping[str, Any], where: str) -> None:
    """Raises ConfigError if a file sets something by its short name and also by its full name."""
    written = flatten_sections(config_class, settings)
    for name, value in settings.items():
        key = qualify_name(config_class, str(name), value)
        if key != name and key in written:
            raise ConfigError(where, f"sets both {name} and {key}.", "Remove one of them.")


def _list_changes(config_class: type[BaseConfig], overrides: Overrides) -> list[Mapping[str, Any]]:
    """Returns overrides as mappings of dotted keys, in the order in which they apply."""
    if isinstance(overrides, str):
        raise ConfigError(f"override {overrides!r}", "is not a list or a mapping.", "Pass it as a keyword.")
    if isinstance(overrides, Mapping):
        pairs = list(overrides.items())
    else:
        pairs = [_parse_override(item, config_class) for item in overrides]
    changes: list[Mapping[str, Any]] = []
    # A short name can stand for an entry of a mapping, which `engine={…}` or `set={…}` mustn't replace unnoticed.
    entries: list[Mapping[str, Any]] = []
    for name, value in pairs:
        key = qualify_name(config_class, str(name), value)
        parent = key.partition(".")[0]
        if parent != str(name).partition(".")[0] and "." in key and not find_section(config_class, parent):
            entries.append(flatten_sections(config_class, {key: value}))
        else:
            changes.append({key: value})
    changes += entries
    return changes if isinstance(overrides, Mapping) else _add_up(config_class, changes)


def _add_up(config_class: type[BaseConfig], changes: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Returns a command line's changes, in which each list or mapping includes the same setting's earlier items."""
    tree: dict[str, Any] = {}
    totals: list[Mapping[str, Any]] = []
    for change in changes:
        for key, value in flatten_sections(config_class, change).items():
            earlier = _get_nested(tree, key)
            _refuse_second_model(key, earlier, value)
            field = find_field(config_class, key)
            totals.append({key: _combine(field, earlier, value) if field and earlier and value else value})
            _merge(tree, totals[-1], config_class)
    return totals


def _refuse_second_model(key: str, earlier: object, later: object) -> None:
    if key.rpartition(".")[2] in _ONE_MODEL and isinstance(earlier, str) and later not in (None, "none", earlier):
        how = " To use both, see docs/exports.md#combine-two-adapters." if "adapter" in key else ""
        raise ConfigError(key, "is set twice, but takes one value.", f"Remove one of them.{how}")


def _combine(field: FieldInfo, earlier: object, later: object) -> object:
    if takes_list(collect_types(field.annotation)):
        old_items = wrap_single_item(earlier, field.annotation)
        new_items = wrap_single_item(later, field.annotation)
        if isinstance(old_items, list) and isinstance(new_items, list):
            # Advice names complete lists, which overlap with the command's own. Only free text is meant to repeat.
            return old_items + [item for item in new_items if item not in old_items or Mark.TEXT in field.metadata]
    return earlier | later if isinstance(earlier, dict) and isinstance(later, dict) else later


def _parse_override(item: str, config_class: type[BaseConfig]) -> tuple[str, Any]:
    name, equals, text = item.partition("=")
    if not equals or not name:
        raise ConfigError(f"override {item!r}", "is not of the form key=value.")
    if not text:
        raise ConfigError(name, "is empty.", f"Check for an unset shell variable. To unset it, write {name}=null.")
    value = _parse_value(text)
    field = find_field(config_class, qualify_name(config_class, name, value))
    if field is None:
        return name, value
    types = collect_types(field.annotation)
    is_choice = bool(config_class.PASSES_ON) and isinstance(value, list) and len(value) > 1  # for a sweep to try
    if isinstance(value, dict | list) and not (accepts(types, value) or is_choice):
        value = text  # such as `User: {input_text}` for a template
    if Mark.TEXT in field.metadata:
        value = text if re.fullmatch(r"\[/?[A-Z_\d]+\]", text) else value  # a marker such as [INST]
    elif takes_list(types) and _COMMA_LIST.fullmatch(text) and not os.path.exists(text):
        value = _parse_value(f"[{text}]")
    is_quoted = value != text and re.search(r"""(^|[\[,])\s*['"]""", text)
    if Mark.NEWLINES in field.metadata and not is_quoted:
        value = map_texts(value, lambda item: item.replace(r"\n", "\n"))
    return name, value


def _parse_value(text: str) -> Any:
    """Returns a YAML value, or unquoted text as it is, because YAML would drop comments, line breaks and `---`."""
    try:
        value = yaml.load(text, Loader=UniqueKeyLoader)  # noqa: S506  (a SafeLoader)
    except yaml.YAMLError:
        return text
    is_bare_text = type(value) is str and not text.lstrip().startswith(("'", '"'))
    is_lost = value is None and text.strip().lower() not in ("null", "~")
    return text if is_bare_text or is_lost or text.lstrip().startswith("#") else value


def _merge(
    tree: dict[str, Any],
    changes: Mapping[str, Any] | BaseModel,
    config_class: type[BaseConfig] | None,
    prefix: str = "",
) -> None:
    """Sets the keys of `changes`, which may be dotted, in the tree of a section.

    Args:
        config_class: Class of the section, if any.
        prefix: Its dotted key, for messages.
    """
    if isinstance(changes, BaseModel):
        changes = changes.model_dump(exclude_unset=True)
    for key, value in changes.items():
        name, dot, inner_key = str(key).partition(".")
        section_class = find_section(config_class, name) if config_class else None
        if not dot and not (section_class and isinstance(value, Mapping | BaseModel)):
            tree[name] = map_values(value, convert_path)  # DeepSpeed's JSON is read before the validation
            continue
        inner = tree.get(name)
        if dot and inner is not None and not isinstance(inner, Mapping):
            raise ConfigError(f"override {prefix}{key}", f"{name} is a value, not a section.")
        tree[name] = dict(inner) if isinstance(inner, Mapping) else {}  # a copy, because the caller may own the mapping
        _merge(tree[name], {inner_key: value} if dot else value, section_class, f"{prefix}{name}.")


def check_key(config_class: type[BaseConfig], dotted: str, where: str, *values: Any) -> None:
    """Raises ConfigError if the key is unknown, or if a value is invalid regardless of other settings.

    Args:
        where: The key's source, for the message.
    """
    path = tuple(dotted.split("."))
    for value in values or [None]:
        tree: dict[str, Any] = {}
        _merge(tree, {dotted: value}, config_class)
        try:
            config_class.model_validate(tree)
        except ValidationError as error:
            value_errors = [fault for fault in error.errors() if values and fault["loc"][: len(path)] == path]
            faults = [fault for fault in error.errors() if fault["type"] == "extra_forbidden"] or value_errors
            if faults:
                raise _explain(where, faults, config_class, tree) from None


def _explain(
    where: str,
    errors: Sequence[Mapping[str, Any]],
    config_class: type[BaseConfig],
    tree: Mapping[str, Any],
    remedy: str = "",
) -> ConfigError:
    """Combines pydantic's errors into one, with a line and a fault for each mistake."""
    unknown: dict[str, list[str]] = {}  # hint -> unknown keys
    invalid: dict[SettingFault, list[str]] = {}  # what each of the accepted types expects
    # pydantic drops invalid items from a list and may then report that the list is too short as well.
    errors = [error for error in errors if error["type"] != "too_short" or len(errors) == 1]
    for fault in errors:
        path, section_class = _locate_error(fault["loc"], config_class, tree)
        key = ".".join(str(part) for part in path)
        if fault["type"] == "extra_forbidden":
            names = [part for part in path if isinstance(part, str)]
            known = list(section_class.model_fields) if section_class else []
            hint = suggest_setting(config_class, names, known) or f"Known keys: {join_names(known)}."
            unknown.setdefault(hint, []).append(key)
        elif fault["type"] == "missing":
            hint = f"Add {key}=…" if find_field(config_class, key) else ""
            invalid[SettingFault(key, f"{key} is missing.", hint)] = []
        elif fault["type"] == "value_error":
            message = str(fault["ctx"]["error"]) if "ctx" in fault else fault["msg"]
            invalid[SettingFault(key, f"{key}: {message}." if key else f"{message}.")] = []
        else:
            value = hide_secrets(fault["input"])
            problem = f"{key} is empty: " if value is None else f"{key}={value!r} is not valid: "
            invalid.setdefault(SettingFault(key, problem), []).append(_describe_expectation(fault, section_class))
    lines = [f"unknown key{'s' if keys[1:] else ''} {', '.join(keys)}. {hint}" for hint, keys in unknown.items()]
    faults = [SettingFault(key, f"unknown key {key}.", hint) for hint, keys in unknown.items() for key in keys]
    for mistake, expectations in invalid.items():
        expected = f"{', or '.join(dict.fromkeys(expectations))}." if expectations else ""
        faults.append(SettingFault(mistake.where, mistake.problem + expected, mistake.remedy))
        lines.append(f"{mistake.problem}{expected} {mistake.remedy}".rstrip())
    problem = lines[0] if len(lines) == 1 else "\n  ".join([f"has {len(lines)} errors:", *lines])
    return ConfigError(where, problem, remedy, faults=faults)


def _locate_error(
    loc: Sequence[str | int], config_class: type[BaseConfig], tree: Mapping[str, Any]
) -> tuple[list[str | int], type[BaseConfig] | None]:
    """Returns the path of an error as users know it, and the section there, if it is one.

    pydantic's path also has an index for a single value in place of a list, and the name of a type in a union.
    """
    path: list[str | int] = []
    section_class: type[BaseConfig] | None = config_class
    value: object = tree
    for part in loc:
        if isinstance(part, int):
            if isinstance(value, list | tuple):
                path.append(part)
                value = value[part] if part < len(value) else None
            continue
        field = section_class.model_fields.get(part) if section_class else None
        if field or isinstance(value, Mapping) or (value is None and section_class):
            path.append(part)
            value = _get_nested(value, part) if isinstance(value, Mapping) else None
        if field:
            section_class = find_section_class(field.annotation)
    return path, section_class


def _get_nested(tree: Mapping[str, Any], key: str) -> Any:
    """Returns the value of a key, which may be dotted or written as nested sections. None if it is missing."""
    if key in tree:
        return tree[key]
    name, dot, inner_key = key.partition(".")
    inner = tree.get(name)
    if dot and isinstance(inner, Mapping):
        return _get_nested(inner, inner_key)
    return None


def _describe_expectation(fault: Mapping[str, Any], section_class: type[BaseConfig] | None) -> str:
    """Describes what a value should be. If a section was expected, lists the keys of `section_class`."""
    section_keys = join_names(section_class.model_fields) if section_class else ""
    texts = {
        "model_type": f"expected a section with keys {section_keys}",
        "dict_type": "expected a mapping",
        "tuple_type": "expected a list, such as [a] or [a, b]",
        "list_type": "expected a list, such as [a] or [a, b]",
        "too_short": "too few items",
        "too_long": "too many items",
    }
    text = texts.get(fault["type"], fault["msg"])
    return f"{text[0].lower()}{text[1:]}"
