"""Decides where an answer ends, so that a model that's right and then goes on is still right.

Stop strings are applied when an answer is graded, because most engines would also apply them inside the thinking.
"""

import re
from collections.abc import Sequence
from dataclasses import replace

from raylm.config.evaluation import WHOLE_ANSWER, EvaluateConfig, TaskConfig
from raylm.config.inference import InferenceConfig
from raylm.data.problems import RowProblem
from raylm.data.templates.resolve import PLAIN, load_chat_template
from raylm.engines.vllm_engine import load_engine_tokenizer
from raylm.evaluation.questions.jobs import Job
from raylm.evaluation.questions.tasks import Prompt, Question, build_messages
from raylm.inference.backends.codec import locate_tokenizer_files
from raylm.inference.backends.protocol import Completion
from raylm.models.tokenizer import list_control_tokens

_LABEL = re.compile(r"(?m)^(?:#+ )?[^\W\d]+(?: [^\W\d]+)?[:\uff1a]")
"""Such as `Question:` or `### Instruction:`."""
_USUAL_LABELS = ("\nQuestion:", "\nQ:", "\nUser:", "\nHuman:", "### Instruction:")
"""Base models open their next turn with these even if the prompt doesn't, but so may a good open-ended answer."""
_SERVER_MARKERS = ("\nuser\n", "<|im_start|>")
"""A server's template is unknown, so ChatML's stand in."""
_TRIAL_CHAT = {
    "messages": [
        {"role": "user", "content": "Hi"},
        {"role": "assistant", "content": "AN_ANSWER"},
        {"role": "user", "content": "NEXT_QUESTION"},
    ]
}


def add_stop_strings(config: EvaluateConfig, job: Job, models: Sequence[InferenceConfig]) -> list[Question]:
    """Returns a generative job's questions with the strings that end all models' answers."""
    task = job.task
    assert task is not None
    if own := task.stop + config.stop:
        return [replace(question, stop=own) for question in job.rows]
    markers = {marker for model in models if task.chat for marker in _find_template_markers(model)}
    is_open_ended = bool(task.rewards or (config.judge and job.source_rows))
    questions = []
    for question in job.rows:
        reference = question.choices[0]
        stops = markers | _find_turn_labels(question.prompts[0], is_chat=task.chat)
        if reference and not is_open_ended:
            stops.update(_USUAL_LABELS)
        questions.append(replace(question, stop=tuple(sorted(stop for stop in stops if stop not in reference))))
    return questions


def cut_at_stop_string(task: TaskConfig, question: Question, completion: Completion) -> Completion | None:
    """Returns a completion whose answer ends before its first stop string, or None if the answer has none."""
    parsed = completion.parsed
    first_match = re.search(task.pattern, parsed.answer) if may_restate(task) else None
    start = first_match.start() if first_match else 0
    ends = [parsed.answer.index(stop, start) for stop in question.stop if stop in parsed.answer[start:]]
    if not ends:
        return None
    kept = parsed.answer[: min(ends)]
    thinking = parsed.text.rpartition(parsed.answer)[0]
    return replace(completion, parsed=replace(parsed, text=thinking + kept, answer=kept), finish_reason="stop")


def may_restate(task: TaskConfig) -> bool:
    """Returns whether a right answer can start by restating the question, so that it can't end before a match."""
    return task.chat and task.pattern != WHOLE_ANSWER


def _find_turn_labels(prompt: Prompt, *, is_chat: bool) -> set[str]:
    """Returns the labels that open the prompt's last turn. Earlier ones may describe the answer's format."""
    text = build_messages(prompt, None)[-1]["content"].rstrip()
    own = _LABEL.match(text.rpartition("\n")[2])
    if not own or (is_chat and not text.endswith(own[0])):
        return set()
    before = text.rpartition("\n")[0].rstrip()
    labels = {*_LABEL.findall(before)[-1:], *_LABEL.findall(before.rpartition("\n\n")[2])[:1]}
    return {f"\n{label}" for label in labels - {own[0]}}


def _find_template_markers(model: InferenceConfig) -> Sequence[str]:
    """Returns the text that opens the user's next turn, without control tokens, which completions lack."""
    if model.is_server:
        return _SERVER_MARKERS
    if model.template == PLAIN:
        return ()
    tokenizer = load_engine_tokenizer(locate_tokenizer_files(model), model.engine_arguments)
    template = load_chat_template(
        model.template, tokenizer, model.model, model.chat_template_kwargs, model.fallback_template
    )
    try:
        between = template.render_prompt(_TRIAL_CHAT).partition("AN_ANSWER")[2].partition("NEXT_QUESTION")[0]
    except RowProblem:  # it has only one turn
        return ()
    for token in list_control_tokens(tokenizer):
        between = between.replace(token, "\0")
    opening = between.split("\0", 1)[-1]  # what precedes the end token is part of the answer
    marker = re.split("[\0\n]", opening.strip("\0\n "))[-1].strip()
    if marker.isalpha():
        return [f"\n{marker}\n"]
    if marker[:1].isalpha():
        return [f"\n{marker}"]
    return [marker] if marker else []
