"""Whether a function can read the arguments that it doesn't name."""

from collections.abc import Callable
from functools import partial, wraps
from typing import Any

import pytest

from raylm.user_code.arguments import may_read_kwargs


def ignore(answer: str, **others: Any) -> str:
    return answer


@wraps(ignore)
def decorated(*args: Any, **kwargs: Any) -> Any:
    return kwargs["email"]


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (lambda answer: answer, False),
        (ignore, False),
        (lambda **kwargs: kwargs.get("email"), True),
        (lambda answer, **kwargs: (answer, kwargs), True),
        (lambda **kwargs: [kwargs[name] for name in "ab"], True),
        (lambda **kwargs: locals(), True),
        (decorated, True),
        (partial(ignore, "a"), True),
    ],
)
def test_only_kwargs_that_are_never_mentioned_are_unread(function: Callable[..., Any], expected: bool) -> None:
    assert may_read_kwargs(function) == expected
