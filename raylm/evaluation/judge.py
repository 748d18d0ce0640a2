"""Has an LLM judge pick the better of two models' answers, for the metric `win_rate`.

Judges tend to prefer the first answer (position bias). So each pair is judged in both orders, and opposite verdicts
are a tie.
"""

import re
from collections.abc import Sequence
from contextlib import closing

from raylm.config.evaluation import EvaluateConfig
from raylm.config.placement import ACTOR_PLACEMENT_KEYS
from raylm.data.cache import compute_key
from raylm.data.schema import IMAGE_MARK, Message
from raylm.errors import ConfigError
from raylm.evaluation.cache import EvaluationCache, compute_model_key
from raylm.evaluation.candidates import Candidate, check_image_support
from raylm.evaluation.jobs import Job
from raylm.evaluation.measure import COMPLETION, generate_with_cache
from raylm.evaluation.results import Results, RowResult
from raylm.evaluation.tasks import Question
from raylm.evaluation.truncation import TRUNCATED
from raylm.inference.backends.protocol import Completion, Refusal, Request, make_row_sampling
from raylm.inference.backends.server_backend import ServerBackend
from raylm.inference.lengths import choose_max_tokens
from raylm.inference.plan import GenerationLoad, check_settings_apply, complete_plans, locate_engine

PROMPT = """Which answer to the request is better? {criteria}

Request:
{question}
{reference}
Answer A:
{first}

Answer B:
{second}

Give your reason in one or two sentences. The last line must be only A, B or tie."""
TRUNCATED_JUDGMENT = "truncated judgment"
_TRIAL: RowResult = {"question": "Say hi.", "expected": "", "answer": "Hi."}
_POINTS = {"A": 1.0, "TIE": 0.5, "B": 0.0}
_LABEL_WORDS = (
    "the|my|our|i|prefer|preferred|choose|choice|final|overall|so|thus|therefore|better|best|verdict|decision|judge?ment"
    "|conclusion|result|winner|answer|response|one|which|boxed|it|s|is|as follows"
)
_VERDICT = re.compile(
    rf"\W*(?:(?i:{_LABEL_WORDS})\W+)*"
    r"(?:(A|B)(?:\W+is (?:clearly |much |slightly )?better(?: than (?:[Aa]nswer )?[AB])?)?"
    r"|(?i:(?:a )?(tie)(?: between a and b)?))[^\w?]*"
)
"""A verdict alone, after a label, or in one of the usual short sentences. After other words, as in "Loser: B" and
"B is worse", the letter is not the verdict."""
_HEADING = re.compile(r"\W*(?i:answer|response) [AB]\W*")
_BEFORE_LABEL = re.compile(r"(?<=[.!])\s+(?=[^.!]*:)")
"""Matches the space between a sentence and a label, as in "B is wrong. Verdict: A"."""
_LETTER = re.compile(r"\W*(?i:answer |response )?[AB]\W*")
_NEGATIVE = re.compile(
    r"(?:(?!\b[AB]\b).)*\b(?i:worse|worst|los(?:er|es|ing)|wrong|incorrect|not|less|least|weaker|inferior|rejected)\b"
)
"""Matches a clause with a negative word before any letter: "the worse answer", but not "B is worse"."""
_POSITIVE = re.compile(r"\b(?i:better|best|winner|verdict)\b")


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
        located = locate_engine(config.judge.model_copy(update=config.model_dump(include=inherited)))
        max_tokens = choose_max_tokens(config.judge.max_tokens, [located])
        self._config = config.judge.model_copy(update={"max_tokens": max_tokens})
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
            if "error" not in before and "error" not in after:
                # A win only means something against this answer, so `--compare` mustn't pair it with another.
                digest = compute_key(after["row_digest"], before["answer"], after["answer"], self._config.criteria)
                before["row_digest"] = digest
                after["row_digest"] = digest
            if not _settle_without_judge(before, after):
                requests[2 * index] = self._build_request(after, before, questions[index])
                requests[2 * index + 1] = self._build_request(before, after, questions[index])
        model_key = compute_model_key(self._model.plan.config, generates=True, is_chat=True)
        datasets = [(job.name, job.image_digests) for job in self._jobs]
        entry = cache.open(COMPLETION, self._model, model_key, datasets)
        (replies,) = generate_with_cache(self._model, [(entry, requests)])
        for index, (before, after) in enumerate(pairs):
            if 2 * index in replies:
                _apply_replies(before, after, [replies[2 * index], replies[2 * index + 1]])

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


def _settle_without_judge(old: RowResult, new: RowResult) -> bool:
    """Makes a pair a tie unless an answer rambles. Returns whether there's nothing to ask the judge."""
    old["wins"] = False
    new["wins"] = False
    if "error" in old or "error" in new:
        return True
    if old["best_case"] or new["best_case"]:  # either could win, once it's finished
        old["best_case"] = {"wins": True}
        new["best_case"] = {"wins": True}
        return True
    old_repeats = TRUNCATED in old["notes"]
    new_repeats = TRUNCATED in new["notes"]
    old["wins"] = new_repeats and not old_repeats
    new["wins"] = old_repeats and not new_repeats
    return old_repeats or new_repeats or old["answer"] == new["answer"]


def _apply_replies(old: RowResult, new: RowResult, replies: Sequence[Completion | Refusal]) -> None:
    """Sets a pair's winner, or else the new answer's `error`. It's A in the first reply and B in the second."""
    new["judgments"] = [reply.text for reply in replies if isinstance(reply, Completion)]
    points = []
    for reply in replies:
        if isinstance(reply, Refusal):
            new["error"] = f"the judge didn't reply: {reply.problem}"
        elif reply.finish_reason == "length":
            new["error"] = "the judge's reply is truncated. Raise judge.max_tokens."
            new["error_kind"] = TRUNCATED_JUDGMENT
            return
        elif (value := _read_points(reply.parsed.answer)) is None:
            new["error"] = "the judge's reply does not end with a single verdict."
        else:
            points.append(value)
    if "error" in new:
        new["error_kind"] = "no verdict"
        return
    first, second = points
    new["wins"] = first > second
    old["wins"] = first < second
    new["follows_order"] = first == second != _POINTS["TIE"]


def _read_points(reply: str) -> float | None:
    """Returns 1 if a reply prefers answer A, 0 for B and 0.5 for a tie. Returns None if it does not end with a verdict,
    or has different ones."""
    *lines, last_line = re.split(r"\n[\s`]*", reply.strip("` \n"))
    if lines and _LETTER.fullmatch(last_line) and _is_negative_label(lines[-1]):
        return None
    joined = re.sub(r"([:?][*_ ]*)\n", r"\1 ", "\n".join(lines))  # a label belongs to the line after it
    *earlier, last = (part for line in (*joined.split("\n"), last_line) for part in _BEFORE_LABEL.split(line))
    verdict = _VERDICT.fullmatch(last)
    if verdict is None:
        return None
    matches = [verdict, *(_VERDICT.fullmatch(part) for part in earlier if not _HEADING.fullmatch(part))]
    points = {_POINTS[(match[1] or match[2]).upper()] for match in matches if match}
    return points.pop() if len(points) == 1 else None


def _is_negative_label(line: str) -> bool:
    """Returns whether a line announces the worse answer. The last clause of an unfinished sentence that rates one
    decides."""
    for clause in reversed(re.split(r"[.!]", line)[-1].split(",")):
        if _NEGATIVE.match(clause):
            return True
        if _POSITIVE.search(clause):
            return False
    return False
