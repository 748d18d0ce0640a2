"""A dataset's counts as a run stores them: in data.json, data-eval.json, counts.json and one file per window."""

from collections.abc import Mapping
from typing import NotRequired

from typing_extensions import TypedDict  # pydantic needs this one before Python 3.12

from raylm.stored.reader import Stored


class SourceSummary(TypedDict):
    """See `SourceReport`."""

    path: str
    rows: int
    used: int
    tokens: int
    dropped_tokens: int
    rejected: Mapping[str, int]


class DataSummary(TypedDict):
    """See `DataReport`. Only data.json has the run's size."""

    rows: int
    used: int
    for_evaluation: int
    sequences: int
    tokens: int
    loss_tokens: int
    rejected: dict[str, int]
    omitted: dict[str, int]
    sources: list[SourceSummary]
    num_windows: NotRequired[int]
    num_steps: NotRequired[int]
    is_estimated: NotRequired[bool]
    num_epochs: NotRequired[int | float]
    examples_per_step: NotRequired[int]


DATA_SUMMARY = Stored("data summary", DataSummary)
