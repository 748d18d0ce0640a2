"""Chat requests cannot name URLs, paths or code."""

import json
from typing import Any

import pytest

from raylm.errors import ServingError
from raylm.ui.chat.request import ForwardedChatRequest, parse_body
from tests.ui.chat.support import HELLO

URL = "http://169.254.169.254/secret"
IMAGE = "data:image/png;base64,AAAA"


def with_part(**part: Any) -> dict[str, Any]:
    return {"messages": [{"role": "user", "content": [part]}]}


def with_schema(schema: dict[str, Any]) -> dict[str, Any]:
    return {"response_format": {"type": "json_schema", "json_schema": {"name": "s", "schema": schema}}}


def parse(fields: dict[str, Any]) -> ForwardedChatRequest:
    return parse_body(json.dumps({"model": "m", "messages": HELLO, **fields}).encode())


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        (with_part(type="image_url", image_url={"url": URL}), "messages.0.content.0.image_url.url: must not be a URL"),
        (with_part(type="image_url", image_url={"url": "file:///etc/passwd"}), "must not be a URL or path"),
        (with_part(type="image_url", image_url={"url": f"/etc/passwd#{IMAGE}"}), "must not be a URL or path"),
        (with_part(type="text", text="", image_url={"url": URL}), "must not be a URL or path"),
        (with_part(type="image_url", image_url=URL), "content.0.image_url: Input should be an object"),
        (with_part(image_url=URL), "messages.0.content.0"),
        (with_part(type="input_image", image_url=URL), "messages.0.content.0"),
        (with_part(type="image_url", image_url={"url": IMAGE}, uuid="other"), "uuid: is not a field"),
        (with_part(type="video_url", video_url={"url": URL}), "messages.0.content.0"),
        (with_part(type="text", audio_url=URL), "audio_url: is not a field"),
        (with_part(type="input_audio", input_audio={"data": URL, "format": "wav"}), "messages.0.content.0"),
        (with_part(type="image_embeds", image_embeds="AAAA"), "messages.0.content.0"),
        ({"messages": [{"role": "tool", "content": {"image_url": URL}}]}, "messages.0.content"),
        ({"messages": [{**HELLO[0], "content_parts": [{"image_url": URL}]}]}, "content_parts: is not a field"),
        ({"chat_template": "{{ 7 * 7 }}"}, "chat_template: is not a field that raylm ui forwards. Remove it."),
        ({"chat_template_kwargs": {"chat_template": "/etc/passwd"}}, "chat_template_kwargs: is not a field"),
        ({"logits_processors": ["os.system"]}, "logits_processors: is not a field"),
        ({"kv_transfer_params": {"remote_host": "other"}}, "kv_transfer_params: is not a field"),
        ({"tools": [{"type": "mcp", "server_url": URL}]}, "tools.0"),
        (with_schema({"anyOf": [{"$ref": URL}]}), r"\$ref must not be a URL or path"),
    ],
)
def test_urls_paths_and_code_are_refused(fields: dict[str, Any], message: str) -> None:
    with pytest.raises(ServingError, match=message):
        parse(fields)


@pytest.mark.parametrize(
    "fields",
    [
        with_part(type="image_url", image_url={"url": IMAGE}),
        with_part(type="text", text=f"What is {URL}?"),
        with_schema({"properties": {"$ref": {"$ref": "#/$defs/a"}}, "$defs": {"a": {"default": None}}}),
        {"temperature": 0, "seed": -1, "top_k": 5, "max_tokens": None, "logit_bias": {"7": -100}},
        {"messages": [{"role": "assistant", "content": None, "annotations": [], "audio": None, "tool_calls": []}]},
        {"tool_choice": {"type": "function", "function": {"name": "pick"}}},
    ],
)
def test_other_requests_are_unchanged(fields: dict[str, Any]) -> None:
    forwarded = json.loads(parse(fields).model_dump_json(exclude_unset=True, by_alias=True))
    assert forwarded == {"model": "m", "messages": HELLO, **fields}


@pytest.mark.parametrize("body", [b"", b"[]", b"\xff", b"[" * 10_000])
def test_a_body_that_is_not_an_object_is_refused(body: bytes) -> None:
    with pytest.raises(ServingError, match=r"^the request: "):
        parse_body(body)


def test_a_body_with_very_many_values_is_refused_before_each_gets_an_error() -> None:
    assert parse_body(json.dumps({"model": "m", "messages": HELLO * 2000}).encode())
    with pytest.raises(ServingError, match="has more than 20,000 values"):
        parse_body(json.dumps({"model": "m", "messages": [{}] * 20_001}).encode())
