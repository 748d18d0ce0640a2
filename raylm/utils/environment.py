"""Sets environment variables for the duration of a block."""

import os
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager


def set_default_variables(values: Mapping[str, str]) -> AbstractContextManager[None]:
    """Sets environment variables within the block, except those that are already set."""
    return set_variables({name: value for name, value in values.items() if name not in os.environ})


@contextmanager
def set_variables(values: Mapping[str, str]) -> Iterator[None]:
    """Sets environment variables within the block, and restores their previous values afterward."""
    previous = {name: os.environ[name] for name in values if name in os.environ}
    os.environ.update(values)
    try:
        yield
    finally:
        for name in values:
            os.environ.pop(name, None)
        os.environ.update(previous)
