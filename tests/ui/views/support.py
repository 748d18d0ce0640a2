"""Validated runs, sweeps and evaluations that link to each other, written by raylm's own writers."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from raylm.config.evaluation import ComparisonConfig, EvaluateConfig
from raylm.evaluation.display.page import add_evaluation_to_run
from raylm.evaluation.kinds.labels import Labels
from raylm.evaluation.questions.jobs import Job
from raylm.evaluation.results import write_results
from raylm.evaluation.run import compare_folders
from raylm.models.resolved import Ancestor, ResolvedModel
from raylm.runs.attempts import Attempt, append_attempt
from raylm.runs.best import link_best
from raylm.runs.events import read_start_time
from raylm.runs.recording import dump_used_settings
from raylm.runs.run_dir import RunDir
from raylm.trainer.supervisor import TrialReport
from raylm.tuning.sweep_dir import MARKER, SWEEP_FILE
from raylm.tuning.trials import Trial, locate_trial, write_trial
from tests.support.history import write_metrics
from tests.ui.folders import write_run

LABELS = ["billing", "refund", "shipping", "login", "other"]


def write_validated_run(
    path: Path,
    value: float,
    settings: Mapping[str, object] = {},
    *,
    metric: str = "eval/loss",
    score_name: str = "eval/loss@jan",
    last_phase: str = "done",
) -> Path:
    """Writes a run with a validation score at step 2."""
    write_run(path, [3, 2], settings, last_phase=last_phase)
    write_metrics(path, 2, {metric: value})
    config = RunDir(path).read_settings()
    fingerprint = {"model.path": config.model.path}
    append_attempt(path, Attempt(0, 0, 2, dump_used_settings(config), fingerprint, score_name=score_name))
    return path


def write_sweep(folder: Path, losses: Sequence[float]) -> list[Trial]:
    """Writes a sweep over rising learning rates that has ended. Its winner's export has no weights."""
    trials = []
    for number, loss in enumerate(losses):
        settings = {"optimizer.learning_rate": 0.001 * 2**number}
        write_validated_run(locate_trial(folder, number), loss, settings)
        trials.append(Trial(number, settings, "finished", reports=[TrialReport(2, loss)]))
        write_trial(folder, trials[-1])
    (folder / SWEEP_FILE).write_text("metric: eval/loss\n")
    (folder / MARKER).touch()
    winner = locate_trial(folder, losses.index(min(losses)))
    (winner / "export").mkdir()
    (winner / "export/config.json").write_text("{}")
    link_best(folder, f"trials/{winner.name}")
    return trials


def write_evaluation(run: Path, output: Path, *, num_right: int | None = None, version: str = "jan") -> Path:
    """Evaluates a run on 100 tickets, and returns the report's folder.

    Args:
        num_right: Its right answers. By default, it cycles through the labels whatever the question.
    """
    labels = Labels(LABELS)
    truth = [LABELS[row // 20] for row in range(100)]
    answers = [LABELS[row % len(LABELS)] for row in range(100)]
    if num_right is not None:
        answers = [label if row * 37 % 100 < num_right else "spam" for row, label in enumerate(truth)]
    folders = [output / "base", output / "tuned"]
    output.mkdir(exist_ok=True)
    for folder, texts in zip(folders, (["Hmm."] * 100, answers), strict=True):
        lines = []
        for row, (expected, answer) in enumerate(zip(truth, texts, strict=True)):
            line = {"id": row, "question": f"Ticket {row}", "expected": expected, "answer": answer}
            scores = {"exact_match": answer == expected, "chrf": 0.0}
            lines.append(line | scores | labels.grade(expected, answer))
        write_results(folder, {"tickets": lines})
    origin = Ancestor(str(run), read_start_time(run))
    model = ResolvedModel(str(run), str(run / "export"), run=str(run), step=2, ancestors=(origin,))
    result = compare_folders(folders, ComparisonConfig(), sources=[None, model])
    report = Path(result.report)
    jobs = [Job("tickets", [], [], version=version)]
    explicit = EvaluateConfig(model=str(run))
    add_evaluation_to_run(explicit, model, jobs, result.results, result.answers, report, folder=folders[-1])
    return report.parent
