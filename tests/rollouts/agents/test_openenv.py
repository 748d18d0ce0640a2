"""The OpenEnv example, against a server that speaks the protocol of OpenEnv 0.10."""

import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from websockets.sync.server import ServerConnection, serve

from raylm.config.rollout import RolloutConfig
from raylm.rollouts.agents.environments import load_environment
from raylm.user_code.imports import load_function
from tests.rollouts.agents.conversations import Message
from tests.support.waiting import wait_until

EXAMPLE = f"{Path(__file__).parents[3]}/examples/alignment/openenv_client.py:OpenEnv"


class Game:
    """A game with a single session. An action is a column: 3 wins, and 0 crashes the game."""

    def __init__(self) -> None:
        self.url = ""
        self.resets: list[Message] = []
        self.has_refused = False
        self._session = threading.Lock()

    def join(self, action_field: str = "column") -> closing[Any]:
        return closing(load_function(EXAMPLE)(self.url, action_field))

    def play(self, connection: ServerConnection) -> None:
        if not self._session.acquire(blocking=False):
            connection.send(json.dumps({"type": "error", "data": {"code": "CAPACITY_REACHED"}}))
            self.has_refused = True
            return
        try:
            for text in connection:
                data = self._reply(json.loads(text))
                connection.send(json.dumps({"type": "error" if "code" in data else "observation", "data": data}))
        finally:
            self._session.release()

    def _reply(self, message: Message) -> Message:
        if message["type"] == "reset":
            self.resets.append(message["data"])
            return {"observation": {"board": "é", "metadata": {"solution": 3}}, "reward": None}
        column = message["data"].get("column", "")
        if not column.isdecimal():
            return {"code": "VALIDATION_ERROR", "errors": [{"loc": ["column"], "msg": "not a number"}]}
        if column == "0":
            return {"code": "EXECUTION_ERROR"}
        return {"observation": {}, "reward": 0.25, "done": column == "3"}


@pytest.fixture
def game(monkeypatch: pytest.MonkeyPatch) -> Iterator[Game]:
    monkeypatch.setenv("RAYLM_GROUP_SEED", "9")
    game = Game()
    with serve(game.play, "127.0.0.1", 0) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        game.url = f"ws://127.0.0.1:{server.socket.getsockname()[1]}/ws"
        yield game


def test_the_example_has_a_reward_and_no_tools() -> None:
    environment = load_environment(RolloutConfig(environment=EXAMPLE))
    assert not environment.tools
    assert not environment.lacks_reward


def test_the_model_can_correct_an_action_and_rewards_add_up(game: Game) -> None:
    with game.join() as environment:
        assert environment.reset(prompt="Play.") == '\n\n{"board": "é"}'
        replies = [environment.step(text) for text in ("left", "1", "3")]
    assert replies == ["Error: invalid action. not a number", "{}", None]
    assert environment.get_reward() == 0.5


@pytest.mark.parametrize(("field", "problem"), [("column", "EXECUTION_ERROR"), ("message", "Set ACTION_FIELD")])
def test_an_error_that_the_model_cannot_correct_is_raised(game: Game, field: str, problem: str) -> None:
    with game.join(field) as environment:
        environment.reset(prompt="Play.")
        with pytest.raises((RuntimeError, ValueError), match=problem):
            environment.step("0")


def test_a_conversation_waits_for_a_free_session(game: Game) -> None:
    with game.join() as second, ThreadPoolExecutor() as pool:
        with game.join() as first:
            first.reset(prompt="First.")
            waiting = pool.submit(second.reset, prompt="Second.", seed=3)
            wait_until(lambda: game.has_refused, "the server has refused the second session")
        waiting.result()
    assert game.resets == [{"prompt": "First.", "seed": 9}, {"prompt": "Second.", "seed": 3}]
