"""Applies the operator's `record_filter` to copies of records, and keeps only what it has seen.

The filter gets one mapping for each text of an answer, so a function that cleans `request` and `answer` also cleans
thinking, tool calls and token ids. If it fails, no content is kept.
"""

import json
import logging
import traceback
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

import msgspec
from msgspec.structs import replace

from raylm.data.records import Answer, ChatRecord, FeedbackRecord
from raylm.training.user_code import load_function

logger = logging.getLogger("ray.serve")  # the replica's log

DROPPED = "dropped_by_filter"
FAILED = "filter_failed"
Result = TypeVar("Result")


class NotKept(Exception):
    """The filter has dropped a record or has failed. reason: DROPPED or FAILED."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class _FilteredText(msgspec.Struct, frozen=True):
    request: dict[str, Any]
    answer: str


class RecordFilter:
    """The function of `record_filter`."""

    def __init__(self, path: str) -> None:
        """Raises ConfigError if the function cannot be loaded."""
        self._function = load_function(path, "record_filter")

    def filter_chat(self, record: ChatRecord, decoded: Mapping[tuple[int, ...], str]) -> ChatRecord:
        """Returns what may be stored of a record. decoded: the text of each sequence of token ids in it."""
        requests: list[dict[str, Any]] = []
        answers: list[Answer] = []
        reason = ""
        for answer in record.answers:
            try:
                answers.append(self._filter_answer(record, answer, requests))
            except NotKept as refusal:
                reason = refusal.reason
                if reason == FAILED:
                    answers = []
                    break
        if not answers:
            num_dropped = len(record.answers)
            return replace(record, request={}, answers=(), prompt_ids=(), num_dropped=num_dropped, dropped=reason)
        is_unchanged = requests[0] == record.request and tuple(answers) == record.answers
        if is_unchanged and record.prompt_ids and self._accepts_tokens(record, decoded):
            return record
        return replace(
            record,
            request=requests[0],
            answers=tuple(replace(answer, answer_ids=(), generated="") for answer in answers),
            prompt_ids=(),
            num_dropped=len(record.answers) - len(answers),
            dropped=reason,
        )

    def filter_feedback(self, record: FeedbackRecord) -> FeedbackRecord:
        """Returns what may be stored of feedback. Raises NotKept."""
        fixed = {"feedback": record.feedback, "key": record.key, "index": record.index, "time": record.time}
        return self._call(record, lambda values: msgspec.convert({**values, **fixed}, FeedbackRecord))

    def _filter_answer(self, record: ChatRecord, answer: Answer, requests: list[dict[str, Any]]) -> Answer:
        """Returns an answer with filtered texts. Raises NotKept.

        requests: gets the filtered request of the first answer that is kept. It is stored once for all answers.
        """
        versions = list(requests)

        def clean(text: str) -> str:
            filtered = self._filter_text(record, answer, record.request, text)
            if not versions:
                versions.append(filtered.request)
            elif filtered.request != versions[0]:
                logger.error("record_filter has changed the request of %s in two ways; an answer is dropped", record.id)
                raise NotKept(DROPPED)
            return filtered.answer

        is_content_needed = answer.answer or not (answer.reasoning or answer.tool_calls)
        cleaned = replace(
            answer,
            answer=clean(answer.answer) if is_content_needed else "",
            reasoning=answer.reasoning and clean(answer.reasoning),
            tool_calls=tuple(
                {**call, "function": {name: clean(text) for name, text in call["function"].items()}}
                for call in answer.tool_calls
            ),
        )
        requests[:] = versions
        return cleaned

    def _accepts_tokens(self, record: ChatRecord, decoded: Mapping[tuple[int, ...], str]) -> bool:
        """Returns whether the filter leaves the text of the token ids unchanged. It can contain more than the messages:
        a stop string, hidden thinking, or text that the template or the tokenizer has normalized."""
        request = {**record.request, "messages": [{"role": "user", "content": decoded[record.prompt_ids]}]}
        try:
            for answer in record.answers:
                for text in filter(None, (decoded[answer.answer_ids], answer.generated)):
                    if self._filter_text(record, answer, request, text) != _FilteredText(request, text):
                        return False
        except NotKept:
            return False
        return True

    def _filter_text(self, record: ChatRecord, answer: Answer, request: Mapping[str, Any], text: str) -> _FilteredText:
        fixed = {"id": record.id, "index": answer.index, "key": record.key, "model": record.model, "time": record.time}
        return self._call({**fixed, "request": request, "answer": text, "is_cut": answer.is_cut}, _read_filtered_text)

    def _call(self, values: object, read: Callable[[dict[str, Any]], Result]) -> Result:
        """Calls the function with a copy of the values. read: validates a copy of its result. Raises NotKept."""
        try:
            result = self._function(json.loads(msgspec.json.encode(values)))
            if result is not None:
                return read(msgspec.json.decode(json.dumps(result, allow_nan=False), type=dict[str, Any]))
        except (Exception, SystemExit) as error:
            # The message of the error can contain the text that the filter should have removed.
            frame = traceback.extract_tb(error.__traceback__)[-1]
            name = type(error).__name__
            logger.error(
                "record_filter failed or returned no valid record: %s (%s, line %s)", name, frame.filename, frame.lineno
            )
            raise NotKept(FAILED) from None
        raise NotKept(DROPPED)


def _read_filtered_text(values: dict[str, Any]) -> _FilteredText:
    filtered = msgspec.convert(values, _FilteredText)
    if not isinstance(filtered.request.get("messages"), list):
        raise TypeError("the request has no list of messages")
    return filtered
