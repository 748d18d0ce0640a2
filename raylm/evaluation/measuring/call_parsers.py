"""Checks that local models' tool calls can be read, before any of them generates."""

import logging
from collections.abc import Sequence

from raylm.config.evaluation import EvaluateConfig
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
        ModelError: A parser doesn't read back the reference calls, and the user wants more than a loss.
    """
    turns = [question for job in jobs if job.kind is Calls for question in job.rows]
    references = [(turn.conversation[-1]["tool_calls"], turn.options["tools"]) for turn in turns if turn.final_calls]
    try:
        for candidate in candidates:
            if turns and not candidate.plan.config.is_server:
                TextCodec(candidate.plan.config).call_reader.check(references[:_MAX_CHECKED_TURNS])
    except ModelError as error:
        wants_only_loss = {METRICS[name].value for name in config.metrics} == {"nats"}
        if not wants_only_loss or config.judge or config.mistakes:
            raise
        logger.warning("Only the loss is compared. %s: %s", error.where, error.problem)
        return [job for job in jobs if job.kind is not Calls]
    return list(jobs)
