"""Writes the new model's wrong answers as training data: corrected rows, or preference pairs.

Each right answer names the row that it corrects, so a model that was trained on it is recognized even if the file was
moved or mixed with other data (overlap/training_rows.py).
"""

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from raylm.cluster.ray_jobs import check_outlasts_job
from raylm.config.evaluation import EvaluateConfig, MistakesConfig
from raylm.data.duplicates.texts import name_corrected_row, read_row_text
from raylm.data.formats.preferences import mask_assistant_turns
from raylm.data.formats.reasoning import split_reasoning
from raylm.data.formats.tool_calls import has_call_markup, number_calls
from raylm.data.inspection.convert import to_standalone_message
from raylm.data.problems import as_utf8
from raylm.data.row_json import dump_json
from raylm.data.schema import Message
from raylm.errors import ConfigError
from raylm.evaluation.kinds.base import is_cut_off
from raylm.evaluation.kinds.calls import Calls, restore_turn
from raylm.evaluation.questions.jobs import Job
from raylm.evaluation.questions.tasks import Question
from raylm.evaluation.results import Results, RowResult
from raylm.runs.outputs import check_uploads, is_occupied, parse_output, stage_output
from raylm.storage.filesystem import as_data_error, format_path
from raylm.storage.paths import to_location
from raylm.utils.formatting import format_count

_SETTING = "mistakes"


@dataclass(frozen=True, slots=True)
class MistakesFile:
    """The training data that an evaluation wrote. `path` is None if there were no mistakes."""

    path: str | None
    num_rows: int

    def __str__(self) -> str:
        return f"mistakes: {format_count(self.num_rows, 'row')} in {self.path}" if self.path else "mistakes: none"


def check_mistakes(config: MistakesConfig, jobs: Sequence[Job]) -> None:
    """Raises RaylmError if the file can't be written, or the jobs won't find mistakes that it can hold."""
    target = parse_output(config.output)
    if not target.name.endswith(".jsonl"):
        raise ConfigError(_SETTING, "must name a .jsonl file.", "Set mistakes=mistakes.jsonl.")
    if is_occupied(target):
        raise ConfigError(_SETTING, f"{format_path(config.output)} already exists.", "Delete it, or use another name.")
    questions = [question for job in jobs if job.compares_answers for question in job.rows]
    if not questions:
        raise ConfigError(_SETTING, "needs answers that are right or wrong.", "Set data, and add metrics=exact_match.")
    if any(isinstance(question.prompts[0], str) for question in questions):
        raise ConfigError(_SETTING, "needs chats, but these rows are plain text.", "Write them as messages.")
    check_outlasts_job(config.output, _SETTING)
    with as_data_error(config.output, "written"):
        target.parent.mkdir(parents=True, exist_ok=True)
    check_uploads(target.parent)


def write_mistakes(config: EvaluateConfig, jobs: Sequence[Job], results: Results) -> MistakesFile:
    """Writes a file that only the user can read. Raises RaylmError if that fails."""
    assert config.mistakes is not None
    rows: dict[str, str] = {}
    for job in jobs:
        for question, line, origin in _list_wrong_answers(config, job, results[job.name]):
            wrong = _restore_answer(job, question, line)
            if not config.mistakes.pairs:
                rows.setdefault(question.group, dump_json(_build_row(question, origin, None)))
            elif _is_trainable(wrong):
                rows.setdefault(question.group, dump_json(_build_row(question, origin, wrong)))
    if not rows:
        return MistakesFile(None, 0)
    target = parse_output(config.mistakes.output)
    with (
        as_data_error(config.mistakes.output, "written"),
        stage_output(target) as staged,
        open(staged, "x", encoding="utf-8", opener=partial(os.open, mode=0o600)) as file,
    ):
        file.writelines(f"{as_utf8(row)}\n" for row in rows.values())
    return MistakesFile(to_location(target), len(rows))


def _list_wrong_answers(
    config: EvaluateConfig, job: Job, lines: Sequence[RowResult]
) -> Iterator[tuple[Question, RowResult, str]]:
    """Yields each with the name of its row. An answer that was cut off and could still be right is no mistake."""
    if not job.compares_answers:
        return
    questions = {question.id: question for question in job.rows}
    sources = {row.number: row for row in reversed(job.source_rows)}
    for line in lines:
        if not line.get("exact_match", True) and not is_cut_off(line):
            source = sources[line["id"]]
            text = read_row_text(source.raw, job.files[source.file], config.role_map)
            yield questions[line["id"]], line, name_corrected_row(source.raw, text) if text else ""


def _get_right_answer(question: Question) -> Message:
    own = question.conversation[len(question.prompts[0]) :]  # with its calls and thinking
    return own[0] if own else {"role": "assistant", "content": question.choices[0]}


def _restore_answer(job: Job, question: Question, line: RowResult) -> Message:
    """It keeps its thinking only if the right answer has some, or a pair would mostly teach whether to think."""
    parts = split_reasoning(line["text"])
    turn: Message = {"role": "assistant", "content": parts.answer}
    if job.kind is Calls:
        turn = restore_turn(str(line["answer"]))
    if "tool_calls" in turn:
        turn["tool_calls"] = number_calls(turn["tool_calls"], question.conversation[:-1])
    right = _get_right_answer(question)
    if parts.reasoning and right.get("reasoning"):
        turn["reasoning"] = parts.reasoning
    elif parts.reasoning and split_reasoning(right["content"]).reasoning:
        turn["content"] = parts.text.removesuffix(parts.answer) + turn["content"]
    return turn


def _is_trainable(answer: Message) -> bool:
    """Training would reject a pair with an empty answer, or with a call that doesn't parse."""
    text = split_reasoning(answer["content"]).answer
    return "tool_calls" in answer or (bool(text.strip()) and not has_call_markup(text))


def _build_row(question: Question, origin: str, wrong: Message | None) -> dict[str, Any]:
    """Returns a pair, or without `wrong`, a conversation that only trains on its last turn."""
    prompt = question.prompts[0]
    assert not isinstance(prompt, str)
    right = {**_get_right_answer(question), "corrects_row": origin}
    earlier = prompt if wrong else mask_assistant_turns(prompt)
    history = [to_standalone_message(message, question.file) for message in earlier]
    row = {"prompt": history, "chosen": [right], "rejected": [wrong]} if wrong else {"messages": [*history, right]}
    return row | {name: value for name, value in question.options.items() if value}
