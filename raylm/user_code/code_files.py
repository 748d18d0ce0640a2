"""Finds the user's source files behind a setting, without running them.

These are the file that the setting names and every user file it imports, transitively. Imports are read from the syntax
tree, so changes to data files or dynamically imported modules go unnoticed.
"""

import ast
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path


def find_code_files(name: str) -> list[Path]:
    """Returns the files of `file.py:name`, `package.module:name`, a Python file or a module. Empty for other names."""
    location = name.rpartition(":")[0] or name
    if location.endswith(".py"):
        first = Path(location)
        folders = [first.parent, *_list_search_folders()]
    else:
        folders = _list_search_folders()
        is_module = all(part.isidentifier() for part in location.split("."))
        stems = [folder.joinpath(*location.split(".")) for folder in folders] if is_module else []
        candidates = (file for stem in stems for file in (stem / "__init__.py", stem.with_suffix(".py")))
        first = next((file for file in candidates if file.is_file()), Path())
    if not first.is_file():
        return []
    files = [first.resolve()]
    for file in files:  # the list grows
        files += [imported for imported in dict.fromkeys(_find_imported_files(file, folders)) if imported not in files]
    return files


def is_user_file(path: str) -> bool:
    """Returns whether a Python file belongs to the user, and not to Python, raylm or another installed package."""
    installed = (sysconfig.get_path("stdlib"), str(Path(__file__).parents[1]))
    is_package = not {"site-packages", "dist-packages"}.isdisjoint(Path(path).parts)
    return not is_package and not any(Path(path).is_relative_to(folder) for folder in installed)


def _list_search_folders() -> list[Path]:
    """Returns the folders from which Python imports modules of the user."""
    return [Path(folder) for folder in dict.fromkeys([".", *sys.path]) if is_user_file(str(Path(folder).resolve()))]


def _find_imported_files(file: Path, folders: list[Path]) -> Iterator[Path]:
    """Yields the user's own files that a Python file imports, searching `folders` for absolute imports."""
    try:
        tree = ast.parse(file.read_bytes())
    except (SyntaxError, ValueError):  # reported when the file is loaded
        return
    for node in ast.walk(tree):
        if not isinstance(node, ast.Import | ast.ImportFrom):
            continue
        package = getattr(node, "module", None)
        level = getattr(node, "level", 0)
        searched = file.parents[level - 1 : level] if level else folders
        for alias in node.names:
            module = f"{package}.{alias.name}" if package else alias.name
            candidates = (_find_module_files(folder, module) for folder in searched)
            yield from (path for path in next(filter(None, candidates), []) if is_user_file(str(path)))


def _find_module_files(folder: Path, module: str) -> list[Path]:
    """Returns the files in a folder that run when a module is imported: its packages' files and its own.
    The last parts of `module` may be names in a module."""
    files = []
    for part in module.split("."):
        folder /= part
        files += [file.resolve() for file in (folder / "__init__.py", folder.with_suffix(".py")) if file.is_file()]
    return files
