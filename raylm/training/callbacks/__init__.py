"""Callbacks: everything that happens around a training step. `build_callbacks` in training/worker/main.py has the list.

The names in __all__ are the interface for your own callbacks (docs/training.md).
"""

from raylm.training.callbacks.base import Callback, Run, StepResult

__all__ = ["Callback", "Run", "StepResult"]
