"""Runs an evaluation's models on its jobs. Each is loaded at most twice: once to generate, and once to score."""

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
from raylm.evaluation.measuring.cache import CacheEntry, EvaluationCache, ValueT, compute_model_key
from raylm.evaluation.measuring.candidates import Candidate
from raylm.evaluation.measuring.completions import COMPLETION, generate_with_cache, identify_request, select_missing
from raylm.evaluation.measuring.early_ends import select_undecided, shorten_requests
from raylm.evaluation.measuring.generative import build_requests, grade_job
from raylm.evaluation.measuring.local_scorer import LocalScorer
from raylm.evaluation.questions.jobs import Job, has_chat_task, list_dataset_files
from raylm.evaluation.questions.tasks import Question, SourceRow
from raylm.evaluation.results import Results, RowResult
from raylm.inference.backends.protocol import Completion, Refusal, Request
from raylm.inference.launch import EngineSlot, log_precision, make_actor_options
from raylm.inference.progress import show_rows

BATCH_ROWS = 64
"""Rows that are scored and stored at once."""
_ScoreBatches = Callable[
    [Iterable[tuple[TaskConfig | None, Sequence[Question | SourceRow]]]], Iterable[list[RowResult]]
]
_SCORE: TypeAdapter[RowResult] = TypeAdapter[Any](dict)  # pydantic needs Python 3.12 for typing.TypedDict


def measure_models(
    config: EvaluateConfig, candidates: Sequence[Candidate], jobs: Sequence[Job], cache: EvaluationCache
) -> list[Results]:
    """Returns each model's results. All of them generate first, so that they can share an engine, and it's freed
    before anything is scored.

    Raises:
        RaylmError: A model fails, or a job has no row that it can score.
    """
    *baselines, new = [_Measurement(config, candidate, jobs, cache) for candidate in candidates]
    with closing(EngineSlot()) as slot:
        new.generate(slot, is_baseline=False)  # first, since an engine can drop an adapter but not gain one
        for baseline in baselines:
            baseline.generate(slot, is_baseline=True)
    return [measurement.finish() for measurement in (*baselines, new)]


class _Measurement:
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
        self._generated: dict[Job, dict[int, Completion | Refusal]] = {job: {} for job in self._completions}

    def generate(self, slot: EngineSlot, *, is_baseline: bool) -> None:
        """Gets the completions. Raises RaylmError if the model fails.

        Args:
            is_baseline: Whether it's the model to compare with, of whose answers only the scores matter.
        """
        requests = {job: build_requests(self._config, self._plan.config, job) for job in self._completions}
        if is_baseline:
            missing = {job: select_missing(self._completions[job], rows) for job, rows in requests.items()}
            self._complete({job: rows | shorten_requests(job, missing[job]) for job, rows in requests.items()}, slot)
            requests = {job: select_undecided(job, rows, self._generated[job]) for job, rows in requests.items()}
        self._complete(requests, slot)

    def finish(self) -> Results:
        """Returns each job's results, after `generate`. Reward models and the scorer are never in memory together.

        Raises:
            RaylmError: The model fails, or a job has no row that it can score.
        """
        results = {}
        for job, completions in self._generated.items():
            results[job] = self._add_row_keys(job, grade_job(self._config, self._plan.config, job, completions))
        self._score()
        for job, scores in self._scores.items():
            results[job] = self._add_row_keys(job, [scores.rows[row] for row in job.ids])
        return {job.name: results[job] for job in self._jobs}

    def _complete(self, requests: Mapping[Job, Mapping[int, Request]], slot: EngineSlot) -> None:
        work = [(self._completions[job], rows) for job, rows in requests.items()]
        for job, completions in zip(requests, generate_with_cache(self._candidate, work, slot), strict=True):
            self._generated[job] |= completions

    def _add_row_keys(self, job: Job, lines: Sequence[RowResult]) -> list[RowResult]:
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
        rows = [identify_request(row, replace(request, answer_stop=()), None) for row, request in requests.items()]
        return self._cache.open(value_type, self._candidate, model, rows, job.image_digests)

    def _score(self) -> None:
        # Generating a sample takes far longer than scoring a row, so each gets its own estimate of the time left.
        phases = {is_sampled: self._list_batches(is_sampled=is_sampled) for is_sampled in (False, True)}
        if not any(phases.values()):
            return
        with self._open_scorer() as score:
            for is_sampled, batches in phases.items():
                if not batches:
                    continue
                num_rows = sum(len(rows) for _, rows in batches)
                scored = score([(job.task, rows) for job, rows in batches])
                action = "scoring and sampling" if is_sampled else "scoring"
                with show_rows(action, num_rows, model=self._candidate.name) as progress:
                    for (job, _), lines in zip(batches, scored, strict=True):
                        self._scores[job].add({line["id"]: line for line in lines})
                        num_tokens = sum(line.get("tokens", 0) for line in lines)
                        progress.advance(len(lines), 0 if is_sampled else num_tokens)  # sampling sets the pace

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
        if not self._plan.uses_ray:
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
