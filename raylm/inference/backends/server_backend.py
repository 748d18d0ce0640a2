"""Generates text through an OpenAI-compatible server, which applies its own chat template."""

import json
import re
from collections.abc import Generator, Sequence
from contextlib import closing, suppress
from dataclasses import replace

from raylm.config.engine import check_no_secrets
from raylm.config.inference import InferenceConfig
from raylm.data.formats.images import as_content_parts, as_data_url, locate_image
from raylm.data.formats.reasoning import ParsedCompletion, parse_server_completion
from raylm.data.formats.tool_calls import ParsedCalls, collect_calls, has_call_markup
from raylm.data.inspection.convert import to_openai_format
from raylm.data.problems import RowProblem
from raylm.data.schema import Message
from raylm.data.templates.final_space import split_final_space
from raylm.errors import ConfigError, DataError, ServingError
from raylm.inference.backends.client import CLIENT_OPTIONS, TOKENIZE, ApiClient, JsonObject, RequestFailed
from raylm.inference.backends.protocol import Completion, Refusal, Reply, Request, TokenLogprob, add_system_prompt

_MIN_GUESSED_TOKENS = 256
_RESERVED_OPTIONS = ("model", "messages", "prompt", "n", "stream", "echo")
_PROMPT_FIELDS = ("model", "messages", "prompt", "tools", "chat_template_kwargs")
_FAILED_FINISHES = ("content_filter", "abort", "error")
_CONTROL_TOKEN = re.compile(r"<\|\w+\|?>|<\w+\|>|<\uff5c[^<>\s]+\uff5c>|\[/?THINK]")
"""The usual spellings, since no route lists a model's control tokens. `<s>` is left out, because it's also HTML."""
_UNFINISHED_MARKER = re.compile(r"(<[\w/|:]*|\[[A-Z/]*|<\|channel\|?>\w*)\Z")


class ServerBackend:
    """An `Engine` for the server in `config.model`."""

    def __init__(self, config: InferenceConfig, *, key_setting: str = "api_key_env") -> None:
        """Finds the model on the server. The arguments are `ApiClient`'s.

        Raises:
            RaylmError: A setting is invalid, or the server doesn't respond or lacks the model.
        """
        self._config = config
        self._options = select_body_options(config.request_options)
        self._client = ApiClient(config, key_setting=key_setting)
        self.model = self._client.model

    def generate(self, requests: Sequence[Request]) -> Generator[tuple[int, Completion | Refusal], None, None]:
        """See `Engine.generate`."""
        with closing(self._client.map_unordered(self._complete, requests)) as results:
            for index, result in results:
                if isinstance(result, Refusal) and result.kind == "refused":
                    self._check_settings(requests[index])
                yield index, result

    def stream(self, request: Request) -> Generator[Reply, None, None]:
        """See `Engine.stream`."""
        try:
            body = self._build_body(request)
        except RowProblem as problem:
            raise DataError("the conversation", str(problem)) from None
        content = ""
        thinking = ""
        calls: dict[int, JsonObject] = {}
        is_cut_off = False
        reply = Reply()
        with closing(self._client.stream(_get_route(body), body)) as events:
            for choice in (choice for event in events for choice in event.get("choices") or ()):
                if choice.get("finish_reason") in _FAILED_FINISHES:
                    raise ServingError(self._client.url, f"stopped the reply: {choice['finish_reason']}.")
                delta = choice.get("delta") or {"content": choice.get("text")}
                _add_call_parts(calls, delta.get("tool_calls") or ())
                part, reasoning = _read_message({**delta, "tool_calls": None})
                content += part
                thinking += reasoning or ""
                is_cut_off |= choice.get("finish_reason") == "length"
                if not _UNFINISHED_MARKER.search(content):
                    parsed = self._parse(content)
                    reply = Reply(parsed.answer, parsed.reasoning or thinking)
                yield reply
        message = {"content": content, "tool_calls": list(calls.values())}
        parsed = self._parse(_read_message(message)[0])
        found = self._read_calls(message) if request.tools else None
        yield Reply(parsed.answer, parsed.reasoning or thinking, "length" if is_cut_off else "stop", found)

    def close(self) -> None:
        """See `Engine.close`."""
        self._client.close()

    def _check_settings(self, refused: Request) -> None:
        """Raises ServingError if the server refuses a trivial prompt too, since the row isn't at fault then.
        That can begin in the middle of a job, when the account runs out of credit."""
        greeting: Message = {"role": "user", "content": "Hi"}
        prompt = greeting["content"] if isinstance(refused.prompt, str) else [greeting]
        self._send(self._build_body(replace(refused, prompt=prompt, tools=(), chat_template_kwargs={})))

    def _complete(self, request: Request) -> Completion | Refusal:
        try:
            return self._read_response(request, self._send(self._build_body(request)))
        except RowProblem as problem:
            return Refusal("template", str(problem))
        except RequestFailed as error:
            if error.refusal is None:
                raise
            return error.refusal

    def _send(self, body: JsonObject) -> JsonObject:
        """Returns the response. Like the local backends, it lowers `max_tokens` to fit the context, if it can."""
        try:
            response = self._client.post(_get_route(body), body)
        except RequestFailed as error:
            if error.status == 413 or not error.refusal or error.refusal.kind != "too_long":
                raise
            key = "max_tokens" if "max_tokens" in body else "max_completion_tokens"
            limit = body.get(key, 0)
            room = self._measure_room(body) or max(limit // 2, _MIN_GUESSED_TOKENS)
            if not 0 < room < limit:
                raise
            response = self._send({**body, key: room})
        return response

    def _measure_room(self, body: JsonObject) -> int:
        """Returns how many tokens fit after the prompt, or 0 if the server doesn't say."""
        if self._client.is_vllm:
            prompt = {key: body[key] for key in _PROMPT_FIELDS if key in body}
            with suppress(ServingError):
                counted = self._client.post(TOKENIZE, prompt, required="max_model_len")
                return int(counted["max_model_len"] - counted["count"])
        return 0

    def _build_body(self, request: Request) -> JsonObject:
        body = {"model": self.model, **request.sampling.model_dump(mode="json"), **self._build_constraint(request)}
        body["stop"] = body["stop"] or None
        if isinstance(request.prompt, str):
            body |= {"prompt": split_final_space(request.prompt)[0], "logprobs": request.logprobs}
        else:
            body |= self._build_chat_fields(request, request.prompt)
        if self._client.is_llama_cpp:
            body["repeat_penalty"] = body.pop("repetition_penalty")
        if body["seed"] and not self._client.is_vllm:
            body["seed"] %= 2**31  # many servers take only 32 bits
        if "max_completion_tokens" in self._options or ("messages" in body and "api.openai.com/" in self._client.url):
            body["max_completion_tokens"] = body.pop("max_tokens")  # OpenAI's newer models take only this name
        return {key: value for key, value in (body | self._options).items() if value is not None}

    def _build_chat_fields(self, request: Request, conversation: Sequence[Message]) -> JsonObject:
        messages = add_system_prompt(conversation, self._config.system)
        variables = {**self._config.chat_template_kwargs, **request.chat_template_kwargs}
        variables.pop("strftime_now", None)  # the server has its own clock
        fields: JsonObject = {
            "messages": to_openai_format([_embed_images(message, request.file) for message in messages]),
            "tools": list(request.tools) or None,
            "chat_template_kwargs": variables or None,
        }
        if request.logprobs is not None:
            fields |= {"logprobs": True, "top_logprobs": request.logprobs}
        if self._client.is_vllm:  # some models mark their thinking with control tokens
            fields |= {"skip_special_tokens": False, "spaces_between_special_tokens": False}
        return fields

    def _build_constraint(self, request: Request) -> JsonObject:
        structure = dict(request.structured_outputs)
        if self._client.is_vllm or not structure:
            return {"structured_outputs": structure or None}
        if not isinstance(structure.get("json"), dict) or isinstance(request.prompt, str):
            problem = f"{self._client.url} isn't a vLLM server, so it only supports a JSON schema in a chat."
            raise ConfigError("structured_outputs", problem, "Use {json: SCHEMA}, or a model from raylm serve.")
        schema = {"name": "answer", "schema": structure["json"], "strict": True}
        return {"response_format": {"type": "json_schema", "json_schema": schema}}

    def _read_response(self, request: Request, response: JsonObject) -> Completion | Refusal:
        choice: JsonObject = next(iter(response["choices"]), {})
        finish_reason = choice.get("finish_reason")
        if finish_reason in _FAILED_FINISHES:
            return Refusal("refused", f"the server stopped the completion: {finish_reason}.")
        reply = choice.get("text" if isinstance(request.prompt, str) else "message")
        if reply is None:
            raise ServingError(self._client.url, "its response has no completion.", "Check the URL.")
        if request.logprobs is not None and not choice.get("logprobs"):
            raise ConfigError("logprobs", f"{self._client.url} doesn't return them.", "Remove it.")
        content, reasoning = (reply, None) if isinstance(reply, str) else _read_message(reply)
        parsed = self._parse(content, reasoning, is_truncated=finish_reason == "length")
        if request.tools and not isinstance(reply, str):
            parsed = replace(parsed, calls=self._read_calls(reply))
        usage = response.get("usage") or {}
        return Completion(
            text=self._remove_control_tokens(parsed.text if reasoning else content),
            parsed=parsed,
            finish_reason="length" if finish_reason == "length" else "stop",
            prompt_tokens=usage.get("prompt_tokens") or 0,
            completion_tokens=usage.get("completion_tokens") or 0,
            logprobs=None if request.logprobs is None else _read_logprobs(choice["logprobs"], request.logprobs),
        )

    def _parse(self, content: str, reasoning: str | None = None, *, is_truncated: bool = False) -> ParsedCompletion:
        parsed = parse_server_completion(content, reasoning, is_truncated=is_truncated)
        answer = self._remove_control_tokens(parsed.answer)
        return ParsedCompletion(answer if parsed.reasoning is None else parsed.text, parsed.reasoning, answer)

    def _read_calls(self, message: JsonObject) -> ParsedCalls:
        content, reasoning = _read_message({**message, "tool_calls": None})
        answer = parse_server_completion(content, reasoning, is_truncated=False).answer
        calls = [{**_get_function(call), "id": call.get("id")} for call in message.get("tool_calls") or ()]
        return collect_calls(self._remove_control_tokens(answer), calls, is_broken=has_call_markup(answer))

    def _remove_control_tokens(self, text: str) -> str:
        return _CONTROL_TOKEN.sub("", text) if self._client.is_vllm else text


def select_body_options(options: JsonObject) -> JsonObject:
    """Returns the `request_options` for a request's body. Raises ConfigError for secrets and reserved parameters."""
    check_no_secrets(options, "request_options")
    merged = options | (options.get("extra_body") or {})
    for key in _RESERVED_OPTIONS:
        if key in merged:
            raise ConfigError(f"request_options.{key}", "is set by raylm for each request.", "Remove it.")
    return {key: value for key, value in merged.items() if key not in (*CLIENT_OPTIONS, "extra_body")}


def _get_route(body: JsonObject) -> str:
    return "chat/completions" if "messages" in body else "completions"


def _embed_images(message: Message, dataset: str) -> JsonObject:
    """Returns a message with its images as data URLs, since a server can't read this machine's files."""
    embedded = message.copy()
    embedded.pop("train", None)
    if "images" in message:
        embedded["images"] = [as_data_url(locate_image(str(image), dataset)) for image in message["images"]]
    return as_content_parts(embedded)


def _read_message(message: JsonObject) -> tuple[str, str | None]:
    """Returns a reply's text, including its tool calls, and any thinking that the server has separated from it."""
    parts = [message.get("content"), message.get("refusal"), *map(_format_tool_call, message.get("tool_calls") or ())]
    return "\n".join(filter(None, parts)), message.get("reasoning") or message.get("reasoning_content")


def _add_call_parts(calls: dict[int, JsonObject], parts: Sequence[JsonObject]) -> None:
    """Extends a stream's calls. Servers that send each call in one piece may leave out its index."""
    for part in parts:
        index = part.get("index")
        call = calls.setdefault(len(calls) if index is None else index, {"function": {"name": "", "arguments": ""}})
        call["id"] = call.get("id") or part.get("id")
        function = part.get("function") or {}
        call["function"]["name"] = call["function"]["name"] or function.get("name")
        arguments = function.get("arguments") or ""
        call["function"]["arguments"] += arguments if isinstance(arguments, str) else json.dumps(arguments)


def _get_function(call: JsonObject) -> JsonObject:
    """Returns a call's name and arguments. For a tool without parameters, some servers send no arguments."""
    function = call.get("function") or {}
    return {"name": function.get("name"), "arguments": function.get("arguments") or {}}


def _format_tool_call(call: JsonObject) -> str:
    """Returns a tool call as Qwen and Hermes write it. The server has removed the model's own text."""
    function = _get_function(call)
    with suppress(ValueError, TypeError):  # a truncated call stays text
        function["arguments"] = json.loads(function["arguments"])
    return f"<tool_call>\n{json.dumps(function, ensure_ascii=False)}\n</tool_call>"


def _read_logprobs(logprobs: JsonObject, num_top: int) -> list[TokenLogprob]:
    """Reads the format of chat completions, or the older format of text completions."""
    tokens = []
    for entry in logprobs.get("content") or ():
        top = [TokenLogprob(other["token"], other["logprob"]) for other in entry.get("top_logprobs") or ()]
        tokens.append(TokenLogprob(entry["token"], entry["logprob"], top))
    for position, token in enumerate(logprobs.get("tokens") or ()):
        top = [TokenLogprob(*other) for other in logprobs["top_logprobs"][position].items()] if num_top else []
        tokens.append(TokenLogprob(token, logprobs["token_logprobs"][position], top))
    return [replace(token, top=sorted(token.top, key=lambda other: -other.logprob)[:num_top]) for token in tokens]
