"""Has an LLM judge pick the better of two models' answers, for the metric `win_rate`.

Judges tend to prefer the first answer (position bias). So each pair is judged in both orders, and opposite verdicts
are a tie.
"""

import re
from collections.abc import Sequence
from contextlib import closing

from raylm.config.evaluation import EvaluateConfig
from raylm.config.placement import ACTOR_PLACEMENT_KEYS
from raylm.data.schema import IMAGE_MARK, Message
from raylm.errors import ConfigError, DataError, EngineStartError
from raylm.evaluation.comparison.truncation import NO_JUDGMENT
from raylm.evaluation.measuring.cache import EvaluationCache, compute_model_key
from raylm.evaluation.measuring.candidates import Candidate, check_image_support, move_to_transformers
from raylm.evaluation.measuring.completions import COMPLETION, generate_with_cache
from raylm.evaluation.questions.jobs import Job
from raylm.evaluation.questions.tasks import Question
from raylm.evaluation.results import Results, RowResult
from raylm.inference.backends.protocol import Completion, Refusal, Request, make_row_sampling
from raylm.inference.backends.server_backend import ServerBackend
from raylm.inference.launch import EngineSlot
from raylm.inference.lengths import choose_max_tokens
from raylm.inference.plan import GenerationLoad, check_settings_apply, complete_plans, locate_engine
from raylm.utils.keys import compute_key

PROMPT = """Which answer to the request is better? {criteria}

Request:
{question}
{reference}
Answer A:
{first}

Answer B:
{second}

Give your reason in one or two sentences. The last line must be only A, B or tie."""
_TRIAL: RowResult = {"question": "Say hi.", "expected": "", "answer": "Hi."}
_POINTS = {"A": 1.0, "TIE": 0.5, "B": 0.0}
_VERDICT = re.compile(r"(?i)\W*(?:(?:final|answer|verdict)\W+)*(A|B|tie)[^\w?:]*")


class Judge:
    """An evaluation's judge."""

    def __init__(self, config: EvaluateConfig, jobs: Sequence[Job]) -> None:
        """Plans a local judge without loading it, or sends a server a trial request. Raises RaylmError on failure."""
        assert config.judge is not None
        try:
            check_settings_apply(config.judge)
        except ConfigError as error:
            raise ConfigError(f"judge.{error.where}", error.problem, error.remedy) from None
        inherited = {"cluster_address", "use_gpu", *ACTOR_PLACEMENT_KEYS} - config.judge.model_fields_set
        located = locate_engine(config.judge.replace(config.model_dump(include=inherited)))
        max_tokens = choose_max_tokens(config.judge.max_tokens, [located])
        self._config = config.judge.replace({"max_tokens": max_tokens})
        self._jobs = [job for job in jobs if job.is_judged]
        num_requests = 2 * sum(len(job.rows) for job in self._jobs)
        (plan,) = complete_plans([located], GenerationLoad(num_requests, num_requests * max_tokens))
        self._model = Candidate("the judge", plan, key_setting="judge.api_key_env")
        if self._config.is_server:
            with closing(ServerBackend(plan.config, key_setting=self._model.key_setting)) as server:
                ((_, reply),) = server.generate([self._build_request(_TRIAL, _TRIAL)])
            if isinstance(reply, Refusal):
                raise ConfigError("judge", f"failed a trial request: {reply.problem}", "Try a lower judge.max_tokens.")
        check_image_support(self._model, self._jobs, self._config.sampling)

    def add_wins(self, old: Results, new: Results, cache: EvaluationCache) -> None:
        """Completes both models' results for the judged datasets. Raises RaylmError if the judge fails."""
        pairs = [pair for job in self._jobs for pair in zip(old[job.name], new[job.name], strict=True)]
        questions = [question for job in self._jobs for question in job.rows]
        requests = {}
        for index, (before, after) in enumerate(pairs):
            before["wins"] = False
            after["wins"] = False
            if "error" in before or "error" in after:
                continue
            # A win only means something against this answer, so `--compare` mustn't pair it with another.
            digest = compute_key(after["row_digest"], before["answer"], after["answer"], self._config.criteria)
            before["row_digest"] = digest
            after["row_digest"] = digest
            if before["unknown"] or after["unknown"]:
                _leave_open(before, after)
            elif before["answer"] != after["answer"]:
                requests[2 * index] = self._build_request(after, before, questions[index])
                requests[2 * index + 1] = self._build_request(before, after, questions[index])
        try:
            replies = self._ask(requests, cache)
        except EngineStartError as error:
            (self._model,) = move_to_transformers([self._model], error)
            replies = self._ask(requests, cache)
        for index, (before, after) in enumerate(pairs):
            if 2 * index in replies:
                _apply_replies(before, after, [replies[2 * index], replies[2 * index + 1]])
        for job in self._jobs:
            lines = new[job.name]
            if all(NO_JUDGMENT in line.get("notes", ()) for line in lines):
                problem = (
                    f"no pair got a verdict in both orders. The first pair's judgments: {lines[0]['judgments']!r:.300}"
                )
                raise DataError(f"task {job.name}", problem, "Raise judge.max_tokens, or use another judge.")

    def _ask(self, requests: dict[int, Request], cache: EvaluationCache) -> dict[int, Completion | Refusal]:
        model_key = compute_model_key(self._model.plan.config, generates=True, is_chat=True)
        datasets = [(job.name, job.image_digests) for job in self._jobs]
        entry = cache.open(COMPLETION, self._model, model_key, datasets)
        with closing(EngineSlot()) as slot:
            return generate_with_cache(self._model, [(entry, requests)], slot)[0]

    def _build_request(self, first: RowResult, second: RowResult, question: Question | None = None) -> Request:
        text = PROMPT.format(
            criteria=self._config.criteria,
            question=first["question"],
            reference=f"\nCorrect answer, for comparison:\n{first['expected']}\n" if first["expected"] else "",
            first=first["answer"],
            second=second["answer"],
        )
        sampling = make_row_sampling(self._config, text)
        if question is None or not question.images:
            return Request([{"role": "user", "content": text}], sampling)
        content = IMAGE_MARK * len(question.images) + text.replace(IMAGE_MARK, "")  # an answer can have any character
        message: Message = {"role": "user", "content": content, "images": question.images}
        return Request([message], sampling, file=question.file)


def _apply_replies(old: RowResult, new: RowResult, replies: Sequence[Completion | Refusal]) -> None:
    """Sets a pair's winner, unless a judgment is missing. The new answer is A in the first reply, and then B."""
    new["judgments"] = [reply.text if isinstance(reply, Completion) else reply.problem for reply in replies]
    first, second = map(_read_points, replies)
    if first is None or second is None:
        new["notes"].append(NO_JUDGMENT)
        _leave_open(old, new)
        return
    new["wins"] = first > second
    old["wins"] = first < second
    new["follows_order"] = first == second != _POINTS["TIE"]


def _leave_open(old: RowResult, new: RowResult) -> None:
    old["unknown"] = ["wins"]
    new["unknown"] = ["wins"]


def _read_points(reply: Completion | Refusal) -> float | None:
    """Returns 1 if a reply's last line prefers answer A, 0 for B and 0.5 for a tie. Otherwise, returns None."""
    if isinstance(reply, Refusal) or reply.finish_reason == "length":
        return None
    verdict = _VERDICT.fullmatch(reply.parsed.answer.strip("` \n").rpartition("\n")[2])
    return _POINTS[verdict[1].upper()] if verdict else None
