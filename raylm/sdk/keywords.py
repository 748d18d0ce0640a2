"""Types and defaults for the Python API's keywords, which are the command line's settings."""

import os
from collections.abc import Callable, Mapping
from typing import Any, Literal, TypeAlias

Model: TypeAlias = str | os.PathLike[str]
"""A Hub ID, folder, URI or run, including the result of `raylm.train`."""
Source: TypeAlias = Model | Mapping[str, Any] | None
"""A function's first argument: a model, a YAML file, a mapping of settings, or nothing."""
Data: TypeAlias = Any
"""A path, `hf://ORG/NAME`, a list of rows, another library's dataset or table, or a list of these."""
Reward: TypeAlias = Callable[..., object] | Model | Mapping[str, object]
"""A reward function, its `file.py:name`, a reward model, or a mapping with one of these as `path` and a `weight`."""
Auto: TypeAlias = Literal["auto"]


class _Default:
    def __repr__(self) -> str:
        return "DEFAULT"


DEFAULT: Any = _Default()
"""A keyword that wasn't passed, so the configuration decides. None can't stand for that, because it means `null`."""


def drop_defaults(**keywords: Any) -> dict[str, Any]:
    """Returns the keywords that were passed."""
    return {name: value for name, value in keywords.items() if value is not DEFAULT}
