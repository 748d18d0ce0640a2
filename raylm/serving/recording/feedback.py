"""The route /v1/feedback, which stores feedback only if training can use it (docs/feedback.md).

The signed id says whether the completion was to be recorded, and for whom. What happened afterwards, such as a filter
that dropped it or a deletion, is read from the one file that the id names.
"""

import asyncio
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Annotated, Literal, Self

from fastapi import FastAPI, HTTPException, Request
from pydantic import Field, model_validator

from raylm.config.base import BaseConfig
from raylm.data.schema import RowProblem, as_utf8
from raylm.data.sources.feedback import MergedFeedback, can_use_tokens, make_rows
from raylm.data.sources.records import ChatRecord, FeedbackRecord, RecordedCompletion, format_timestamp
from raylm.serving.middleware.asgi import CONSENT
from raylm.serving.recording.completion_ids import CompletionId, RecordingStatus, parse_id, tag_model
from raylm.serving.recording.filter import FAILED, RecordDroppedError
from raylm.serving.recording.recorder import CHAT_ROUTE, Recorder

ROUTE = "/v1/feedback"
_UNKNOWN_ID = f"The id is not that of a completion of this server. Only completions of {CHAT_ROUTE} can be rated."
_NOT_RECORDED = {
    RecordingStatus.NO_FOLDER: "The completion was not recorded, because its server has no setting `record`.",
    RecordingStatus.NO_CONSENT: "The completion was not recorded, because its API key did not allow it at that time.",
    RecordingStatus.NOT_STORED: "The completion was not recorded, because its request had store=false.",
}


class Feedback(BaseConfig):
    """Body of `POST /v1/feedback`. Later feedback on a completion is merged with the earlier feedback."""

    id: Annotated[str, Field(min_length=1)]
    """The id of the response."""
    index: Annotated[int, Field(ge=0)] = 0
    """Number of the completion, if the request asked for several (`n`)."""
    rating: Literal[1, -1] | None = None
    """1 for a good completion, -1 for a bad one."""
    better: str | None = None
    """What the completion should have been."""
    comment: str | None = None
    """A note for the people who read the records. Training does not use it."""
    model: str | None = None
    """Not used, because the id names the model. Some clients send it with each request."""

    @model_validator(mode="after")
    def check_content(self) -> Self:
        if self.rating is None and self.better is None:
            raise ValueError("rating or better is missing")
        if self.better is not None and not self.better.strip():
            raise ValueError("better has no text")
        if any(text != as_utf8(text) for text in (self.better or "", self.comment or "")):
            raise ValueError("better or comment contains half of a surrogate pair")
        return self


def add_feedback_route(app: FastAPI, recorder: Recorder | None, names: Sequence[str]) -> None:
    """Adds `POST /v1/feedback`, and `GET`, which reports whether the chats of an API key are recorded.

    app: vLLM's FastAPI app, which converts errors to OpenAI's format.
    recorder: None if the model has no `record`.
    names: name and aliases of the model.
    """

    def authorize(request: Request) -> tuple[Recorder, str]:
        if recorder is None:
            raise HTTPException(409, f"The completions of {names[0]} are not recorded, so they cannot be rated.")
        if CONSENT not in request.scope:
            raise HTTPException(403, "The completions for this API key are not recorded, so they cannot be rated.")
        return recorder, request.scope[CONSENT]

    async def is_recorded(request: Request) -> dict[str, bool]:
        authorize(request)
        return {"recorded": True}

    async def rate(feedback: Feedback, request: Request) -> dict[str, str]:
        active_recorder, key = authorize(request)
        try:
            await active_recorder.run_in_thread(active_recorder.sync_secret)
            completion_id = _check_id(feedback.id, key, active_recorder.secret, names)
            record = await asyncio.to_thread(active_recorder.find_chat, completion_id)
            await active_recorder.run_in_thread(lambda: _store_feedback(active_recorder, feedback, record, key))
        except OSError as error:
            raise HTTPException(503, f"The feedback cannot be stored: {error.strerror or error}.") from None
        return {"id": feedback.id}

    app.add_api_route(ROUTE, is_recorded, methods=["GET"])
    app.add_api_route(ROUTE, rate, methods=["POST"])


def _check_id(text: str, key: str, secret: bytes, names: Sequence[str]) -> CompletionId:
    """Returns the id of a completion that this model was to record for this key. Raises HTTPException."""
    completion_id = parse_id(text)
    if completion_id is None:
        raise HTTPException(404, _UNKNOWN_ID)
    if completion_id.model_tag not in map(tag_model, names):  # this model's filter must not get the feedback
        raise HTTPException(404, "The id is not that of a completion of a model that this server has now.")
    if completion_id.status == RecordingStatus.NO_FOLDER and completion_id.has_valid_signature(b""):
        raise HTTPException(409, _NOT_RECORDED[RecordingStatus.NO_FOLDER])
    if not completion_id.has_valid_signature(secret):
        raise HTTPException(404, _UNKNOWN_ID)
    if not completion_id.belongs_to(key, secret):
        raise HTTPException(403, "Another API key has requested this completion, and only that key can rate it.")
    if completion_id.status != RecordingStatus.RECORDED:
        raise HTTPException(409, _NOT_RECORDED[RecordingStatus(completion_id.status)])
    return completion_id


def _store_feedback(recorder: Recorder, feedback: Feedback, record: ChatRecord | None, key: str) -> None:
    """Filters, validates and writes feedback. Raises HTTPException and OSError."""
    if record is None:
        raise HTTPException(
            410, "The completion has no record: it was deleted, not completed, or could not be written."
        )
    completion = _find_completion(record, feedback.index)
    now = format_timestamp(datetime.now(UTC))
    entry = FeedbackRecord(feedback.id, key, feedback.index, now, feedback.rating, feedback.better, feedback.comment)
    try:
        entry = recorder.filter.filter_feedback(entry) if recorder.filter else entry
    except RecordDroppedError as error:
        if error.reason == FAILED:
            raise HTTPException(500, "The server's record_filter has failed, so the feedback is not stored.") from None
        raise HTTPException(422, "The server's record_filter has dropped the feedback.") from None
    has_correction = bool(entry.better and entry.better.strip())
    if entry.rating is None and not has_correction:
        raise HTTPException(422, "The server's record_filter has removed both rating and correction.")
    # Any other rating can still select the prompt for online training.
    is_for_sft = has_correction or (entry.rating == 1 and can_use_tokens(record, completion))
    try:
        make_rows(record, completion, MergedFeedback(entry.rating, entry.better), "tokens" if is_for_sft else "auto")
    except RowProblem as problem:
        message = f"Training cannot use this feedback ({problem.reason}): the conversation {problem.problem}"
        raise HTTPException(422, message) from None
    recorder.write_feedback(entry)


def _find_completion(record: ChatRecord, index: int) -> RecordedCompletion:
    num_completions = len(record.completions) + record.num_dropped
    if index >= num_completions:
        raise HTTPException(400, f"index must be below {num_completions}, the number of completions in the response.")
    for completion in record.completions:
        if completion.index == index:
            return completion
    raise HTTPException(
        410, f"The completion was not recorded because of the server's record_filter ({record.dropped})."
    )
