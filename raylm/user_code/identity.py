"""Fingerprints a user's function, class or callable, even if it has no source file, as in a notebook.

The fingerprint covers the bytecode of the user's functions and every value they can reach: defaults, closures, globals
and attributes. Installed packages count only by name. A pickle wouldn't work, because it contains file names, line
numbers, random class ids and sets whose order varies by process. The drawback of using bytecode is that fingerprints
differ between Python minor versions.
"""

import copyreg
import dis
import hashlib
import inspect
import sys
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import suppress
from types import CodeType, FunctionType, MappingProxyType, ModuleType, NoneType
from typing import Any

from raylm.user_code.code_files import find_code_files, is_user_file

_IGNORED_INSTRUCTIONS = ("NOP", "EXTENDED_ARG", "PUSH_NULL")
"""They depend on line breaks, and on whether a module is imported in the cell that calls it. So does LOAD_METHOD."""
_CALL_FLAGS = inspect.CO_VARARGS | inspect.CO_VARKEYWORDS | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR


def fingerprint_object(value: object) -> str:
    """Returns a 12-digit hex hash of the code and values, independent of process, file and line."""
    return _hash(_Describer().describe(value).encode())[:12]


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


def _hash(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


class _Describer:
    """Turns values into short texts that are equal if the values are."""

    def __init__(self) -> None:
        self._texts: dict[int, str] = {}
        self._values: list[object] = []
        """Keeps temporary values alive, so that no other one gets their id."""

    def describe(self, value: object) -> str:
        if type(value) in (NoneType, bool, int, float, complex, str):
            return ascii(value)
        if isinstance(value, bytes | bytearray):
            return _hash(bytes(value))
        if id(value) not in self._texts:
            self._values.append(value)
            self._texts[id(value)] = f"cycle through {getattr(value, '__name__', '') if callable(value) else ''}"
            parts = [type(value).__name__, *map(self.describe, self._list_parts(value))]
            self._texts[id(value)] = _hash(" ".join(parts).encode())
        return self._texts[id(value)]

    def _list_parts(self, value: Any) -> list[object]:
        """Returns the values that determine a value."""
        if type(value) in (list, tuple):
            return list(value)
        if type(value) in (dict, MappingProxyType):
            return [part for item in value.items() for part in item]
        if type(value) in (set, frozenset):
            return [*sorted(map(self.describe, value))]
        if isinstance(value, ModuleType):
            return [value.__name__, *([] if _is_installed_module(value) else _read_module(value.__name__))]
        if isinstance(value, CodeType):
            return _list_code_parts(value)
        if callable(value) and is_installed(value):
            return [getattr(value, "__module__", None), getattr(value, "__qualname__", None) or value.__name__]
        if isinstance(value, FunctionType):
            return _list_function_parts(value)
        if isinstance(value, type):
            return _list_class_parts(value)
        return _list_instance_parts(value)


def _read_module(name: str) -> list[bytes]:
    """Returns the content of a module of the user, and of the user's modules that it imports."""
    return [file.read_bytes() for file in find_code_files(name)]


def _list_code_parts(code: CodeType) -> list[object]:
    """Returns the signature and the instructions, in which positions are counted in instructions and not in bytes."""
    bytecode = dis.Bytecode(code)
    instructions = [instruction for instruction in bytecode if instruction.opname not in _IGNORED_INSTRUCTIONS]
    offsets = [instruction.offset for instruction in instructions]
    parts: list[object] = [code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount, code.co_varnames]
    parts.append(code.co_flags & _CALL_FLAGS)
    for instruction in instructions:
        argument = instruction.argval
        if instruction.opcode in dis.hasconst:
            argument = code.co_consts[instruction.arg or 0]
        elif instruction.opcode in dis.hasjrel:
            argument = bisect_left(offsets, argument)
        parts += [instruction.opname.replace("LOAD_METHOD", "LOAD_ATTR"), argument]
    for handler in bytecode.exception_entries:  # type: ignore[attr-defined]
        parts += [bisect_left(offsets, offset) for offset in (handler.start, handler.end, handler.target)]
    return parts


def _list_function_parts(function: FunctionType) -> list[object]:
    code = function.__code__
    parts: list[object] = [function.__name__, function.__defaults__, function.__kwdefaults__, vars(function)]
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable has no value yet
            parts.append(cell.cell_contents)
    if code.co_filename.startswith("<frozen") or not is_user_file(code.co_filename):
        return [*parts, code.co_qualname]  # made by a decorator or a factory of an installed package
    # The model reads the docstring and the types of a tool.
    return [*parts, code, function.__doc__, repr(function.__annotations__), *_find_used_values(code, function)]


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
    parts: list[object] = [cls.__name__, cls.__bases__, cls.__doc__]
    for name, attribute in sorted(vars(cls).items()):
        is_special = name.endswith("__") or name == "_abc_impl"
        if not is_special or isinstance(attribute, FunctionType | staticmethod | classmethod):
            parts += [name, attribute]
    return [*parts, vars(cls).get("__pydantic_fields__")]


def _list_instance_parts(value: Any) -> list[object]:
    """Returns what pickle would store of an object, or only its class if pickle cannot store it."""
    if isinstance(value, property):
        return [value.fget, value.fset, value.fdel]
    if isinstance(value, staticmethod | classmethod):
        return [value.__func__]
    torch = sys.modules.get("torch")
    try:
        if torch and isinstance(value, torch.Tensor):  # its pickle contains its address
            content = value.detach().cpu().contiguous().flatten().view(torch.uint8).numpy().tobytes()
            return [str(value.dtype), tuple(value.shape), content]
        reducer = copyreg.dispatch_table.get(type(value))
        reduced = reducer(value) if reducer else value.__reduce_ex__(4)
    except Exception:  # the user's __reduce__ may raise anything; name_object has refused what cannot be pickled
        return [type(value)]
    if isinstance(reduced, str):  # a global name, as for a function with `functools.cache`
        return [reduced, getattr(value, "__wrapped__", None)]
    return [list(part) if isinstance(part, Iterator) else part for part in reduced]
