"""The latest comparison of a run with its base model. `raylm evaluate` saves it in the run, for its page and report."""

from contextlib import suppress
from dataclasses import dataclass

from pydantic import BaseModel, ValidationError

from raylm.runs.run_dir import RunDir


@dataclass(frozen=True, slots=True)
class ShownAnswers:
    """The answers to a question. `texts` is keyed by column heading, such as a model's name or `expected`."""

    question: str
    texts: dict[str, str]
    change: str = ""


@dataclass(frozen=True, slots=True)
class ShownVerdict:
    """One metric on one task. `scores` has the base model's and the run's, such as `3.2 → 0.1`."""

    task: str
    metric: str
    num_rows: int
    scores: str
    verdict: str


class RunEvaluation(BaseModel):
    """An evaluation of the model that a run exported at `step`."""

    step: int
    verdicts: list[ShownVerdict]
    answers: list[ShownAnswers]
    report: str
    """The full report's folder, relative to the run so that both can move together. Empty for a run in a bucket."""


def read_run_evaluation(run: RunDir) -> RunEvaluation | None:
    """Returns a run's latest evaluation, or None if it has none that this version can read."""
    with suppress(FileNotFoundError, ValidationError):
        return RunEvaluation.model_validate_json(run.evaluation.read_bytes())
    return None
