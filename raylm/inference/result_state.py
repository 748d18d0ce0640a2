"""What `generate` and `score` store next to their output (result_log.py)."""

from dataclasses import dataclass, field
from typing import Any

from typing_extensions import TypedDict  # pydantic needs this one before Python 3.12

from raylm.inference.answers import ResultBatch
from raylm.stored.reader import Stored


@dataclass(slots=True)
class Totals:
    """Totals for the finished rows. See `ResultBatch` for `failed` and `cut_off`."""

    rows: int = 0
    completions: int = 0
    prompt_tokens: int = 0
    tokens: int = 0
    failed: dict[str, int] = field(default_factory=dict)
    cut_off: dict[str, int] = field(default_factory=dict)


class _Fingerprint(TypedDict, total=False):
    """See `fingerprint_inference`."""

    settings: dict[str, Any]
    input: dict[str, str]
    versions: dict[str, str]
    unknown: list[str]
    rules: int


class _FinishedRun(TypedDict):
    totals: Totals
    num_rows: list[tuple[int, int]]
    run: _Fingerprint
    num_bytes: int


class _State(TypedDict, total=False):
    """The content of run.json."""

    finished: _FinishedRun
    unfinished: _Fingerprint


STATE = Stored("generation", _State)
BATCH = Stored("generated batch", ResultBatch)
