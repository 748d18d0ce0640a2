"""Settings that most tests state, so that a change to the defaults can't change what they cover."""

from typing import Any

PLAIN_FULL: dict[str, Any] = {
    "data.allow_eval_overlap": True,
    "training.method": "full",
    "training.eval_on_start": False,
    "training.evals_per_epoch": None,
    "optimizer.learning_rate": 2e-5,
    "schedule.warmup_steps": 0,
}
"""Full fine-tuning without warmup, evaluated only at the end. Put it first, since later keys win."""
