"""An environment on an OpenEnv server. Each conversation has a session, which is a WebSocket connection."""

import json
import random
import time
import urllib.request
from contextlib import suppress
from http.client import HTTPException
from multiprocessing.sharedctypes import RawValue
from typing import Any

from pydantic import JsonValue
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import ClientConnection, connect

from raylm.config.rollout import RolloutConfig
from raylm.rollouts.agents.supervisor import AgentContext, AgentFailure

Message = dict[str, Any]

_MAX_RETRY_DELAY_S = 1.0
_LAST_ADMISSION = RawValue("d", 0.0)
"""Time at which a conversation last got a session. The forks of a process share this value."""


class RemoteEnvironment:
    """Sends the model's completions as actions, and returns the observations as text."""

    def __init__(self, config: RolloutConfig, seed: int, context: AgentContext) -> None:
        """seed: for the server's `reset`, unless the dataset has a column `seed`."""
        self._config = config
        self._url = str(config.environment).rstrip("/").removesuffix("/ws")
        self._seed = seed
        self._context = context
        self._session: ClientConnection | None = None
        self._reward = 0.0

    def reset(self, /, prompt: str | list[Message], **columns: JsonValue) -> str:
        """Waits for a session. Returns the text that is added to the prompt."""
        reply = self._open_session({"seed": self._seed, "prompt": prompt, **columns})
        self._actions = ActionParser(self._read_action_schema(), self._config.action_field)
        observation = describe_observation(_unwrap_reply(reply)["observation"])
        text = "\n\n".join(filter(None, [observation, self._actions.instruction]))
        last_message = prompt if isinstance(prompt, str) else prompt[-1]["content"]
        return f"\n\n{text}" if text and last_message else text

    def step(self, text: str) -> str | None:
        """Sends a completion as an action. Returns the observation, why the action is invalid, or None at the end."""
        reply = self._request("step", self._actions.parse(text))
        if _get_error_code(reply) == "VALIDATION_ERROR":
            errors = reply["data"].get("errors", ())
            reasons = "; ".join(f"{'.'.join(map(str, error['loc']))}: {error['msg']}" for error in errors)
            if self._actions.has_schema:
                return f"Error: invalid action. {reasons}".strip()
            remedy = "Set rollout.action_field to the field that gets the completion"
            raise AgentFailure(f"the server has no schema, and refused the action {reasons}".strip() + f". {remedy}")
        data = _unwrap_reply(reply)
        self._reward += data["reward"] or 0.0
        if data["done"]:
            return None
        return describe_observation(data["observation"]) or "{}"  # an empty text would end the conversation

    def get_reward(self) -> float:
        """Returns the sum of the rewards."""
        return self._reward

    def close(self) -> None:
        """Ends the session."""
        if self._session:
            self._session.close()

    def _open_session(self, arguments: Message) -> Message:
        """Returns the reply to `reset`. Waiting for a session does not count as time of the conversation, but it ends
        if no other conversation gets one either."""
        started = time.monotonic()
        limit_s = 2 * self._config.timeout_s
        while True:
            self._session = connect(f"{self._url}/ws", max_size=None, ping_interval=None)
            reply = self._request("reset", arguments)
            if _get_error_code(reply) != "CAPACITY_REACHED":
                _LAST_ADMISSION.value = time.monotonic()
                return reply
            self.close()
            if time.monotonic() - max(started, _LAST_ADMISSION.value) > limit_s:
                raise AgentFailure(f"the server had no free session for {limit_s:g} s. Raise its max_concurrent_envs")
            self._context.restart_clock()
            time.sleep(random.uniform(0, min(_MAX_RETRY_DELAY_S, self._config.timeout_s / 2)))
            self._context.restart_clock()

    def _read_action_schema(self) -> Message | None:
        url = f"http{self._url.removeprefix('ws')}/schema"
        try:
            with urllib.request.urlopen(url) as response:
                schema: Message = json.load(response)["action"]
                return schema
        except (OSError, HTTPException, ValueError, KeyError):
            return None

    def _request(self, kind: str, data: Message) -> Message:
        assert self._session is not None
        with suppress(ConnectionClosed):  # a full server has already sent its reason
            self._session.send(json.dumps({"type": kind, "data": data}))
        reply: Message = json.loads(self._session.recv())
        return reply


class ActionParser:
    """Converts completions to the actions of a server."""

    def __init__(self, schema: Message | None, field: str | None) -> None:
        """Raises AgentFailure if an action cannot consist of `field` alone.

        schema: JSON schema of an action, or None if it is unknown.
        field: `rollout.action_field`.
        """
        self._schema = schema or {}
        self._fields = {name: kind for name, kind in self._schema.get("properties", {}).items() if name != "metadata"}
        self.has_schema = bool(self._fields)
        required = self._schema.get("required", [])
        candidates = required or list(self._fields) or ["text"]
        if field and self.has_schema and (field not in self._fields or set(required) - {field}):
            problem = f"an action cannot consist of rollout.action_field={field}"
            raise AgentFailure(f"{problem}. The server expects {', '.join(candidates)}")
        self._field = field or (candidates[0] if len(candidates) == 1 else None)

    @property
    def instruction(self) -> str:
        """The text that tells the model how to write an action. Empty if its completion is the value of one field."""
        if self._field:
            return ""
        schema = {key: self._schema[key] for key in ("required", "$defs") if key in self._schema}
        return f"Answer with a JSON object of this schema: {json.dumps({'properties': self._fields, **schema})}"

    def parse(self, text: str) -> Message:
        """Returns the action of a completion. The server validates it."""
        try:
            value = json.loads(text.strip().removeprefix("```json").strip("`"))
        except ValueError:
            value = text.strip()
        if self._field is None:
            return value if isinstance(value, dict) else {}
        if isinstance(value, dict) and self._field in value and value.keys() <= self._fields.keys():
            return value
        kind = self._fields.get(self._field, {"type": "string"})
        is_text = any(option.get("type") == "string" and "enum" not in option for option in kind.get("anyOf", [kind]))
        return {self._field: text if is_text else value}


def describe_observation(observation: JsonValue) -> str:
    """Returns an observation without its metadata: its text if it has nothing else, otherwise JSON."""
    if isinstance(observation, str):
        return observation
    if not isinstance(observation, dict):
        return json.dumps(observation, ensure_ascii=False)
    fields = {name: value for name, value in observation.items() if name != "metadata" and value is not None}
    texts = [value for value in fields.values() if isinstance(value, str)]
    if len(fields) == len(texts) <= 1:
        return "".join(texts)
    return json.dumps(fields, ensure_ascii=False)


def _get_error_code(reply: Message) -> str | None:
    return reply["data"].get("code") if reply["type"] == "error" else None


def _unwrap_reply(reply: Message) -> Message:
    if reply["type"] == "error":
        raise AgentFailure(f"the server responded with an error: {reply['data']}")
    data: Message = reply["data"]
    return data
