"""Parses rows that separate the prompt from its completions: preference pairs, labeled completions (KTO) and completion
lists. `parse.py` lists their keys."""

import sys
from collections.abc import Mapping
from typing import Any, TypeGuard

from pydantic import JsonValue

from raylm.data.formats.content import format_completion, is_messages, parse_container
from raylm.data.formats.renaming import COMPLETION_KEYS
from raylm.data.formats.transcripts import parse_prompt_transcript, parse_transcript
from raylm.data.problems import DropReason, LayoutProblem, RowProblem, UnusedRow
from raylm.data.schema import (
    Message,
    WrongType,
    build_conversation,
    check_text,
    get_messages,
    get_optional_text,
    get_required_text,
    parse_conversation,
    parse_if_json,
    parse_messages,
)

RoleMap = Mapping[str, str]


def parse_preference(instance: Mapping[str, Any], role_map: RoleMap) -> dict[str, Any]:
    """Parses chosen and rejected completions, given as text, messages or full conversations. The prompt is either
    explicit or their shared opening messages.

    Raises:
        RowProblem: The row is malformed.
    """
    if "chosen" in instance:
        chosen = instance["chosen"]
    else:  # ms-swift
        chosen = get_messages("messages", instance)[-1:]
    rejected_key = "rejected" if "rejected" in instance else "rejected_response"
    rejected = instance[rejected_key]
    return _build_pair(instance, parse_prompt(instance, role_map), chosen, rejected, role_map)


def parse_message_pair(instance: Mapping[str, Any], role_map: RoleMap) -> dict[str, Any]:
    """Parses a preference pair from `chosen_messages` and `rejected_messages`.

    Raises:
        RowProblem: The prompt is missing, or either side is malformed or doesn't end with an assistant message.
    """
    chosen = get_messages("chosen_messages", instance)
    rejected = get_messages("rejected_messages", instance)
    return _build_pair(instance, parse_prompt(instance, role_map), chosen, rejected, role_map)


def parse_openai_pair(instance: Mapping[str, Any], role_map: RoleMap) -> dict[str, Any]:
    """Parses a pair whose `input` is a request with messages and tools.

    Raises:
        RowProblem: The request or an output is malformed, or an output doesn't end with an assistant message.
    """
    request = parse_container(instance["input"])
    if not is_messages(request):
        request = instance["input"]
    prompt = _parse_turns(request, "input", role_map, role="user")
    return _build_pair(
        instance, prompt, instance["preferred_output"], instance["non_preferred_output"], role_map, request
    )


def parse_labeled(instance: Mapping[str, Any], role_map: RoleMap) -> dict[str, Any]:
    """Parses a completion with a true or false label.

    Raises:
        RowProblem: The label isn't true or false, a message is malformed, or the prompt or final reply is missing.
    """
    label = instance["label"]
    if isinstance(label, str):  # CSV files store booleans as text
        label = parse_if_json(label.lower())
    if label not in (True, False):  # also 1 and 0
        remedy = "If it does not rate the completion, rename the column or set the dataset's format."
        raise WrongType("label", label, "true or false", remedy)
    key = "completion"
    if instance.get("completion") is None and "messages" in instance:
        key = "messages"
    prompt = parse_prompt(instance, role_map)
    completion = _parse_completion(instance.get(key), key, instance, prompt, role_map)
    prompt, (completion,) = _split_off_prompt(prompt, completion)
    if not completion or completion[-1]["role"] != "assistant":
        raise RowProblem("does not end with an assistant message.")
    if not prompt:
        raise LayoutProblem("has no prompt.")
    return {**_build_prompt_fields(prompt, instance), "completion": completion, "label": bool(label)}


def parse_prompt_completion(instance: Mapping[str, Any], role_map: RoleMap) -> dict[str, Any]:
    """Parses a prompt and completion into a conversation that trains only on the completion.

    Raises:
        RowProblem: The prompt or completion can't be read as text or messages.
    """
    context = _build_prompt_fields(parse_prompt(instance, role_map), instance)
    completion = _parse_turns(instance["completion"], "completion", role_map)
    return dict(build_conversation([*mask_assistant_turns(context.pop("prompt")), *completion], context))


def parse_ranked(instance: Mapping[str, Any], role_map: RoleMap) -> dict[str, Any]:
    """Parses a text with a list of continuations.

    Raises:
        RowProblem: `input` isn't text, or `output` isn't a non-empty list of texts.
    """
    outputs = parse_if_json(instance["output"])
    if not isinstance(outputs, list) or not outputs:
        raise WrongType("output", outputs, "a list of texts")
    texts = [check_text(text, f"output {position}") for position, text in enumerate(outputs)]
    return {"input": get_required_text(instance, "input"), "outputs": texts}


def parse_scored(instance: Mapping[str, Any], role_map: RoleMap) -> dict[str, Any]:
    """Parses a text with a list of scored continuations.

    Raises:
        RowProblem: `input` isn't text, or `output` isn't a non-empty list of objects with `text` and a numeric `score`.
    """
    outputs = parse_if_json(instance["output"])
    if not isinstance(outputs, list) or not outputs:
        raise WrongType("output", outputs, "a list of scored texts")
    scored = []
    for position, item in enumerate(outputs):
        if not isinstance(item, dict):
            raise RowProblem(f"output {position} has no score.")
        score = item.get("score")
        if not _is_finite_number(score):
            raise RowProblem(f"output {position} has no score.")
        scored.append((float(score), check_text(item.get("text"), f"output {position}: text")))
    return {"input": get_required_text(instance, "input"), "outputs": scored}


def parse_prompt(instance: Mapping[str, Any], role_map: RoleMap) -> list[Message]:
    """Returns a row's prompt without the system prompt. Empty if it's embedded in the completions.

    Raises:
        RowProblem: The row is malformed.
    """
    if instance.get("conversations"):
        return parse_messages(get_messages("conversations", instance), role_map)
    if instance.get("prompt") or isinstance(instance.get("prompt"), list):
        prompt = instance["prompt"]
        return parse_prompt_transcript(prompt) or _parse_turns(prompt, "prompt", role_map, role="user")
    if instance.get("instruction") is not None:
        return parse_alpaca_prompt(instance, role_map)
    messages = parse_messages(instance.get("messages") or [], role_map)
    if messages and messages[-1]["role"] == "assistant":  # the completion
        return messages[:-1]
    return messages


def parse_alpaca_prompt(instance: Mapping[str, Any], role_map: RoleMap) -> list[Message]:
    """Builds the prompt messages from a row's `history`, `instruction` and `input`.

    Raises:
        RowProblem: `instruction` is missing, `instruction` or `input` isn't text, or `history` is malformed.
    """
    parts = (get_required_text(instance, "instruction"), get_optional_text(instance, "input"))
    user_turn: Message = {"role": "user", "content": "\n".join(filter(None, parts))}
    return [*parse_history(instance.get("history") or [], role_map), user_turn]


def build_exchange(prompt: str, completion: str) -> list[Message]:
    """Returns the messages for two text columns: one chat turn, or the reply that continues a transcript."""
    if history := parse_prompt_transcript(prompt):
        return [*mask_assistant_turns(history), {"role": "assistant", "content": completion.strip()}]
    return [{"role": "user", "content": prompt}, {"role": "assistant", "content": completion}]


def mask_assistant_turns(prompt: list[Message]) -> list[Message]:
    """Returns a prompt's messages with the assistant turns masked from the loss."""
    return [{**message, "train": False} if message["role"] == "assistant" else message for message in prompt]


def parse_history(history: JsonValue, role_map: RoleMap) -> list[Message]:
    """Parses earlier turns, given as messages or as (user, assistant) text pairs."""
    if not isinstance(history, list):
        raise WrongType("history", history, "a list")
    if is_messages(history):
        return parse_messages(history, role_map)
    messages: list[Message] = []
    for position, turn in enumerate(history):
        if not isinstance(turn, list | tuple) or len(turn) != 2:
            raise RowProblem(f"history {position} is not a pair of user and assistant texts.")
        for role, text in zip(("user", "assistant"), turn, strict=True):
            messages.append({"role": role, "content": check_text(text, f"history {position}")})
    return messages


def _build_pair(
    instance: Mapping[str, Any],
    prompt: list[Message],
    raw_chosen: JsonValue,
    raw_rejected: JsonValue,
    role_map: RoleMap,
    request: JsonValue = None,
) -> dict[str, Any]:
    """Builds a preference pair. `request` can supply a system prompt, tools or template variables the row lacks."""
    chosen = _parse_completion(raw_chosen, "chosen", instance, prompt, role_map)
    rejected = _parse_completion(raw_rejected, "rejected", instance, prompt, role_map)
    is_transcript = isinstance(raw_chosen, str) and len(chosen) > 1
    if is_transcript and (chosen[:-1] != rejected[:-1] or chosen[-1]["role"] != "assistant"):
        # In hh-rlhf, the model sometimes went on to write the human's next turn.
        raise UnusedRow(DropReason.UNREADABLE, "has transcripts that differ in more than the assistant's last reply.")
    prompt, (chosen, rejected) = _split_off_prompt(prompt, chosen, rejected)
    if not prompt:
        raise LayoutProblem("has no prompt, and chosen and rejected begin with different messages.")
    for name, turns in (("chosen", chosen), ("rejected", rejected)):
        if not turns or turns[-1]["role"] != "assistant":
            raise RowProblem(f"{name} does not end with an assistant message.")
    value = {**_build_prompt_fields(prompt, instance, request or raw_chosen), "chosen": chosen, "rejected": rejected}
    margin = parse_if_json(instance.get("margin"))
    if margin not in (None, ""):  # CSV files have empty cells
        if not _is_finite_number(margin):
            raise RowProblem(f"margin is {margin!r}, not a finite number.")
        value["margin"] = float(margin)
    return value


def _split_off_prompt(prompt: list[Message], *completions: list[Message]) -> tuple[list[Message], list[list[Message]]]:
    """Returns the prompt, and the completions without it.

    Completions may be full conversations, with or without a separate prompt. Their last messages are never part of it,
    even if all are equal.
    """
    num_shared = 0
    for messages in zip(*(completion[:-1] for completion in completions), strict=False):
        if any(message != messages[0] for message in messages):
            break
        num_shared += 1
    shared_prefix = completions[0][:num_shared]
    if conversation := _continue_prompt(prompt, shared_prefix):
        return conversation, [completion[num_shared:] for completion in completions]
    overlap = min(len(prompt), num_shared)
    if prompt and (not overlap or prompt[-overlap:] != shared_prefix[-overlap:]):
        return prompt, list(completions)
    return max(prompt, shared_prefix, key=len), [completion[num_shared:] for completion in completions]


def _continue_prompt(prompt: list[Message], messages: list[Message]) -> list[Message]:
    """Returns the messages if they begin with the prompt, else an empty list. Either can lack the system message."""
    if not prompt or not messages:
        return []
    if prompt[0]["role"] == "system" and messages[0]["role"] != "system":
        messages = [prompt[0], *messages]
    elif messages[0]["role"] == "system" and prompt[0]["role"] != "system":
        prompt = [messages[0], *prompt]
    has_turns = prompt[-1]["role"] != "system"
    if has_turns and messages[: len(prompt)] == prompt:
        return messages
    return []


def _build_prompt_fields(
    prompt: list[Message], instance: Mapping[str, Any], request: JsonValue = None
) -> dict[str, Any]:
    """Returns the prompt with the system prompt, tools and template variables of the row.

    Args:
        request: A value of the row that can have these too, if it is an object.
    """
    prompt_objects = [value for key, value in instance.items() if key == "prompt"]  # `get` would mark it as used
    fallback = next((value for value in (request, *prompt_objects) if isinstance(value, dict)), {})
    keys = ("system", "tools", "functions", "chat_template_kwargs")
    conversation = build_conversation(prompt, {key: instance.get(key) or fallback.get(key) for key in keys})
    return {"prompt": conversation.pop("messages"), **conversation}


def _parse_completion(
    value: JsonValue, where: str, instance: Mapping[str, Any], prompt: list[Message], role_map: RoleMap
) -> list[Message]:
    """Parses a completion. A transcript that doesn't contain the prompt is a reply, say to "Write a dialogue"."""
    transcript = parse_transcript(value)
    if transcript and (not prompt or prompt[-1] in transcript):
        return transcript
    if isinstance(value, str) and parse_prompt_transcript(dict(instance).get("prompt")):  # doesn't mark it as used
        value = value.strip()  # the space after "Assistant:"
    return _parse_turns(value, where, role_map)


def _parse_turns(value: JsonValue, where: str, role_map: RoleMap, role: str = "assistant") -> list[Message]:
    """Parses a prompt or completion. Plain text becomes a single message with the given `role`."""
    if where in COMPLETION_KEYS and value != []:
        value = format_completion(value, where)
    if isinstance(value, str):
        return [{"role": role, "content": check_text(value, where)}]
    if isinstance(value, dict) and "messages" in value:
        return parse_conversation(value, role_map)["messages"]
    if isinstance(value, dict):
        value = [value]
    if not isinstance(value, list):
        raise WrongType(where, value, "text or messages")
    return parse_messages(value, role_map)


def _is_finite_number(value: object) -> TypeGuard[float]:
    """Unlike `math.isfinite`, doesn't overflow on a huge integer."""
    return isinstance(value, int | float) and not isinstance(value, bool) and abs(value) <= sys.float_info.max
