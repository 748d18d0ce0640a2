"""Gets a model's completions for an evaluation, from the cache or else from its engine."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from pydantic import TypeAdapter

from raylm.cluster.connection import require_ray
from raylm.evaluation.measuring.cache import CacheEntry
from raylm.evaluation.measuring.candidates import Candidate
from raylm.inference.backends.protocol import Completion, Refusal, Request
from raylm.inference.launch import EngineSlot
from raylm.inference.progress import show_rows
from raylm.utils.keys import compute_key

COMPLETION: TypeAdapter[Completion | Refusal] = TypeAdapter(Completion | Refusal)
_Entry = CacheEntry[Completion | Refusal]


def generate_with_cache(
    model: Candidate, work: Sequence[tuple[_Entry, Mapping[int, Request]]], slot: EngineSlot
) -> list[dict[int, Completion | Refusal]]:
    """Returns the results of each entry's requests by row. The slot only loads the model if any are missing."""
    missing = {
        (entry, row, identify_request(row, request, request.sampling.max_tokens)): request
        for entry, requests in work
        for row, request in select_missing(entry, requests).items()
    }
    if missing:
        _generate(model, missing, slot)
    return [
        {row: result for row, request in requests.items() if (result := _look_up(entry, row, request))}
        for entry, requests in work
    ]


def select_missing(entry: _Entry, requests: Mapping[int, Request]) -> dict[int, Request]:
    """Returns the requests that the entry has no result for."""
    return {row: request for row, request in requests.items() if _look_up(entry, row, request) is None}


def _generate(model: Candidate, requests: Mapping[tuple[_Entry, int, int], Request], slot: EngineSlot) -> None:
    if model.plan.uses_ray:
        require_ray()
    pending = list(requests.items())
    engine = slot.load(model.plan, key_setting=model.key_setting)
    with show_rows("generating", len(pending), model=model.name) as progress:
        for index, result in engine.generate(list(requests.values())):
            (entry, row, key), request = pending[index]
            limit = request.sampling.max_tokens
            entry.rows[key] = result
            if isinstance(result, Completion) and result.finish_reason == "stop":  # holds for any limit that it fits
                length = min(filter(None, (result.completion_tokens, limit)))
                if not any(stop in result.parsed.answer for stop in request.answer_stop):  # and for any metric
                    request = replace(request, answer_stop=())
                entry.add({identify_request(row, request, None): replace(result, completion_tokens=length)})
            elif isinstance(result, Completion) or not model.plan.config.is_server:  # a server may accept it next time
                entry.add({key: result})
            progress.advance(1, result.completion_tokens if isinstance(result, Completion) else 0)


def _look_up(entry: _Entry, row: int, request: Request) -> Completion | Refusal | None:
    limit = request.sampling.max_tokens
    for answer_stop in ((), request.answer_stop):
        finished = entry.rows.get(identify_request(row, replace(request, answer_stop=answer_stop), None))
        if isinstance(finished, Completion) and finished.completion_tokens <= (limit or 0):
            return finished
    return entry.rows.get(identify_request(row, request, limit))


def identify_request(row: int, request: Request, max_tokens: int | None) -> int:
    """Returns a request's key in its cache entry. With `max_tokens=None`, it's the key of an answer that has ended."""
    sampling = request.sampling.replace({"max_tokens": max_tokens})
    return int(compute_key(row, replace(request, sampling=sampling)), 16)
