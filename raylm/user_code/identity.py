"""Fingerprints a user's function, class or callable, so that a resumed run notices when it has changed.

An object counts by its name, its source and the plain values that it captures in defaults, closures, globals and
attributes. The user's helper functions and classes count the same way. Installed code counts only by name, and changes
inside a library's objects, such as tensors, go unnoticed. A pickle wouldn't work, because it contains file names, line
numbers, random class ids and sets whose order varies by process.
"""

import ast
import dis
import hashlib
import linecache
import re
import sys
from argparse import Namespace
from collections import UserDict, deque
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import is_dataclass
from datetime import date, timedelta
from enum import Enum
from functools import partial
from numbers import Number
from operator import attrgetter, itemgetter
from pathlib import PurePath
from types import (
    BuiltinMethodType,
    CodeType,
    FunctionType,
    MappingProxyType,
    MethodType,
    ModuleType,
    NoneType,
    SimpleNamespace,
)
from typing import Any, get_args, get_origin

from raylm.user_code.code_files import find_code_files, is_user_file

_SCALARS = (NoneType, Number, str, bytes, range, Enum, PurePath, date, timedelta, itemgetter, attrgetter)
_sources: dict[int, tuple[CodeType, list[str]]] = {}
"""Each code object's source when it was first seen, by id. Editing a file doesn't change the code that's running."""


def fingerprint_object(value: object) -> str:
    """Returns a 12-digit hex hash of the code and values, independent of process, file and line."""
    return _describe(value, {})[:12]


def is_installed(value: object) -> bool:
    """Returns whether a function or class can be imported by its name from Python or from an installed package."""
    owner = type(getattr(value, "__self__", None))  # `random.random` is a method, and names no module
    module = sys.modules.get(getattr(value, "__module__", None) or owner.__module__)
    if module is None or not _is_installed_module(module):
        return False
    names = (str(getattr(value, attribute, "")) for attribute in ("__qualname__", "__name__"))
    return any(_look_up(module, name) is value for name in names)


def _look_up(parent: object, dotted_name: str) -> object:
    for name in dotted_name.split("."):
        parent = getattr(parent, name, None)
    return parent


def _is_installed_module(module: ModuleType) -> bool:
    file = getattr(module, "__file__", None)
    if module.__name__ == "__main__":
        return False
    return not is_user_file(file) if file else module.__name__ in sys.builtin_module_names


def _describe(value: object, seen: dict[int, tuple[object, str]]) -> str:
    """Returns a value's digest. `seen` ends cycles, and keeps temporary values alive so that no id is reused."""
    if isinstance(value, _SCALARS):
        return hashlib.sha256(ascii(value).encode()).hexdigest()
    if id(value) not in seen:
        seen[id(value)] = (value, "cycle")
        parts = [_describe(part, seen) for part in _list_parts(value)]
        if isinstance(value, set | frozenset):
            parts.sort()
        seen[id(value)] = (value, _describe(" ".join(parts), seen))
    return seen[id(value)][1]


def _list_parts(value: Any) -> list[object]:
    """Returns the values that identify a value."""
    if callable(value) and is_installed(value):
        return [getattr(value, "__module__", None), getattr(value, "__qualname__", None) or value.__name__]
    if origin := get_origin(value):  # a type such as list[int]
        return [repr(origin), *get_args(value)]
    match value:
        case list() | tuple() | set() | frozenset() | deque():
            return [type(value), *value]
        case dict() | UserDict() | MappingProxyType():
            return [type(value), *value.keys(), *value.values()]
        case re.Pattern():
            return [value.pattern, value.flags]
        case ModuleType():
            return [value.__name__, *([] if _is_installed_module(value) else _read_module(value.__name__))]
        case FunctionType():
            return _list_function_parts(value)
        case CodeType():  # all there is to go by if the source is missing, or was edited after the import
            return [value.co_names, value.co_consts]
        case partial():
            return [value.func, value.args, value.keywords]
        case MethodType() | BuiltinMethodType():
            return [getattr(value, "__func__", value.__name__), value.__self__]
        case staticmethod() | classmethod():
            return [value.__func__]
        case property():
            return [value.fget, value.fset]
        case type():
            return _list_class_parts(value)
    return [type(value), _select_attributes(value)]


def _read_module(name: str) -> list[bytes]:
    """Returns the content of a module of the user, and of the user's modules that it imports."""
    return [file.read_bytes() for file in find_code_files(name)]


def _list_function_parts(function: FunctionType) -> list[object]:
    code = function.__code__
    parts: list[object] = [function.__name__, function.__defaults__, function.__kwdefaults__, vars(function)]
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable has no value yet
            parts.append(cell.cell_contents)
    if code.co_filename.startswith("<frozen") or not is_user_file(code.co_filename):
        return [*parts, code.co_qualname]  # made by a decorator or a factory of an installed package
    _, source = _sources.setdefault(id(code), (code, list(_read_source(code))))
    return [*parts, code, source, function.__doc__, function.__annotations__, *_find_used_values(code, function)]


def _read_source(code: CodeType) -> Iterator[str]:
    """Yields the functions that start on the code's first line, in a file or notebook cell, without their comments.

    For a lambda, `inspect.getsource` would include the rest of the line, such as a call's other settings.
    """
    linecache.checkcache(code.co_filename)
    with suppress(SyntaxError):  # the file is being edited
        for node in ast.walk(ast.parse("".join(linecache.getlines(code.co_filename)))):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
                first_line = min(part.lineno for part in (node, *getattr(node, "decorator_list", ())))
                if first_line == code.co_firstlineno:
                    yield ast.unparse(node)


def _find_used_values(code: CodeType, function: FunctionType) -> Iterator[object]:
    """Yields the global variables that the code of a function reads, and the user's modules that it imports."""
    for instruction in dis.get_instructions(code):
        name = instruction.argval
        if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME") and name in function.__globals__:
            yield function.__globals__[name]
        elif instruction.opname == "IMPORT_NAME":
            yield from _read_module(name)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _find_used_values(constant, function)


def _list_class_parts(cls: type) -> list[object]:
    """Omits the special attributes that are not methods: Python and libraries keep caches and addresses in them."""
    parts: list[object] = [cls.__name__, cls.__bases__]
    for name, attribute in sorted(vars(cls).items()):
        if name == "step" and getattr(attribute, "hooked", False):  # an optimizer's first instance wraps its step
            attribute = attribute.__wrapped__
            if not attribute.__qualname__.endswith(f"{cls.__name__}.step"):  # it's inherited
                continue
        is_special = name.endswith("__") or name == "_abc_impl"
        if not is_special or isinstance(attribute, FunctionType | staticmethod | classmethod):
            parts += [name, attribute]
    fields = vars(cls).get("__pydantic_fields__", {})
    return [*parts, {name: (field.annotation, field.default, field.metadata) for name, field in fields.items()}]


def _select_attributes(value: object) -> object:
    """Returns an instance's attributes. A library's object has only its public scalars and the functions that it wraps,
    because its other state can differ between processes."""
    if not is_installed(type(value)) or is_dataclass(value) or isinstance(value, SimpleNamespace | Namespace):
        with suppress(Exception):  # the user's __getstate__ may raise anything
            return value.__getstate__()  # includes slots, and omits what workers won't get
    return {
        name: attribute
        for name, attribute in getattr(value, "__dict__", {}).items()
        if isinstance(attribute, FunctionType) or (isinstance(attribute, _SCALARS) and not name.startswith("_"))
    }
