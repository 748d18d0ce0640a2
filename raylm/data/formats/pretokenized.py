"""Parses rows that are already tokenized."""

from collections.abc import Mapping
from typing import Any

from raylm.data.problems import RowProblem
from raylm.data.schema import IGNORE_INDEX


def parse_tokens(instance: Mapping[str, Any], role_map: Mapping[str, str]) -> tuple[list[int], list[int]]:
    """Parses token ids and labels in the form that transformers' models use. Padding is removed."""
    ids = instance["input_ids"]
    labels = instance.get("labels", instance["input_ids"])
    if not isinstance(ids, list):
        raise RowProblem("input_ids is not a list of integers.")
    attention_mask = instance.get("attention_mask", [1] * len(ids))
    for name, values in (("input_ids", ids), ("labels", labels), ("attention_mask", attention_mask)):
        if not isinstance(values, list) or not all(type(value) is int for value in values):
            raise RowProblem(f"{name} is not a list of integers.")
        if len(values) != len(ids):
            raise RowProblem(f"{name} has {len(values)} values, but input_ids has {len(ids)}.")
    for token, label in zip(ids, labels, strict=True):
        if label not in (token, IGNORE_INDEX):
            raise RowProblem(
                f"has label {label} for token {token}.", f"A label must be equal to its token, or {IGNORE_INDEX}."
            )
    kept = [position for position, is_token in enumerate(attention_mask) if is_token]
    kept_ids = [ids[position] for position in kept]
    kept_labels = [labels[position] for position in kept]
    return kept_ids, kept_labels
