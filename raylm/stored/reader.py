"""Reads stored files in today's shape. They're upgraded in memory, since a run may be read-only or someone else's."""

import json
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Generic, TypeVar

from pydantic import TypeAdapter

from raylm.errors import FormatError
from raylm.storage.paths import AnyPath
from raylm.stored.changes import CHANGES, FORMAT, OLDEST_FORMAT
from raylm.stored.edits import Removed, Renamed, Tree, find_key
from raylm.version import __version__

T = TypeVar("T")

_CONTAINS = {
    "checkpoint": {"attempts.*": "attempt"},
    "attempt": {"settings": "settings"},
    "generation": {"unfinished.settings": "inference settings", "finished.run.settings": "inference settings"},
    "serve plan": dict.fromkeys(
        (
            *("config", "config.models.*", "admission"),
            *("models.*.requested", "models.*.args", "models.*.previous.requested", "models.*.previous.args"),
        ),
        "serving settings",
    ),
}
"""A kind -> the keys under which it holds other kinds."""
_LISTS_SETTINGS = {"attempt": ("given",), "trial": ("settings",), "sweep": ("base", "set", "space")}
"""A kind -> the keys under which it holds some of the training settings."""


@dataclass(frozen=True)
class Stored(Generic[T]):
    """A kind of stored file, or of line in one. Its methods raise ValueError for damaged content.

    Attributes:
        kind: Its name in the table of changes.
        shape: The type that it's read as.
    """

    kind: str
    shape: type[T]

    def read(self, file: AnyPath) -> T:
        """Returns the content of a JSON file."""
        return self.parse(json.loads(file.read_bytes()))

    def parse(self, tree: object) -> T:
        """Returns JSON content, which it may edit, as today's type."""
        try:
            if isinstance(tree, dict):
                upgrade(self.kind, tree)
        except (AttributeError, KeyError, TypeError) as error:
            raise ValueError(f"not a valid {self.kind}: {error!r}") from error
        return self.adapter.validate_python(tree)

    @cached_property
    def adapter(self) -> TypeAdapter[T]:
        """Validates and serializes the type."""
        return TypeAdapter(self.shape)


def upgrade(kind: str, tree: Tree) -> Tree:
    """Edits a stored tree into today's shape, and returns it."""
    for change in CHANGES:
        if change.kind == kind:
            change.apply(tree)
    for key, inner_kind in _CONTAINS.get(kind, {}).items():
        for holder, name in find_key(tree, key):
            upgrade(inner_kind, holder[name])
    for key in _LISTS_SETTINGS.get(kind, ()):
        update_names("settings", tree.get(key))
    return tree


def update_names(kind: str, tree: Any) -> list[str]:
    """Applies only renames and removals, for a tree whose missing keys mean the default. Returns the dropped keys."""
    dropped = []
    for change in CHANGES:
        if change.kind == kind and isinstance(change, Renamed | Removed):
            if isinstance(change, Removed) and any(find_key(tree, change.key)):
                dropped.append(change.key)
            change.apply(tree)
    return dropped


def list_changed_keys(kind: str) -> list[str]:
    """Returns the keys that `upgrade` looks for, which a reader must keep if it skips others."""
    return [change.key for change in CHANGES if change.kind == kind]


def check_format(tree: Tree, run: AnyPath) -> None:
    """Raises FormatError unless this release can read an attempt, checkpoint or trial of this run."""
    number = tree.get("format", 0)
    if number > FORMAT:
        version = tree.get("version", "")
        problem = f"was written by raylm {version} in format {number}, but {__version__} only reads up to {FORMAT}."
        raise FormatError(str(run), problem, f"Upgrade raylm, or use the exported model, {run / 'export'}.")
    if number < OLDEST_FORMAT:
        problem = f"has format {number}, from before {OLDEST_FORMAT}, the oldest that raylm reads."
        raise FormatError(str(run), problem, f"You can still use its exported model, {run / 'export'}.")
