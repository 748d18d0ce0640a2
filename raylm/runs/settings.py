"""Records every value that a run uses, and gives a later attempt the same ones, whatever the defaults are by then."""

import re
from collections.abc import Iterator, Mapping
from copy import deepcopy
from dataclasses import asdict
from typing import Any

from pydantic import ValidationError
from pydantic_core import to_jsonable_python

from raylm.config.base import STORED, BaseConfig, Mark
from raylm.config.names import list_marked
from raylm.config.objective import OBJECTIVES
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError
from raylm.optim.registry import OPTIMIZERS
from raylm.runs.changes import SAME_STEPS, matches

_ALWAYS_KEPT = (
    "data.date|max_seq_len|chunk_len",
    "optimizer.learning_rate",
    "training.global_batch_size",
    "rollout.max_tokens",
)
"""Settings for which a resumed run's open value means the earlier one, even if the user gave that."""
_NAMES_FILES = Mark.CODE | Mark.PATH | Mark.MODEL | Mark.ADAPTER | Mark.DATASET | Mark.YAML | Mark.ENGINE


def add_defaults(settings: Mapping[str, Any], config: TrainConfig) -> dict[str, Any]:
    """Returns a configuration's dumped settings with the defaults that config.yaml leaves out."""
    complete = deepcopy(dict(settings))
    for name in config.used_sections:
        complete[name] = complete.get(name) or getattr(config, name).model_dump(mode="json")
    for section, defaults in _list_implied_defaults(complete):
        section |= {key: value for key, value in defaults.items() if section.get(key) is None}
    if config.schedule.warmup_steps is None:
        complete["schedule"]["warmup_ratio"] = config.schedule.warmup_fraction
    return complete


def parse_settings(settings: Mapping[str, Any]) -> TrainConfig:
    """Reverses `add_defaults`, except for defaults that have changed since. Raises ConfigError for invalid settings."""
    tree = deepcopy(dict(settings))
    try:
        for section, defaults in _list_implied_defaults(tree):
            for key, value in defaults.items():
                if key in section and section[key] == value:
                    del section[key]
        return TrainConfig.model_validate(tree, context=STORED)
    except ValidationError as error:
        fault = error.errors()[0]
        parts = (".".join(map(str, fault["loc"])), fault["msg"].removeprefix("Value error, "))
        raise ConfigError("the run's stored settings", f"{': '.join(filter(None, parts))}.") from None


def keep_defaults(config: TrainConfig, earlier: TrainConfig, given: Mapping[str, Any]) -> TrainConfig:
    """Returns the configuration with an earlier attempt's fixed defaults, such as `lora.alpha`, wherever both leave a
    setting unset.

    Args:
        given: See `Attempt.given`.
    """
    kept = {
        key: old
        for key, old, new, is_set in _compare(config, earlier)
        if not (is_set or key in given or _is_chosen(key, new))
    }
    if kept.get("optimizer.name", config.optimizer.name) == earlier.optimizer.name:
        options = _drop_given(earlier.optimizer.options, given.get("optimizer.options"))
        kept |= {"optimizer.options": options | config.optimizer.options} if options else {}
    if config.objective.name != earlier.objective.name:
        kept = {key: value for key, value in kept.items() if not key.startswith("objective.")}
    return config.replace(kept)


def keep_choices(config: TrainConfig, earlier: TrainConfig, given: Mapping[str, Any]) -> TrainConfig:
    """Like `keep_defaults`, but also keeps what raylm chose for the earlier attempt's model and data, such as the
    learning rate. What it chose for the machines is planned again."""
    config = keep_defaults(config, earlier, given)
    kept = {}
    for key, old, new, is_set in _compare(config, earlier):
        if key == "optimizer.options" or (key == "schedule.warmup_ratio" and config.schedule.warmup_steps is not None):
            continue
        is_open = new in ("auto", None) or not is_set
        was_open = key not in given or given[key] == new == "auto"
        if isinstance(new, dict):  # such as the thinking switch among the template's variables
            kept[key] = _drop_given(old, given.get(key)) | new
        elif is_open and (matches(key, _ALWAYS_KEPT) or (was_open and (new == "auto" or not is_set))):
            kept[key] = old
    return config.replace(kept).replace_auto(num_epochs=earlier.training.epoch_limit)


def _list_implied_defaults(settings: Mapping[str, Any]) -> Iterator[tuple[dict[str, Any], dict[str, Any]]]:
    """Yields each mapping whose defaults depend on a name, with those defaults."""
    objective = settings.get("objective", {})
    if spec := OBJECTIVES.get(objective.get("name")):
        yield objective, asdict(spec.defaults)
    optimizer = settings.get("optimizer", {})
    if optimizer_spec := OPTIMIZERS.get(optimizer.get("name")):
        yield optimizer.get("options", {}), to_jsonable_python(optimizer_spec.options)


def _compare(config: TrainConfig, earlier: TrainConfig) -> Iterator[tuple[str, Any, Any, bool]]:
    """Yields each setting that decides the result and differs: its key, the earlier value, the new one, and whether
    the user has set that."""
    for name, section in config:
        old_section = getattr(earlier, name)
        is_optional = TrainConfig.model_fields[name].exclude_if is not None
        if section is None or old_section is None or (is_optional and name not in config.used_sections):
            continue
        for field, new in section:
            key = f"{name}.{field}"
            old = getattr(old_section, field)
            if old != new and not matches(key, SAME_STEPS) and _is_harmless(key, old):
                yield key, old, new, field in section.model_fields_set


def _is_harmless(key: str, value: object) -> bool:
    """Returns whether a stored value names no file, server or code. The run may be a stranger's."""
    if key in list_marked(TrainConfig, Mark.OR_BUILT_IN | Mark.YAML):
        return bool(re.fullmatch(r"[\w-]+", str(value)))
    is_marked = any(f"{marked}.".startswith(f"{key}.") for marked in list_marked(TrainConfig, _NAMES_FILES))
    return not (is_marked or isinstance(value, BaseConfig))


def _is_chosen(key: str, default: object) -> bool:
    """Returns whether a default leaves the value to raylm. An objective's None only stands for a fixed default."""
    if key == "lora.trainable_token_indices":  # gets the model's end token
        return True
    return isinstance(default, dict) or default == "auto" or (default is None and not key.startswith("objective."))


def _drop_given(values: Mapping[str, Any], given: Mapping[str, Any] | None) -> dict[str, Any]:
    return {name: value for name, value in values.items() if name not in (given or {})}
