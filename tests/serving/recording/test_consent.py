"""A real server records its completions, for the API keys that allow it, and training uses exactly these tokens.

The server is shared: of its keys (admission_support.py), only `main` has `record: true`.
"""

import json
import re
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raylm.config.data import DataConfig, SourceConfig
from raylm.data.preview import preview_rows
from raylm.data.tokenization.source import TokenizerSource
from tests.serving.admission_support import PRIVATE_KEY
from tests.serving.recording.support import MAIL, assert_rows_or_reasons, chat_requests, feedback_bodies, stored_text
from tests.serving.servers import KEY, MODEL, Running

MESSAGES: list[Any] = [{"role": "user", "content": 'who are "you"? ✓ 你好'}]
TOOL = {"type": "function", "function": {"name": "add", "parameters": {"type": "object", "properties": {}}}}
ENDLESS = {"ignore_eos": True, "allowed_token_ids": list(range(3, 259))}
REQUESTS: dict[str, dict[str, Any]] = {
    "whole": {"max_tokens": 9, **ENDLESS},
    "streamed": {"max_tokens": 9, "stream": True, **ENDLESS},
    "three": {"max_tokens": 5, "n": 3, "temperature": 1, "stream": True, **ENDLESS},
    "stop string": {"max_tokens": 99, "stop": "e", "allowed_token_ids": list(range(67, 76)), "seed": 1, "top_k": -1},
    "tool call": {"max_tokens": 90, "tools": [TOOL], "tool_choice": "required"},
    "streamed tool call": {"max_tokens": 90, "tools": [TOOL], "tool_choice": TOOL, "stream": True},
}


def folder_of(server: Running) -> Path:
    return server.log.parent / "traffic"


def lines_of(server: Running) -> list[dict[str, Any]]:
    files = sorted(folder_of(server).glob("*.traffic.jsonl"))
    assert all(file.stat().st_mode & 0o077 == 0 for file in files)
    return [json.loads(line) for file in files for line in file.read_text().splitlines()]


def chat(server: Running, key: str | None = None, **body: Any) -> list[dict[str, Any]]:
    """Sends a chat request. Returns the response, or the events of a stream."""
    keys = {"key": key} if key else {}
    answer = server.get("/v1/chat/completions", "POST", json={"model": MODEL, "messages": MESSAGES, **body}, **keys)
    assert answer.status_code == 200, answer.text
    if not body.get("stream"):
        return [answer.json()]
    return [json.loads(line.removeprefix("data: ")) for line in answer.text.splitlines() if line.startswith("data: {")]


def rate(server: Running, answer_id: str, **body: Any) -> int:
    return server.get("/v1/feedback", "POST", json={"id": answer_id, "rating": 1, **body}).status_code


@pytest.mark.parametrize("kind", REQUESTS)
def test_records_and_training_rows_have_the_served_tokens(server: Running, kind: str, served_model_dir: Path) -> None:
    events = chat(server, return_token_ids=True, **REQUESTS[kind])
    served: dict[int, list[int]] = {}
    texts: dict[int, str] = {}
    for choice in (choice for event in events for choice in event["choices"]):
        message = choice.get("message") or choice["delta"]
        served.setdefault(choice["index"], []).extend(choice.get("token_ids") or [])
        texts[choice["index"]] = texts.get(choice["index"], "") + (message.get("content") or "")
    [record] = [line for line in lines_of(server) if line.get("id") == events[0]["id"]]
    answers = record["completions"]
    assert {answer["index"]: answer["completion_ids"] for answer in answers} == served
    assert {answer["index"]: answer["content"] for answer in answers} == texts
    if "tool call" in kind:
        assert answers[0]["tool_calls"][0]["function"] == {"name": "add", "arguments": "{}"}
    prompt = events[0]["prompt_token_ids"]
    assert (record["prompt_ids"], record["key"], record["model"]) == (prompt, "main", MODEL)
    assert record["request"]["messages"] == MESSAGES
    assert all(answer.get("is_cut", False) == (kind in ("whole", "streamed", "three")) for answer in answers)
    for index in served:
        rating = {"id": events[0]["id"], "index": index, "rating": 1}
        assert server.get("/v1/feedback", "POST", json=rating).status_code == 200
    source = SourceConfig(path=str(folder_of(server)), format="tokens", since=record["time"])
    model = TokenizerSource(str(served_model_dir), "tiny")
    rows = list(preview_rows(DataConfig(train=(source,)), model, count=100))
    assert not [row.problem for row in rows if row.problem]
    found = [[token for token, _, _ in row.tokens] for row in rows]
    trained = [[token for token, _, has_loss in row.tokens if has_loss] for row in rows]
    for ids in served.values():
        assert trained[found.index(prompt + ids)] == ids


def test_without_consent_nothing_is_written(server: Running) -> None:
    """Neither for a key without `record: true`, nor if the request refuses, nor on other routes, nor its feedback."""
    before = lines_of(server)
    [answer] = chat(server, PRIVATE_KEY, max_tokens=2)
    rating = {"id": answer["id"], "rating": 1, "better": "secret"}
    refused = server.get("/v1/feedback", "POST", key=PRIVATE_KEY, json=rating)
    assert (refused.status_code, refused.json()["error"]["code"]) == (403, 403)
    assert server.get("/v1/feedback", key=PRIVATE_KEY).status_code == 403
    for refusal in (False, "false", 0):
        [answer] = chat(server, max_tokens=2, store=refusal)
        assert rate(server, answer["id"]) == 409
    routes = {
        "completions": {"prompt": "hello"},
        "responses": {"input": "hello", "store": True, "max_output_tokens": 2},
        "messages": {"messages": MESSAGES, "max_tokens": 2},
    }
    for route, body in routes.items():
        chosen = {"json": {"model": MODEL, "request_id": "mine", **body}, "headers": {"x-request-id": "mine"}}
        answer_id = server.get(f"/v1/{route}", "POST", **chosen).json()["id"]
        assert "mine" not in answer_id
        assert rate(server, answer_id) == 404
    assert lines_of(server) == before
    assert server.get("/v1/feedback").json() == {"recorded": True}


@pytest.mark.parametrize(
    ("body", "problem"),
    [
        ({"id": "chatcmpl-1"}, "rating or better is missing"),
        ({"id": "chatcmpl-1", "rating": 7}, "1 or -1"),
        ({"id": "chatcmpl-1", "rating": 1, "remark": "good"}, "remark"),
        ({"rating": 1}, "id"),
    ],
)
def test_wrong_feedback_is_refused(server: Running, body: dict[str, Any], problem: str) -> None:
    answer = server.get("/v1/feedback", "POST", json=body)
    assert answer.status_code == 400
    assert problem in answer.json()["error"]["message"]


@pytest.mark.parametrize("stream", [False, True])
def test_a_client_cannot_choose_the_id(server: Running, stream: bool) -> None:
    body = {"model": MODEL, "messages": MESSAGES, "max_tokens": 1, "n": 2, "stream": stream, "request_id": "trace-1"}
    for headers in ({}, {"x-request-id": "trace-1"}):
        answer = server.get("/v1/chat/completions", "POST", json=body, headers=headers)
        assert answer.status_code == 200
        assert "trace-1" not in answer.text


def test_beam_search_is_recorded_as_text(server: Running) -> None:
    [response] = chat(server, max_tokens=3, n=2, use_beam_search=True)
    [record] = [line for line in lines_of(server) if line.get("id") == response["id"]]
    assert [answer["content"] for answer in record["completions"]] == [
        choice["message"]["content"] for choice in response["choices"]
    ]
    assert "prompt_ids" not in record
    assert rate(server, response["id"], index=1, better="other") == 200


def test_the_filter_removes_its_text_from_all_completions_of_a_request(server: Running, tokenizer: Any) -> None:
    chat(server, messages=[{"role": "user", "content": f"write to {MAIL}"}], n=3, max_tokens=2, temperature=1)
    text = stored_text(folder_of(server), tokenizer)
    assert "write to [mail]" in text
    assert MAIL not in text


@pytest.mark.parametrize("route", ["chat/completions", "completions", "responses", "messages"])
def test_keys_do_not_share_a_prefix_cache(server: Running, route: str) -> None:
    text = f"{route} " + "x y " * 45
    messages = {"messages": [{"role": "user", "content": text}], "max_tokens": 1}
    bodies = {"completions": {"prompt": text, "max_tokens": 1}, "responses": {"input": text, "max_output_tokens": 1}}

    def count_hits(key: str, **salt: str) -> float:
        """Returns the number of cached tokens of all requests so far, after one more."""
        body = {"model": MODEL, **bodies.get(route, messages), **salt}
        assert server.get(f"/v1/{route}", "POST", key=key, json=body).status_code == 200
        return float(re.findall(r"^vllm:prefix_cache_hits_total\{.*\} (\S+)$", server.get("/metrics").text, re.M)[0])

    hits = count_hits(KEY)
    assert count_hits(PRIVATE_KEY) == hits
    assert count_hits(PRIVATE_KEY, cache_salt="main") == hits
    assert count_hits(KEY) > hits


def test_every_response_of_the_server_becomes_a_row_or_a_reason(
    server: Running, served_model_dir: Path, tokenizer: Any, tmp_path: Path
) -> None:
    """With vLLM's own validation, template and parsers; test_recorder.py has the same test with scripted
    completions."""
    num_choices: dict[str, int] = {}

    @settings(max_examples=60, suppress_health_check=list(HealthCheck))
    @given(chat_requests(), feedback_bodies(), st.sampled_from([[40, 41], [2]]))
    def ask(request: dict[str, Any], feedback: dict[str, Any], tokens: list[int]) -> None:
        body = {"model": MODEL, "max_tokens": 3, "temperature": 1, "allowed_token_ids": tokens, **request}
        answer = server.get("/v1/chat/completions", "POST", json=body)
        if answer.status_code == 200 and '"error"' not in answer.text:
            answer_id = re.findall(r"chatcmpl-\w+", answer.text)[0]
            num_choices[answer_id] = request.get("n", 1)
            assert server.get("/v1/feedback", "POST", json={"id": answer_id, **feedback}).status_code in (200, 422)

    ask()
    assert len(num_choices) > 15
    lines = [line for line in lines_of(server) if line.get("id", line.get("feedback")) in num_choices]
    (tmp_path / "own.traffic.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    assert_rows_or_reasons(tmp_path, sum(num_choices.values()), served_model_dir)
    assert MAIL not in stored_text(folder_of(server), tokenizer)
