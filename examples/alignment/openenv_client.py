"""An environment backed by an OpenEnv server (https://github.com/meta-pytorch/OpenEnv).

Copy this file, set the two constants, and train with `rollout.environment=openenv_client.py:OpenEnv`. Each conversation
opens its own WebSocket session, using the OpenEnv 0.10 protocol.
"""

import json
import os
import time
from contextlib import ExitStack, suppress
from typing import Any

from websockets.exceptions import ConnectionClosed
from websockets.sync.client import ClientConnection, connect

URL = "ws://127.0.0.1:8000/ws"
ACTION_FIELD = "message"  # gets the model's completion; the server lists an action's fields at /schema

Message = dict[str, Any]


class OpenEnv:
    """Sends each completion as an action, and shows the model the resulting observation."""

    def __init__(self, url: str = URL, action_field: str = ACTION_FIELD) -> None:
        self._url = url
        self._action_field = action_field
        self._session: ClientConnection | None = None
        self._cleanup = ExitStack()
        self._reward = 0.0

    def reset(self, **row: Any) -> str:
        """Waits for a free session. Returns the first observation, which raylm appends to the prompt."""
        seed = int(os.environ["RAYLM_GROUP_SEED"])  # gives all conversations about one prompt the same task
        while True:
            self._session = self._cleanup.enter_context(connect(self._url, max_size=None, ping_interval=None))
            reply = self._request("reset", {"seed": seed, **row})
            if reply.get("code") != "CAPACITY_REACHED":
                return f"\n\n{describe_observation(reply['observation'])}"
            self.close()
            time.sleep(0.2)

    def step(self, text: str) -> str | None:
        """Returns the next observation, the reason why the action is invalid, or None when the episode is over."""
        reply = self._request("step", {self._action_field: text})
        if reply.get("code") == "VALIDATION_ERROR":
            if any(error["loc"][:1] != [self._action_field] for error in reply["errors"]):
                raise ValueError(f"the server expects other fields. Set ACTION_FIELD: {reply['errors']}")
            return "Error: invalid action. " + "; ".join(error["msg"] for error in reply["errors"])
        self._reward += reply["reward"] or 0.0
        return None if reply["done"] else describe_observation(reply["observation"])

    def get_reward(self) -> float:
        """Returns the episode's total reward."""
        return self._reward

    def close(self) -> None:
        """Frees the session for another conversation."""
        self._cleanup.close()

    def _request(self, kind: str, data: Message) -> Message:
        assert self._session is not None
        with suppress(ConnectionClosed):  # a full server sends its error and hangs up
            self._session.send(json.dumps({"type": kind, "data": data}))
        reply = json.loads(self._session.recv())
        if reply["type"] == "error" and reply["data"].get("code") not in ("CAPACITY_REACHED", "VALIDATION_ERROR"):
            raise RuntimeError(f"the server responded with an error: {reply['data']}")
        return reply["data"]


def describe_observation(observation: Message) -> str:
    """Returns the text that the model sees. It omits the metadata, which may give away the solution."""
    fields = {name: value for name, value in observation.items() if name != "metadata"}
    return json.dumps(fields, ensure_ascii=False)
