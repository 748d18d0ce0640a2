"""Validates chat requests against an allowlist of OpenAI fields and a few vLLM sampling settings.

vLLM accepts URLs and paths in many forms, as well as code such as `chat_template`, and a denylist would miss fields
added in its next release. The trade-off is that audio, video and other vLLM extensions must go directly to the server.
"""

from typing import Annotated, Literal

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, JsonValue, ValidationError
from pydantic_core import from_json

from raylm.errors import ServingError

_MAX_VALUES = 20_000


def parse_body(body: bytes) -> "ForwardedChatRequest":
    """Returns the validated JSON body of a request. Raises ServingError, which names the field."""
    _check_size(body)
    try:
        return ForwardedChatRequest.model_validate_json(body)
    except ValidationError as error:
        # Each member of a union has an error. The deepest one is of the member that the client has meant.
        details = max(error.errors(), key=lambda each: len(each["loc"]))
    fields = [str(part) for part in details["loc"] if "[" not in str(part)]  # without the names of these members
    where = ".".join(fields) or "the request"
    if details["type"] == "extra_forbidden":
        raise ServingError(where, "is not a field that raylm ui forwards.", "Remove it.")
    raise ServingError(where, f"{details['msg'].removeprefix('Value error, ')}.")


def _check_size(body: bytes) -> None:
    """Raises ServingError for a body with too many values. pydantic would need minutes to report an error for each."""
    try:
        pending: list[JsonValue] = [from_json(body)]
    except ValueError:  # pydantic reports it
        return
    for _ in range(_MAX_VALUES):
        if not pending:
            return
        value = pending.pop()
        if isinstance(value, dict | list):
            pending += value.values() if isinstance(value, dict) else value
    raise ServingError("the request", f"has more than {_MAX_VALUES:,} values.", "Send fewer messages or tools.")


def _check_image_url(url: str) -> str:
    if not url.startswith("data:image/"):
        raise ValueError("must not be a URL or path. Send the image itself, as data:image/png;base64,DATA")
    return url


def _check_references(schema: dict[str, JsonValue]) -> dict[str, JsonValue]:
    """Raises ValueError if a JSON schema refers to another document, which a server might load."""
    pending: list[JsonValue] = [schema]
    while pending:
        value = pending.pop()
        if isinstance(value, list):
            pending += value
        elif isinstance(value, dict):
            pending += value.values()
            for key in ("$ref", "$dynamicRef", "$recursiveRef"):
                reference = value.get(key)
                if isinstance(reference, str) and not reference.startswith("#"):
                    raise ValueError(f"{key} must not be a URL or path. Put the definition into $defs")
    return schema


_Schema = Annotated[dict[str, JsonValue], AfterValidator(_check_references)]


class _ClosedObject(BaseModel):
    model_config = ConfigDict(extra="forbid", allow_inf_nan=False)


class _ImageUrl(_ClosedObject):
    url: Annotated[str, AfterValidator(_check_image_url)]
    detail: Literal["auto", "low", "high"] | None = None


class _ContentPart(_ClosedObject):
    type: Literal["text", "image_url"]
    text: str | None = None
    image_url: _ImageUrl | None = None


class _CalledFunction(_ClosedObject):
    name: str
    arguments: str


class _MessageToolCall(_ClosedObject):
    id: str
    type: Literal["function"]
    function: _CalledFunction


class _RequestMessage(_ClosedObject):
    role: Literal["system", "developer", "user", "assistant", "tool"]
    content: str | list[_ContentPart] | None = None
    name: str | None = None
    tool_calls: list[_MessageToolCall] | None = None
    tool_call_id: str | None = None
    # Clients send the message of a response back with these fields.
    reasoning: str | None = None
    refusal: str | None = None
    annotations: tuple[()] | None = None
    audio: None = None
    function_call: None = None


class _FunctionDefinition(_ClosedObject):
    name: str
    description: str | None = None
    parameters: _Schema | None = None
    strict: bool | None = None


class _FunctionTool(_ClosedObject):
    type: Literal["function"]
    function: _FunctionDefinition


class _ResponseSchema(_ClosedObject):
    name: str
    description: str | None = None
    definition: _Schema | None = Field(default=None, alias="schema")
    strict: bool | None = None


class _ResponseFormat(_ClosedObject):
    type: Literal["text", "json_object", "json_schema"]
    json_schema: _ResponseSchema | None = None


class _StreamOptions(_ClosedObject):
    include_usage: bool | None = None


class ForwardedChatRequest(_ClosedObject):
    """Body of `POST /v1/chat/completions`. The server checks the ranges of the values."""

    model: str
    messages: list[_RequestMessage]
    stream: bool | None = None
    stream_options: _StreamOptions | None = None
    n: int | None = None
    max_tokens: int | None = None
    max_completion_tokens: int | None = None
    stop: str | list[str] | None = None
    seed: int | None = None
    temperature: float | None = None
    top_p: float | None = None
    top_k: int | None = None
    min_p: float | None = None
    frequency_penalty: float | None = None
    presence_penalty: float | None = None
    repetition_penalty: float | None = None
    logit_bias: dict[int, float] | None = None
    logprobs: bool | None = None
    top_logprobs: int | None = None
    reasoning_effort: Literal["none", "minimal", "low", "medium", "high", "xhigh"] | None = None
    response_format: _ResponseFormat | None = None
    tools: list[_FunctionTool] | None = None
    tool_choice: Literal["none", "auto", "required"] | _FunctionTool | None = None
    parallel_tool_calls: bool | None = None
    store: bool | None = None
    metadata: dict[str, str] | None = None
    user: str | None = None
