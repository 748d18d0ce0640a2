"""Measures the CPU time that admission control and the recording of chats add to a request.

Sends requests to an app that does nothing, with and without each feature, in turn. The result is the minimum over all
rounds, because other processes can only make a round slower. Prints a table, and then one JSON object.

    python benchmarks/guard_cost.py
"""

import argparse
import asyncio
import json
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from raylm.config.serving import LimitsConfig
from raylm.serving.middleware import access_log
from raylm.serving.middleware.admission import AdmissionMiddleware, AdmissionSettings
from raylm.serving.middleware.api_keys import ApiKey, hash_key
from raylm.serving.middleware.asgi import CONSENT
from raylm.serving.middleware.usage import UsageMiddleware, get_engine_states
from raylm.serving.recording.recorder import Recorder, RecordingMiddleware, assign_id

KEY = ApiKey("one", hash_key("s3cret"))
HUNDRED = (*(ApiKey(str(number), hash_key(str(number))) for number in range(99)), KEY)
PLENTY = LimitsConfig(max_concurrent=64, request_timeout_s=60, requests_per_minute=10**9, tokens_per_minute=10**9)
KINDS: dict[str, AdmissionSettings | None] = {
    "no admission control": None,
    "one key, no access log": AdmissionSettings((KEY,), access_log=False),
    "one key, access log (as shipped)": AdmissionSettings((KEY,)),
    "100 keys, access log": AdmissionSettings(HUNDRED),
    "one key, access log, all limits": AdmissionSettings((KEY,), PLENTY),
}
SCOPE = {
    CONSENT: "one",
    "type": "http",
    "path": "/v1/chat/completions",
    "root_path": "",
    "method": "POST",
    "headers": [
        (b"host", b"127.0.0.1:8000"),
        (b"accept", b"application/json"),
        (b"content-type", b"application/json"),
        (b"user-agent", b"OpenAI/Python"),
        (b"authorization", b"Bearer s3cret"),
        (b"content-length", b"2"),
        (b"x-request-id", b"0f8fad5b-d9cb-469f-a165-70867728950e"),
    ],
}


RECORDED = "recorded, 300 + 200 tokens"


def recorded_app(chunks: int, recorder: Recorder | None) -> Any:
    """Returns an app that answers a chat of 300 tokens with 200 tokens, as vLLM's app does for its middleware."""
    content = {"model": "m", "messages": [{"role": "user", "content": "river " * 300}], "max_tokens": 400}
    ids = list(range(1000, 1200))
    detokenizer = SimpleNamespace(output_text="river " * 200, output_token_ids=ids, num_output_tokens=lambda: len(ids))
    state = SimpleNamespace(request_id="0", request_index=0, lora_name=None, detokenizer=detokenizer, prompt_len=300)
    state.prompt_token_ids = list(range(2000, 2300))
    num_parts = max(chunks - 1, 1)
    choices = [{"index": 0, "delta": {"content": "river " * (200 // num_parts)}} for _ in range(num_parts)]
    choices[-1]["finish_reason"] = "stop"
    events = [f"data: {json.dumps({'model': 'm', 'choices': [choice]})}\n\n".encode() for choice in choices]

    async def answer(scope: Any, _receive: Any, send: Any) -> None:
        assign_id(scope, content)
        state.external_req_id = f"chatcmpl-{content['request_id']}"
        get_engine_states().append(state)
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-type", b"text/event-stream")]})
        for event in events:
            await send({"type": "http.response.body", "body": event, "more_body": True})

    return UsageMiddleware(RecordingMiddleware(answer, "m", recorder, None), None, "m")


def app_of(chunks: int) -> Any:
    """An app that reads the body and streams so many chunks."""

    async def app(_scope: Any, receive: Any, send: Any) -> None:
        await receive()
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-type", b"text/event-stream")]})
        for _ in range(chunks - 1):
            await send({"type": "http.response.body", "body": b"data: {}\n\n", "more_body": True})
        await send({"type": "http.response.body", "body": b"data: [DONE]\n\n", "more_body": False})

    return app


async def microseconds(app: Any, requests: int) -> float:
    """Of one request, on average."""

    async def send(_message: Any) -> None:
        pass

    def client() -> Any:
        messages = [{"type": "http.request", "body": b"{}", "more_body": False}]

        async def receive() -> Any:
            if messages:
                return messages.pop()
            return await asyncio.get_running_loop().create_future()

        return receive

    started = time.process_time()
    for _ in range(requests):
        await app(SCOPE, client(), send)
    return (time.process_time() - started) / requests * 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=15)
    options = parser.parse_args()
    table: dict[str, dict[str, float]] = {}
    with tempfile.TemporaryDirectory() as folder:
        access_log.open_access_log(Path(folder) / "access.log")
        recorder = Recorder(f"{folder}/traffic")
        for chunks, requests in ((1, 4000), (101, 400)):
            best = dict.fromkeys((*KINDS, "not recorded", RECORDED), float("inf"))
            for _ in range(options.rounds):
                for kind, settings in KINDS.items():
                    app = app_of(chunks)
                    app = AdmissionMiddleware(app, settings) if settings else app
                    best[kind] = min(best[kind], asyncio.run(microseconds(app, requests)))
                for kind, target in (("not recorded", None), (RECORDED, recorder)):
                    app = recorded_app(chunks, target)
                    best[kind] = min(best[kind], asyncio.run(microseconds(app, requests // 4)))
            without = best.pop("not recorded")
            for kind, value in best.items():
                base = without if kind == RECORDED else best["no admission control"]
                table.setdefault(kind, {})["µs per request" if chunks == 1 else "µs per stream of 100 chunks"] = round(
                    value - base, 1
                )
        access_log.open_access_log(None)
    print(f"{'microseconds a request':36}{'1 chunk':>10}{'101 chunks':>12}")
    for kind, row in table.items():
        print(f"{kind:36}{row['µs per request']:10.1f}{row['µs per stream of 100 chunks']:12.1f}")
    print(json.dumps(table, ensure_ascii=False))


if __name__ == "__main__":
    main()
