"""Faults for the gradient check: attention whose outputs are right and whose gradients are wrong."""

import logging
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from logging.handlers import BufferingHandler
from typing import Any
from unittest import mock

from torch import Tensor

from raylm.models.attention import packed

AGREE = "the gradients match"
"""Start of the message of a check that finds nothing."""


def scale_gradient(tensor: Tensor, factor: float) -> Tensor:
    """Returns the same values, through which the gradient is multiplied by a factor."""
    return tensor.detach() + factor * (tensor - tensor.detach())


def _scale_queries(
    factor: float, attend: Callable[..., Any], module: Any, query: Tensor, *more: Any, **options: Any
) -> Any:
    return attend(module, scale_gradient(query, factor), *more, **options)


def _detach_keys(
    attend: Callable[..., Any], module: Any, query: Tensor, key: Tensor, *more: Any, **options: Any
) -> Any:
    return attend(module, query, scale_gradient(key, 0), *more, **options)


def _ignore_in_backward(names: tuple[str, ...], attend: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """The backward pass ignores the options with these names, so it attends to too many keys."""
    right, _ = attend(*arguments, **options)
    _, query, key, *_ = arguments
    if key.shape[2] > query.shape[2]:  # a tree can't be computed without its boundaries
        return right, None
    leaky, _ = attend(*arguments, **options | dict.fromkeys(names))
    return right.detach() + (leaky - leaky.detach()), None


def _detach_shared_keys(
    attend: Callable[..., Any], module: Any, query: Tensor, key: Tensor, *more: Any, **options: Any
) -> Any:
    has_prefixes = key.shape[2] > query.shape[2]
    return attend(module, query, scale_gradient(key, 0 if has_prefixes else 1), *more, **options)


FAULTS: dict[str, Callable[..., Any]] = {
    "scale": partial(_scale_queries, 2),
    "leak": partial(_ignore_in_backward, ("cu_seq_lens_q", "cu_seq_lens_k")),
    "missing": _detach_keys,
}
_OTHER_FAULTS = {
    "small": partial(_scale_queries, 1.1),
    "shared": _detach_shared_keys,
    "window": partial(_ignore_in_backward, ("sliding_window",)),
}


def plant_fault(fault: str, attention: str) -> AbstractContextManager[Any]:
    """Within the block, runs that start have a fault in `segments` or `varlen`.

    Args:
        fault: A key of FAULTS, `small`, `shared` for a fault that only prefix trees have, `window` for one that only
            sliding windows have, or empty for none.
    """
    if not fault:
        return nullcontext()
    name = f"{attention}_attention"
    faulty = partial((FAULTS | _OTHER_FAULTS)[fault], getattr(packed, name))
    return mock.patch.multiple(packed, **{name: faulty}, _is_plain=lambda *arguments: False)  # as on a GPU


@contextmanager
def record_messages() -> Iterator[list[str]]:
    """Yields a list that has the log messages of the gradient check after the block. Works outside of pytest too."""
    logger = logging.getLogger("raylm.trainer.callbacks.gradient_check")
    handler = BufferingHandler(capacity=100)
    messages: list[str] = []
    level = logger.level
    logger.setLevel(logging.INFO)
    try:
        with mock.patch.object(logger, "handlers", [handler]), mock.patch.object(logger, "propagate", False):
            yield messages
    finally:
        logger.setLevel(level)
        messages += [record.getMessage() for record in handler.buffer]
