"""The middleware and routes of a replica around a chat route whose completions a test chooses. The tokens pass vLLM's
own output processor."""

import asyncio
import json
import re
from argparse import Namespace
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import httpx
from fastapi import Depends, FastAPI, Request
from fastapi.responses import JSONResponse, Response, StreamingResponse

from raylm.serving.middleware.admission import AdmissionMiddleware, AdmissionSettings
from raylm.serving.middleware.api_keys import ApiKey, hash_key
from raylm.serving.middleware.usage import UsageMiddleware, track_engine_requests
from raylm.serving.recording.feedback import add_feedback_route
from raylm.serving.recording.recorder import Recorder, RecordingMiddleware
from raylm.serving.request_validation import add_request_validation
from tests.serving.middleware.test_usage import Engine

KEYS = tuple(ApiKey(name, hash_key(name), record=name != "private") for name in ("alice", "bob", "private"))
"""Each key is its name."""


def write_filter(folder: Path, body: str) -> str:
    """Returns the setting for a function with this body and the argument `record`."""
    (folder / "own_filter.py").write_text(f"def clean(record):\n{body}\n")
    return f"{folder}/own_filter.py:clean"


def call(app: Any, path: str, body: Any, key: str = "alice", keys: tuple[ApiKey, ...] = KEYS) -> httpx.Response:
    """Sends a request through admission control: POST, or GET if the body is None."""

    async def send() -> httpx.Response:
        transport = httpx.ASGITransport(AdmissionMiddleware(app, AdmissionSettings(keys, access_log=False)))
        headers = {"authorization": f"Bearer {key}", "content-type": "application/json", "x-request-id": "trace"}
        async with httpx.AsyncClient(transport=transport, base_url="http://t", headers=headers) as client:
            return await (client.get(path) if body is None else client.post(path, content=json.dumps(body)))

    return asyncio.run(send())


class ScriptedReplica:
    """folder: `record`, or None. function: `record_filter`. names: name and aliases of the model. options: of
    `RecordingMiddleware`."""

    def __init__(
        self, folder: Any, tokenizer: Any, function: str | None = None, names: Sequence[str] = ("m",), **options: Any
    ) -> None:
        from vllm.entrypoints.serve.exception_handling.register import init_exception_handler
        from vllm.entrypoints.serve.utils.api_utils import validate_json_request

        self.folder: Path = folder
        self.keys = KEYS
        self.on_body: Callable[[bytes], object] = lambda _: None
        self._tokenizer = tokenizer
        self._name = names[0]
        self._engine = Engine(tokenizer)
        track_engine_requests(self._engine)
        recorder = Recorder(str(folder), function) if folder else None
        app = FastAPI()
        app.state.args = Namespace(log_error_stack=False)
        app.add_api_route(
            "/v1/chat/completions", self._chat, methods=["POST"], dependencies=[Depends(validate_json_request)]
        )
        init_exception_handler(app)
        add_request_validation(app, supports_auto_tool_choice=True)
        add_feedback_route(app, recorder, names)
        self._app = UsageMiddleware(
            RecordingMiddleware(app, self._name, recorder, tokenizer, **options), self._engine, self._name
        )

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        async def observe(message: Any) -> None:
            self.on_body(message.get("body", b""))
            await send(message)

        await self._app(scope, receive, observe)

    def chat(
        self,
        *,
        key: str = "alice",
        answers: Sequence[Any] = ("yes",),
        finish_reason: str | None = "stop",
        prompt: str = "",
        generated: str = "",
        **body: Any,
    ) -> str:
        """Returns the id of a response. answers: texts or messages. prompt, generated: the texts of the token ids, by
        default those of the request and of each answer."""
        body = {"messages": [{"role": "user", "content": "hello"}], **body}
        self._messages = [{"content": answer} if isinstance(answer, str) else answer for answer in answers]
        self._finish_reason = finish_reason
        self._prompt = prompt or str(body["messages"])[:150]
        self._generated = generated
        response = call(self, "/v1/chat/completions", body, key, self.keys)
        assert response.status_code == 200, response.text
        return str(re.findall(r"chatcmpl-\w+", response.text)[0])

    def rate(self, answer_id: str, *, key: str = "alice", **body: Any) -> tuple[int, str]:
        """Sends feedback, by default a good rating. Returns the status and the text of the response."""
        response = call(self, "/v1/feedback", {"id": answer_id, "rating": 1, **body}, key, self.keys)
        return response.status_code, response.text

    def lines(self) -> list[dict[str, Any]]:
        files = sorted(self.folder.glob("*.traffic.jsonl"))
        return [json.loads(line) for file in files for line in file.read_bytes().splitlines()]

    async def _chat(self, request: Request) -> Response:
        body = await request.json()
        head = {"id": f"chatcmpl-{request.headers.get('x-request-id') or body['request_id']}", "model": self._name}
        self._generate(head["id"])
        ends = [{"index": index, "finish_reason": self._finish_reason} for index in range(len(self._messages))]
        if not body.get("stream"):
            choices = [{**end, "message": message} for end, message in zip(ends, self._messages, strict=True)]
            return JSONResponse({**head, "choices": choices})
        parts = [{"index": index, "delta": message} for index, message in enumerate(self._messages)]
        events = [f"data: {json.dumps({**head, 'choices': [choice]})}\n\n" for choice in (*parts, *ends)]
        return StreamingResponse(iter([*events, "data: [DONE]\n\n"]), media_type="text/event-stream")

    def _generate(self, name: str) -> None:
        from vllm.v1.engine import EngineCoreOutput, FinishReason

        prompt_ids = self._tokenizer.encode(self._prompt, add_special_tokens=False)
        self._engine.add(name, n=len(self._messages), external_req_id=name, prompt_token_ids=prompt_ids)
        processor = self._engine.output_processor
        for request_id, message in zip(list(processor.request_states), self._messages, strict=True):
            ids = self._tokenizer.encode(self._generated or message["content"], add_special_tokens=False)
            processor.process_outputs([EngineCoreOutput(request_id, ids, finish_reason=FinishReason.LENGTH)])
