"""Invented results of the six models of a learning curve, and datasets for real ones."""

import json
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from raylm.tuning.learning_curve.conclusion import Measurement, Measurements

MODELS = (
    Measurement("base model"),
    Measurement("base model, 5 examples"),
    Measurement("a quarter", 0, rows=100, steps=40),
    Measurement("a half", 1, rows=200, steps=40),
    Measurement("all rows", 2, rows=400, steps=40),
    Measurement("all rows, other seed", 3, rows=400, steps=40),
)


def with_accuracies(*percents: float | None, num_rows: int = 1000, tokens: int = 2) -> Measurements:
    """Returns models that answer the first rows correctly. None is a model without results."""
    models = []
    for model, percent in zip(MODELS, percents, strict=True):
        num_correct = round((percent or 0) * num_rows / 100)
        lines = [
            {"id": row, "is_greedy": row < num_correct, "tokens": tokens, "nats": tokens * (1 + (row >= num_correct))}
            for row in range(num_rows)
        ]
        models.append(replace(model, problem="it has failed") if percent is None else replace(model, lines=lines))
    return Measurements(*models)


def with_losses(*losses: float) -> Measurements:
    """Returns models with these losses per token on 100 long answers, and with noise of their own in each row."""
    rng = np.random.default_rng(0)
    models = []
    for model, loss in zip(MODELS, losses, strict=True):
        noise = rng.permutation([-0.1, 0.1] * 50)
        lines = [{"id": row, "is_greedy": False, "tokens": 30, "nats": 30 * (loss + noise[row])} for row in range(100)]
        models.append(replace(model, lines=lines))
    return Measurements(*models)


def write_rows(file: Path, rows: Iterable[tuple[str, str] | dict[str, Any]]) -> str:
    """Writes rows, or pairs of prompt and response, as JSON Lines. Returns the path."""
    objects = (row if isinstance(row, dict) else {"prompt": row[0], "response": row[1]} for row in rows)
    file.write_text("".join(json.dumps(row) + "\n" for row in objects))
    return str(file)
