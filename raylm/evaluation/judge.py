"""`raylm judge`: a language model compares the answers of two models, through any OpenAI-compatible endpoint.

Judges tend to prefer the first answer. So each pair is judged in both orders, and opposite verdicts are a tie.
"""

import json
import logging
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from raylm.config.base import BaseConfig
from raylm.config.data import SourceConfig
from raylm.config.evaluation import JudgeConfig
from raylm.data.sources.resolve import list_files
from raylm.data.templates.reasoning import get_final_answer, split_reasoning
from raylm.errors import ConfigError, DataError
from raylm.evaluation.api_client import ApiClient, RowRefused, check_request_options, is_server_url
from raylm.evaluation.statistics import compute_mcnemar_p_value
from raylm.evaluation.tasks import read_source_rows
from raylm.evaluation.verdicts import Check, UnusedRows, Verdict, decide_check, decide_verdict, group_unused
from raylm.inference.fingerprint import fingerprint_inference
from raylm.inference.result_log import ResultLog
from raylm.utils.formatting import format_count

logger = logging.getLogger(__name__)

Line = dict[str, Any]

PROMPT = """Which answer to the request is better? {criteria}

Request:
{question}
{reference}
Answer A:
{first}

Answer B:
{second}

Give your reason in one or two sentences. The last line must be only A, B or tie."""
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
class JudgeResult:
    """Number of pairs in which the new answer is better, both are equally good, or the old one is better.

    p_value: of a sign test that ignores ties. failed: number of pairs without an answer or a verdict. unused: these
    pairs, with the reasons. check: whether the new answers are not worse, as for `--fail-if worse`.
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
        lines = [f"new answers: {counts}", f"result: {self.verdict} (p = {self.p_value:.2g}){reasons}"]
        return "\n".join([*lines, *(pairs.describe("pair") for pairs in self.unused), f"verdicts: {self.output}"])


def run_judge(config: JudgeConfig) -> JudgeResult:
    """Judges all pairs, or those that a killed call has left. Raises RaylmError."""
    check_request_options(config.options, "options")
    if not is_server_url(config.url):
        raise ConfigError("url", "does not begin with http:// or https://.", "Write http://HOST:PORT/v1.")
    client = ApiClient(config.url, config.api_key_env, "options")
    files = list_files([SourceConfig(path=path) for path in (config.old, config.new)], "the files of answers")
    old, new = ([json.loads(row.raw.text or "{}") for row in read_source_rows([file], None)] for file in files)
    if [_turns(line, answers=False) for line in old] != [_turns(line, answers=False) for line in new]:
        raise DataError(config.new, f"has other questions than {config.old}.", "Answer the same data with both models.")
    pairs = [{"id": place, **_pair(*lines)} for place, lines in enumerate(zip(old, new, strict=True))]
    identity = fingerprint_inference(BaseConfig(), [client.url], files)
    identity["settings"] |= config.model_dump(include={"model", "criteria", "options"})
    with ResultLog(config.output, identity, overwrite=config.overwrite) as answers:
        if not answers.is_finished:
            _judge_all(client, config, pairs, answers)
            answers.finish([0])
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
    doubts = [f"too few pairs for a verdict ({num_judged})"] if verdict == "cannot tell" else []
    # Such pairs are ties, so a judge that always answers A would let every model pass.
    num_by_order = sum(line.get("follows_order", False) and line["old"] != line["new"] for line in lines)
    if verdict == "within noise" and num_by_order > num_judged / 2:
        verdict = "cannot tell"
        doubts.append(f"the judge chose between the answers of {format_count(num_by_order, 'pair')} by their order")
    if num_failed:
        doubts.append(f"no verdict for {format_count(num_failed, 'pair')}")
    check = decide_check(["the new answers are worse"] if verdict == "worse" else [], doubts)
    return JudgeResult(output, wins, points[0.5], losses, p_value, num_failed, verdict, group_unused(lines), check)


def _judge_all(client: ApiClient, config: JudgeConfig, pairs: Sequence[Line], answers: ResultLog) -> None:
    waiting = [pair for place, pair in enumerate(pairs) if not any(a <= place < b for a, b in answers.done(0))]
    size = sum(len(_prompt(config, pair, "old", "new")) for pair in waiting) // 2  # two orders, 4 characters per token
    requests = format_count(2 * len(waiting), "request")
    logger.info("sending %s with about %s to %s", requests, format_count(size, "prompt token"), config.model)
    client.ask_all(pairs, partial(_judge, client, config), answers, config.num_requests)


def _pair(old: Line, new: Line) -> Line:
    """Returns the question and both answers, without thinking. If the models have answered several turns, an answer is
    a conversation."""
    answers = [get_final_answer(line) for line in (old, new)]
    if old.get("messages") == new.get("messages"):
        question = _turns(new)
    else:
        question = _turns(new, answers=False)
        answers = [
            None if answer is None else f"{_turns(line)}\n\nassistant: {answer}"
            for line, answer in zip((old, new), answers, strict=True)
        ]
    return {"question": question, "old": answers[0], "new": answers[1], "reference": new.get("reference")}


def _judge(client: ApiClient, config: JudgeConfig, pair: Line) -> Line:
    """Returns the verdict about a pair. `points` is 1 if the new answer is better, 0.5 for a tie, else 0."""
    if pair["old"] is None or pair["new"] is None:
        return {**pair, "error": "an answer is missing.", "error_kind": "no answer"}
    choices = []
    for order in (("new", "old"), ("old", "new")):
        messages = [{"role": "user", "content": _prompt(config, pair, *order)}]
        try:
            choices.append(client.complete(config.model, messages, config.options))
        except RowRefused as refusal:
            return {**pair, **refusal.result}
    texts = [choice.message.content or "" for choice in choices]
    line = {**pair, "reasons": texts}
    if any(choice.finish_reason == "length" for choice in choices):
        return {**line, "error": "the reply of the judge is truncated.", "error_kind": "no verdict"}
    first, second = (_read_points(split_reasoning(text).answer) for text in texts)
    if first is None or second is None:
        return {
            **line,
            "error": "the reply of the judge does not end with its only verdict.",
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


def _prompt(config: JudgeConfig, pair: Line, first: str, second: str) -> str:
    """first, second: `old` or `new`."""
    reference = pair["reference"]
    text = "\n\n".join(map(str, reference)) if isinstance(reference, list) else reference
    shown = f"\nCorrect answer, for comparison:\n{text}\n" if text else ""
    texts = {"question": pair["question"], "reference": shown, "first": pair[first], "second": pair[second]}
    return PROMPT.format(criteria=config.criteria, **texts)


def _turns(line: Line, *, answers: bool = True) -> str:
    """Returns the prompt or conversation in a line of `raylm generate`. answers: whether to include the assistant."""
    messages = line.get("messages") or [{"role": "user", "content": line.get("prompt", "")}]
    if len(messages) == 1:
        return str(messages[0]["content"])
    shown = [message for message in messages if answers or message["role"] != "assistant"]
    return "\n\n".join(f"{message['role']}: {_content(message)}" for message in shown)


def _content(message: Line) -> Any:
    content = message["content"]
    return split_reasoning(content).answer if message["role"] == "assistant" and isinstance(content, str) else content
