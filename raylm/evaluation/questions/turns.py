"""Asks about every turn in which an assistant decides whether to call tools, each with the row's own history."""

from collections.abc import Iterator
from dataclasses import replace
from itertools import groupby

from raylm.data.formats.reasoning import split_reasoning
from raylm.data.formats.tool_calls import ParsedCalls
from raylm.data.schema import Message
from raylm.evaluation.kinds.calls import describe_turn
from raylm.evaluation.questions.tasks import Question


def split_turns(question: Question) -> Iterator[Question]:
    """Yields a question for each assistant turn that would be trained on, if the row offers tools. All have its id."""
    if not question.options.get("tools"):
        return
    history: list[Message] = []
    for role, group in groupby(question.conversation, key=lambda message: message["role"]):
        messages = list(group)
        has_prompt = any(message["role"] != "system" for message in history)
        if role == "assistant" and has_prompt and all(message.get("train", True) for message in messages):
            reply = _join(messages)
            turn = ParsedCalls(split_reasoning(reply["content"]).answer, reply.get("tool_calls", ()))
            num_images = sum(len(message.get("images", ())) for message in history)
            if turn.content.strip() or turn.tool_calls:
                yield replace(
                    question,
                    prompts=(list(history),),
                    choices=(describe_turn(turn),),
                    image_digests=question.image_digests[:num_images],
                    conversation=(*history, reply),
                )
        for message in messages:
            history.append(message.copy())
            history[-1].pop("train", None)


def follows_result(question: Question) -> bool:
    """Returns whether a question's prompt ends with a tool's result."""
    prompt = question.prompts[0]
    return not isinstance(prompt, str) and prompt[-1]["role"] == "tool"


def _join(messages: list[Message]) -> Message:
    """Some datasets announce a call in a message of its own, but a model writes both in one turn."""
    joined = messages[0].copy()
    joined["content"] = "\n".join(message["content"] for message in messages if message["content"])
    if calls := [call for message in messages for call in message.get("tool_calls", ())]:
        joined["tool_calls"] = calls
    return joined
