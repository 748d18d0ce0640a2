"""Runs generative tasks such as GSM8K, where the answer is extracted from the model's completion.

The completions come from vLLM (inference/generate.py) or from a server (served_model.py).
"""

import json
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from decimal import Decimal, InvalidOperation
from pathlib import Path

from raylm.cluster.connection import connect_to_ray
from raylm.cluster.placement import find_shortage, list_nodes, raise_or_wait
from raylm.config.base import Mark
from raylm.config.evaluation import EvaluateConfig, TaskConfig
from raylm.config.generate import GenerateConfig
from raylm.config.names import map_marked
from raylm.config.placement import ACTOR_PLACEMENT_KEYS
from raylm.config.rollout import RewardSources, RolloutConfig
from raylm.data.formats.content import PromptUse
from raylm.data.sources.readers import read_rows
from raylm.data.templates.reasoning import ReasoningMarkers, get_final_answer
from raylm.data.templates.resolve import PLAIN, find_reasoning_markers
from raylm.data.templates.written_tokens import strip_markup_ends
from raylm.errors import ConfigError, DataError, RunDirError
from raylm.evaluation.api_client import is_server_url
from raylm.evaluation.served_model import generate_with_server, send_trial_request
from raylm.evaluation.tasks import DATASET_PROMPT, Question
from raylm.inference.generate import run_generation
from raylm.inference.result_log import Line
from raylm.models.files.folder import resolve_model_folder
from raylm.models.tokenizer import load_tokenizer
from raylm.rollouts.scores import Score, Status, find_most_common_problem
from raylm.storage.absolute_paths import make_path_absolute
from raylm.storage.files import write_atomically

_UNSCORED = {
    Status.NO_OPINION: "without a reward",
    Status.FAILED: "with a failed reward",
    Status.DIVERGED: "with a diverged reward",
}
"""The `error_kind` of the results without a reward."""
REWARD_ERRORS = (_UNSCORED[Status.FAILED], _UNSCORED[Status.DIVERGED])
"""Error kinds that make the next evaluation rescore the completions."""


def run_generative_task(
    config: EvaluateConfig, model: str, folder: Path, name: str, task: TaskConfig, questions: Sequence[Question]
) -> list[Line]:
    """Generates and grades a completion for each question, and returns the results.

    Args:
        folder: Stores the completions, so that an interrupted evaluation can resume.

    Raises:
        DataError: Nothing was generated or no completion contains an answer, which points to a faulty task definition
            rather than a bad model.
    """
    folder.mkdir(exist_ok=True)
    rows = _build_prompt_rows(questions)
    output = folder / f"{name}.jsonl"
    engine_task = _remove_chat_stop_strings(task)
    try:
        _generate(config, model, engine_task, rows, output, overwrite=False)
    except RunDirError:  # completions of another version of the model or the task
        _generate(config, model, engine_task, rows, output, overwrite=True)
    stored = [json.loads(raw.text) for raw in read_rows(str(output)) if raw.text]
    if all(row.get("error") for row in stored):
        raise DataError(f"task {name}", f"no row could be scored: {stored[0]['error']}")
    completions = {row["id"]: _apply_stop_strings(row, task.stop) for row in stored}
    if task.rewards:
        markers = _load_reasoning_markers(config, model)
        return score_with_rewards(
            config, task, questions, [completions[question.id] for question in questions], markers
        )
    if task.prompt == DATASET_PROMPT:
        return [grade_answer(task, question, completions[question.id]) for question in questions]
    lines = [grade_completion(task, question, completions[question.id]) for question in questions]
    if all(line.get("answer") is None for line in lines):
        problem = f"no completion matches the pattern for task {name}."
        raise DataError(str(output), problem, "Read the completions, then change pattern, prompt or max_tokens.")
    return lines


def check_server_supports_task(
    config: EvaluateConfig, url: str, task: TaskConfig, questions: Sequence[Question]
) -> None:
    """Sends a trial request. Raises ServingError if the server does not support the task."""
    send_trial_request(config, url, _remove_chat_stop_strings(task), _build_prompt_rows(questions))


def check_task_rewards(rewards: RewardSources, row: str, *, has_server: bool) -> PromptUse:
    """Validates a task's rewards and returns the columns they receive.

    Args:
        row: Arguments of the reward functions for one question, as in `Question.row`.
        has_server: Whether a server generates the completions.

    Raises:
        ConfigError: A function can't be loaded or needs unavailable arguments.
        ModelError: A model isn't a reward model.
    """
    from raylm.rollouts.checks import check_reward_arguments, check_rewards, find_prompt_use

    rollout_config = RolloutConfig(rewards=rewards)
    unavailable = {"trainer_state": "it exists only during training"}
    if has_server:
        unavailable["completion_ids"] = "a server returns no token ids"
    try:
        check_rewards(rollout_config)
        check_reward_arguments(rollout_config, row, unavailable)
    except ConfigError as error:
        raise ConfigError("rewards", error.problem, error.remedy) from None
    return find_prompt_use(rollout_config)


def _build_prompt_rows(questions: Sequence[Question]) -> list[Line]:
    """Returns questions as rows for `raylm generate`."""
    rows = []
    for question in questions:
        prompt = question.prompts[0]
        prompt_key = "prompt" if isinstance(prompt, str) else "messages"
        options = {key: value for key, value in question.options.items() if value}
        rows.append({"id": question.id, prompt_key: prompt, **options})
    return rows


def _remove_chat_stop_strings(task: TaskConfig) -> TaskConfig:
    """Removes the stop strings of a chat, because an engine would also stop within the thinking."""
    if task.chat:
        return task.model_copy(update={"stop": ()})
    return task


def _generate(
    config: EvaluateConfig, model: str, task: TaskConfig, rows: Sequence[Line], output: Path, *, overwrite: bool
) -> None:
    if is_server_url(model):
        generate_with_server(config, model, task, rows, str(output), overwrite=overwrite)
        return
    input_file = output.with_suffix(".questions.jsonl")
    text = "".join(f"{json.dumps(row)}\n" for row in rows)
    if not input_file.is_file() or input_file.read_text() != text:  # the time of a file is part of a run's fingerprint
        write_atomically(input_file, text)
    template = config.template if task.chat else PLAIN
    generate_config = GenerateConfig(
        model=model,
        data=str(input_file),
        output=str(output),
        template=template,
        system=None if template == PLAIN else config.system,
        chat_template_kwargs=config.chat_template_kwargs,
        max_tokens=task.max_tokens,
        stop=task.stop,
        token_ids=True if task.rewards else None,
        max_model_len=config.max_seq_len,
        rope=config.rope,
        engine={"trust_remote_code": True} if config.trust_remote_code else {},
        dtype="float32" if config.precision == "fp32" else "auto",
        num_replicas=config.num_replicas,
        use_gpu=config.use_gpu,
        cluster_address=config.cluster_address,
        overwrite=overwrite,
        **config.model_dump(include=ACTOR_PLACEMENT_KEYS),
    )
    run_generation(generate_config)


def _apply_stop_strings(row: Line, stop: Sequence[str]) -> Line:
    """Returns a completion whose final answer ends before its first stop string. The thinking is unchanged."""
    answer = get_final_answer(row) or ""
    ends = [answer.index(string) for string in stop if string in answer]
    if not ends:
        return row
    kept = answer[: min(ends)]
    reasoning = _get_full_completion(row).rpartition(answer)[0]
    return {**row, "final_answer": kept, "full_completion": reasoning + kept, "finish_reason": "stop"}


def _load_reasoning_markers(config: EvaluateConfig, model: str) -> tuple[ReasoningMarkers, ...]:
    """Returns the markers of thinking in the templates of a model. The template of a server is unknown."""
    if is_server_url(model):
        return ()
    tokenizer = load_tokenizer(resolve_model_folder(model), trust_remote_code=config.trust_remote_code)
    return find_reasoning_markers(config.template, tokenizer, model, config.chat_template_kwargs)


def score_with_rewards(
    config: EvaluateConfig,
    task: TaskConfig,
    questions: Sequence[Question],
    completions: Sequence[Line],
    markers: Sequence[ReasoningMarkers],
) -> list[Line]:
    """Returns the reward of each completion, from the sources in `rewards`. Raises ConfigError if none has one."""
    from raylm.rollouts.rewards import CombinedRewards, RolloutGroup

    # Two models must get the same arguments, and a server returns no ids.
    has_ids = not any(is_server_url(model) for model in (config.model, config.against) if model)
    groups = {
        index: RolloutGroup(
            question.row, [_get_full_completion(completion)], [completion["token_ids"]] if has_ids else None
        )
        for index, (question, completion) in enumerate(zip(questions, completions, strict=True))
        if not completion.get("error")
    }
    with connect_to_ray(config.cluster_address):
        rollout = RolloutConfig(rewards=task.rewards).inherit_nodes(config)
        rollout = map_marked(rollout, Mark.PATH, make_path_absolute)
        nodes = list_nodes()
        raise_or_wait(find_shortage([source.make_demand("rewards") for source in rollout.rewards], nodes), nodes)
        rewards = CombinedRewards(rollout, markers)
        try:
            scores = [rating.score for (rating,) in rewards.score(list(groups.values()))]
        finally:
            rewards.close()
    if scores and all(score.status != Status.SCORED for score in scores):
        problem = f"no completion has a reward. {find_most_common_problem(scores)}."
        raise ConfigError("rewards", problem, "Fix this, and run the same command again.")
    scores_by_index = dict(zip(groups, scores, strict=True))
    return [
        _build_reward_line(question, completions[index], scores_by_index.get(index))
        for index, question in enumerate(questions)
    ]


def _build_reward_line(question: Question, completion: Line, score: Score | None) -> Line:
    """Returns the result of a question. score: None if no completion was generated."""
    if score is None:
        return {"id": question.id, "error": completion["error"], "error_kind": completion["error_kind"]}
    if score.status != Status.SCORED:
        return {"id": question.id, "error": f"{score.problem}.", "error_kind": _UNSCORED[score.status]}
    prompt = question.prompts[0]
    notes = []
    if completion["finish_reason"] == "length":
        notes.append("truncated")
    return {
        "id": question.id,
        "question": prompt if isinstance(prompt, str) else prompt[-1]["content"],
        "expected": question.choices[0],
        "answer": _get_full_completion(completion),
        "reward": score.reward,
        "notes": notes,
    }


def grade_completion(task: TaskConfig, question: Question, row: Line) -> Line:
    """Compares the last match of the pattern with the correct answer. Thinking is not part of the answer.

    A completion without a match is wrong, and so is one that was truncated.
    """
    if row.get("error"):
        return {"id": question.id, "error": row["error"], "error_kind": row["error_kind"]}
    text = get_final_answer(row) or ""
    has_only_thought = not text and bool(_get_full_completion(row))
    is_complete = row["finish_reason"] != "length" and not has_only_thought
    matches = [match[0] for match in re.finditer(task.pattern, text)]
    answer = matches[-1] if matches else None
    expected = question.choices[0]
    if not is_complete and not task.code:
        is_correct = False
    elif question.is_correct:
        is_correct = question.is_correct(text)
    else:
        is_correct = answer is not None and _normalize(answer) == _normalize(expected)
    notes = []
    if answer is None:
        notes.append("without an answer")
    if row["finish_reason"] == "length":
        notes.append("truncated")
    return {
        "id": question.id,
        "question": question.text,
        "expected": expected,
        "answer": answer,
        "correct": is_correct,
        "notes": notes,
        "text": _get_full_completion(row),
    }


def grade_answer(task: TaskConfig, question: Question, row: Line) -> Line:
    """Returns every metric in ANSWER_METRICS for a dataset row, so asking for another one needs no new completions."""
    from sacrebleu import sentence_chrf

    reference = strip_markup_ends(get_final_answer({"completion": question.choices[0]}) or "").strip()
    if not reference:
        return {"id": question.id, "error": "has no text answer to compare with.", "error_kind": "empty"}
    line = grade_completion(task, replace(question, choices=(reference,)), row)
    if "error" not in line:
        line["exact_match"] = line.pop("correct")
        line["chrf"] = sentence_chrf(line["answer"] or "", [reference]).score
        line["finished"] = row["finish_reason"] != "length"
    return line


def _get_full_completion(row: Line) -> str:
    """Returns the completion with its thinking and all markers."""
    return str(row.get("full_completion", row["completion"]))


def _normalize(answer: str) -> object:
    """Returns the value to compare: parsed JSON, a number (1,000 equals 1000.0), or else lowercase text."""
    if answer.lstrip().startswith(("{", "[")):
        with suppress(ValueError, RecursionError, InvalidOperation):
            return json.loads(answer, parse_int=_parse_json_number, parse_float=_parse_json_number)
    digits = re.sub(r"(,|\{,\})(?=\d{3}(?!\d)|$)", "", answer).replace("\N{MINUS SIGN}", "-")
    with suppress(InvalidOperation):
        number = Decimal(digits)
        if number.is_finite() and not re.match(r"0\d", digits):  # with a leading zero, it's an ID or a ZIP code
            return number
    return " ".join(answer.lower().split())


def _parse_json_number(text: str) -> tuple[Decimal]:
    return (Decimal(text),)  # a bare 1 would equal true
