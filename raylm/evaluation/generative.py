"""Tasks in which the model writes its answer, such as GSM8K. vLLM writes the texts (inference/generate.py), or a server
(served_model.py)."""

import json
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from raylm.config.evaluation import EvaluateConfig, TaskConfig
from raylm.config.generate import GenerateConfig
from raylm.config.rollout import RewardSources, RolloutConfig
from raylm.data.formats.content import PromptUse
from raylm.data.sources.readers import read_rows
from raylm.data.templates.reasoning import ReasoningMarkers, get_final_answer
from raylm.data.templates.resolve import PLAIN, find_reasoning_markers
from raylm.errors import ConfigError, DataError, RunDirError
from raylm.evaluation.api_client import is_server_url
from raylm.evaluation.served_model import generate_with_server, send_trial_request
from raylm.evaluation.tasks import Question
from raylm.inference.generate import run_generation
from raylm.models.folder import find_exported_model, resolve_model_folder
from raylm.models.tokenizer import load_tokenizer
from raylm.rollouts.scores import Score, Status, find_most_common_problem
from raylm.utils.cluster import connect_to_ray
from raylm.utils.files import write_atomically

Line = dict[str, Any]

_UNSCORED = {
    Status.NO_OPINION: "without a reward",
    Status.FAILED: "with a failed reward",
    Status.DIVERGED: "with a diverged reward",
}
"""The `error_kind` of the results without a reward."""
REWARD_ERRORS = (_UNSCORED[Status.FAILED], _UNSCORED[Status.DIVERGED])
"""Kinds of errors after which the next evaluation rates the texts again."""


def run_generative_task(
    config: EvaluateConfig, model: str, folder: Path, name: str, task: TaskConfig, questions: Sequence[Question]
) -> list[Line]:
    """Returns the result of each question. folder: folder for the texts, which a killed evaluation continues.

    Raises DataError if no row was answered, and if no text contains an answer, because this is a wrong declaration and
    not a bad model.
    """
    folder.mkdir(exist_ok=True)
    rows = _rows_of(questions)
    written = folder / f"{name}.jsonl"
    engine_task = _for_engine(task)
    try:
        _write(config, model, engine_task, rows, written, overwrite=False)
    except RunDirError:  # texts of another version of the model or the task
        _write(config, model, engine_task, rows, written, overwrite=True)
    stored = [json.loads(raw.text) for raw in read_rows(str(written)) if raw.text]
    if all(row.get("error") for row in stored):
        raise DataError(f"task {name}", f"no row could be scored: {stored[0]['error']}")
    texts = {row["id"]: _cut_answer(row, task.stop) for row in stored}
    if task.rewards:
        markers = _markers_of(config, model, task)
        return score_with_rewards(config, task, questions, [texts[question.id] for question in questions], markers)
    lines = [grade_completion(task, question, texts[question.id]) for question in questions]
    if all(line.get("answer") is None for line in lines):
        problem = f"no answer matches the pattern of the task {name}."
        raise DataError(str(written), problem, "Read the answers, then change pattern, prompt or max_tokens.")
    return lines


def check_server_supports_task(
    config: EvaluateConfig, address: str, task: TaskConfig, questions: Sequence[Question]
) -> None:
    """Sends a trial request. Raises ServingError if the server cannot answer the task."""
    send_trial_request(config, address, _for_engine(task), _rows_of(questions))


def check_task_rewards(rewards: RewardSources, row: str, *, has_server: bool) -> PromptUse:
    """Raises ConfigError for reward functions that cannot be loaded or need arguments that they would not get, and
    ModelError for models that are no reward models. row: see Question. has_server: whether a server answers.

    Returns the columns that the functions get.
    """
    from raylm.rollouts.rewards import check_reward_arguments, check_rewards, find_prompt_use

    section = RolloutConfig(rewards=rewards)
    unavailable = {"trainer_state": "only a training has it"}
    if has_server:
        unavailable["completion_ids"] = "a server returns no token ids"
    try:
        check_rewards(section)
        check_reward_arguments(section, row, unavailable)
    except ConfigError as error:
        raise ConfigError("rewards", error.problem, error.remedy) from None
    return find_prompt_use(section)


def _rows_of(questions: Sequence[Question]) -> list[Line]:
    """Returns questions as rows for `raylm generate`."""
    return [
        {
            "id": question.id,
            "prompt" if isinstance(question.prompts[0], str) else "messages": question.prompts[0],
            **{key: value for key, value in question.options.items() if value},
        }
        for question in questions
    ]


def _for_engine(task: TaskConfig) -> TaskConfig:
    """Removes the stop strings of a chat, because an engine would also stop within the thinking."""
    return task.model_copy(update={"stop": ()}) if task.chat else task


def _write(
    config: EvaluateConfig, model: str, task: TaskConfig, rows: Sequence[Line], written: Path, *, overwrite: bool
) -> None:
    if is_server_url(model):
        generate_with_server(config, model, task, rows, str(written), overwrite=overwrite)
        return
    asked = written.with_suffix(".questions.jsonl")
    text = "".join(f"{json.dumps(row)}\n" for row in rows)
    if not asked.is_file() or asked.read_text() != text:  # the time of a file is part of the identity of a run
        write_atomically(asked, text)
    settings = GenerateConfig(
        model=model,
        data=str(asked),
        output=str(written),
        template=(task.data.template or config.template) if task.chat else PLAIN,
        chat_template_kwargs=config.chat_template_kwargs,
        max_tokens=task.max_tokens,
        stop=task.stop,
        token_ids=True if task.rewards else None,
        max_model_len=config.max_seq_len,
        dtype="float32" if config.precision == "fp32" else "auto",
        num_replicas=config.num_replicas,
        cluster_address=config.cluster_address,
        overwrite=overwrite,
    )
    run_generation(settings)


def _cut_answer(row: Line, stop: Sequence[str]) -> Line:
    """Returns a text whose answer ends before its first stop string. The thinking is unchanged."""
    answer = get_final_answer(row) or ""
    ends = [answer.index(string) for string in stop if string in answer]
    if not ends:
        return row
    kept = answer[: min(ends)]
    thinking = _full_answer(row).rpartition(answer)[0]
    return {**row, "final_answer": kept, "full_completion": thinking + kept, "finish_reason": "stop"}


def _markers_of(config: EvaluateConfig, model: str, task: TaskConfig) -> tuple[ReasoningMarkers, ...]:
    """Returns the markers of thinking in the templates of a model. The template of a server is unknown."""
    if is_server_url(model):
        return ()
    tokenizer = load_tokenizer(resolve_model_folder(find_exported_model(model)))
    settings = {task.data.template or config.template} - {PLAIN}
    return find_reasoning_markers(settings, tokenizer, model, config.chat_template_kwargs)


def score_with_rewards(
    config: EvaluateConfig,
    task: TaskConfig,
    questions: Sequence[Question],
    texts: Sequence[Line],
    markers: Sequence[ReasoningMarkers],
) -> list[Line]:
    """Returns the reward of each text, from the sources in `rewards`. Raises ConfigError if no text has one."""
    from raylm.rollouts.rewards import CombinedRewards, RolloutGroup

    # Two models must get the same arguments, and a server returns no ids.
    has_ids = not any(is_server_url(model) for model in (config.model, config.against) if model)
    groups = {
        place: RolloutGroup(question.row, [_full_answer(text)], [text["token_ids"]] if has_ids else None)
        for place, (question, text) in enumerate(zip(questions, texts, strict=True))
        if not text.get("error")
    }
    with connect_to_ray(config.cluster_address, num_cpus=os.cpu_count() or 1):
        rewards = CombinedRewards(RolloutConfig(rewards=task.rewards), markers)
        try:
            scores = [rating.score for (rating,) in rewards.score(list(groups.values()))]
        finally:
            rewards.close()
    if scores and all(score.status != Status.SCORED for score in scores):
        problem = f"no answer has a reward. {find_most_common_problem(scores)}."
        raise ConfigError("rewards", problem, "Fix this, and run the same command again.")
    by_place = dict(zip(groups, scores, strict=True))
    return [_rated(question, texts[place], by_place.get(place)) for place, question in enumerate(questions)]


def _rated(question: Question, text: Line, score: Score | None) -> Line:
    """score: None if the model has not answered."""
    if score is None:
        return {"id": question.id, "error": text["error"], "error_kind": text["error_kind"]}
    if score.status != Status.SCORED:
        return {"id": question.id, "error": f"{score.problem}.", "error_kind": _UNSCORED[score.status]}
    prompt = question.prompts[0]
    return {
        "id": question.id,
        "question": prompt if isinstance(prompt, str) else prompt[-1]["content"],
        "expected": question.choices[0],
        "answer": _full_answer(text),
        "reward": score.reward,
        "notes": ["truncated"] * (text["finish_reason"] == "length"),
    }


def grade_completion(task: TaskConfig, question: Question, row: Line) -> Line:
    """Compares the last match of the pattern with the correct answer. Thinking is not part of the answer.

    A text without a match is wrong, and so is one that was truncated.
    """
    if row.get("error"):
        return {"id": question.id, "error": row["error"], "error_kind": row["error_kind"]}
    text = get_final_answer(row) or ""
    has_only_thought = not text and bool(_full_answer(row))
    is_complete = row["finish_reason"] != "length" and not has_only_thought
    matches = [match[0] for match in re.finditer(task.pattern, text)]
    answer = matches[-1] if matches else None
    expected = question.choices[0]
    is_equal = answer is not None and _normalize(answer) == _normalize(expected)
    notes = ["without an answer"] * (answer is None) + ["truncated"] * (row["finish_reason"] == "length")
    return {
        "id": question.id,
        "question": question.text,
        "expected": expected,
        "answer": answer,
        "correct": (is_complete or bool(task.code))
        and (question.is_correct(text) if question.is_correct else is_equal),
        "notes": notes,
        "text": _full_answer(row),
    }


def _full_answer(row: Line) -> str:
    """Returns the completion with its thinking and all markers."""
    return str(row.get("full_completion", row["completion"]))


def _normalize(answer: str) -> str | float:
    """Returns a number if it is one, so that 1,000 and 1000.0 are equal."""
    try:
        return float(answer.replace("{,}", "").replace(",", "").replace("\N{MINUS SIGN}", "-"))
    except ValueError:
        return " ".join(answer.lower().split())
