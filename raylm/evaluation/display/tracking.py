"""Sends an evaluation's scores and verdicts to its run's trackers. Rows, answers and paths are never included."""

import logging
import re
from collections.abc import Sequence

from raylm.evaluation.comparison.report import TaskResult
from raylm.evaluation.comparison.verdicts import Verdict
from raylm.models.resolved import ResolvedModel
from raylm.runs.events import read_start_time
from raylm.runs.storage import open_existing_run
from raylm.runs.trackers.results import send_results
from raylm.runs.trackers.state import FOLDER
from raylm.storage.paths import parse_path

logger = logging.getLogger(__name__)

_MAX_NAME_LENGTH = 70
"""Three names must fit in an MLflow key of 250 characters."""


def track_evaluation(model: ResolvedModel, results: Sequence[TaskResult], verdict: Verdict) -> None:
    """Sends the results if the model is a run's own, rather than a changed copy. A failure only warns."""
    if not (model.run and model.step):
        return
    try:
        is_overwritten = read_start_time(parse_path(model.run)) != model.ancestors[0].started
        if not (model.is_copy or is_overwritten):
            with open_existing_run(model.run, [FOLDER]) as run:
                send_results(run, _name_values(results, verdict, model.step), model.step)
    except Exception as error:  # trackers are optional, so not even a damaged run may cost the verdict
        logger.warning("The results couldn't be sent to the run's trackers: %s", error)


def _name_values(results: Sequence[TaskResult], verdict: Verdict, step: int) -> dict[str, float | str]:
    """Returns the values by their names in docs/metrics.md. A comparison never replaces one with another model."""
    values: dict[str, float | str] = {}
    for result in results:
        if not result.scores:
            continue
        *others, new = result.scores
        against = others[0] if others else "chance"
        key = f"evaluate/{_clean(result.task)}/{_clean(result.metric)}"
        values[key] = float(result.scores[new].value)
        if result.difference:
            values[f"{key}/vs_{_clean(against)}/difference"] = float(result.difference.value)
        if result.verdict:
            values[f"{key}/vs_{_clean(against)}/verdict"] = result.verdict
            values |= {"evaluate/verdict": verdict, "evaluate/against": against, "evaluate/step": step}
    return values


def _clean(name: str) -> str:
    """Keeps both ends of a long name, since a dataset's tasks only differ in their endings."""
    name = re.sub(r"[^\w-]+", "_", name).strip("_")
    half = _MAX_NAME_LENGTH // 2
    return name if len(name) <= _MAX_NAME_LENGTH else f"{name[:half]}_{name[-half:]}"
