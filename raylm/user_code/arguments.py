"""Finds out whether a user's function can read arguments that it doesn't name."""

import dis
import inspect
from collections.abc import Callable

_INTROSPECTION = frozenset(("locals", "vars", "eval", "exec", "f_locals", "getargvalues"))


def may_read_kwargs(function: Callable[..., object]) -> bool:
    """Returns False if a function has no `**kwargs`, or never mentions them. Many only have them to accept the columns
    that they ignore. A decorated function or another kind of callable may do anything with them."""
    parameters = inspect.signature(function).parameters.values()
    name = next((parameter.name for parameter in parameters if parameter.kind == parameter.VAR_KEYWORD), None)
    if name is None:
        return False
    if not inspect.isfunction(function) or hasattr(function, "__wrapped__") or hasattr(function, "__signature__"):
        return True
    code = function.__code__
    arguments = (instruction.argval for instruction in dis.get_instructions(code))
    is_mentioned = any(name in (value if isinstance(value, tuple) else (value,)) for value in arguments)
    return is_mentioned or name in code.co_cellvars or not _INTROSPECTION.isdisjoint(code.co_names)
