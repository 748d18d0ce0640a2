"""Matches patterns against the names of modules and parameters, without importing torch."""

import fnmatch


def matches_name_parts(name: str, pattern: str) -> bool:
    """Returns whether a pattern matches whole dot-separated parts of a name: `layers.1` doesn't match `layers.10`."""
    return fnmatch.fnmatchcase(f".{name}.", f"*.{pattern.strip('.')}.*")
