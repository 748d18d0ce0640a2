"""Checks the functions and classes of a resumed sweep that are Python objects. sweep.yaml has only their names."""

import logging
from typing import Any

from raylm.config.base import list_object_names, map_texts
from raylm.config.search_space import flatten_overrides
from raylm.config.sweep import SweepConfig
from raylm.errors import ConfigError
from raylm.utils.imports import ObjectName, remove_fingerprint
from raylm.utils.ray_jobs import make_job_paths_relative

logger = logging.getLogger(__name__)


def has_same_training(original: SweepConfig, resumed: SweepConfig) -> bool:
    """Returns whether `base` and `set` together are equal in two sweeps. The code of objects may differ, like that of
    files."""
    return _normalize_shared_settings(original) == _normalize_shared_settings(resumed)


def check_functions(original: SweepConfig, resumed: SweepConfig) -> None:
    """Raises ConfigError for an object that was not passed again, and warns of those that have changed."""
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
                    "%s: the code of %s, or a value that it uses, has changed. Ended trials are not repeated.",
                    key,
                    remove_fingerprint(name),
                )


def _merge_shared_settings(config: SweepConfig) -> dict[str, Any]:
    tree = config.model_dump(include={"base", "set"}, exclude_unset=True)  # as in the file, sections are mappings
    base = tree["base"] if isinstance(tree["base"], dict) else {"base": tree["base"]}  # an override can name a file
    return flatten_overrides(base) | tree.get("set", {})


def _normalize_shared_settings(config: SweepConfig) -> dict[str, Any]:
    """Returns `base` and `set` without what may differ: fingerprints, the folder of a job, and lists of one item."""
    settings = make_job_paths_relative(map_texts(_merge_shared_settings(config), remove_fingerprint))
    return {key: value[0] if isinstance(value, list) and len(value) == 1 else value for key, value in settings.items()}
