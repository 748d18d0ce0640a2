"""Loads YAML files, dotted overrides and SDK mappings into configuration sections."""

import difflib
import re
import typing
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar

import yaml
from pydantic import BaseModel, ValidationError
from pydantic.fields import FieldInfo

from raylm.config.base import BaseConfig, PlainScalar, accepts, collect_types
from raylm.config.migration import find_counterpart, refuse_other_tool
from raylm.errors import ConfigError
from raylm.utils.urls import hide_secrets

ConfigT = TypeVar("SectionT", bound=BaseConfig)
Overrides = Sequence[str] | Mapping[str, Any]


def load_config(
    kind: type[ConfigT], source: str | Path | Mapping[str, Any] | ConfigT, overrides: Overrides = ()
) -> ConfigT:
    """Reads a YAML file or a mapping, applies overrides, and validates the result.

    overrides: `["a.b=value", …]` as on a command line (values are YAML) or `{"a.b": value}`. Overriding a section
    changes only the keys that are named; all other values, including mappings, are replaced.
    Raises ConfigError with the file, the key and, for an unknown key, the nearest known one.
    """
    where = str(source) if isinstance(source, str | Path) else kind.__name__
    tree: dict[str, Any] = {}
    _merge(tree, read_yaml(Path(source)) if isinstance(source, str | Path) else source, kind)
    if "training" in kind.model_fields:
        refuse_other_tool(tree, where)
    for changes in [overrides] if isinstance(overrides, Mapping) else [_parse_override(o, kind) for o in overrides]:
        _merge(tree, changes, kind)
    for key, default in FORMER_DEFAULTS.items():
        section, _, name = key.partition(".")
        if isinstance(inner := tree.get(section), dict) and str(inner.get(name, "")).lower() == default:
            del inner[name]
    try:
        return kind.model_validate(tree)
    except ValidationError as error:
        raise ConfigError(where, _describe(error.errors(), kind, tree)) from None


def parse_overrides(kind: type[BaseConfig], overrides: Overrides) -> dict[str, Any]:
    """Returns overrides as dotted key -> value, without validating them. Raises ConfigError."""
    parts = [overrides] if isinstance(overrides, Mapping) else [_parse_override(item, kind) for item in overrides]
    return {key: value for part in parts for key, value in part.items()}


def dump_yaml(config: BaseConfig) -> str:
    """Returns the resolved configuration as YAML, from which `load_config` restores it. Secrets in addresses are
    hidden."""
    return to_yaml(hide_secrets(config.model_dump(mode="json")))


def to_yaml(tree: Mapping[str, Any]) -> str:
    """Returns a tree as YAML, from which `read_yaml` restores it."""
    return yaml.dump(tree, Dumper=_Dumper, sort_keys=False, allow_unicode=True)


_NUMBER = r"[-+]?((\d+(\.\d*)?|\.\d+)([eE][-+]?\d+)?|\.inf)$|\.nan$"


class UniqueKeyLoader(yaml.SafeLoader):
    """Returns numbers (of YAML 1.2) and booleans (also `yes`, `no`, `on` and `off`, as in YAML 1.1) as `PlainScalar`.
    Reports duplicate keys, of which PyYAML would silently use the last one."""

    yaml_implicit_resolvers = {
        None: [
            ("tag:yaml.org,2002:null", re.compile("(~|null|Null|NULL|)$")),
            ("tag:yaml.org,2002:merge", re.compile("<<$")),
            ("!plain", re.compile(f"(?i:true|false|yes|no|on|off)$|{_NUMBER}")),
        ]
    }

    def compose_mapping_node(self, anchor: Any) -> yaml.MappingNode:
        node = super().compose_mapping_node(anchor)
        seen: set[str] = set()
        for key, _ in node.value:
            if str(key.value) in seen:
                raise yaml.MarkedYAMLError(None, None, f"duplicate key {key.value!r}", key.start_mark)
            seen.add(str(key.value))
        return node


UniqueKeyLoader.add_constructor("!plain", lambda loader, node: PlainScalar(node.value))


class _Dumper(yaml.SafeDumper):
    """Quotes text such as '1e5', which is a number in YAML 1.2."""


_Dumper.add_implicit_resolver("tag:yaml.org,2002:float", re.compile(_NUMBER), None)


def read_yaml(path: Path) -> dict[str, Any]:
    """Returns the content of a YAML file without validation, with `PlainScalar` values. Raises ConfigError with the
    line of a syntax error."""
    try:
        text = path.read_text(encoding="utf-8-sig")
    except FileNotFoundError:
        raise ConfigError(str(path), "there is no such file.", "Check the path of the configuration.") from None
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(str(path), f"cannot be read: {error}.") from None
    try:
        tree = yaml.load(text, Loader=UniqueKeyLoader)  # noqa: S506  (a SafeLoader)
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        problem = getattr(error, "problem", None) or error
        where = f"{path}:{mark.line + 1}" if mark else str(path)
        raise ConfigError(where, f"not valid YAML: {problem}.") from None
    if not isinstance(tree, dict):
        raise ConfigError(str(path), "a configuration is a mapping of sections, such as `model: {path: …}`.")
    return tree


def _parse_override(item: str, kind: type[BaseModel]) -> dict[str, Any]:
    key, equals, text = item.partition("=")
    if not equals or not key:
        raise ConfigError(f"override {item!r}", "is not of the form section.key=value.")
    if text.lstrip().startswith("#"):  # YAML would read a comment
        return {key: text}
    try:
        value = yaml.load(text, Loader=UniqueKeyLoader)  # noqa: S506  (a SafeLoader)
    except yaml.YAMLError:
        return {key: text}
    field = find_field(kind, key)
    if isinstance(value, dict | list) and field and not accepts(collect_types(field.annotation), value):
        return {key: text}  # such as `User: {input_text}` for a template
    return {key: value}


def _merge(
    tree: dict[str, Any], changes: Mapping[str, Any] | BaseModel, kind: type[BaseModel] | None, prefix: str = ""
) -> None:
    """Sets the keys of `changes`, which may be dotted, in the tree of a section. kind: class of the section, if any.
    prefix: its dotted key, for messages."""
    if isinstance(changes, BaseModel):
        changes = changes.model_dump(exclude_unset=True)
    for key, value in changes.items():
        name, dot, rest = str(key).partition(".")
        section = find_section(kind, name) if kind else None
        if not dot and not (section and isinstance(value, Mapping | BaseModel)):
            tree[name] = value
            continue
        inner = tree.get(name)
        if dot and inner is not None and not isinstance(inner, Mapping):
            raise ConfigError(f"override {prefix}{key}", f"{name} is a value, not a section.")
        tree[name] = inner = dict(inner) if isinstance(inner, Mapping) else {}  # the caller may use the former mapping
        _merge(inner, {rest: value} if dot else value, section, f"{prefix}{name}.")


def check_key(kind: type[BaseConfig], dotted: str, where: str, *values: Any) -> None:
    """Raises ConfigError if the configuration has no such key, or if the key can never have one of the values, whatever
    the other settings are. where: source of the key, for the message."""
    path = tuple(dotted.split("."))
    for value in values or [None]:
        tree: dict[str, Any] = {}
        _merge(tree, {dotted: value}, kind)
        try:
            kind.model_validate(tree)
        except ValidationError as error:
            of_value = [fault for fault in error.errors() if values and fault["loc"][: len(path)] == path]
            faults = [fault for fault in error.errors() if fault["type"] == "extra_forbidden"] or of_value
            if faults:
                raise ConfigError(where, _describe(faults, kind, tree)) from None


def _describe(errors: Sequence[Any], kind: type[BaseConfig], tree: Mapping[str, Any]) -> str:
    """Describes errors of pydantic, one per line."""
    unknown: dict[str, list[str]] = {}  # hint -> unknown keys
    faults: dict[str, list[str]] = {}  # problem -> what each of the accepted types expects
    # pydantic drops invalid items from a list and may then report that the list is too short as well.
    errors = [error for error in errors if error["type"] != "too_short" or len(errors) == 1]
    for fault in errors:
        path, section = _path_of_error(fault["loc"], kind, tree)
        key = ".".join(str(part) for part in path)
        if fault["type"] == "extra_forbidden":
            known = list(section.model_fields) if section else []
            near = find_nearest_key([part for part in path if isinstance(part, str)], kind, known)
            hint = f"Did you mean {near}?" if near else f"Known keys: {', '.join(known)}."
            unknown.setdefault(REMOVED.get(str(path[-1]), hint), []).append(key)
        elif fault["type"] == "missing":
            faults[f"{key} is missing. Set it in the file or as {key}=…"] = []
        elif fault["type"] == "value_error":
            message = str(fault["ctx"]["error"]) if "ctx" in fault else fault["msg"]
            faults[f"{key}: {message}." if key else f"{message}."] = []
        else:
            head = f"{key}={hide_secrets(fault['input'])!r} is not valid: "
            faults.setdefault(head, []).append(_in_words(fault, section))
    lines = [f"unknown key{'s' if keys[1:] else ''} {', '.join(keys)}. {hint}" for hint, keys in unknown.items()]
    lines += [f"{head}{', or '.join(dict.fromkeys(tails))}." if tails else head for head, tails in faults.items()]
    return "\n  ".join([f"has {len(lines)} errors:", *lines]) if lines[1:] else lines[0]


def _path_of_error(
    loc: Sequence[str | int], kind: type[BaseModel], tree: Any
) -> tuple[list[str | int], type[BaseModel] | None]:
    """Returns the path of an error as users know it, and the section there, if it is one.

    pydantic's path also has an index for a single value in place of a list, and the name of a type in a union.
    """
    path: list[str | int] = []
    section: type[BaseModel] | None = kind
    for part in loc:
        if isinstance(part, int):
            if isinstance(tree, list | tuple):
                path.append(part)
                tree = tree[part] if part < len(tree) else None
            continue
        field = section.model_fields.get(part) if section else None
        if field or isinstance(tree, Mapping) or tree is None:
            path.append(part)
            tree = _inside(tree, part) if isinstance(tree, Mapping) else None
        section = find_section_class(field.annotation) if field else section
    return path, section


def _inside(tree: Mapping[str, Any], key: str) -> Any:
    """Returns the value of a key, which may be dotted or written as nested sections."""
    if key in tree:
        return tree[key]
    head, dot, rest = key.partition(".")
    inner = tree.get(head)
    return _inside(inner, rest) if dot and isinstance(inner, Mapping) else None


def _in_words(fault: Any, section: type[BaseModel] | None) -> str:
    """Returns what a value should be. section: the section that was expected, if any."""
    kinds = {
        "model_type": f"expected a section with keys {', '.join(section.model_fields) if section else ''}",
        "dict_type": "expected a mapping",
        "tuple_type": "expected a list",
        "list_type": "expected a list",
        "too_short": "too few items",
        "too_long": "too many items",
    }
    text = kinds.get(fault["type"], fault["msg"])
    return f"{text[0].lower()}{text[1:]}"


_PAGE = "Every server has a chat page: open its address in a browser."
_FILES = "Answers are written to one .jsonl or .jsonl.gz file."
REMOVED = {
    "chat_page": _PAGE,
    "routing": "Remove it: the less busy of two replicas gets a request. Routing by prefix gained too little.",
    "shard_format": _FILES,
    "shard_rows": _FILES,
    "speculation": "Set engine.speculative_config.",
    "web": _PAGE,
    "kernels": "Set training.compile=true, which also fuses norms and MLPs.",
    "fp8": "Set training.precision=bf16.",
    "router_aux": "LoRA trains no routers. For other methods, name them in training.freeze.",
    "z_loss": "It is for pretraining.",
    "profile_steps": "Record steps with a callback: docs/plan.md.",
    "rise_share": "Set schedule.warmup_ratio.",
    "start_ratio": "Set schedule.warmup_ratio.",
    "keep_state": "LISA deletes the optimizer state of frozen blocks.",
    "layer_weights": "LISA selects all blocks equally often.",
    "always_active": "Freeze embeddings, head or norm with training.freeze.",
}
"""Removed setting or option of a command -> what to use instead."""
FORMER_DEFAULTS = {
    "model.kernels": "torch",
    "training.fp8": "false",
    "training.profile_steps": "none",
    "loss.router_aux": "0.0",
    "loss.z_loss": "0.0",
    "schedule.rise_share": "0.3",
    "schedule.start_ratio": "0.04",
    "lisa.keep_state": "false",
    "lisa.layer_weights": "none",
    "lisa.always_active": "['embeddings', 'head', 'final_norm']",
}
"""Removed setting -> its default, which the config.yaml of an earlier run contains. It is ignored."""


def find_nearest_key(path: Sequence[str], kind: type[BaseModel], known: Sequence[str] | None = None) -> str | None:
    """Returns the dotted key that is most similar to an unknown one, in the same section or in any section. None if no
    key is similar. known: keys of the same section, if it is in a list or mapping."""
    prefix = ".".join(path[:-1])
    name = path[-1]
    everywhere = _keys_by_name(kind)
    counterpart = find_counterpart(name)
    if counterpart and not (prefix and name in everywhere):
        if find_field(kind, counterpart):
            return counterpart
        if name not in everywhere:
            name = counterpart.rpartition(".")[2]
    section = find_section(kind, prefix) if prefix else kind
    near = difflib.get_close_matches(name, known or (section.model_fields if section else ()), n=1, cutoff=0.6)
    if near:
        return f"{prefix}.{near[0]}" if prefix else near[0]
    near = difflib.get_close_matches(name, list(everywhere), n=1, cutoff=0.8)
    return everywhere[near[0]] if near else None


def _keys_by_name(kind: type[BaseModel]) -> dict[str, str]:
    """Returns the dotted key of each setting by its last part. If there are several, the shortest one."""
    keys = sorted(reversed(_all_keys(kind)), key=lambda key: -key.count("."))
    return {key.rpartition(".")[2]: key for key in keys}


def _all_keys(kind: type[BaseModel], prefix: str = "") -> list[str]:
    keys = []
    for name, field in kind.model_fields.items():
        section = find_section_class(field.annotation)
        keys += _all_keys(section, f"{prefix}{name}.") if section else [f"{prefix}{name}"]
    return keys


def find_section_class(annotation: Any) -> type[BaseModel] | None:
    """Returns the section class that a field contains: directly, optionally, or as items of a list."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return annotation
    return next((section for inner in typing.get_args(annotation) if (section := find_section_class(inner))), None)


def find_section(kind: type[BaseModel], dotted: str) -> type[BaseModel] | None:
    """Returns the section class at a dotted key; None for values (including mappings) and unknown keys."""
    field = find_field(kind, dotted)
    is_section = field is not None and collect_types(field.annotation).isdisjoint((dict, list, tuple))
    return find_section_class(field.annotation) if field and is_section else None


def find_field(kind: type[BaseModel], dotted: str) -> FieldInfo | None:
    """Returns the field of a dotted key; None for unknown keys and inside mappings without fixed keys."""
    parent, dot, name = dotted.rpartition(".")
    section = find_section(kind, parent) if dot else kind
    return section.model_fields.get(name) if section else None
