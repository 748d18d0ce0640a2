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

URGENCY = {"worse": 2, "may be guessing": 1}
"""Higher for the bad news that every page shows first."""


@dataclass(frozen=True, slots=True)
class ShownVerdict:
    """One metric on one task. `scores` has the base model's and the run's, such as `3.2 → 0.1`."""

    task: str
    metric: str
    num_rows: int
    scores: str
    verdict: str

    @property
    def urgency(self) -> int:
        """See `URGENCY`."""
        return URGENCY.get(self.verdict, 0)


@dataclass(frozen=True, slots=True)
class DatasetEvaluation:
    """What one evaluation found on one dataset or task. It's kept or replaced as a whole, so that a verdict never
    appears beside another evaluation's answers or report.

    Attributes:
        source: A digest that tells apart datasets with the same name, such as two files called test.csv.
        file: Where its rows came from. Empty if that's unknown, or private.
        time: When it was evaluated, in seconds since the epoch, if that's known.
        answers: Task -> its worst answers and its breakdown.
        report: The report's folder, relative to the run so that both can move together. Empty if either is in a bucket.
        version: A digest of the file's rows. Empty if that's unknown.
        results: The folder with the run's result for each row, relative like `report`.
    """

    name: str
    source: str
    file: str
    time: float | None
    verdicts: list[ShownVerdict]
    answers: dict[str, TaskAnswers]
    report: str
    version: str = ""
    results: str = ""

    @property
    def weight(self) -> int:
        """How many rows stand behind its strongest verdict."""
        return max((shown.num_rows for shown in self.verdicts if shown.verdict != "cannot tell"), default=0)

    @property
    def urgency(self) -> int:
        """The urgency of its worst verdict."""
        return max((shown.urgency for shown in self.verdicts), default=0)


class RunEvaluation(BaseModel):
    """The evaluations of the model that a run exported at `step`."""

    step: int
    datasets: list[DatasetEvaluation]

    @property
    def verdicts(self) -> list[ShownVerdict]:
        """The verdicts on all datasets."""
        return [shown for dataset in self.datasets for shown in dataset.verdicts]

    @property
    def reports(self) -> set[str]:
        """The folders of the datasets' reports, relative to the run."""
        return {dataset.report for dataset in self.datasets if dataset.report}

    def add_to(self, earlier: "RunEvaluation | None") -> "RunEvaluation":
        """Returns what's known about this step, with any `worse` first, so that a short headline can't hide it.

        Each dataset keeps its newest version's evaluation with the most rows, not counting `cannot tell`. The latest
        wins a tie.
        """
        earlier_datasets = earlier.datasets if earlier and earlier.step == self.step else []
        kept: dict[tuple[str, str], DatasetEvaluation] = {}
        for dataset in (*self.datasets, *earlier_datasets):
            key = (dataset.name, dataset.source)
            newer = kept.setdefault(key, dataset)
            if dataset.version == newer.version and dataset.weight > newer.weight:
                kept[key] = dataset
        datasets = sorted(kept.values(), key=lambda dataset: dataset.urgency, reverse=True)
        return RunEvaluation(step=self.step, datasets=datasets)


_EVALUATION = Stored("run evaluation", RunEvaluation)


def read_run_evaluation(run: RunDir) -> RunEvaluation | None:
    """Returns a run's evaluations, or None if it has none or their file is damaged."""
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
