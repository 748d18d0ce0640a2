"""Environments on a server with the messages of OpenEnv 0.10."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from typing import Any

import pytest
from websockets.sync.server import serve

from raylm.rollouts.agents.openenv import ActionParser, describe_observation
from raylm.rollouts.agents.runner import AgentOutcome, Seeds
from raylm.rollouts.agents.supervisor import AgentFailure
from tests.rollouts.agents.conversations import Message, run, scripted_model

TEXT = {"type": "string"}
NUMBER = {"type": "integer"}


def schema_of(*required: str, **fields: Message) -> Message:
    return {"properties": {"metadata": {"type": "object"}, **fields}, "required": list(required)}


@pytest.mark.parametrize(
    ("schema", "field", "answer", "action"),
    [
        (schema_of("code", code=TEXT, timeout=NUMBER), None, " 12", {"code": " 12"}),
        (schema_of(move={"anyOf": [TEXT, {"type": "null"}]}), None, "4", {"move": "4"}),
        (schema_of("column", column=NUMBER), None, "3\n", {"column": 3}),
        (schema_of("side", side={"$ref": "#/$defs/Side"}), None, "left\n", {"side": "left"}),
        (schema_of("x", "y", x=NUMBER, y=NUMBER), None, '```json\n{"x": 1, "y": 2}\n```', {"x": 1, "y": 2}),
        (schema_of("x", "y", x=NUMBER, y=NUMBER), None, "the middle", {}),
        (schema_of("tool", tool=TEXT, level=NUMBER), None, '{"tool": "a", "level": 2}', {"tool": "a", "level": 2}),
        (schema_of(say=TEXT, think=TEXT), "say", "hello", {"say": "hello"}),
        (None, "message", "hello", {"message": "hello"}),
        (None, None, "hello", {"text": "hello"}),
    ],
)
def test_a_completion_becomes_an_action(
    schema: Message | None, field: str | None, answer: str, action: Message
) -> None:
    assert ActionParser(schema, field).parse(answer) == action


def test_the_model_is_shown_an_action_of_several_fields() -> None:
    assert '"required": ["x", "y"]' in ActionParser(schema_of("x", "y", x=NUMBER, y=NUMBER), None).instruction


def test_a_field_that_the_server_lacks_is_refused() -> None:
    with pytest.raises(AgentFailure, match="The server expects code"):
        ActionParser(schema_of("code", code=TEXT), "text")


@pytest.mark.parametrize(
    ("observation", "text"),
    [
        ({"metadata": {"secret": 1}, "board": "It's\nshort.", "error": None}, "It's\nshort."),
        ({"metadata": {}, "board": "é", "is_won": False}, '{"board": "é", "is_won": false}'),
        ("plain", "plain"),
    ],
)
def test_an_observation_is_text_or_json(observation: object, text: str) -> None:
    assert describe_observation(observation) == text


@contextmanager
def game_with_one_session(resets: list[Message]) -> Iterator[str]:
    """Yields the address of a game whose action is a number."""
    session = threading.Lock()

    def send_schema(connection: Any, request: Any) -> Any:
        schema = json.dumps({"action": schema_of("column", column=NUMBER)})
        return connection.respond(HTTPStatus.OK, schema) if request.path == "/schema" else None

    def reply(message: Message) -> Message:
        if message["type"] == "reset":
            resets.append(message["data"])
            return {"type": "observation", "data": {"observation": {"board": "Your\nturn."}, "reward": None}}
        if message["data"] == {"column": 3}:
            return {"type": "observation", "data": {"observation": {}, "reward": 0.5, "done": True}}
        errors = [{"loc": ["column"], "msg": "not a number"}]
        return {"type": "error", "data": {"code": "VALIDATION_ERROR", "errors": errors}}

    def play(connection: Any) -> None:
        if not session.acquire(blocking=False):
            connection.send(json.dumps({"type": "error", "data": {"code": "CAPACITY_REACHED"}}))
            return
        try:
            for text in connection:
                connection.send(json.dumps(reply(json.loads(text))))
        finally:
            session.release()

    with serve(play, "127.0.0.1", 0, process_request=send_schema) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"ws://127.0.0.1:{server.socket.getsockname()[1]}"


@pytest.mark.integration
def test_conversations_wait_for_a_session_and_can_correct_an_action() -> None:
    resets: list[Message] = []
    rows: list[Message] = [{"prompt": "Play."}] * 5 + [{"prompt": "Play.", "seed": 3}]
    with (
        scripted_model(lambda request: {"content": "3" if request["messages"][1:] else "left"}) as model,
        game_with_one_session(resets) as server,
    ):
        assert run(model.address, rows, [Seeds(n, 9) for n in range(6)], environment=server) == [AgentOutcome(0.5)] * 6
    assert sorted(reset["seed"] for reset in resets) == [3, 9, 9, 9, 9, 9]
    texts = [message["content"] for message in model.requests[-1]["messages"]]
    assert texts == ["Play.\n\nYour\nturn.", "left", "Error: invalid action. column: not a number"]
