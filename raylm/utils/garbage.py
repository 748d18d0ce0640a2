"""Skips garbage collections that would find nothing.

The objects of PyTorch and Transformers live as long as the process. Python would walk through them many times while
they're imported, and take a second or more to free them at exit.
"""

import atexit
import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager

_NEVER = 2**30


@contextmanager
def pause_collection() -> Iterator[None]:
    """Turns the garbage collector off for the block."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


@contextmanager
def skip_full_collections() -> Iterator[None]:
    """Collects only young objects in the block. Unlike `pause_collection`, it leaves no backlog."""
    young, middle, old = gc.get_threshold()
    gc.set_threshold(young, middle, _NEVER)
    try:
        yield
    finally:
        gc.set_threshold(young, middle, old)


@contextmanager
def freeze_imports(module: str, *, runs_user_code: bool = False) -> Iterator[None]:
    """Collects only young objects in the block, and exempts everything that exists at its end from garbage collection.
    Use it only in raylm's own processes.

    Args:
        module: The heavy module that the block imports. If it's already imported, nothing changes.
        runs_user_code: Frees the objects at exit after all. Files that the user's code leaves open are only flushed
            when they're freed.
    """
    if module in sys.modules:
        yield
        return
    with skip_full_collections():
        yield
    gc.freeze()
    atexit.register(_unfreeze_if_needed, runs_user_code)


def _unfreeze_if_needed(runs_user_code: bool) -> None:
    """After 3.7, Triton reports its remaining objects as leaks (triton-lang/triton#10283)."""
    triton = sys.modules.get("triton")
    reports_leaks = triton is not None and not triton.__version__.startswith("3.7.")
    if reports_leaks or runs_user_code:
        gc.unfreeze()
