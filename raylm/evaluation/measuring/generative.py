"""Builds the requests for generative tasks such as GSM8K, and grades the completions.

Completions are graded anew each time, so a changed pattern, metric or reward needs no new ones.
"""

import json
import math
import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING

from raylm.cluster.connection import require_ray
from raylm.cluster.placement import find_shortage, list_nodes, raise_or_wait
from raylm.config.base import Mark
from raylm.config.evaluation import WHOLE_ANSWER, EvaluateConfig, TaskConfig
from raylm.config.inference import InferenceConfig
from raylm.config.names import map_marked
from raylm.config.rollout import RolloutConfig, name_reward_sources
from raylm.data.formats.reasoning import ReasoningMarkers, split_reasoning
from raylm.data.formats.tool_calls import find_misfit
from raylm.data.templates.resolve import PLAIN, find_reasoning_markers
from raylm.engines.vllm_engine import load_engine_tokenizer
from raylm.errors import ConfigError, DataError
from raylm.evaluation.comparison.truncation import FAILED_REWARD, TRUNCATED, is_unfinished
from raylm.evaluation.kinds.answers import may_become, normalize_answer
from raylm.evaluation.kinds.base import Kind, is_cut_off
from raylm.evaluation.kinds.calls import Calls, describe_turn, has_wrong_call
from raylm.evaluation.kinds.text import TEXT_METRICS, compute_chrf
from raylm.evaluation.measuring.early_ends import was_ended_early
from raylm.evaluation.measuring.stopping import cut_at_stop_string, may_restate
from raylm.evaluation.questions.jobs import Job
from raylm.evaluation.questions.tasks import Question, build_messages, format_content
from raylm.evaluation.results import Results, RowResult, is_counted
from raylm.inference.backends.codec import locate_tokenizer_files
from raylm.inference.backends.protocol import Completion, Refusal, Request, make_row_sampling
from raylm.rollouts.scores import Status, find_most_common_problem
from raylm.storage.absolute_paths import make_path_absolute

if TYPE_CHECKING:
    from raylm.rollouts.rewards import CombinedScore

_NO_ANSWER = "without an answer"
_TOO_LONG = "too long to be right"
_STOPPED = "ended by a stop string"
_BROKEN_CALL = "with a call that doesn't parse"
_MISFITS = {"unknown tool": "with a call to an unknown tool", "schema": "with a call that doesn't fit its schema"}
_CALL_SCORES = ("exact_match", "right_tool", "right_arguments", "missed_call", "unwanted_call", "invalid_call")


def build_requests(config: EvaluateConfig, model: InferenceConfig, job: Job) -> dict[int, Request]:
    """Returns the request for each of a generative job's rows, by its id."""
    task = job.task
    assert task is not None
    # An engine would stop within a chat's thinking, and `finished` needs to know what ended the answer.
    stop = () if task.chat or "finished" in config.metrics else task.stop + config.stop
    sampling = config.replace({"max_tokens": task.max_tokens, "stop": stop})
    requests = {}
    for question in job.rows:
        (prompt,) = question.prompts
        if task.chat and config.template != PLAIN and not job.source_rows:  # a dataset's text is continued
            prompt = build_messages(prompt, None)
        row_sampling = make_row_sampling(sampling, question.id)
        ends = () if model.is_server or may_restate(task) else question.stop
        requests[question.id] = Request(prompt, row_sampling, file=question.file, answer_stop=ends, **question.options)
    return requests


def grade_job(
    config: EvaluateConfig, model: InferenceConfig, job: Job, generated: Mapping[int, Completion | Refusal]
) -> list[RowResult]:
    """Returns the result for each of a generative job's rows. Raises ConfigError if no completion has a reward."""
    task = job.task
    assert task is not None
    lines: list[RowResult] = []
    answered = []
    stopped = set()
    # If a server's prompt opens the thinking, only its end has a marker. So unmarked text could be thinking, too.
    hides_start = model.is_server and task.chat
    thinks = hides_start and any(isinstance(each, Completion) and each.parsed.reasoning for each in generated.values())
    for question in job.rows:
        result = generated[question.id]
        if isinstance(result, Refusal):
            lines.append({"id": question.id, "error": result.problem, "error_kind": result.kind})
        elif thinks and result.finish_reason == "length" and result.parsed.reasoning is None:
            answered.append((question, replace(result, parsed=replace(result.parsed, answer=""))))
        elif cut := cut_at_stop_string(task, question, result):
            answered.append((question, cut))
            stopped.add(question.id)
        else:
            answered.append((question, result))
    may_think = hides_start and all(completion.finish_reason == "length" for _, completion in answered)
    scores = (
        _score_with_rewards(config, model, task, answered) if answered and task.rewards and not job.is_judged else {}
    )
    kind = _prepare_kind(job, [completion for _, completion in answered])
    for question, completion in answered:
        if job.is_judged:
            line = _prepare_for_judge(question, completion)
        elif isinstance(kind, Calls):
            line = _grade_calls(kind, question, completion)
        elif job.compares_answers:
            line = grade_answer(task, question, completion, config.metrics, may_think=may_think)
            if "finished" in config.metrics:  # otherwise, the engine may have stopped it, or its limit may be short
                line["finished"] = completion.finish_reason == "stop" and question.id not in stopped
            if task.rewards and is_counted(line):
                line = _add_reward(line, _grade_reward(task, question, completion, scores[question.id]))
        elif task.rewards:
            line = _grade_reward(task, question, completion, scores[question.id])
        else:
            line = grade_completion(task, question, completion, may_think=may_think)
        if kind and is_counted(line) and "kind" not in line:
            if line["answer"] and not (job.is_judged or task.rewards):
                line["answer"] = kind.extract(str(line["answer"]))
            answer = kind.extract(completion.parsed.answer) if task.rewards else str(line["answer"] or "")
            _grade_by_kind(line, kind, question, answer)
        if is_counted(line):
            is_cut = completion.finish_reason == "length"
            is_ended_early = is_cut and was_ended_early(job, completion) and not is_cut_off(line)
            notes = {
                TRUNCATED: is_cut and not is_ended_early,
                _TOO_LONG: is_ended_early,
                _STOPPED: question.id in stopped,
            }
            line["notes"] = [*line.get("notes", ()), *(note for note, applies in notes.items() if applies)]
            line["text"] = completion.parsed.text
        lines.append(line)
    return sorted(lines, key=lambda line: line["id"])


def check_patterns(jobs: Sequence[Job], results: Sequence[Results], folder: str) -> None:
    """Raises DataError if a task's pattern finds no answer of any model, which points to a faulty task."""
    for job in jobs:
        if job.task and job.task.pattern != WHOLE_ANSWER:
            lines = [line for model in results for line in model[job.name] if "error" not in line]
            if all(_NO_ANSWER in line.get("notes", ()) and not line.get("unknown") for line in lines):
                remedy = f"Read the completions in {folder}, then change pattern or prompt."
                raise DataError(f"task {job.name}", "no completion matches its pattern.", remedy)


def grade_completion(
    task: TaskConfig, question: Question, completion: Completion, *, may_think: bool = False
) -> RowResult:
    """Compares the last match of the pattern with the correct answer. Thinking is not part of the answer.

    Args:
        may_think: Whether text without markers could be thinking.
    """
    text = completion.parsed.answer
    has_only_thought = not text and bool(completion.parsed.text)
    matches = [match[0] for match in re.finditer(task.pattern, text)]
    answer = matches[-1] if matches else None
    expected = question.choices[0]
    if question.is_correct:
        is_correct = not has_only_thought and question.is_correct(text)
    else:
        is_correct = answer is not None and normalize_answer(answer) == normalize_answer(expected)
    is_compared_whole = task.pattern == WHOLE_ANSWER and not question.is_correct
    may_match = not is_compared_whole or may_become(_get_certain_answer(completion, may_think=may_think), expected)
    return {
        "id": question.id,
        "question": question.text,
        "expected": expected,
        "answer": answer,
        "correct": is_correct,
        "unknown": ["correct"] if may_match and is_unfinished(completion) else [],
        "notes": [_NO_ANSWER] if answer is None else [],
    }


def grade_answer(
    task: TaskConfig,
    question: Question,
    completion: Completion,
    metrics: Collection[str] = (),
    *,
    may_think: bool = False,
) -> RowResult:
    """Returns a dataset row's exact match and chrF, and BLEU and ROUGE-L if they're in `metrics`. `expected` is the
    closest of its references. The other arguments are `grade_completion`'s."""
    if not question.reference:
        return {"id": question.id, "error": "has no text answer to compare with.", "error_kind": "empty"}
    references = (question.reference, *question.other_references)
    lines = [
        grade_completion(task, replace(question, choices=(reference,)), completion, may_think=may_think)
        for reference in references
    ]
    answer = str(lines[0]["answer"] or "")
    line = max(lines, key=lambda each: (each["correct"], compute_chrf(answer, [str(each["expected"])])))
    line["unknown"] = ["exact_match"] if any(each["unknown"] for each in lines) else []
    line["exact_match"] = line.pop("correct")
    start = _get_certain_answer(completion, may_think=may_think)
    endings = [
        start + text[len(start) :] for text in references if len(start) < len(text) and is_unfinished(completion)
    ]
    for name, compute in TEXT_METRICS.items():
        if name == "chrf" or name in metrics:
            line[name] = compute(answer, references)
            if endings:
                line["unknown"].append(name)
                best = max(compute(text, references) for text in (answer, *endings))
                line.setdefault("best_scores", {})[name] = best
    return line


def _grade_calls(kind: Calls, question: Question, completion: Completion) -> RowResult:
    """Returns a turn's result. If it was cut off, it could still make any call."""
    turn = completion.parsed.calls
    assert turn is not None, "the model's parser was checked"
    expected = question.choices[0]
    answer = describe_turn(turn, completion.parsed.answer)
    misfits = (find_misfit(call, question.options["tools"]) for call in turn.tool_calls)
    notes = [_BROKEN_CALL] if turn.is_broken else sorted({_MISFITS[misfit.kind] for misfit in misfits if misfit})
    line: RowResult = {"id": question.id, "question": question.text, "expected": expected, "answer": answer}
    line |= kind.grade(expected, answer) | {"invalid_call": bool(notes), "notes": notes, "unknown": []}
    if is_unfinished(completion):
        decided = {"exact_match"} if has_wrong_call(expected, answer) else set()
        line["unknown"] = [key for key in _CALL_SCORES if key in line and key not in decided]
        line["best_scores"] = {"right_arguments": line.get("arguments", 0)}
    return line


def _add_reward(compared: RowResult, rewarded: RowResult) -> RowResult:
    """Returns a row with both results. If the reward has no opinion, the row isn't counted."""
    if not is_counted(rewarded):
        return rewarded
    notes = [*compared["notes"], *rewarded.get("notes", ())]
    return rewarded | compared | {"unknown": compared["unknown"] + rewarded["unknown"], "notes": notes}


def _prepare_kind(job: Job, completions: Sequence[Completion]) -> Kind | None:
    """Returns the grader for a job's kind, unless only a reward or a judge grades answers that mostly aren't of it."""
    assert job.task is not None
    kind = job.kind(question.reference for question in job.rows)
    if job.compares_answers or not (job.task.rewards or job.is_judged):
        return kind
    num_recognized = sum(kind.recognizes(kind.extract(completion.parsed.answer)) for completion in completions)
    return kind if num_recognized > len(completions) / 2 else None


def _grade_by_kind(line: RowResult, kind: Kind, question: Question, answer: str) -> None:
    graded = kind.grade(question.reference, answer)
    if not question.reference:  # it counts toward the scores, but says nothing about labels or guessing
        graded.pop("kind")
        graded.pop("label", None)
    line.update(graded)
    for key in ("exact_match", "correct"):
        if key in line and not question.is_correct:
            line[key] = line[key] or kind.matches(question.reference, answer)
            if key in line["unknown"]:
                line["unknown"] += sorted(graded.keys() & {"parses", "item_counts", "right_fields"})
    if "right_fields" in line.get("unknown", ()):
        line.setdefault("best_scores", {})["right_fields"] = line["fields"]


def _get_certain_answer(completion: Completion, *, may_think: bool) -> str:
    return "" if may_think and completion.parsed.reasoning is None else completion.parsed.answer


def _prepare_for_judge(question: Question, completion: Completion) -> RowResult:
    """Returns what the judge will see, which includes no thinking."""
    turns = []
    for message in build_messages(question.prompts[0], None):
        content = format_content(message)
        turns.append(
            f"{message['role']}: {split_reasoning(content).answer if message['role'] == 'assistant' else content}"
        )
    reference = json.loads(question.row)["columns"].get("reference") or split_reasoning(question.choices[0]).answer
    reference = reference or question.final_calls
    return {
        "id": question.id,
        "question": "\n\n".join(turns),
        "expected": "\n\n".join(map(str, reference)) if isinstance(reference, list) else str(reference),
        "answer": completion.parsed.answer,
        "unknown": ["wins"] if is_unfinished(completion) and question.has_end else [],
    }


def _score_with_rewards(
    config: EvaluateConfig, model: InferenceConfig, task: TaskConfig, answered: Sequence[tuple[Question, Completion]]
) -> dict[int, "CombinedScore"]:
    """Returns each row's reward. Rewards aren't cached, because they can depend on anything, such as a server."""
    from raylm.rollouts.groups import RolloutGroup
    from raylm.rollouts.rewards import CombinedRewards

    groups = {}
    for question, completion in answered:
        ids = None if config.has_server else [list(completion.token_ids or ())]  # both models get the same arguments
        groups[question.id] = RolloutGroup(question.row, [completion.parsed.text], ids, calls=[completion.parsed.calls])
    markers = _load_reasoning_markers(model)
    require_ray()
    rollout = map_marked(RolloutConfig(rewards=task.rewards).inherit_nodes(config), Mark.PATH, make_path_absolute)
    nodes = list_nodes()
    raise_or_wait(find_shortage([source.make_demand("rewards") for source in rollout.rewards], nodes), nodes)
    with closing(CombinedRewards(rollout, markers)) as rewards:
        ratings = rewards.score(list(groups.values()))
    scores = {row: rating for row, (rating,) in zip(groups, ratings, strict=True)}
    totals = [rating.score for rating in scores.values()]
    if all(score.status != Status.SCORED for score in totals):
        problem = f"no completion has a reward. {find_most_common_problem(totals)}."
        raise ConfigError("rewards", problem, "Fix this. For a bad answer, return a low score.")
    return scores


def _load_reasoning_markers(model: InferenceConfig) -> tuple[ReasoningMarkers, ...]:
    """Returns the markers of thinking in a model's template. A server's template is unknown."""
    if model.is_server:
        return ()
    tokenizer = load_engine_tokenizer(locate_tokenizer_files(model), model.engine_arguments)
    return find_reasoning_markers(model.template, tokenizer, model.model, model.chat_template_kwargs)


def _grade_reward(task: TaskConfig, question: Question, completion: Completion, rating: "CombinedScore") -> RowResult:
    score = rating.score
    if score.status == Status.NO_OPINION:
        return {"id": question.id, "error": f"{score.problem}.", "error_kind": "without a reward"}
    prompt = question.prompts[0]
    line: RowResult = {
        "id": question.id,
        "question": prompt if isinstance(prompt, str) else format_content(prompt[-1]),
        "expected": question.choices[0] or question.final_calls,
        "answer": completion.parsed.text,
    }
    if score.status != Status.SCORED:
        error = f"{score.problem}. Return a low score for a bad answer instead."
        return line | {"error": error, "error_kind": FAILED_REWARD, "notes": [FAILED_REWARD], "unknown": ["reward"]}
    by_source = zip(name_reward_sources(task.rewards), rating.by_source, strict=True)
    return line | {
        "reward": score.reward,
        "unknown": ["reward"] if is_unfinished(completion) and question.has_end else [],
        "rewards": {name: reward for name, reward in by_source if len(task.rewards) > 1 and not math.isnan(reward)},
    }
