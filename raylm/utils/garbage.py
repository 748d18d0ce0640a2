"""Skips garbage collections that would find nothing.

PyTorch and Transformers create hundreds of thousands of objects that live as long as the process. Python walks
through them many times while they're imported, and again at exit.
"""

import atexit
import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def pause_collection() -> Iterator[None]:
    """Turns the garbage collector off for the block. If the caller had turned it off, it stays off."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def skip_collection_at_exit() -> None:
    """Lets the process end without freeing its objects. Only for commands that run none of the user's code, since a
    file that's left open may only be flushed when it's freed."""
    atexit.register(_freeze_if_quiet)


def triton_reports_leaks() -> bool:
    """Returns whether Triton would report its objects as leaks unless they're freed at exit, as it does after 3.7
    (triton-lang/triton#10283)."""
    triton = sys.modules.get("triton")
    return triton is not None and not triton.__version__.startswith("3.7.")


def _freeze_if_quiet() -> None:
    if not triton_reports_leaks():
        gc.freeze()
