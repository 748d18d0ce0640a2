"""Saves a base model from writing long answers where only a short one can be right.

The limit for such answers assumes one token per byte, but most text has about four. So the model first gets a fraction
of the limit, and only the answers that could still turn out right are redone with all of it.
"""

from collections.abc import Mapping
from dataclasses import replace

from raylm.evaluation.kinds.answers import may_become
from raylm.evaluation.questions.jobs import Job
from raylm.evaluation.questions.tasks import Question
from raylm.inference.backends.protocol import Completion, Refusal, Request

_BYTES_PER_TOKEN = 3
"""Below the usual number, so that few answers have to be redone."""
_SPARE_BYTES = 8
"""Room for a full stop, or another spelling of a number."""


def shorten_requests(job: Job, requests: Mapping[int, Request]) -> dict[int, Request]:
    """Returns the requests for the first pass."""
    if not job.has_short_answers:
        return dict(requests)
    limit = {"max_tokens": _get_first_limit(job)}
    return {row: replace(request, sampling=request.sampling.replace(limit)) for row, request in requests.items()}


def select_undecided(
    job: Job, requests: Mapping[int, Request], results: Mapping[int, Completion | Refusal]
) -> dict[int, Request]:
    """Returns the full requests of the rows whose grade could differ from that of their first pass's result."""
    if not job.has_short_answers:
        return {}
    longest = job.count_longest_reference()  # another row's label counts too, against the precision
    return {row.id: requests[row.id] for row in job.rows if _is_undecided(row, results[row.id], longest)}


def was_ended_early(job: Job, completion: Completion) -> bool:
    """Returns whether a completion that was cut off only had the first pass's limit."""
    return completion.completion_tokens == _get_first_limit(job)


def _get_first_limit(job: Job) -> int | None:
    if job.task and job.task.max_tokens and job.has_short_answers:
        return job.task.max_tokens // _BYTES_PER_TOKEN
    return None


def _is_undecided(question: Question, result: Completion | Refusal, longest: int) -> bool:
    if isinstance(result, Refusal) or result.finish_reason == "stop":
        return False
    answer = result.parsed.answer
    reference = question.reference or question.choices[0]
    longest_stop = max((len(stop.encode()) for stop in question.stop), default=0)  # its start may end the answer
    room = longest + longest_stop + _SPARE_BYTES
    return len("".join(answer.split()).encode()) <= room or may_become(answer, reference)
