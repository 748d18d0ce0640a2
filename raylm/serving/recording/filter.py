"""Applies the operator's `record_filter` to copies of records, and keeps only what it has seen.

The filter gets one mapping for each text of a completion, so a function that cleans `request` and `completion` also
cleans thinking, tool calls and token ids. If it fails, no content is kept.
"""

import json
import logging
import re
import traceback
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

import msgspec
from msgspec.structs import replace
from pydantic import JsonValue

from raylm.data.schema import as_utf8, parse_if_json
from raylm.data.sources.records import ChatRecord, FeedbackRecord, RecordedCompletion
from raylm.utils.imports import load_function

logger = logging.getLogger("ray.serve")  # the replica's log

DROPPED = "dropped_by_filter"
FAILED = "filter_failed"
TOO_LARGE = "too_large"
Result = TypeVar("Result")
_MAX_REPEATED_BYTES = 16 * 2**20
"""Limit for the copies of a request that the filter gets after the first. All responses of a replica wait for it."""
_ESCAPED_CHARACTERS = re.compile(r"(?:\\u(?!00[01]|0022|005[cC])[0-9a-fA-F]{4})+")
"""Escapes of characters that JSON also allows as they are."""
_PADDED_ESCAPES = {"\\n": "\\n ", "\\r": "\\r ", "\\t": "\\t "}


class RecordDroppedError(Exception):
    """The filter has dropped a record or has failed. reason: DROPPED or FAILED."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class _FilteredText(msgspec.Struct, frozen=True):
    request: dict[str, Any]
    completion: str


class RecordFilter:
    """The function of `record_filter`."""

    def __init__(self, path: str) -> None:
        """Raises ConfigError if the function cannot be loaded."""
        self._function = load_function(path, "record_filter")

    def filter_chat(self, record: ChatRecord, decoded: Mapping[tuple[int, ...], str]) -> ChatRecord:
        """Returns what may be stored of a record. decoded: the text of each sequence of token ids in it."""
        requests: list[dict[str, Any]] = []
        completions: list[RecordedCompletion] = []
        reason = ""
        num_calls_left = _count_allowed_calls(record.request)
        for completion in record.completions:
            num_calls_left -= max(
                1, bool(completion.content) + bool(completion.reasoning) + 2 * len(completion.tool_calls)
            )
            if num_calls_left < 0:
                reason = TOO_LARGE
                break
            try:
                completions.append(self._filter_completion(record, completion, requests))
            except RecordDroppedError as error:
                reason = error.reason
                if reason == FAILED:
                    completions = []
                    break
        if not completions:
            num_dropped = len(record.completions)
            return replace(record, request={}, completions=(), prompt_ids=(), num_dropped=num_dropped, dropped=reason)
        is_unchanged = requests[0] == record.request and tuple(completions) == record.completions
        if is_unchanged and record.prompt_ids and self._accepts_tokens(record, decoded):
            return record
        return replace(
            record,
            request=requests[0],
            completions=tuple(replace(completion, completion_ids=(), generated="") for completion in completions),
            prompt_ids=(),
            num_dropped=len(record.completions) - len(completions),
            dropped=reason,
        )

    def filter_feedback(self, record: FeedbackRecord) -> FeedbackRecord:
        """Returns what may be stored of feedback. Raises RecordDroppedError."""
        fixed = {"feedback": record.feedback, "key": record.key, "index": record.index, "time": record.time}
        return self._call(record, lambda values: msgspec.convert({**values, **fixed}, FeedbackRecord))

    def _filter_completion(
        self, record: ChatRecord, completion: RecordedCompletion, requests: list[dict[str, Any]]
    ) -> RecordedCompletion:
        """Returns a completion with filtered texts. Raises RecordDroppedError.

        requests: gets the filtered request of the first completion that is kept. It is stored once for all.
        """
        versions = list(requests)

        def clean(text: str) -> str:
            filtered = self._filter_text(record, completion, record.request, text)
            if not versions:
                versions.append(filtered.request)
            elif filtered.request != versions[0]:
                logger.error(
                    "record_filter has changed the request of %s in two ways; a completion is dropped", record.id
                )
                raise RecordDroppedError(DROPPED)
            return filtered.completion

        is_content_needed = completion.content or not (completion.reasoning or completion.tool_calls)
        cleaned = replace(
            completion,
            content=clean(completion.content) if is_content_needed else "",
            reasoning=completion.reasoning and clean(completion.reasoning),
            tool_calls=tuple(
                {**call, "function": {name: clean(text) for name, text in call["function"].items()}}
                for call in completion.tool_calls
            ),
        )
        requests[:] = versions
        return cleaned

    def _accepts_tokens(self, record: ChatRecord, decoded: Mapping[tuple[int, ...], str]) -> bool:
        """Returns whether the filter leaves the text of the token ids unchanged. It can contain more than the messages:
        a stop string, hidden thinking, or text that the template or the tokenizer has normalized."""
        request = {**record.request, "messages": [{"role": "user", "content": decoded[record.prompt_ids]}]}
        texts = [
            (completion, text)
            for completion in record.completions
            for text in (decoded[completion.completion_ids], completion.generated)
            if text
        ]
        try:
            return len(texts) <= _count_allowed_calls(request) and all(
                self._filter_text(record, completion, request, text) == _FilteredText(request, text)
                for completion, text in texts
            )
        except RecordDroppedError:
            return False

    def _filter_text(
        self, record: ChatRecord, completion: RecordedCompletion, request: Mapping[str, Any], text: str
    ) -> _FilteredText:
        fixed = {
            "id": record.id,
            "index": completion.index,
            "key": record.key,
            "model": record.model,
            "time": record.time,
        }
        return self._call(
            {**fixed, "request": request, "completion": text, "is_cut": completion.is_cut}, _read_filtered_text
        )

    def _call(self, values: Mapping[str, Any] | FeedbackRecord, read: Callable[[dict[str, Any]], Result]) -> Result:
        """Calls the filter with a copy of the values. Raises RecordDroppedError.

        read: validates a copy of the filter's result.
        """
        originals: dict[str, str] = {}

        def show(text: str) -> str:
            shown = _expose_words(text)
            originals[shown] = text
            return shown

        def restore(text: str) -> str:
            return originals[text] if text in originals else _remove_padding(text)

        try:
            result = self._function(_map_texts(show, json.loads(msgspec.json.encode(values))))
            if result is not None:
                copy = msgspec.json.decode(json.dumps(result, allow_nan=False), type=dict[str, Any])
                return read({key: _map_texts(restore, value) for key, value in copy.items()})
        except (Exception, SystemExit) as error:
            # The message of the error can contain the text that the filter should have removed.
            frame = traceback.extract_tb(error.__traceback__)[-1]
            name = type(error).__name__
            logger.error(
                "record_filter failed or returned no valid record: %s (%s, line %s)", name, frame.filename, frame.lineno
            )
            raise RecordDroppedError(FAILED) from None
        raise RecordDroppedError(DROPPED)


def _read_filtered_text(values: dict[str, Any]) -> _FilteredText:
    filtered = msgspec.convert(values, _FilteredText)
    if not isinstance(filtered.request.get("messages"), list):
        raise TypeError("the request has no list of messages")
    return filtered


def _count_allowed_calls(request: Mapping[str, Any]) -> int:
    return 1 + _MAX_REPEATED_BYTES // len(json.dumps(request))


def _map_texts(function: Callable[[str], str], value: JsonValue) -> JsonValue:
    if isinstance(value, dict):
        return {key: _map_texts(function, part) for key, part in value.items()}
    if isinstance(value, list):
        return [_map_texts(function, part) for part in value]
    if isinstance(value, str):
        return function(value)
    return value


def _expose_words(text: str) -> str:
    r"""Returns JSON text, such as the arguments of a tool call, in a form in which a filter can find words: `\u00fc`
    becomes `ü`, and `\n` gets a space, because its letter would begin the next word. It is still JSON."""

    def expose(escaped: str) -> str:
        escaped = _ESCAPED_CHARACTERS.sub(lambda match: as_utf8(json.loads(f'"{match[0]}"')), escaped)
        for escape, padded in _PADDED_ESCAPES.items():
            escaped = escaped.replace(escape, padded)
        return escaped

    return _edit_escapes(text, expose)


def _remove_padding(text: str) -> str:
    """Removes the spaces that `_expose_words` has added."""

    def remove(escaped: str) -> str:
        for escape, padded in _PADDED_ESCAPES.items():
            escaped = escaped.replace(padded, escape)
        return escaped

    return _edit_escapes(text, remove)


def _edit_escapes(text: str, edit: Callable[[str], str]) -> str:
    """Edits the JSON text of an object or a list, and returns other text unchanged. edit: gets the text without its
    escaped backslashes, so that each backslash begins an escape."""
    if "\\" not in text or not isinstance(parse_if_json(text), dict | list):
        return text
    return edit(text.replace("\\\\", "\0")).replace("\0", "\\\\")  # JSON cannot contain this character
