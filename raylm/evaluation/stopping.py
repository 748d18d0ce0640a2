"""Decides where an answer ends, so that a model that's right and then goes on is still right.

Stop strings are applied when an answer is graded, because most engines would also apply them inside the thinking.
"""

import re
from collections.abc import Sequence
from dataclasses import replace

from raylm.config.inference import InferenceConfig
from raylm.data.schema import RowProblem
from raylm.data.templates.resolve import PLAIN, load_chat_template
from raylm.data.templates.special_tokens import list_control_tokens
from raylm.engines.vllm_engine import load_engine_tokenizer
from raylm.evaluation.jobs import Job
from raylm.evaluation.tasks import Prompt, build_messages
from raylm.inference.backends.codec import locate_tokenizer_files
from raylm.inference.backends.protocol import Completion

_LABEL = re.compile(r"(?m)^(?:#+ )?[^\W\d]+(?: [^\W\d]+)?[:\uff1a]")
"""Such as `Question:` or `### Instruction:`."""
_SERVER_MARKERS = ("\nUser:", "\nuser\n", "<|im_start|>")
"""A server's template is unknown, so these stand in: the plain-text template's, and ChatML's."""
_TRIAL_CHAT = {
    "messages": [
        {"role": "user", "content": "Hi"},
        {"role": "assistant", "content": "AN_ANSWER"},
        {"role": "user", "content": "NEXT_QUESTION"},
    ]
}


def find_stop_strings(job: Job, own: Sequence[str], models: Sequence[InferenceConfig]) -> tuple[str, ...]:
    """Returns the strings that end all models' answers to a generative job.

    Args:
        own: The task's and the user's. They take the place of the turn labels that all prompts share.
    """
    assert job.task is not None
    defaults: set[str] = set()
    if not own:
        defaults = set.intersection(*(_find_turn_labels(row.prompts[0], is_chat=job.task.chat) for row in job.rows))
    if job.task.chat:
        defaults.update(marker for model in models for marker in _find_template_markers(model))
    return (*own, *sorted(stop for stop in defaults if not any(stop in row.choices[0] for row in job.rows)))


def cut_at_stop_string(completion: Completion, stops: Sequence[str]) -> Completion | None:
    """Returns a completion whose answer ends before its first stop string, or None if the answer has none."""
    parsed = completion.parsed
    ends = [parsed.answer.index(stop) for stop in stops if stop in parsed.answer]
    if not ends:
        return None
    kept = parsed.answer[: min(ends)]
    thinking = parsed.text.rpartition(parsed.answer)[0]
    return replace(completion, parsed=replace(parsed, text=thinking + kept, answer=kept), finish_reason="stop")


def _find_turn_labels(prompt: Prompt, *, is_chat: bool) -> set[str]:
    """Returns the labels that lead up to the model's own. In few-shot prompts, later ones are part of the answer."""
    text = build_messages(prompt, None)[-1]["content"]
    labels = _LABEL.findall(text)
    if not labels or (is_chat and not text.rstrip().endswith(labels[-1])):  # it may describe the answer's format
        return set()
    return {f"\n{label}" for label in labels[: max(1, labels.index(labels[-1]))]}


def _find_template_markers(model: InferenceConfig) -> Sequence[str]:
    """Returns the text that opens the user's next turn, without control tokens, which completions lack."""
    if model.is_server:
        return _SERVER_MARKERS
    if model.template == PLAIN:
        return ()
    tokenizer = load_engine_tokenizer(locate_tokenizer_files(model), model.engine_arguments)
    template = load_chat_template(model.template, tokenizer, model.model, model.chat_template_kwargs)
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
