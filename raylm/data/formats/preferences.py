"""Parses the rows in which a prompt is separate from its answers: preference pairs, labeled answers, and lists of
answers. `parse.py` has the table of their keys."""

from collections.abc import Mapping
from math import isfinite
from typing import Any

from raylm.data.formats.content import is_messages, parse_container
from raylm.data.schema import (
    LayoutProblem,
    Message,
    RowProblem,
    build_conversation,
    check_text,
    describe_type,
    get_messages,
    get_optional_text,
    get_required_text,
    parse_conversation,
    parse_if_json,
    parse_messages,
)

RoleMap = Mapping[str, str]


def parse_preference(instance: Mapping[str, Any], roles: RoleMap) -> dict[str, Any]:
    """Parses chosen and rejected answers: texts, messages, or complete conversations. The prompt is separate, or the
    messages with which both begin. Raises RowProblem."""
    chosen = instance["chosen"] if "chosen" in instance else get_messages("messages", instance)[-1:]
    rejected = instance["rejected" if "rejected" in instance else "rejected_response"]
    return _pair(instance, parse_prompt(instance, roles), chosen, rejected, roles)


def parse_message_pair(instance: Mapping[str, Any], roles: RoleMap) -> dict[str, Any]:
    """Parses `chosen_messages` and `rejected_messages`. Raises RowProblem."""
    chosen = get_messages("chosen_messages", instance)
    rejected = get_messages("rejected_messages", instance)
    return _pair(instance, parse_prompt(instance, roles), chosen, rejected, roles)


def parse_openai_pair(instance: Mapping[str, Any], roles: RoleMap) -> dict[str, Any]:
    """Parses a pair whose `input` is a request with messages and tools. Raises RowProblem."""
    request = parse_container(instance["input"])
    request = request if is_messages(request) else instance["input"]
    prompt = _parse_side(request, "input", roles, role="user")
    return _pair(instance, prompt, instance["preferred_output"], instance["non_preferred_output"], roles, request)


def parse_labeled(instance: Mapping[str, Any], roles: RoleMap) -> dict[str, Any]:
    """Parses an answer with a true or false label. Raises RowProblem."""
    label = instance["label"]
    label = parse_if_json(label.lower()) if isinstance(label, str) else label  # CSV files store booleans as text
    if label not in (True, False):  # also 1 and 0
        remedy = "If it does not rate the answer, rename the column or set the format of the dataset."
        raise RowProblem(f"label is {describe_type(label)}, not true or false.", remedy)
    key = "messages" if instance.get("completion") is None and "messages" in instance else "completion"
    prompt, (completion,) = _without_prompt(parse_prompt(instance, roles), _parse_side(instance.get(key), key, roles))
    if not completion or completion[-1]["role"] != "assistant":
        raise RowProblem("does not end with an assistant message.")
    if not prompt:
        raise LayoutProblem("has no prompt.")
    return {**_context(prompt, instance), "completion": completion, "label": bool(label)}


def parse_prompt_completion(instance: Mapping[str, Any], roles: RoleMap) -> dict[str, Any]:
    """Parses a prompt with a completion as a conversation, in which only the completion carries loss. Raises
    RowProblem."""
    context = _context(parse_prompt(instance, roles), instance)
    completion = _parse_side(instance["completion"], "completion", roles)
    return dict(build_conversation([*mask_assistant_turns(context.pop("prompt")), *completion], context))


def parse_ranked(instance: Mapping[str, Any], roles: RoleMap) -> dict[str, Any]:
    """Parses a text with a list of continuations. Raises RowProblem."""
    outputs = parse_if_json(instance["output"])
    if not isinstance(outputs, list) or not outputs:
        raise RowProblem(f"output is {describe_type(outputs)}, not a list of texts.")
    texts = [check_text(text, f"output {position}") for position, text in enumerate(outputs)]
    return {"input": get_required_text(instance, "input"), "outputs": texts}


def parse_scored(instance: Mapping[str, Any], roles: RoleMap) -> dict[str, Any]:
    """Parses a text with a list of scored continuations. Raises RowProblem."""
    outputs = parse_if_json(instance["output"])
    if not isinstance(outputs, list) or not outputs:
        raise RowProblem(f"output is {describe_type(outputs)}, not a list of scored texts.")
    scored = []
    for position, item in enumerate(outputs):
        score = item.get("score") if isinstance(item, dict) else None
        if isinstance(score, bool) or not isinstance(score, int | float):
            raise RowProblem(f"output {position} has no score.")
        scored.append((float(score), check_text(item.get("text"), f"output {position}: text")))
    return {"input": get_required_text(instance, "input"), "outputs": scored}


def parse_prompt(instance: Mapping[str, Any], roles: RoleMap) -> list[Message]:
    """Returns the prompt of a row with answers, without its system text. Empty if only the answers contain it. Raises
    RowProblem."""
    if instance.get("conversations"):
        return parse_messages(get_messages("conversations", instance), roles)
    if instance.get("prompt") or isinstance(instance.get("prompt"), list):
        return _parse_side(instance["prompt"], "prompt", roles, role="user")
    if instance.get("instruction") is not None:
        return parse_alpaca_prompt(instance, roles)
    messages = parse_messages(instance.get("messages") or [], roles)
    return messages[:-1] if messages and messages[-1]["role"] == "assistant" else messages  # without its answer


def parse_alpaca_prompt(instance: Mapping[str, Any], roles: RoleMap) -> list[Message]:
    """Returns the messages of `history`, `instruction` and `input`. Raises RowProblem."""
    parts = (get_required_text(instance, "instruction"), get_optional_text(instance, "input"))
    question: Message = {"role": "user", "content": "\n".join(filter(None, parts))}
    return [*_parse_history(instance.get("history") or [], roles), question]


def mask_assistant_turns(prompt: list[Message]) -> list[Message]:
    """Returns the messages of a prompt, whose answers are not trained."""
    return [{**message, "train": False} if message["role"] == "assistant" else message for message in prompt]


def _parse_history(history: Any, roles: RoleMap) -> list[Message]:
    """Parses earlier turns: messages, or pairs of question and answer."""
    if not isinstance(history, list):
        raise RowProblem(f"history is {describe_type(history)}, not a list.")
    if is_messages(history):
        return parse_messages(history, roles)
    messages: list[Message] = []
    for position, turn in enumerate(history):
        if not isinstance(turn, list | tuple) or len(turn) != 2:
            raise RowProblem(f"history {position} is not a pair of question and answer.")
        for role, text in zip(("user", "assistant"), turn, strict=True):
            messages.append({"role": role, "content": check_text(text, f"history {position}")})
    return messages


def _pair(
    instance: Mapping[str, Any], prompt: list[Message], good: Any, bad: Any, roles: RoleMap, request: Any = None
) -> dict[str, Any]:
    """Returns the value of a preference. good, bad: the answers as the row has them. request: see `_context`."""
    chosen = _parse_side(good, "chosen", roles)
    rejected = _parse_side(bad, "rejected", roles)
    prompt, (chosen, rejected) = _without_prompt(prompt, chosen, rejected)
    if not prompt:
        raise LayoutProblem("has no prompt, and chosen and rejected begin with different messages.")
    for name, side in (("chosen", chosen), ("rejected", rejected)):
        if not side or side[-1]["role"] != "assistant":
            raise RowProblem(f"{name} does not end with an assistant message.")
    value = {**_context(prompt, instance, request or good), "chosen": chosen, "rejected": rejected}
    margin = parse_if_json(instance.get("margin"))
    if margin not in (None, ""):  # CSV files have empty cells
        if isinstance(margin, bool) or not isinstance(margin, int | float) or not isfinite(margin):
            raise RowProblem(f"margin is {margin!r}, not a finite number.")
        value["margin"] = float(margin)
    return value


def _without_prompt(prompt: list[Message], *answers: list[Message]) -> tuple[list[Message], list[list[Message]]]:
    """Returns the prompt, and the answers without it.

    Answers may be complete conversations, with or without a separate prompt. The last message of each is its answer,
    even if all are equal.
    """
    num_shared = 0
    for messages in zip(*(answer[:-1] for answer in answers), strict=False):
        if any(message != messages[0] for message in messages):
            break
        num_shared += 1
    beginning = answers[0][:num_shared]
    if conversation := _continue_prompt(prompt, beginning):
        return conversation, [answer[num_shared:] for answer in answers]
    overlap = min(len(prompt), num_shared)
    if prompt and (not overlap or prompt[-overlap:] != beginning[-overlap:]):
        return prompt, list(answers)
    return max(prompt, beginning, key=len), [answer[num_shared:] for answer in answers]


def _continue_prompt(prompt: list[Message], messages: list[Message]) -> list[Message]:
    """Returns the messages if they begin with the prompt, else an empty list. Either can lack the system message."""
    if not prompt or not messages:
        return []
    if prompt[0]["role"] == "system" and messages[0]["role"] != "system":
        messages = [prompt[0], *messages]
    elif messages[0]["role"] == "system" and prompt[0]["role"] != "system":
        prompt = [messages[0], *prompt]
    has_question = prompt[-1]["role"] != "system"
    return messages if has_question and messages[: len(prompt)] == prompt else []


def _context(prompt: list[Message], instance: Mapping[str, Any], request: Any = None) -> dict[str, Any]:
    """Returns the prompt with the system text, tools and template variables of the row. request: a value of the row
    that can have these too, if it is an object."""
    prompt_objects = [value for key, value in instance.items() if key == "prompt"]  # `get` would mark it as used
    request = next((value for value in (request, *prompt_objects) if isinstance(value, dict)), {})
    keys = ("system", "tools", "functions", "chat_template_kwargs")
    conversation = build_conversation(prompt, {key: instance.get(key) or request.get(key) for key in keys})
    return {"prompt": conversation.pop("messages"), **conversation}


def _parse_side(value: Any, where: str, roles: RoleMap, role: str = "assistant") -> list[Message]:
    """Parses a prompt or an answer. role: of the message that a text becomes."""
    if isinstance(value, str):
        return [{"role": role, "content": check_text(value, where)}]
    if isinstance(value, dict) and "messages" in value:
        return parse_conversation(value, roles)["messages"]
    if isinstance(value, dict):
        value = [value]
    if not isinstance(value, list):
        raise RowProblem(f"{where} is {describe_type(value)}, not text or messages.")
    return parse_messages(value, roles)
