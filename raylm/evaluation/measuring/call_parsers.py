"""Checks that local models' tool calls can be read, before any of them generates."""

import logging
from collections.abc import Sequence

from raylm.config.evaluation import CALL_METRICS, EvaluateConfig
from raylm.errors import ModelError
from raylm.evaluation.comparison.statistics import METRICS
from raylm.evaluation.kinds.calls import Calls
from raylm.evaluation.measuring.candidates import Candidate
from raylm.evaluation.questions.jobs import Job
from raylm.inference.backends.codec import TextCodec

logger = logging.getLogger(__name__)

_MAX_CHECKED_TURNS = 200


def check_call_parsers(config: EvaluateConfig, candidates: Sequence[Candidate], jobs: Sequence[Job]) -> list[Job]:
    """Returns the jobs that can be done.

    Raises:
        ModelError: A model's calls can't be read, although the rows have some and the user wants more than a loss, or
            a metric needs them.
    """
    turns = [question for job in jobs if job.kind is Calls for question in job.rows]
    references = [(turn.conversation[-1]["tool_calls"], turn.options["tools"]) for turn in turns if turn.final_calls]
    try:
        for candidate in candidates:
            if turns and not candidate.plan.config.is_server:
                TextCodec(candidate.plan.config).call_reader.check(references[:_MAX_CHECKED_TURNS])
    except ModelError as error:
        has_calls = bool(references) or not set(CALL_METRICS).isdisjoint((*config.metrics, *config.margin))
        if has_calls and (config.judge or config.rewards or config.mistakes):
            raise
        if has_calls and {METRICS[name].value for name in config.metrics} != {"nats"}:
            raise ModelError(error.where, error.problem, f"{error.remedy} For only a loss, set metrics=loss.") from None
        logger.warning("Tool calls aren't scored. %s: %s", error.where, error.problem)
        return [job for job in jobs if job.kind is not Calls]
    return list(jobs)
