"""Makes the ids of chat completions and records them, so that a model can learn from them (docs/feedback.md).

A request is one line of JSON in the folder `record`, written before the client gets the end of its last completion: a
killed replica loses no complete response. The filter and the disk are used by one thread, so they delay only
requests that end. data/sources/feedback.py reads the folder.
"""

import asyncio
import json
import logging
import secrets
from collections.abc import Callable, Mapping, MutableMapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, date, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from msgspec.structs import replace

from raylm.data.sources.feedback import find_problem, read_flag
from raylm.data.sources.records import (
    RECORD_SUFFIX,
    ChatRecord,
    FeedbackRecord,
    RecordedCompletion,
    append_record,
    find_record,
    format_timestamp,
    open_locked,
)
from raylm.errors import ServingError
from raylm.serving.middleware.access_log import encode_json_line
from raylm.serving.middleware.asgi import CONSENT, KEY_NAME, App, Message, Receive, Scope, Send, get_route
from raylm.serving.middleware.usage import get_engine_states
from raylm.serving.recording.chat_response import ChatResponse
from raylm.serving.recording.completion_ids import PREFIX, CompletionId, RecordingStatus, make_id
from raylm.serving.recording.filter import RecordFilter

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

    from raylm.engines.vllm_types import RequestState

logger = logging.getLogger("ray.serve")  # the replica's log

CHAT_ROUTE = "/v1/chat/completions"
SECRET_FILE = ".secret.json"
Result = TypeVar("Result")
_CHAT_SCOPE_KEY = "raylm.chat"
_NOT_STORED = ("cache_salt", "kv_transfer_params", "mm_payload")
"""Parameters with secrets, token ids or tensors, which a filter cannot read."""


class Recorder:
    """The folder of a model's records, with its filter. Its methods block.

    secret: signs the ids of completions.
    writer: random bytes in the names of this replica's files.
    """

    def __init__(self, folder: str, record_filter: str | None = None) -> None:
        """Raises ServingError if the folder cannot be written, and ConfigError if the filter cannot be loaded."""
        self.filter = RecordFilter(record_filter) if record_filter else None
        self.secret = secrets.token_bytes(32)
        self.writer = secrets.token_bytes(3)
        self._folder = Path(folder)
        self._thread = ThreadPoolExecutor(1, "raylm-recorder")
        try:
            self.sync_secret()
            with open_locked(self._get_path(_get_today(), self.writer)):
                pass
        except OSError as error:
            problem = f"cannot be written: {error.strerror}."
            raise ServingError(f"record {folder}", problem, "Use another folder.") from None

    async def run_in_thread(self, function: Callable[[], Result]) -> Result:
        """Calls a function in the thread of the recorder, so that the filter is never called twice at a time."""
        return await asyncio.get_running_loop().run_in_executor(self._thread, function)

    def sync_secret(self) -> None:
        """Reads the secret of the folder, or writes this one if it has none, also after a deletion. Raises OSError."""
        with open_locked(self._folder / SECRET_FILE) as file:
            file.seek(0)
            try:
                self.secret = bytes.fromhex(json.loads(file.read())["secret"])
            except (ValueError, KeyError, TypeError):
                file.truncate(0)
                file.write(encode_json_line({"secret": self.secret.hex()}))

    def write_chat(
        self, completion_id: CompletionId, record: ChatRecord, decoded: Mapping[tuple[int, ...], str]
    ) -> None:
        """Filters, validates and writes a record. decoded: see `RecordFilter.filter_chat`. Raises OSError."""
        problem = find_problem(record.request)
        request = {name: value for name, value in record.request.items() if name not in _NOT_STORED}
        record = replace(record, request=request, time=format_timestamp(datetime.now(UTC)))
        if self.filter is not None:
            record = self.filter.filter_chat(record, decoded)
            if problem != "custom_prompt" and record.request != request:
                problem = find_problem(record.request)
        self.sync_secret()
        record = replace(record, problem=problem if record.completions else "")
        append_record(self._get_path(completion_id.day, completion_id.writer), record)

    def write_feedback(self, record: FeedbackRecord) -> None:
        """Writes feedback that has passed the filter. Raises OSError."""
        append_record(self._get_path(_get_today(), self.writer), record)

    def find_chat(self, completion_id: CompletionId) -> ChatRecord | None:
        """Returns the record of a signed id, from the file that the id names. Raises OSError."""
        return find_record(self._get_path(completion_id.day, completion_id.writer), PREFIX + completion_id.encode())

    def _get_path(self, day: int, writer: bytes) -> Path:
        return self._folder / f"{date.fromordinal(day)}-{writer.hex()}{RECORD_SUFFIX}"


@dataclass(slots=True)
class _ChatRequest:
    """A chat request.

    id: set when its body is parsed.
    request: the body as JSON, if it is to be recorded.
    """

    model: str
    key: str
    has_consent: bool
    recorder: Recorder | None
    id: CompletionId | None = None
    request: bytes = b""

    def assign_id(self, body: Mapping[str, Any]) -> CompletionId:
        if self.recorder is None:  # there is no feedback to check
            self.id = make_id(self.model, self.key, RecordingStatus.NO_FOLDER, day=0, writer=b"", secret=b"")
            return self.id
        if not self.has_consent:
            status = RecordingStatus.NO_CONSENT
        elif not read_flag(body, "store", default=True):
            status = RecordingStatus.NOT_STORED
        else:
            status = RecordingStatus.RECORDED
            self.request = encode_json_line(body)  # a copy, because vLLM changes the body
        recorder = self.recorder
        self.id = make_id(
            self.model, self.key, status, day=_get_today(), writer=recorder.writer, secret=recorder.secret
        )
        return self.id


def assign_id(scope: Scope, body: MutableMapping[str, Any]) -> None:
    """Replaces the `request_id` in the parsed body of a request, so that no client can choose the id of a response.

    A chat completion gets a signed id. On other routes, vLLM makes the id.
    """
    body.pop("request_id", None)
    if chat := scope.get(_CHAT_SCOPE_KEY):
        body["request_id"] = chat.assign_id(body).encode()


class RecordingMiddleware:
    """Records chat completions, and hides the header from which vLLM would take the id of a response.

    It must be inside `UsageMiddleware`, from which it gets the token ids.

    model: the served name, without an adapter.
    recorder: None if the model has no `record`.
    tokenizer: of the engine.
    template_defaults: vLLM's `default_chat_template_kwargs`.
    """

    def __init__(
        self,
        app: App,
        model: str,
        recorder: Recorder | None,
        tokenizer: "PreTrainedTokenizerBase",
        template_defaults: Mapping[str, Any] | None = None,
    ) -> None:
        self._app = app
        self._model = model
        self._recorder = recorder
        self._tokenizer = tokenizer
        self._template_defaults = template_defaults

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await self._app(scope, receive, send)
            return
        scope = {**scope, "headers": [header for header in scope["headers"] if header[0].lower() != b"x-request-id"]}
        if get_route(scope) != CHAT_ROUTE:
            await self._app(scope, receive, send)
            return
        chat = _ChatRequest(self._model, scope.get(KEY_NAME, ""), CONSENT in scope, self._recorder)
        response = ChatResponse()

        async def record_and_send(message: Message) -> None:
            try:
                if chat.request and response.add(message):
                    await self._record(chat, response)
                    chat.request = b""
            except Exception as error:  # a full disk must not keep the response from the client
                chat.request = b""
                reason = error if isinstance(error, OSError) else type(error).__name__  # others can quote the request
                logger.error("the completion %s%s is not recorded: %s", PREFIX, chat.id and chat.id.encode(), reason)
            await send(message)

        await self._app({**scope, _CHAT_SCOPE_KEY: chat}, receive, record_and_send if self._recorder else send)

    async def _record(self, chat: _ChatRequest, response: ChatResponse) -> None:
        recorder = self._recorder
        completion_id = chat.id
        assert recorder is not None
        assert completion_id is not None
        request = json.loads(chat.request, parse_constant=lambda _: None)  # vLLM accepts NaN, which is not JSON
        if self._template_defaults:
            request["chat_template_kwargs"] = _merge_template_variables(request, self._template_defaults)
        record = ChatRecord(
            PREFIX + completion_id.encode(), chat.key, response.model, "", request, response.get_completions()
        )
        record = _add_token_ids(record, get_engine_states())
        decoded = {}
        if recorder.filter is not None and record.prompt_ids:
            sequences = (record.prompt_ids, *(completion.completion_ids for completion in record.completions))
            decoded = {ids: self._tokenizer.decode(list(ids), skip_special_tokens=False) for ids in sequences}
        await recorder.run_in_thread(lambda: recorder.write_chat(completion_id, record, decoded))


def _merge_template_variables(request: Mapping[str, Any], defaults: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the `chat_template_kwargs` with which a server without defaults would render the same prompt."""
    variables = dict(defaults)
    if request.get("reasoning_effort"):  # sets it, unless the request does
        variables.pop("enable_thinking", None)
    requested = request.get("chat_template_kwargs") or {}
    return variables | {name: value for name, value in requested.items() if value not in (None, "auto")}


def _add_token_ids(record: ChatRecord, states: Sequence["RequestState"]) -> ChatRecord:
    """Returns a record with the token ids of its engine requests.

    Beam search has none: it makes one request for each token, under other ids.
    """
    by_index = {state.request_index: state for state in states if state.external_req_id == record.id}
    if by_index.keys() != {completion.index for completion in record.completions} or not by_index[0].prompt_token_ids:
        return record

    def add_tokens(completion: RecordedCompletion) -> RecordedCompletion:
        state = by_index[completion.index]
        ids = tuple(state.detokenizer.output_token_ids)
        text = getattr(state.detokenizer, "output_text", "")  # missing if the engine has no tokenizer
        generated = "" if text == completion.content else text
        # In a response that is not streamed, the reason `tool_calls` hides `length`.
        is_call_truncated = bool(completion.tool_calls) and len(ids) == state.max_tokens_param
        return replace(
            completion, completion_ids=ids, generated=generated, is_cut=completion.is_cut or is_call_truncated
        )

    completions = tuple(map(add_tokens, record.completions))
    return replace(record, completions=completions, prompt_ids=tuple(by_index[0].prompt_token_ids))


def _get_today() -> int:
    return datetime.now(UTC).toordinal()
