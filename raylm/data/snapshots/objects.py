"""Loads a configuration in which datasets are Python objects, such as a `ray.data.Dataset` or a list of rows.

A configuration is frozen, written to files and sent to workers, so it cannot hold an object. It gets a placeholder as
the path, and is validated before any row is read. Then the object is saved in a folder (folders.py), whose path
replaces the placeholder. All later stages see only files. The cost is one copy of the rows on disk.
"""

import os
import re
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Generic, TypeVar

from raylm.cluster.connection import refuse_ray_client
from raylm.config.base import BaseConfig, ConfigT, map_texts
from raylm.config.data import LAZY_TYPES, EvalSourceConfig, SourceConfig, find_object_type, is_data_object
from raylm.config.load import Overrides, load_config
from raylm.config.names import find_field, find_section_class, qualify_name
from raylm.config.sweep import SweepConfig
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError, join_names

T = TypeVar("T")


@dataclass(frozen=True, slots=True, eq=False)
class DataObject:
    """A dataset that is a Python object.

    Attributes:
        setting: Its dotted key, such as `data.train`.
        index: Its position among the datasets of this setting.
        value: The object.
        columns: The `columns` of the dataset.
        plain: `data.plain_values`.
    """

    setting: str
    index: int
    value: Any
    columns: Mapping[str, Any]
    plain: bool = False

    @property
    def where(self) -> str:
        """Setting and position, for messages: `data.train.0`."""
        return f"{self.setting}.{self.index}"

    @property
    def name(self) -> str:
        """Short name for its snapshot and its metrics: `train-0`."""
        return f"{self.setting.rpartition('.')[2]}-{self.index}"

    @property
    def placeholder(self) -> str:
        """Its path in the configuration until it has a snapshot."""
        return f"<{self.where}>"

    @property
    def is_lazy(self) -> bool:
        """Whether its rows are computed lazily, and so may differ between reads."""
        return find_object_type(self.value) in LAZY_TYPES

    @property
    def is_on_ray(self) -> bool:
        """Whether it's a `ray.data.Dataset`."""
        return find_object_type(self.value) == "ray.data.Dataset"


@dataclass(frozen=True, slots=True)
class LoadedConfig(Generic[ConfigT]):
    """A valid configuration with placeholders, and the objects that they stand for."""

    config: ConfigT
    objects: tuple[DataObject, ...]

    @property
    def trains_on_ray_dataset(self) -> bool:
        """Whether a run's or sweep's `data.train` has a `ray.data.Dataset`."""
        return any(item.is_on_ray and item.setting.endswith("data.train") for item in self.objects)

    def with_paths(self, paths: Mapping[DataObject, str]) -> ConfigT:
        """Returns the configuration with these paths in place of the placeholders."""
        by_placeholder = {data_object.placeholder: path for data_object, path in paths.items()}
        config: ConfigT = map_texts(self.config, lambda text: by_placeholder.get(text, text))
        return config

    def check_without_rows(self, check: Callable[[ConfigT], T]) -> T | None:
        """Runs a command's checks early with an empty file standing in for each object, since saving can take hours.
        Without objects it does nothing, because the command runs the same checks at startup."""
        return self.check_with_files(check, {}) if self.objects else None

    def check_with_files(self, check: Callable[[ConfigT], T], files: Mapping[DataObject, str]) -> T:
        """Runs a check with these files in place of some objects, and an empty file in place of each other one."""
        with tempfile.TemporaryDirectory(prefix="raylm-check-") as folder:
            paths = {data_object: f"{folder}/{data_object.where}.jsonl" for data_object in self.objects}
            for path in paths.values():
                Path(path).touch()
            return check(self.with_paths({**paths, **files}))


def load_with_objects(
    config_class: type[ConfigT],
    source: str | os.PathLike[str] | Mapping[str, Any] | ConfigT | None,
    *overrides: Overrides,
) -> LoadedConfig[ConfigT]:
    """Like `load_config`, but accepts Python objects as datasets. It doesn't read their rows or modify the arguments.

    Raises:
        ConfigError: A setting is invalid.
    """
    finder = _ObjectFinder(config_class)
    if isinstance(source, Mapping):
        source = finder.replace_objects(source)
    layers = [finder.replace_objects(layer) if isinstance(layer, Mapping) else layer for layer in overrides]
    config = load_config(config_class, source, *layers)
    # An override may have replaced an object of the configuration.
    objects = tuple(item for item in finder.objects.values() if item.placeholder in repr(config))
    if any(item.is_on_ray for item in objects):
        refuse_ray_client()
    shared = config.data.columns if isinstance(config, TrainConfig) else getattr(config, "columns", {})
    plain = isinstance(config, TrainConfig) and config.data.plain_values
    objects = tuple(replace(item, columns={**item.columns, **shared}, plain=plain) for item in objects)
    return LoadedConfig(config, objects)


class _ObjectFinder:
    """Collects the objects in the settings of a command."""

    def __init__(self, config_class: type[BaseConfig]) -> None:
        self._config_class = config_class
        self.objects: dict[str, DataObject] = {}
        """Placeholder -> the last object that has got it."""

    def replace_objects(self, settings: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
        """Returns nested or dotted settings with placeholders for their objects."""
        replaced = dict(settings)
        for name, value in settings.items():
            key = self._qualify(f"{prefix}{name}", value)
            if re.match(r"space\.(data\.)?(data$|train|eval)\b", key) and _contains_object(value):
                remedy = "Pass one object in `base` or `set`, or write the datasets to files and list their paths."
                raise ConfigError(key, "a search space cannot use Python objects as datasets.", remedy)
            if source_class := self._find_source_class(key):
                replaced[name] = self._replace_in_sources(key, value, source_class)
            elif isinstance(value, Mapping):
                replaced[name] = self.replace_objects(value, f"{key}.")
        return replaced

    def _qualify(self, name: str, value: object) -> str:
        section, _, training_name = name.partition(".")
        if self._config_class is SweepConfig and section in ("base", "set") and training_name:
            return f"{section}.{qualify_name(TrainConfig, training_name, value)}"
        return qualify_name(self._config_class, name, value)

    def _find_source_class(self, key: str) -> type[SourceConfig] | None:
        """Returns the class of the datasets of a setting, or None if it is another setting."""
        if self._config_class is SweepConfig:
            training_key = re.fullmatch(r"(?:base|set)\.(.+)", key)
            field = find_field(TrainConfig, training_key[1]) if training_key else None
        else:
            field = find_field(self._config_class, key)
        section_class = find_section_class(field.annotation) if field else None
        return section_class if section_class and issubclass(section_class, SourceConfig) else None

    def _replace_in_sources(self, setting: str, value: object, source_class: type[SourceConfig]) -> object:
        if isinstance(value, list | tuple) and not is_data_object(value):
            return [self._replace_in_source(setting, index, item, source_class) for index, item in enumerate(value)]
        return self._replace_in_source(setting, 0, value, source_class)

    def _replace_in_source(self, setting: str, index: int, source: object, source_class: type[SourceConfig]) -> object:
        section: dict[str, Any] = {"path": source}
        if isinstance(source, Mapping) and not is_data_object(source):
            section = dict(source)
        value = section.get("path")
        # Below `path`, a list of mappings is never a list of datasets.
        is_rows = isinstance(value, list | tuple) and all(isinstance(row, Mapping) for row in value[:1])
        if not (is_rows or is_data_object(value)):
            return source
        data_object = DataObject(setting, index, value, section.get("columns", {}))
        if isinstance(value, Mapping):  # a DatasetDict
            remedy = f"Choose one, such as dataset[{str(next(iter(value), 'train'))!r}]."
            raise ConfigError(data_object.where, f"has the splits {join_names(map(str, value))}.", remedy)
        for name in ("config", "split", "revision", "sheet", "image_folder"):
            if section.get(name) is not None:
                remedy = "Remove it, and prepare the rows in Python."
                raise ConfigError(data_object.where, f"`{name}` has no effect on a Python object.", remedy)
        self.objects[data_object.placeholder] = data_object
        section["path"] = data_object.placeholder
        if source_class is EvalSourceConfig and not section.get("name"):
            section["name"] = data_object.name
        return section


def _contains_object(dimension: object) -> bool:
    """Returns whether a part of a search space has an object. A list of dimensions is no list of rows."""
    if find_object_type(dimension):
        return True
    if hasattr(dimension, "categories"):  # tune.choice
        return _contains_object(dimension.categories)
    if isinstance(dimension, Mapping):
        return any(map(_contains_object, dimension.values()))
    if not isinstance(dimension, list | tuple):
        return False
    is_rows = is_data_object(dimension) and "choice" not in dimension[0]
    return is_rows or any(map(_contains_object, dimension))
