"""Reads the value that a name in `columns` stands for: a column, or a path into one, such as `answers.text.0`.

A step is a key, a position in a list, or `*` for all of its items. A column or key whose own name has a dot wins.
"""

from collections.abc import Collection, Mapping
from typing import Any

from raylm.data.formats.content import parse_container
from raylm.data.problems import RowProblem
from raylm.data.row_json import UnusableText

EVERY_ITEM = "*"


def list_prefixes(name: str) -> list[str]:
    """Returns the columns that a name could start from, longest first: `a.b.c`, `a.b` and `a`."""
    steps = name.split(".")
    return [".".join(steps[:count]) for count in range(len(steps), 0, -1)]


def find_column(name: str, names: Collection[str]) -> str:
    """Returns the column among `names` that a name starts from, or the name itself if there's none."""
    if name in names:
        return name
    return next((prefix for prefix in list_prefixes(name) if prefix in names), name)


def has_column(row: Mapping[str, Any], name: str) -> bool:
    """Returns whether a row has a column or path, even if its value is null or unusable."""
    if name in row:
        return True
    try:
        read_column(row, name)
    except LookupError:
        return False
    except RowProblem:
        pass
    return True


def read_column(row: Mapping[str, Any], name: str) -> Any:
    """Returns the value of a column or path. A cell may hold JSON as text, and `*` gives a flat list.

    Raises:
        LookupError: The row doesn't have it.
        RowProblem: The path leads into an unusable cell.
    """
    if name in row:
        return row[name]
    column = find_column(name, row)
    return _read_inside(row[column], name[len(column) + 1 :])


def lists_items(row: Mapping[str, Any], name: str) -> bool:
    """Returns whether a name is a path through all items of a list."""
    return EVERY_ITEM in name and EVERY_ITEM in name[len(find_column(name, row)) :].split(".")


def keep_paths(value: Any, paths: Collection[str]) -> Any:
    """Returns a value without the parts that none of these paths lead into. The empty path stands for all of it."""
    if "" in paths or not isinstance(container := parse_container(value), dict | list):
        return value
    if isinstance(container, dict):
        inner_paths = group_paths(paths, container)
        kept: Any = {key: keep_paths(item, inner_paths[key]) for key, item in container.items() if key in inner_paths}
    else:
        steps = [path.partition(".") for path in paths]
        kept = []
        for position, item in enumerate(container):
            names = (EVERY_ITEM, str(position), str(position - len(container)))
            rests = [rest for step, _, rest in steps if step in names]
            kept.append(keep_paths(item, rests) if rests else None)
    return value if kept == container else kept


def group_paths(names: Collection[str], columns: Collection[str]) -> dict[str, list[str]]:
    """Returns the columns that some names start from, each with the paths inside it."""
    groups: dict[str, list[str]] = {}
    for name in names:
        if (column := find_column(name, columns)) in columns:
            groups.setdefault(column, []).append(name[len(column) + 1 :])
    return groups


def _read_inside(value: Any, path: str) -> Any:
    if isinstance(value, UnusableText):
        raise RowProblem(value.problem)
    container = parse_container(value)
    if container is None:
        return None
    if isinstance(container, dict):
        return read_column(container, path)
    step, _, rest = path.partition(".")
    if not isinstance(container, list) or not (step == EVERY_ITEM or step.removeprefix("-").isdecimal()):
        raise KeyError(path)
    if step != EVERY_ITEM:
        return _read_inside(container[int(step)], rest) if rest else container[int(step)]
    items: list[Any] = [_read_inside(item, rest) for item in container] if rest else container
    if EVERY_ITEM in rest.split("."):
        return [inner for item in items for inner in item or ()]
    return items
