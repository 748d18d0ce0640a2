"""Runs one model on an evaluation's jobs. It's loaded at most twice: once to generate, and once to score."""

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

from pydantic import TypeAdapter

from raylm.cluster.connection import require_ray
from raylm.config.evaluation import EvaluateConfig, TaskConfig
from raylm.errors import DataError, RaylmError
from raylm.evaluation.cache import CacheEntry, EvaluationCache, ValueT, compute_model_key
from raylm.evaluation.candidates import Candidate
from raylm.evaluation.generative import build_requests, grade_job
from raylm.evaluation.jobs import Job, has_chat_task, list_dataset_files
from raylm.evaluation.local_scorer import LocalScorer
from raylm.evaluation.results import Results, RowResult
from raylm.evaluation.tasks import Question, SourceRow
from raylm.inference.backends.protocol import Completion, Refusal, Request
from raylm.inference.launch import log_precision, make_actor_options, open_engine
from raylm.inference.progress import show_rows
from raylm.utils.keys import compute_key

BATCH_ROWS = 64
"""Rows that are scored and stored at once."""
_ScoreBatches = Callable[
    [Iterable[tuple[TaskConfig | None, Sequence[Question | SourceRow]]]], Iterable[list[RowResult]]
]
_SCORE: TypeAdapter[RowResult] = TypeAdapter[Any](dict)  # pydantic needs Python 3.12 for typing.TypedDict
COMPLETION: TypeAdapter[Completion | Refusal] = TypeAdapter(Completion | Refusal)


class Measurement:
    """Computes the results that the cache doesn't have for a model."""

    def __init__(
        self, config: EvaluateConfig, candidate: Candidate, jobs: Sequence[Job], cache: EvaluationCache
    ) -> None:
        self._cache = cache
        self._config = config
        self._candidate = candidate
        self._plan = candidate.plan
        self._jobs = jobs
        self._completions = {job: self._open_cache(job, COMPLETION) for job in jobs if job.is_generative}
        self._scores = {job: self._open_cache(job, _SCORE) for job in jobs if not job.is_generative}

    def run(self) -> Results:
        """Returns each job's results. The engine, reward models and the scorer are never in memory together.

        Raises:
            RaylmError: The model fails, or a job has no row that it can score.
        """
        work = [
            (entry, build_requests(self._config, self._plan.config, job)) for job, entry in self._completions.items()
        ]
        generated = generate_with_cache(self._candidate, work)
        results = {}
        for job, completions in zip(self._completions, generated, strict=True):
            results[job] = self._finish(job, grade_job(self._config, self._plan.config, job, completions))
        self._score()
        for job, scores in self._scores.items():
            results[job] = self._finish(job, [scores.rows[row] for row in job.ids])
        return {job.name: results[job] for job in self._jobs}

    def _finish(self, job: Job, lines: Sequence[RowResult]) -> list[RowResult]:
        if all("error" in line for line in lines):
            if not (job.is_generative and self._plan.config.is_server):  # its refusals aren't stored
                (self._completions if job.is_generative else self._scores)[job].clear()  # the cause may be temporary
            raise DataError(f"task {job.name}", f"no row could be scored: {lines[0]['error']} ({self._candidate.name})")
        return [line | job.groups[line["id"]] | {"row_digest": job.digests[line["id"]]} for line in lines]

    def _open_cache(self, job: Job, value_type: TypeAdapter[ValueT]) -> CacheEntry[ValueT]:
        is_chat = job.task is None or job.task.chat
        model = compute_model_key(self._plan.config, generates=job.is_generative, is_chat=is_chat)
        if not job.is_generative:
            return self._cache.open(value_type, self._candidate, model, job.compute_scoring_key(self._config))
        requests = build_requests(self._config, self._plan.config, job)
        rows = [_identify(row, replace(request, answer_stop=()), None) for row, request in requests.items()]
        return self._cache.open(value_type, self._candidate, model, rows, job.image_digests)

    def _score(self) -> None:
        # Generating a sample takes far longer than scoring a row, so each gets its own estimate of the time left.
        phases = {
            "scoring": self._list_batches(is_sampled=False),
            "scoring and sampling": self._list_batches(is_sampled=True),
        }
        if not any(phases.values()):
            return
        with self._open_scorer() as score:
            for action, batches in phases.items():
                if not batches:
                    continue
                num_rows = sum(len(rows) for _, rows in batches)
                scored = score([(job.task, rows) for job, rows in batches])
                with show_rows(action, num_rows, model=self._candidate.name) as progress:
                    for (job, _), lines in zip(batches, scored, strict=True):
                        self._scores[job].add({line["id"]: line for line in lines})
                        progress.advance(len(lines), sum(line.get("tokens", 0) for line in lines))

    def _list_batches(self, *, is_sampled: bool) -> list[tuple[Job, Sequence[Question | SourceRow]]]:
        batches: list[tuple[Job, Sequence[Question | SourceRow]]] = []
        for job, entry in self._scores.items():
            pending = (row for number, row in zip(job.ids, job.rows, strict=True) if number not in entry.rows)
            rows = [row for row in pending if (isinstance(row, SourceRow) and row.is_sampled) == is_sampled]
            batches += [(job, rows[start : start + BATCH_ROWS]) for start in range(0, len(rows), BATCH_ROWS)]
        return batches

    @contextmanager
    def _open_scorer(self) -> Iterator[_ScoreBatches]:
        if self._candidate.server_scorer:
            yield partial(itertools.starmap, self._candidate.server_scorer.score)
            return
        planned = self._plan.config.replace({"backend": "transformers", "engine": {}})
        config = self._config.for_model(planned)
        files = list_dataset_files(self._scores)
        needs_chat = has_chat_task(self._scores)
        log_precision(self._plan)
        if self._plan.in_process:
            with closing(LocalScorer(config, files)) as scorer:
                scorer.load(planned, needs_chat)
                yield partial(itertools.starmap, scorer.score)
            return
        import ray

        require_ray()
        actor_class = ray.remote(**make_actor_options(planned))(LocalScorer)
        actors = [actor_class.remote(config, files) for _ in range(planned.num_replicas)]
        try:
            ray.get([actor.load.remote(planned, needs_chat) for actor in actors])
            yield partial(ray.util.ActorPool(actors).map, lambda actor, batch: actor.score.remote(*batch))
        except ray.exceptions.RayTaskError as error:
            raise (error.cause if isinstance(error.cause, RaylmError) else error) from None
        finally:
            for actor in actors:
                ray.kill(actor)


def generate_with_cache(
    model: Candidate, work: Sequence[tuple[CacheEntry[Completion | Refusal], Mapping[int, Request]]]
) -> list[dict[int, Completion | Refusal]]:
    """Returns the results of each entry's requests by row. The model is loaded only if any are missing."""
    missing = {}
    for entry, requests in work:
        for row, request in requests.items():
            if _look_up(entry, row, request) is None:
                missing[entry, row, _identify(row, request, request.sampling.max_tokens)] = request
    if missing:
        _generate(model, missing)
    return [
        {row: result for row, request in requests.items() if (result := _look_up(entry, row, request))}
        for entry, requests in work
    ]


def _generate(model: Candidate, requests: Mapping[tuple[CacheEntry[Completion | Refusal], int, int], Request]) -> None:
    if not model.plan.in_process:
        require_ray()
    pending = list(requests.items())
    with (
        open_engine(model.plan, key_setting=model.key_setting) as engine,
        show_rows("generating", len(pending), model=model.name) as progress,
    ):
        for index, result in engine.generate(list(requests.values())):
            (entry, row, key), request = pending[index]
            limit = request.sampling.max_tokens
            entry.rows[key] = result
            if isinstance(result, Completion) and result.finish_reason == "stop":  # holds for any limit that it fits
                length = min(filter(None, (result.completion_tokens, limit)))
                if not any(stop in result.parsed.answer for stop in request.answer_stop):  # and for any metric
                    request = replace(request, answer_stop=())
                entry.add({_identify(row, request, None): replace(result, completion_tokens=length)})
            elif isinstance(result, Completion) or not model.plan.config.is_server:  # a server may accept it next time
                entry.add({key: result})
            progress.advance(1, result.completion_tokens if isinstance(result, Completion) else 0)


def _look_up(entry: CacheEntry[Completion | Refusal], row: int, request: Request) -> Completion | Refusal | None:
    limit = request.sampling.max_tokens
    for answer_stop in ((), request.answer_stop):
        finished = entry.rows.get(_identify(row, replace(request, answer_stop=answer_stop), None))
        if isinstance(finished, Completion) and finished.completion_tokens <= (limit or 0):
            return finished
    return entry.rows.get(_identify(row, request, limit))


def _identify(row: int, request: Request, max_tokens: int | None) -> int:
    sampling = request.sampling.replace({"max_tokens": max_tokens})
    return int(compute_key(row, replace(request, sampling=sampling)), 16)
