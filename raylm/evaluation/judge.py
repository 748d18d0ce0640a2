"""`raylm judge`: an LLM judge compares two models' completions.

Judges tend to prefer the first completion (position bias). So each pair is judged in both orders, and opposite verdicts
are a tie.
"""

import json
import logging
import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from pydantic import JsonValue

from raylm.config.data import SourceConfig
from raylm.config.evaluation import JudgeConfig
from raylm.data.sources.resolve import list_files
from raylm.data.templates.reasoning import get_final_answer, split_reasoning
from raylm.errors import DataError
from raylm.evaluation.statistics import compute_mcnemar_p_value
from raylm.evaluation.tasks import read_source_rows
from raylm.evaluation.verdicts import Check, UnusedRows, Verdict, decide_check, decide_verdict, group_unused
from raylm.inference.backends.client import identify_served_model, strip_url_secrets
from raylm.inference.backends.protocol import Completion, Engine, Refusal, Request, make_row_sampling
from raylm.inference.fingerprint import fingerprint_inference
from raylm.inference.launch import open_engine
from raylm.inference.plan import GenerationLoad, check_settings_apply, plan_engines
from raylm.inference.result_log import Line, ResultLog
from raylm.utils.display import ReadableResult
from raylm.utils.formatting import format_count

logger = logging.getLogger(__name__)

PROMPT = """Which answer to the request is better? {criteria}

Request:
{question}
{reference}
Answer A:
{first}

Answer B:
{second}

Give your reason in one or two sentences. The last line must be only A, B or tie."""
_ORDERS = (("new", "old"), ("old", "new"))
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


@dataclass(frozen=True, slots=True)
class JudgeResult(ReadableResult):
    """Result of `raylm judge`.

    Attributes:
        output: Path to the verdicts file.
        wins: Number of pairs in which the new completion is better.
        ties: Number of pairs in which both are equally good.
        losses: Number of pairs in which the new completion is worse.
        p_value: P-value of a sign test that ignores ties.
        failed: Number of pairs without a completion or a verdict.
        unused: The failed pairs, with the reasons.
        check: Whether the new completions are not worse, as for `--fail-if worse`.

    Example:
        result = raylm.judge("judge.yaml")
        print(result.wins, result.losses, result.verdict)
    """

    output: str
    wins: int
    ties: int
    losses: int
    p_value: float
    failed: int
    verdict: Verdict
    unused: list[UnusedRows]
    check: Check

    def __str__(self) -> str:
        counts = f"better in {self.wins} pairs, equal in {self.ties} and worse in {self.losses}"
        reasons = f": {'; '.join(self.check.reasons)}" if self.verdict == "cannot tell" else ""
        lines = [f"new completions: {counts}", f"result: {self.verdict} (p = {self.p_value:.2g}){reasons}"]
        return "\n".join([*lines, *(pairs.describe("pair") for pairs in self.unused), f"verdicts: {self.output}"])


def run_judge(config: JudgeConfig) -> JudgeResult:
    """Judges all pairs, resuming if an earlier call was interrupted.

    Raises:
        ConfigError: A setting doesn't apply to this kind of judge (local model or server).
        DataError: The completion files are missing or have different prompts.
        RaylmError: The judge model can't be loaded or reached.
    """
    check_settings_apply(config)
    files = list_files([SourceConfig(path=path) for path in (config.old, config.new)], "the completion files")
    old, new = ([json.loads(row.raw.text or "{}") for row in read_source_rows([file], None)] for file in files)
    if [_format_turns(line, with_assistant=False) for line in old] != [
        _format_turns(line, with_assistant=False) for line in new
    ]:
        raise DataError(config.new, f"has different prompts from {config.old}.", "Run both models on the same data.")
    pairs = [{"id": index, **_build_pair(*lines)} for index, lines in enumerate(zip(old, new, strict=True))]
    num_requests = len(_ORDERS) * len(pairs)
    (plan,) = plan_engines([config], GenerationLoad(num_requests, num_requests * config.max_tokens))
    model = strip_url_secrets(plan.config.model)
    judge = config.model_copy(update={"model": model, "revision": plan.config.revision, "old": "", "new": ""})
    fingerprint = fingerprint_inference(judge, list(filter(None, (model, plan.config.adapter))), files)
    if config.is_server:
        fingerprint["settings"]["model"] = identify_served_model(config)
    with ResultLog(config.output, fingerprint, overwrite=config.overwrite) as result_log:
        if not result_log.is_finished:
            with open_engine(plan) as engine:
                _judge_all(engine, config, pairs, result_log)
            result_log.finish([0])
    with open(Path(config.output).expanduser(), encoding="utf-8") as file:
        return _summarize(config.output, [json.loads(line) for line in file])


def _summarize(output: str, lines: Sequence[Line]) -> JudgeResult:
    points = Counter(line.get("points") for line in lines)
    wins = points[1.0]
    losses = points[0.0]
    num_failed = points[None]
    num_judged = len(lines) - num_failed
    p_value = compute_mcnemar_p_value(wins, losses)
    verdict = decide_verdict(p_value, is_better=wins > losses, num_rows=num_judged)
    doubts = []
    if verdict == "cannot tell":
        doubts.append(f"too few pairs for a verdict ({num_judged})")
    # Such pairs are ties, so a judge that always chooses A would let every model pass.
    num_by_order = sum(line.get("follows_order", False) and line["old"] != line["new"] for line in lines)
    if verdict == "within noise" and num_by_order > num_judged / 2:
        verdict = "cannot tell"
        doubts.append(f"the judge chose by position in {format_count(num_by_order, 'pair')}")
    if num_failed:
        doubts.append(f"no verdict for {format_count(num_failed, 'pair')}")
    failures = []
    if verdict == "worse":
        failures.append("the new completions are worse")
    check = decide_check(failures, doubts)
    return JudgeResult(output, wins, points[0.5], losses, p_value, num_failed, verdict, group_unused(lines), check)


def _judge_all(engine: Engine, config: JudgeConfig, pairs: Sequence[Line], result_log: ResultLog) -> None:
    """Judges the pairs without a result, and logs each one as soon as both of its replies are in."""
    waiting = []
    for row in result_log.list_missing_batches(len(pairs), 1):
        if pairs[row]["old"] is None or pairs[row]["new"] is None:
            line = {**pairs[row], "error": "a completion is missing.", "error_kind": "no completion"}
            result_log.add_lines(row, [line], len(pairs))
        else:
            waiting.append(row)
    prompts = [_build_judge_prompt(config, pairs[row], *order) for row in waiting for order in _ORDERS]
    tokens = format_count(sum(map(len, prompts)) // 4, "prompt token")
    logger.info("sending %s with about %s to the judge", format_count(len(prompts), "request"), tokens)
    requests = [Request([{"role": "user", "content": text}], make_row_sampling(config, text)) for text in prompts]
    replies: dict[int, dict[int, Completion | Refusal]] = defaultdict(dict)
    for index, reply in engine.generate(requests):
        position, order = divmod(index, len(_ORDERS))
        row = waiting[position]
        replies[row][order] = reply
        if len(replies[row]) == len(_ORDERS):
            result_log.add_lines(row, [_judge_pair(pairs[row], [replies[row][0], replies[row][1]])], len(pairs))


def _build_pair(old: Line, new: Line) -> Line:
    """Returns the prompt and both completions, without thinking. If the models have generated several turns, each side
    is a whole conversation."""
    completions = {"old": get_final_answer(old), "new": get_final_answer(new)}
    if old.get("messages") == new.get("messages"):
        prompt = _format_turns(new)
    else:
        prompt = _format_turns(new, with_assistant=False)
        for side, line in (("old", old), ("new", new)):
            if completions[side] is not None:
                completions[side] = f"{_format_turns(line)}\n\nassistant: {completions[side]}"
    return {"question": prompt, **completions, "reference": new.get("reference")}


def _judge_pair(pair: Line, replies: Sequence[Completion | Refusal]) -> Line:
    """Returns the verdict about a pair. `points` is 1 if the new completion is better, 0.5 for a tie, else 0."""
    completions = []
    for reply in replies:
        if isinstance(reply, Refusal):
            return {**pair, "error": reply.problem, "error_kind": reply.kind}
        completions.append(reply)
    line = {**pair, "reasons": [completion.text for completion in completions]}
    if any(completion.finish_reason == "length" for completion in completions):
        return {**line, "error": "the judge's reply is truncated. Raise max_tokens.", "error_kind": "no verdict"}
    first, second = (_read_points(completion.parsed.answer) for completion in completions)
    if first is None or second is None:
        return {
            **line,
            "error": "the judge's reply does not end with a single verdict.",
            "error_kind": "no verdict",
        }
    if first == second:
        return {**line, "points": 0.5, "follows_order": first != 0.5}
    return {**line, "points": float(first > second)}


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


def _build_judge_prompt(config: JudgeConfig, pair: Line, first: str, second: str) -> str:
    """Returns the judge's prompt. `first` and `second` are each `old` or `new`, and set the completions' order."""
    reference = pair["reference"]
    text = "\n\n".join(map(str, reference)) if isinstance(reference, list) else reference
    shown = f"\nCorrect answer, for comparison:\n{text}\n" if text else ""
    texts = {"question": pair["question"], "reference": shown, "first": pair[first], "second": pair[second]}
    return PROMPT.format(criteria=config.criteria, **texts)


def _format_turns(line: Line, *, with_assistant: bool = True) -> str:
    """Returns the prompt or conversation in a line of `raylm generate`.

    Args:
        with_assistant: Whether to include assistant turns.
    """
    messages = line.get("messages") or [{"role": "user", "content": line.get("prompt", "")}]
    if len(messages) == 1:
        return str(messages[0]["content"])
    shown = [message for message in messages if with_assistant or message["role"] != "assistant"]
    return "\n\n".join(f"{message['role']}: {_get_visible_content(message)}" for message in shown)


def _get_visible_content(message: Line) -> JsonValue:
    """Returns the content of a message, without the thinking of the assistant."""
    content = message["content"]
    if message["role"] == "assistant" and isinstance(content, str):
        return split_reasoning(content).answer
    return content
