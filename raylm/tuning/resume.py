"""Checks that a resumed sweep is still the same sweep, and that its Python objects were passed again."""

import logging
from typing import Any

from pydantic_core import to_jsonable_python

from raylm.cluster.ray_jobs import make_job_paths_relative
from raylm.config.base import flatten, list_object_names, map_texts
from raylm.config.search_space import flatten_overrides
from raylm.config.sweep import SearchConfig, SweepConfig
from raylm.errors import ConfigError
from raylm.runs.changes import list_changes
from raylm.storage.urls import hide_secrets
from raylm.user_code.imports import ObjectName, remove_fingerprint

logger = logging.getLogger(__name__)

_MAY_CHANGE = (
    "budget",
    "search.max_rates",
    "max_concurrent_trials",
    "resources",
    "keep",
    "export_best",
    "cluster.on_shortage",
    "cluster.start_timeout_s",
)
"""Settings that may change when a sweep is resumed. Training settings can't, because trials must be comparable."""


def check_same_sweep(original: SweepConfig, resumed: SweepConfig, where: str) -> None:
    """Raises a ConfigError that lists every changed setting that isn't allowed to change on resume."""
    if changes := list_changes(_normalize(original), _normalize(resumed), (*_MAY_CHANGE, "output")):
        remedy = f"Undo these changes, or start a new sweep. Only these may change: {', '.join(_MAY_CHANGE)}."
        raise ConfigError(where, f"can't be resumed: {'; '.join(changes)}.", remedy)


def check_functions(original: SweepConfig, resumed: SweepConfig) -> None:
    """Raises ConfigError if a Python object wasn't passed again on resume, and warns if an object's code changed."""
    shared = _merge_shared_settings(resumed)
    settings = {f"set.{key}": value for key, value in shared.items() if key not in resumed.space}
    settings |= {f"space.{key}": dimensions for key, dimensions in resumed.space.items()}
    known_names = list_object_names(original)
    for key, value in settings.items():
        for name in list_object_names(value):
            if not isinstance(name, ObjectName):
                remedy = f'Pass it again from Python: raylm.sweep(resume=…, overrides={{"{key}": …}}).'
                raise ConfigError(key, f"{name} was a Python object, which raylm does not store.", remedy)
            if name not in known_names:
                logger.warning(
                    "%s: the code of %s, or a value that it uses, has changed. Trials that ended won't be rerun.",
                    key,
                    remove_fingerprint(name),
                )


def _merge_shared_settings(config: SweepConfig) -> dict[str, Any]:
    tree = config.model_dump(include={"base", "set"}, exclude_unset=True)  # as in the file, sections are mappings
    base = tree.get("base", {})
    if not isinstance(base, dict):  # an override can name a file
        base = {"base": base}
    return flatten_overrides(base) | tree.get("set", {})


def _normalize(config: SweepConfig) -> dict[str, object]:
    """Returns a sweep's settings in a comparable form, with `base` and `set` merged. Drops code fingerprints, because
    a Python object's code may change on resume, just like code in a file."""
    shared = map_texts(to_jsonable_python(_merge_shared_settings(config)), remove_fingerprint)
    shared = {key: value[0] if isinstance(value, list) and len(value) == 1 else value for key, value in shared.items()}
    settings = config.model_dump(mode="json", exclude={"base", "set"}) | shared
    if isinstance(config.search, SearchConfig):
        settings["search"]["name"] = config.search_name
    return flatten(make_job_paths_relative(hide_secrets(settings)))
