"""The base class for configuration sections. A field's type determines how its YAML value is parsed."""

import os
import re
from collections.abc import Callable, Iterable, Mapping
from enum import Flag, auto
from functools import cache
from types import EllipsisType, NoneType
from typing import Annotated, Any, ClassVar, Literal, Self, TypeVar, get_args, get_origin

from pydantic import (
    AfterValidator,
    BaseModel,
    ConfigDict,
    Field,
    JsonValue,
    ValidationInfo,
    ValidatorFunctionWrapHandler,
    WrapValidator,
    field_validator,
    model_validator,
)

from raylm.errors import ConfigError
from raylm.storage.urls import check_not_mangled, hide_secrets, to_local_path
from raylm.user_code.imports import ObjectName, is_object_name, name_object

ValueT = TypeVar("ValueT")
"""The input of a validator that runs before pydantic's own, and that returns most values unchanged."""
ConfigT = TypeVar("ConfigT", bound="BaseConfig")
STORED = "stored"
"""Validation context for settings read back from a run."""


class Mark(Flag):
    """What a setting refers to, as in `Annotated[Location, Mark.MODEL]`. See `list_marked` in names.py."""

    CODE = auto()
    """A function, class or command. Use `NamesCode`."""
    OWN_CHECK = auto()
    """With CODE: it may be a command or a model and has its own check, so `check_settings` doesn't import it."""
    OR_BUILT_IN = auto()
    """With CODE: a value without a colon names something built in, so no mark applies to it."""
    PATH = auto()
    """A file or folder that workers read."""
    MODEL = auto()
    """A model, or a run that has exported one."""
    ADAPTER = auto()
    """A LoRA adapter, or a run that has exported one."""
    DATASET = auto()
    """A dataset's file, folder, pattern, URL or Hub ID."""
    CHECKPOINT = auto()
    """A checkpoint, or `auto`."""
    YAML = auto()
    """A YAML file, or the name of something built in."""
    ENGINE = auto()
    """vLLM's arguments, some of which are paths."""
    TEXT = auto()
    """A list of free text, in which a command line's commas and `[END]` are literal."""
    NEWLINES = auto()
    """On a command line, an unquoted backslash and n is a line break."""


class PlainScalar(str):
    """An unquoted YAML number or boolean that keeps its original text."""

    @property
    def value(self) -> bool | int | float:
        """The number or boolean."""
        word = self.lower()
        if word in ("true", "yes", "on", "false", "no", "off"):
            return word in ("true", "yes", "on")
        if self.lstrip("+-").isdecimal():
            return int(self)
        return float(self.replace(".inf", "inf").replace(".nan", "nan"))

    __repr__ = str.__str__  # for messages


def _expand_variables(path: str, info: ValidationInfo) -> str:
    if info.context == STORED and os.path.expandvars(path) != path:
        raise ValueError("a run's stored settings can't use environment variables. Write the full path")
    path = os.path.expandvars(path)
    if os.path.expanduser(path).startswith("~"):
        raise ValueError(f"there is no user {path.partition('/')[0]}")
    if unknown := re.search(r"\$([A-Za-z_]\w*|\{\w+\})", path):
        if unknown[0] not in hide_secrets(path):
            raise ValueError("the password or query names an environment variable that is not set. Write $ as %24")
        raise ValueError(f"the environment variable {unknown[0]} is not set. Set it, or write the path")
    return path


def _validate_with(check: Callable[[str], object]) -> AfterValidator:
    """Returns a validator that reports the ConfigError of `check` under the setting's name."""

    def validate(path: str) -> str:
        try:
            check(path)
        except ConfigError as error:
            raise ValueError(f"{error.problem} {error.remedy}".rstrip(".")) from None
        return path

    return AfterValidator(validate)


Location = Annotated[str, AfterValidator(_expand_variables), _validate_with(check_not_mangled)]
"""A path, a URL or a model, with environment variables such as `$SCRATCH/runs`."""
LocalPath = Annotated[Location, _validate_with(to_local_path)]
"""A Location that can't be a URL."""


def read_resume(value: ValueT) -> ValueT | str | None:
    """Accepts true for `resume=auto`, and false for null."""
    word = str(value).lower()
    if word in ("true", "yes", "on"):
        return "auto"
    return None if word in ("false", "no", "off") else value


def is_code_object(value: object) -> bool:
    """Returns whether a value is an actual function, class, callable or callback rather than a name."""
    return callable(value) or hasattr(value, "after_step")


def name_objects(value: Any) -> Any:
    """Replaces each code object in a value with an ObjectName.

    Raises:
        ValueError: One can't be sent to other processes.
    """
    try:
        return map_values(value, lambda item: name_object(item) if is_code_object(item) else item)
    except ConfigError as error:
        raise ValueError(f"{error.problem} {error.remedy}".rstrip(".")) from None


def _accept_object(value: object, validate_text: ValidatorFunctionWrapHandler) -> str:
    if is_code_object(value):
        return name_objects(value)
    if isinstance(value, str) and is_object_name(value):
        return value  # pydantic would turn an ObjectName into a str, without its object
    return validate_text(value)


NamesCode = Annotated[ValueT, WrapValidator(_accept_object), Mark.CODE]
"""A setting that names code, as `file.py:name`. It also accepts the object itself (user_code/imports.py)."""


def map_values(value: Any, change: Callable[[Any], Any]) -> Any:
    """Returns a copy of a section, mapping or list with `change` applied to every leaf value."""
    if type(value) in (list, tuple):
        return type(value)(map_values(item, change) for item in value)
    if type(value) is dict:
        return {key: map_values(item, change) for key, item in value.items()}
    if isinstance(value, BaseConfig):
        fields = {name: map_values(getattr(value, name), change) for name in value.model_fields_set}
        return value.replace(fields)
    return change(value)


def map_texts(value: Any, change: Callable[[str], str]) -> Any:
    """Like `map_values`, but only changes strings."""
    return map_values(value, lambda item: change(item) if isinstance(item, str) else item)


def list_texts(value: object) -> list[str]:
    """Returns the strings in a section, mapping or list."""
    values: list[object] = []
    map_values(value, values.append)
    return [item for item in values if isinstance(item, str)]


def list_object_names(value: object) -> list[str]:
    """Returns the object names in a section, mapping or list, both ObjectNames and plain strings read from files."""
    return list(filter(is_object_name, list_texts(value)))


def detach_objects(value: ValueT) -> ValueT:
    """Returns settings with objects reduced to their names, for libraries that write their arguments to disk."""
    return map_texts(value, str)


def attach_objects(value: ValueT, source: object) -> ValueT:
    """Returns settings with each object name reattached to the matching object in `source`."""
    objects = {str(name): name for name in list_object_names(source) if isinstance(name, ObjectName)}
    return map_texts(value, lambda text: objects.get(text, text))


def convert_path(value: ValueT) -> ValueT | str:
    """Converts an os.PathLike to a string, so that every setting accepts paths."""
    return os.fsdecode(value) if isinstance(value, os.PathLike) else value


class BaseConfig(BaseModel):
    """A frozen configuration section that rejects unknown keys. Each field's docstring is its help text, and each list
    also takes a single item."""

    model_config = ConfigDict(
        extra="forbid",
        frozen=True,
        use_attribute_docstrings=True,
        validate_default=True,
        allow_inf_nan=False,
    )
    KIND: ClassVar[str] = ""
    """The name of a command's settings in the table of changes (stored/changes.py)."""
    ARGUMENT: ClassVar[str] = "model"
    """The setting that a command also takes by position."""
    MAIN_SETTING: ClassVar[str | None] = None
    """The setting that gets a plain value given to this section, as in `optimizer=lion`."""
    SHORT_NAMES: ClassVar[Mapping[str, str]] = {}
    """Name -> dotted key, for common names that aren't the last part of exactly one key."""
    HINTS: ClassVar[Mapping[str, str]] = {}
    """A name that isn't a setting here, or would mean the wrong one -> what to do instead."""
    PASSES_ON: ClassVar["tuple[str, type[BaseConfig]] | None"] = None
    """A mapping that receives overrides for another configuration, and that configuration's class."""

    @model_validator(mode="before")
    @classmethod
    def unset_optional_sections(cls, values: object) -> object:
        if not isinstance(values, dict):
            return values
        optional = {name for name, field in cls.model_fields.items() if field.exclude_if}
        return {name: value for name, value in values.items() if value is not None or name not in optional}

    @field_validator("*", mode="before")
    @classmethod
    def read_value(cls, value: Any, info: ValidationInfo) -> Any:
        name = str(info.field_name)
        types = _collect_field_types(cls, name)
        if takes_list(types):
            value = wrap_single_item(value, cls.model_fields[name].annotation)
        return read_scalars(value, types)

    def replace(self, changes: Mapping[str, Any]) -> Self:
        """Returns a copy with new values for dotted keys, as in `config.replace({"training.resume": "auto"})`.

        Values aren't validated, so this is for values that raylm chose. Users' values go through `load_config`. Each
        changed setting, and each section on the way to it, counts as set in `model_fields_set`.

        Raises:
            AssertionError: A key isn't a field, or leads through something that isn't a section, such as None.
        """
        fields: dict[str, Any] = {}
        for key, value in changes.items():
            name, dot, inner_key = key.partition(".")
            assert name in type(self).model_fields, f"{type(self).__name__} has no field {name!r}"
            if dot:
                section = fields.get(name, getattr(self, name))
                assert isinstance(section, BaseConfig), f"can't set {key}: {name} is a {type(section).__name__}"
                value = section.replace({inner_key: value})
            fields[name] = value
        return self.model_copy(update=fields)


OptionalSection = Annotated[ValueT, Field(exclude_if=lambda section: not section.model_fields_set)]
"""A section that only some runs use, such as `lora`. Code can always read it, but setting it for a run that doesn't use
it is an error. That's why it's stored only if it was set, and why `lora=null` unsets it."""


@cache
def _collect_field_types(config_class: type[BaseConfig], name: str) -> set[type]:
    return collect_types(config_class.model_fields[name].annotation)


_ACCEPTING: dict[type, set[type]] = {
    bool: {bool},
    int: {int, float},
    float: {int, float},
    list: {list, tuple},
    dict: {dict, BaseConfig},
}
"""Type of a YAML value -> the types of fields that accept it."""


def accepts(types: set[type], value: JsonValue) -> bool:
    """Returns whether a field of these types accepts this number, boolean, list or mapping. Booleans aren't numbers."""
    return Any in types or not types.isdisjoint(_ACCEPTING.get(type(value), types))


def takes_list(types: set[type]) -> bool:
    """Returns whether a field of these types takes any number of items, unlike a range such as `num_workers=[2, 8]`."""
    return dict not in types and (list in types or EllipsisType in types)


def wrap_single_item(value: object, annotation: Any) -> object:
    """Returns a list setting's value as a list if it's a single item.

    Values that mean something else stay unchanged: None, and a union's other members, such as `all-linear`.
    """
    is_single = isinstance(value, str | Mapping | BaseModel) or callable(value) or not isinstance(value, Iterable)
    if value is None or not is_single:
        return value
    members = () if get_origin(annotation) in (list, tuple) else get_args(annotation)
    others = [member for member in members if member is not NoneType and not takes_list(collect_types(member))]
    is_other = any(get_origin(member) is not Literal or value in get_args(member) for member in others)
    return value if is_other else [value]


def read_scalars(value: Any, types: set[type]) -> Any:
    """Resolves scalars to numbers and booleans where the field's types allow it, and otherwise to their original text.
    Paths become strings too."""
    if isinstance(value, list | tuple):
        return [read_scalars(item, types) for item in value]
    if isinstance(value, dict) and BaseConfig not in types:
        return {str(key): read_scalars(item, types) for key, item in value.items()}
    scalar = value.value if isinstance(value, PlainScalar) else convert_path(value)
    return scalar if accepts(types, scalar) else PlainScalar(value)


def collect_types(annotation: Any) -> set[type]:
    """Returns the types in the annotation of a field, such as {dict, str, int} for dict[str, int]. Every section counts
    as BaseConfig."""
    outer = get_origin(annotation) or annotation
    if not isinstance(outer, type):  # `Literal["auto"]` contains a str
        outer = type(outer)
    if issubclass(outer, BaseConfig):
        outer = BaseConfig
    return {outer}.union(*map(collect_types, get_args(annotation)))


def flatten(tree: Mapping[str, Any], prefix: str = "", *, keep_empty: bool = False) -> dict[str, Any]:
    """Returns nested mappings as dotted key -> value. Empty mappings are omitted unless `keep_empty`. In a list of
    mappings, such as `data.train`, the key of a mapping is its index."""
    flat: dict[str, Any] = {}
    for name, value in tree.items():
        if isinstance(value, list) and value and isinstance(value[0], Mapping):
            value = dict(enumerate(value))
        if isinstance(value, Mapping) and (value or not keep_empty):
            flat |= flatten(value, f"{prefix}{name}.", keep_empty=keep_empty)
        else:
            flat[f"{prefix}{name}"] = value
    return flat


def flatten_settings(config: BaseConfig, *, changed: bool = False) -> dict[str, Any]:
    """Returns settings as dotted key -> JSON value. Lists, mappings and sections that are not set are single values.

    Args:
        changed: Only include required and non-default settings, even inside lists of sections.
    """
    dumped = config.model_dump(mode="json")
    settings: dict[str, Any] = {}
    for name, field in type(config).model_fields.items():
        value = getattr(config, name)
        if isinstance(value, BaseConfig):
            settings |= {f"{name}.{key}": inner for key, inner in flatten_settings(value, changed=changed).items()}
        elif not changed or field.is_required() or value != field.get_default(call_default_factory=True):
            settings[name] = dumped[name]
            if changed and isinstance(value, tuple) and any(isinstance(item, BaseConfig) for item in value):
                settings[name] = [flatten_settings(item, changed=True) for item in value]
    return settings
