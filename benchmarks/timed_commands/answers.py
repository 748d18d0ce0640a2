"""Reads what a side has left in its folder, to check that all sides did the same work."""

import json
import math
from collections.abc import Sequence
from pathlib import Path

STDOUT_FILE = "stdout.txt"
_SCORE_TOLERANCE = 0.01
_WEIGHTS_PER_TENSOR = 64


def compute_equal_share(ours: Sequence[object], theirs: Sequence[object]) -> float:
    """Returns the share of answers that are the same, up to a score's rounding. A missing one counts as different."""
    num_equal = sum(_is_same(one, other) for one, other in zip(ours, theirs, strict=False))
    return num_equal / max(len(ours), len(theirs), 1)


def read_column(pattern: str, key: str, folder: Path) -> list[object]:
    """Returns one value from each line of the matching JSON Lines files, in the order of their paths."""
    lines = [line for file in sorted(folder.glob(pattern)) for line in file.read_bytes().splitlines()]
    return [json.loads(line).get(key) for line in lines]


def read_printed(folder: Path) -> list[object]:
    """Returns everything that the side printed, as one answer."""
    return [(folder / STDOUT_FILE).read_text()]


def sample_weights(folder: Path) -> list[object]:
    """Returns each tensor's first weights in the merged model, rounded to bf16."""
    from safetensors.torch import load_file

    tensors = {name: tensor for file in folder.glob("merged/*.safetensors") for name, tensor in load_file(file).items()}
    samples = [tensors[name].flatten()[:_WEIGHTS_PER_TENSOR] for name in sorted(tensors)]
    return [str(weight) for sample in samples for weight in sample.bfloat16().tolist()]  # text is compared exactly


def _is_same(one: object, other: object) -> bool:
    if isinstance(one, float) and isinstance(other, float):
        return math.isclose(one, other, abs_tol=_SCORE_TOLERANCE)
    if isinstance(one, str) and isinstance(other, str):
        return one.strip() == other.strip()
    return one == other
