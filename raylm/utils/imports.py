"""Loads the functions and classes of users, such as rewards and callbacks, and sends their objects to workers."""

import importlib.util
import os
import pkgutil
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any

from raylm.errors import ConfigError, first_line
from raylm.utils.code_files import find_code_files, is_user_file


def load_function(path: str, setting: str = "rollout.rewards") -> Callable[..., Any]:
    """Loads `file.py:name` or `package.module:name`. setting: for messages. Raises ConfigError."""
    file, _, name = path.rpartition(":")
    try:
        is_file = file.endswith(".py")
        module = _import_file(file, Path(file).stat().st_mtime_ns) if is_file else None
        function = getattr(module, name, None) if module else pkgutil.resolve_name(path)
    except Exception as error:  # the user's code may raise anything
        problem = f"cannot load {path}: {type(error).__name__}: {first_line(error)}."
        raise ConfigError(setting, problem, "Use file.py:Name or package.module:Name.") from error
    if not callable(function):
        problem = "does not exist" if function is None else "is not a function or class"
        raise ConfigError(setting, f"{path} {problem}.")
    return function


@dataclass(frozen=True, slots=True)
class Pickled:
    """An object of the user on its way to a worker. where: its name in messages. search_path: `sys.path` of the driver,
    to which the user may have added folders."""

    where: str
    content: bytes
    search_path: tuple[str, ...]

    def load(self) -> Any:
        """Returns a copy of the object. Raises ConfigError if this process cannot import a module that it needs."""
        from ray import cloudpickle

        sys.path.extend(folder for folder in self.search_path if folder not in sys.path)
        try:
            return cloudpickle.loads(self.content)
        except Exception as error:  # the user's code may raise anything
            problem = f"a worker cannot load it: {type(error).__name__}: {first_line(error)}."
            raise ConfigError(self.where, problem, "Make its modules available on all nodes.") from error


def pickle_for_workers(value: object, where: str, *, remedy: str) -> Pickled:
    """Pickles a function or an object together with its code, because other nodes may not have its file. where, remedy:
    for the ConfigError that is raised if it cannot be pickled."""
    from ray import cloudpickle

    search_path = tuple(os.path.abspath(folder) for folder in sys.path)
    module = sys.modules.get(getattr(value, "__module__", ""))
    file = getattr(module, "__file__", None)
    if module and file and is_user_file(file) and module.__name__ not in cloudpickle.list_registry_pickle_by_value():
        cloudpickle.register_pickle_by_value(module)
        try:
            with suppress(Exception):  # it uses a global variable such as a lock, so workers must import the module
                return Pickled(where, cloudpickle.dumps(value), search_path)
        finally:
            cloudpickle.unregister_pickle_by_value(module)
    try:
        return Pickled(where, cloudpickle.dumps(value), search_path)
    except Exception as error:  # its attributes may raise anything
        name = getattr(value, "__name__", type(value).__name__)
        raise ConfigError(where, f"{name} cannot be sent to the workers: {error}.", remedy) from error


def describe_error(error: BaseException) -> str:
    """Returns what an error in the code of a user says, and its last line in this code."""
    frames = traceback.extract_tb(error.__traceback__)
    frame = ([frame for frame in frames if is_user_file(frame.filename)] or frames)[-1]
    text = " ".join(str(error).split())
    return f"raised {type(error).__name__}: {text:.300} ({frame.filename}, line {frame.lineno})"


@cache
def _import_file(path: str, changed_ns: int) -> ModuleType:
    """Imports a file so that it can import the files next to it, and its objects can be pickled. changed_ns: time of
    the last change, because a changed file is imported again."""
    from ray import cloudpickle

    file = Path(path).resolve()
    for source in find_code_files(str(file)):  # Python would reuse the bytecode of a file with the same size and time
        with suppress(OSError):
            os.unlink(importlib.util.cache_from_source(str(source)))
    sys.path.append(str(file.parent))  # at the end, so that no file replaces an installed package
    existing = importlib.util.find_spec(file.stem) if file.stem.isidentifier() else None
    is_free = existing is not None and existing.origin == str(file)  # no other module has the name
    name = file.stem if is_free else str(file).replace(".", "_")  # pickle needs a name without dots
    spec = importlib.util.spec_from_file_location(name, file)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    spec.loader.exec_module(module)
    cloudpickle.register_pickle_by_value(module)  # because Ray's workers have another sys.path
    return module
