"""The entries in the table of changes (changes.py). Each one edits a stored tree in place.

An entry recognizes its own input and leaves anything else alone, so files need no version stamp. That only works if a
name never gets a second meaning.

Keys are dotted, and `*` stands for every item of a list or mapping. A file may nest a key or spell it with dots.
"""

from collections.abc import Callable, Iterator
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

Tree = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Added:
    """A new key. `was` is the value that describes the files from before it existed."""

    kind: str
    key: str
    was: object

    def apply(self, tree: Tree) -> None:
        """Adds the key wherever its section lacks it."""
        parent, _, name = self.key.rpartition(".")
        sections = [holder[key] for holder, key in find_key(tree, parent)] if parent else [tree]
        for section in sections:
            if isinstance(section, dict):
                section.setdefault(name, deepcopy(self.was))


@dataclass(frozen=True, slots=True)
class Renamed:
    """A key that has a new name within the same section."""

    kind: str
    key: str
    to: str

    def apply(self, tree: Tree) -> None:
        """Moves the value to the new key."""
        section, _, old_name = self.key.rpartition(".")
        new_section, _, new_name = self.to.rpartition(".")
        assert section == new_section, "a move between sections needs Converted"
        for holder, key in list(find_key(tree, self.key)):
            holder[key.removesuffix(old_name) + new_name] = holder.pop(key)


@dataclass(frozen=True, slots=True)
class Removed:
    """A key that nothing needs anymore."""

    kind: str
    key: str

    def apply(self, tree: Tree) -> None:
        """Drops the key."""
        for holder, key in list(find_key(tree, self.key)):
            del holder[key]


@dataclass(frozen=True, slots=True)
class Converted:
    """Any other change to `key` and the keys below it. `apply` gets the whole tree."""

    kind: str
    key: str
    apply: Callable[[Tree], None]


@dataclass(frozen=True, slots=True)
class Widened:
    """A key that accepts more values than before. Stored files need no edit."""

    kind: str
    key: str

    def apply(self, tree: Tree) -> None:
        """Leaves the tree as it is."""


Change = Added | Renamed | Removed | Converted | Widened


def find_key(tree: object, key: str) -> Iterator[tuple[Any, Any]]:
    """Yields each mapping or list that holds a dotted key, with the key that it's under there."""
    if isinstance(tree, dict):
        names = list(tree)
    elif isinstance(tree, list):
        names = list(range(len(tree)))
    else:
        return
    for name in names:
        spelled = "*" if key.partition(".")[0] == "*" else str(name)
        if key == spelled:
            yield tree, name
        elif key.startswith(f"{spelled}."):
            yield from find_key(tree[name], key.removeprefix(f"{spelled}."))
