"""Shortcuts for Jinja's sandbox, whose checks would take most of a chat template's time.

Templates mostly read the keys of messages and the counters of loops, and call the methods of strings, all of which the
sandbox allows. Everything else takes Jinja's own path.
"""

from types import BuiltinMethodType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from jinja2.runtime import Context
    from jinja2.sandbox import SandboxedEnvironment

_DICT_ATTRIBUTES = frozenset(dir(dict))
_TEXT_METHODS = frozenset(("startswith", "endswith", "strip", "lstrip", "rstrip", "split", "replace"))
"""Never add `format` or `format_map`. The sandbox has to wrap them, because a format string can read attributes."""


def add_shortcuts(environment: "SandboxedEnvironment") -> None:
    """Makes an environment faster, without changing what its templates can do."""
    from jinja2.runtime import LoopContext
    from jinja2.utils import Namespace

    checked_getattr = environment.getattr
    checked_call = environment.call
    check_attribute = environment.is_safe_attribute
    answers: dict[tuple[type, str], bool] = {}

    def read_attribute(owner: object, name: str) -> object:
        if type(owner) is dict and name not in _DICT_ATTRIBUTES:
            return owner[name] if name in owner else environment.undefined(obj=owner, name=name)
        if type(owner) is str and name in _TEXT_METHODS:
            return getattr(owner, name)
        if type(owner) in (LoopContext, Namespace) and not name.startswith("_"):
            value = getattr(owner, name, None)
            if type(value) in (bool, int, str):
                return value
        return checked_getattr(owner, name)

    def call(context: "Context", function: object, /, *args: object, **options: object) -> object:
        if (
            type(function) is BuiltinMethodType
            and function.__name__ in _TEXT_METHODS
            and type(function.__self__) is str
        ):
            options.pop("_loop_vars", None)  # which Jinja passes to every call in a loop or block
            options.pop("_block_vars", None)
            return function(*args, **options)
        return checked_call(context, function, *args, **options)

    def is_safe_attribute(owner: object, name: str, value: object) -> bool:
        key = (type(owner), name)  # all that the answer depends on
        if key not in answers:
            answers[key] = check_attribute(owner, name, value)
        return answers[key]

    vars(environment).update(getattr=read_attribute, call=call, is_safe_attribute=is_safe_attribute)
