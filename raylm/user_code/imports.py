"""Loads user-defined functions and classes, such as rewards and callbacks, and sends them to workers.

When a setting is given an object instead of `file.py:name`, it holds an `ObjectName`: a string that carries the pickled
object. Objects thus travel with the config to other processes, while saved configs contain only their names. A separate
registry would have to be passed to every worker, actor and replica.
"""

import importlib.util
import io
import os
import pkgutil
import re
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, lru_cache, partial
from pathlib import Path
from types import ModuleType
from typing import Any, Self

from raylm.errors import ConfigError, first_line
from raylm.user_code.code_files import find_code_files, is_user_file
from raylm.user_code.identity import fingerprint_object, is_installed

_OBJECT_NAME = re.compile(r"(python:[^\s@]+)@[0-9a-f]{12}")
_CACHED_FUNCTION = type(cache(len))


def load_function(path: str, setting: str = "rollout.rewards") -> Callable[..., Any]:
    """Loads `file.py:name`, `package.module:name` or the object of an ObjectName.

    Args:
        setting: For messages.

    Raises:
        ConfigError: It can't be loaded.
    """
    if isinstance(path, ObjectName):
        return path.load()
    if is_object_name(path):
        raise ConfigError(
            setting,
            f"{path} was a Python object, which raylm does not store.",
            "Call raylm from Python, and pass the object again as this setting, for example in `overrides`.",
        )
    file, _, name = path.rpartition(":")
    try:
        is_file = file.endswith(".py")
        module = _import_file(file, Path(file).stat().st_mtime_ns) if is_file else None
        function = getattr(module, name, None) if module else pkgutil.resolve_name(path)
    except (Exception, SystemExit) as error:  # the user's code may raise anything
        problem = f"cannot load {path}: {type(error).__name__}: {first_line(error)}."
        raise ConfigError(setting, problem, "Use file.py:Name or package.module:Name.") from error
    if not callable(function):
        problem = "does not exist" if function is None else "is not a function or class"
        raise ConfigError(setting, f"{path} {problem}.")
    return function


@dataclass(frozen=True, slots=True)
class Pickled:
    """A user's object, pickled for a worker.

    Attributes:
        where: Its name in messages.
        search_path: The driver's `sys.path`, which the user may have extended.
    """

    where: str
    content: bytes = field(repr=False)  # Ray Train logs the arguments of its workers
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


class ObjectName(str):
    """The name and the fingerprint of a function, class or callback, such as `python:__main__.reward@5d41402abc4b`,
    plus a snapshot of the object taken when it was named."""

    _pickled: Pickled
    _original: object

    def __new__(cls, text: str, pickled: Pickled, original: object = None) -> Self:
        name = super().__new__(cls, text)
        name._pickled = pickled
        name._original = original
        return name

    def __reduce__(self) -> tuple[type[Self], tuple[str, Pickled]]:
        return type(self), (str(self), self._pickled)

    def __deepcopy__(self, memo: dict[int, object]) -> Self:
        return self

    def load(self) -> Any:
        """Returns the original object in the user's process, and a copy elsewhere. In the user's process, cloudpickle
        would replace class methods with copies that no longer see the user's globals.

        Raises:
            ConfigError: The object can't be unpickled.
        """
        return self._pickled.load() if self._original is None else self._original


def name_object(value: object) -> ObjectName:
    """Pickles and fingerprints a user's object. Raises ConfigError if it can't be pickled."""
    definition = _find_definition(value)
    module = getattr(definition, "__module__", None) or "__main__"
    name = "python:" + re.sub(r"[^\w.<>]", "_", f"{module}.{definition.__qualname__}")
    remedy = "Create clients, locks and open files inside the function or method that uses them."
    pickled = pickle_for_workers(value, name, remedy=remedy)
    return ObjectName(f"{name}@{fingerprint_object(value)}", pickled, value)


def is_object_name(text: str) -> bool:
    """Returns whether a string names an object. Names read from a file are plain strings, not ObjectNames."""
    return _OBJECT_NAME.fullmatch(text) is not None


def remove_fingerprint(text: str) -> str:
    """Returns the name of an object without its fingerprint, and any other text unchanged."""
    match = _OBJECT_NAME.fullmatch(text)
    return match[1] if match else text


def _find_definition(value: object) -> Any:
    """Returns the function or class that defines what an object does."""
    if isinstance(value, partial):
        return _find_definition(value.func)
    return value if hasattr(value, "__qualname__") else type(value)


def pickle_for_workers(value: object, where: str, *, remedy: str) -> Pickled:
    """Pickles a function or an object together with its code, because other nodes may not have its file.

    Args:
        where: Its name in the ConfigError that is raised if it cannot be pickled.
        remedy: The advice in that error.
    """
    from ray import cloudpickle

    search_path = tuple(os.path.abspath(folder) for folder in sys.path)
    definition = _find_definition(value)
    module = sys.modules.get(getattr(definition, "__module__", ""))
    file = getattr(module, "__file__", None)
    if module and file and is_user_file(file) and module.__name__ not in cloudpickle.list_registry_pickle_by_value():
        cloudpickle.register_pickle_by_value(module)
        try:
            with suppress(Exception):  # it uses a global variable such as a lock, so workers must import the module
                return Pickled(where, _pickle(value), search_path)
        finally:
            cloudpickle.unregister_pickle_by_value(module)
    try:
        return Pickled(where, _pickle(value), search_path)
    except Exception as error:  # its attributes may raise anything
        raise ConfigError(where, f"{definition.__name__} cannot be sent to the workers: {error}.", remedy) from error


def _pickle(value: object) -> bytes:
    """Pickles as cloudpickle does, but also the code of the user's functions with `functools.cache`. cloudpickle stores
    only their names, which no worker finds if they are defined in a notebook."""
    from ray import cloudpickle

    class CachePickler(cloudpickle.CloudPickler):
        def reducer_override(self, part: Any) -> Any:
            if type(part) is _CACHED_FUNCTION and not is_installed(part):
                return _add_cache, (part.__wrapped__, part.cache_parameters())
            return super().reducer_override(part)

    file = io.BytesIO()
    CachePickler(file).dump(value)
    return file.getvalue()


def _add_cache(function: Callable[..., Any], parameters: dict[str, Any]) -> Callable[..., Any]:
    return lru_cache(**parameters)(function)


def describe_error(error: BaseException) -> str:
    """Returns an error's message and the last line of user code in its traceback."""
    frames = traceback.extract_tb(error.__traceback__)
    frame = ([frame for frame in frames if is_user_file(frame.filename)] or frames)[-1]
    text = " ".join(str(error).split())
    return f"raised {type(error).__name__}: {text:.300} ({frame.filename}, line {frame.lineno})"


def forget_imported_files() -> None:
    """Makes the next run in this process import the user's files again, so that their global variables start afresh."""
    _import_file.cache_clear()


@cache
def _import_file(path: str, changed_ns: int) -> ModuleType:
    """Imports a file so that it can import the files next to it, and its objects can be pickled.

    Args:
        changed_ns: Time of the last change, because a changed file is imported again.
    """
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
