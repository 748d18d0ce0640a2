"""How a run compares with its base model. `raylm evaluate` saves this in the run, for its page and report."""

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from pydantic import BaseModel

from raylm.config.objective import PAIRS, SUPERVISED
from raylm.errors import ConfigError, RunDirError
from raylm.reports.answers import TaskAnswers
from raylm.runs.run_dir import EVAL_SUMMARY_FILE, HELD_OUT_FILE, RunDir
from raylm.stored.reader import Stored

_URGENCY = {"worse": 2, "may be guessing": 1}


@dataclass(frozen=True, slots=True)
class ShownVerdict:
    """One metric on one task. `scores` has the base model's and the run's, such as `3.2 → 0.1`.

    `source` tells apart tasks with the same name, such as two files called test.jsonl.
    """

    task: str
    metric: str
    num_rows: int
    scores: str
    verdict: str
    source: str = ""

    @property
    def weight(self) -> int:
        """How many rows stand behind the verdict."""
        return 0 if self.verdict == "cannot tell" else self.num_rows


class RunEvaluation(BaseModel):
    """An evaluation of the model that a run exported at `step`."""

    step: int
    verdicts: list[ShownVerdict]
    answers: dict[str, TaskAnswers]
    report: str
    """The full report's folder, relative to the run so that both can move together. Empty if either is in a bucket."""

    def add_to(self, earlier: "RunEvaluation | None") -> "RunEvaluation":
        """Returns what's known about this step, with any `worse` first, so that a short headline can't hide it.

        Each task and metric keeps the verdict with the most rows, unless that's `cannot tell`. The latest wins a tie.
        """
        if earlier is None or earlier.step != self.step:
            earlier = self
        kept: dict[tuple[str, str, str], ShownVerdict] = {}
        for shown in (*self.verdicts, *earlier.verdicts):
            key = (shown.task, shown.source, shown.metric)
            kept[key] = max(kept.get(key, shown), shown, key=lambda each: each.weight)
        verdicts = sorted(kept.values(), key=lambda shown: _URGENCY.get(shown.verdict, 0), reverse=True)
        return self.model_copy(update={"verdicts": verdicts, "answers": self.answers or earlier.answers})


_EVALUATION = Stored("run evaluation", RunEvaluation)


def read_run_evaluation(run: RunDir) -> RunEvaluation | None:
    """Returns a run's latest evaluation, or None if it has none or its file is damaged."""
    with suppress(FileNotFoundError, ValueError):
        return _EVALUATION.read(run.evaluation)
    return None


def find_evaluation_problem(path: Path) -> str:
    """Returns why a run can't be evaluated without further settings, or "" if it can."""
    try:
        objective = RunDir(path).read_settings().objective.spec
    except (ConfigError, RunDirError):
        return "This run's settings can't be read"
    if objective.row_kind not in (SUPERVISED, PAIRS):
        return "Only supervised and preference runs can be evaluated here"
    if not any((path / name).is_file() for name in (HELD_OUT_FILE, EVAL_SUMMARY_FILE)):
        return "This run has no validation set"
    return ""
