"""`raylm judge`: a language model compares the answers of two models, through any OpenAI-compatible endpoint.

Judges tend to prefer the first answer. So each pair is judged in both orders, and opposite verdicts are a tie.
"""

import json
import logging
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from raylm.config.base import Section
from raylm.config.data import SourceSection
from raylm.config.engine import check_no_secrets
from raylm.config.evaluation import JudgeConfig
from raylm.data.sources import list_files
from raylm.data.templates.reasoning import final_answer_of, split_reasoning
from raylm.errors import DataError
from raylm.evaluation.endpoint import ask_all, connect
from raylm.evaluation.statistics import SIGNIFICANCE, mcnemar
from raylm.evaluation.tasks import read_raw
from raylm.inference.identity import describe
from raylm.inference.result_log import ResultLog
from raylm.words import counted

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
_VERDICT = re.compile(
    r"(?:.*:)?\W*(?:(?i:the|my|i|prefer|final|better|verdict|winner|answer|response|boxed|it|s|is|a)\W+)*"
    r"(?:(A|B)(?:\W+is (?:clearly |much |slightly )?better(?: than (?:[Aa]nswer )?[AB])?)?"
    r"|(?i:(tie)(?: between a and b)?))\W*"
)
"""Last line of a judge: the verdict alone, after a colon, or in one of the usual short sentences. In other sentences,
such as "B is worse", the letter is not the verdict."""


@dataclass(frozen=True, slots=True)
class JudgeResult:
    """Number of pairs in which the new answer is better, both are equally good, or the old one is better.

    p_value: of a sign test that ignores ties. failed: pairs without an answer or a verdict; the output has the reasons.
    """

    output: str
    wins: int
    ties: int
    losses: int
    p_value: float
    failed: int

    def __str__(self) -> str:
        is_noise = self.p_value >= SIGNIFICANCE
        verdict = "within noise" if is_noise else "better" if self.wins > self.losses else "worse"
        counts = f"better in {self.wins} pairs, equal in {self.ties} and worse in {self.losses}"
        failed = f"\n{counted(self.failed, 'pair')} without a verdict" if self.failed else ""
        return f"new answers: {counts}\nresult: {verdict} (p = {self.p_value:.2g}){failed}\nverdicts: {self.output}"


def run_judge(config: JudgeConfig) -> JudgeResult:
    """Judges all pairs, or those that a killed call has left. Raises RaylmError."""
    check_no_secrets(config.options, "options")
    files = list_files([SourceSection(path=path) for path in (config.old, config.new)], "the files of answers")
    old, new = ([json.loads(row.raw.text or "{}") for row in read_raw([file], None)] for file in files)
    if [_turns(line, answers=False) for line in old] != [_turns(line, answers=False) for line in new]:
        raise DataError(config.new, f"has other questions than {config.old}.", "Answer the same data with both models.")
    pairs = list(map(_pair, old, new))
    identity = describe(Section(), [config.url], files)
    identity["settings"] |= config.model_dump(include={"model", "criteria", "options"})
    with ResultLog(config.output, identity, overwrite=config.overwrite) as answers:
        if not answers.is_finished:
            _judge_all(config, pairs, answers)
            answers.finish([0])
    with open(config.output, encoding="utf-8") as file:
        points = Counter(json.loads(line).get("points") for line in file)
    wins, ties, losses = points[1.0], points[0.5], points[0.0]
    return JudgeResult(config.output, wins, ties, losses, mcnemar(wins, losses), points[None])


def _judge_all(config: JudgeConfig, pairs: Sequence[Line], answers: ResultLog) -> None:
    client = connect(config.url, config.api_key_env)
    waiting = [pair for place, pair in enumerate(pairs) if not any(a <= place < b for a, b in answers.done(0))]
    size = sum(len(_prompt(config, pair, "old", "new")) for pair in waiting) // 2  # two orders, 4 characters per token
    requests = counted(2 * len(waiting), "request")
    logger.info("sending %s with about %s to %s", requests, counted(size, "prompt token"), config.model)
    ask_all(
        client,
        pairs,
        lambda pair: _judge(client, config, pair),
        answers,
        api_key_env=config.api_key_env,
        num_requests=config.num_requests,
    )


def _pair(old: Line, new: Line) -> Line:
    """Returns the question and both answers, without thinking. If the models have answered several turns, an answer is
    a conversation."""
    answers = [final_answer_of(line) for line in (old, new)]
    if old.get("messages") == new.get("messages"):
        question = _turns(new)
    else:
        question = _turns(new, answers=False)
        answers = [
            None if answer is None else f"{_turns(line)}\n\nassistant: {answer}"
            for line, answer in zip((old, new), answers, strict=True)
        ]
    return {"question": question, "old": answers[0], "new": answers[1], "reference": new.get("reference")}


def _judge(client: Any, config: JudgeConfig, pair: Line) -> Line:
    """Returns the verdict about a pair. `points` is 1 if the new answer is better, 0.5 for a tie, else 0."""
    if pair["old"] is None or pair["new"] is None:
        return {**pair, "error": "an answer is missing.", "error_kind": "no answer"}
    texts = []
    for order in (("new", "old"), ("old", "new")):
        messages = [{"role": "user", "content": _prompt(config, pair, *order)}]
        answer = client.chat.completions.create(model=config.model, messages=messages, **config.options)
        texts.append(answer.choices[0].message.content or "")
    replies = [split_reasoning(text).answer for text in texts]
    verdicts = [_VERDICT.fullmatch(text.strip("` \n").rpartition("\n")[2]) for text in replies]
    first, second = (_POINTS[(found[1] or found[2]).upper()] if found else None for found in verdicts)
    if first is None or second is None:
        return {**pair, "reasons": texts, "error": "the last line has no verdict.", "error_kind": "no verdict"}
    total = first + 1 - second
    return {**pair, "reasons": texts, "points": 1.0 if total > 1 else 0.5 if total == 1 else 0.0}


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
