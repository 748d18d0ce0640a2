"""Reads the completions that a server has recorded (data/sources/records.py), with the feedback on them, as rows of a
dataset.

Any replica can have written the feedback on a completion, so the folder is read as one file. Its rows depend on the
objective (docs/feedback.md). Clients have written the content, so nothing in it is an error: each completion becomes
rows that the parser of training accepts, or is counted under a reason.
"""

import hashlib
import json
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import JsonValue, TypeAdapter, ValidationError

from raylm.config.data import SourceConfig
from raylm.config.objective import LABELED, PAIRS, SUPERVISED
from raylm.data.formats.parse import parse_row
from raylm.data.schema import IGNORE_INDEX, Message, RowProblem, UnusedRow, as_row_problem, parse_messages
from raylm.data.sources.records import (
    FEEDBACK_START,
    ChatRecord,
    FeedbackRecord,
    RecordedCompletion,
    format_timestamp,
    list_record_files,
    parse_line,
    read_lines,
)
from raylm.errors import DataError
from raylm.utils.filesystem import get_scheme

_FORMATS = {SUPERVISED: "tokens", PAIRS: "preference", LABELED: "kto"}
_REQUIRED_FEEDBACK = {
    "auto": "",
    "tokens": " that a user has accepted or corrected",
    "conversation": " that a user has accepted or corrected",
    "preference": " that a user has corrected",
    "kto": " that a user has rated",
}
"""Format of the rows -> the completions that it needs, for messages. `auto`: the prompts alone."""
_CUSTOM_PROMPT = ("chat_template", "documents", "truncate_prompt_tokens", "kv_transfer_params", "mm_payload")
"""Parameters of vLLM with which the prompt does not follow from the messages."""
_NOT_FROM_MESSAGES = "has a prompt that does not follow from its messages."
_FLAG = TypeAdapter(bool)

CompletionKey = tuple[str, int, str]
"""Id of the response, index of the completion, and name of the API key."""


@dataclass(frozen=True, slots=True)
class MergedFeedback:
    """All feedback on a completion, merged. better: the correction."""

    rating: int | None = None
    better: str | None = None


@dataclass(frozen=True, slots=True)
class RecordedRow:
    """A row as JSON text, and the name of its format."""

    text: str
    format: str


def is_recorded(source: SourceConfig) -> bool:
    """Returns whether a dataset is a folder of recorded chats. Raises DataError if its settings do not fit."""
    folder = Path(source.path).expanduser()
    if not get_scheme(source.path) and folder.is_dir() and list_record_files(folder):
        if source.format in _REQUIRED_FEEDBACK:
            return True
        problem = f"recorded chats cannot be read as format {source.format}."
        raise DataError(source.path, problem, f"Choose one of {', '.join(_REQUIRED_FEEDBACK)}.")
    if filters := [name for name in ("model", "rating", "since", "until", "exclude_keys") if getattr(source, name)]:
        problem = f"contains no recorded chats, so it cannot be filtered by {filters[0]}."
        raise DataError(source.path, problem, "Give the folder of `raylm serve record=…`, or remove the filter.")
    return False


def resolve_recorded_format(source: SourceConfig, row_kind: str) -> SourceConfig:
    """Returns a dataset with the format that an objective needs, if it has recorded chats. row_kind: a key of
    ROW_KINDS."""
    if source.format != "auto" or not is_recorded(source):
        return source
    return source.model_copy(update={"format": _FORMATS.get(row_kind, "auto")})


class RecordReader:
    """One pass over a folder. After it, `unused` has the number of completions and lines without rows by reason, and
    `keys` the names of all API keys with records."""

    def __init__(self, folder: str, source: SourceConfig) -> None:
        self.unused = Counter[str]()
        self.keys: set[str] = set()
        self._folder = Path(folder)
        self._source = source
        self._since = format_timestamp(source.since) if source.since else ""
        self._until = format_timestamp(source.until) if source.until else "~"  # after all digits
        self._feedback: dict[CompletionKey, MergedFeedback] = {}
        self._row_digests: set[bytes] = set()

    def rows(self) -> Iterator[RecordedRow]:
        """Yields the rows. Equal ones count once. Raises RowProblem if there are none, and OSError."""
        self._read_feedback()
        unmatched = set(self._feedback)
        num_completions = 0
        for record in self._read_chats():
            num_completions += len(record.completions)
            unmatched.difference_update((record.id, completion.index, record.key) for completion in record.completions)
            yield from self._read_rows(record)
        if unmatched:
            self.unused["feedback_without_completion"] += len(unmatched)
        if not self._row_digests:
            needed = _REQUIRED_FEEDBACK[self._source.format] if num_completions else ""
            reasons = f" ({describe_counts(self.unused)})" if self.unused else ""
            message = f"has {num_completions} recorded completions, but none{needed} within the filters{reasons}."
            raise RowProblem(message, "See docs/feedback.md.")

    def _read_feedback(self) -> None:
        """Reads the feedback, in which later lines complete earlier ones."""
        entries: list[FeedbackRecord] = []
        for line in read_lines(self._folder):
            if not line.startswith(FEEDBACK_START):
                continue
            record = parse_line(line)
            if isinstance(record, FeedbackRecord) and record.time < self._until:
                entries.append(record)
        for entry in sorted(entries, key=lambda entry: entry.time):
            completion_key = (entry.feedback, entry.index, entry.key)  # only the key of the request can rate
            earlier = self._feedback.get(completion_key, MergedFeedback())
            self._feedback[completion_key] = MergedFeedback(
                entry.rating or earlier.rating, entry.better or earlier.better
            )

    def _read_chats(self) -> Iterator[ChatRecord]:
        for line in read_lines(self._folder):
            record = parse_line(line)
            if record is None:
                self.unused["damaged_line"] += 1
            elif isinstance(record, ChatRecord):
                self.keys.add(record.key)
                if record.num_dropped:
                    self.unused[record.dropped] += record.num_dropped
                yield record

    def _read_rows(self, record: ChatRecord) -> Iterator[RecordedRow]:
        """Yields the new rows of a record, and counts its completions that give none."""
        format_name = self._source.format
        selected = []
        for completion in record.completions:
            if reason := self._find_exclusion(record, completion):
                self.unused[reason] += 1
            else:
                selected.append(completion)
        num_equal = 1
        if format_name == "auto":  # the prompt can be large, and is the same for all completions
            num_equal = len(selected)
            selected = selected[:1]
        for completion in selected:
            feedback = self._feedback.get((record.id, completion.index, record.key), MergedFeedback())
            try:
                new_rows = list(filter(self._add_if_new, make_rows(record, completion, feedback, format_name)))
            except RowProblem as problem:
                self.unused[problem.reason] += num_equal
                continue
            if num_duplicates := num_equal - bool(new_rows):
                self.unused["duplicate"] += num_duplicates
            yield from new_rows

    def _add_if_new(self, row: RecordedRow) -> bool:
        digest = hashlib.sha256(row.text.encode(errors="surrogatepass")).digest()
        is_new = digest not in self._row_digests
        self._row_digests.add(digest)
        return is_new

    def _find_exclusion(self, record: ChatRecord, completion: RecordedCompletion) -> str:
        """Returns the reason why the dataset does not select a completion, or an empty text."""
        source = self._source
        completion_key = (record.id, completion.index, record.key)
        feedback = self._feedback.get(completion_key)
        needs_feedback = source.format != "auto" or source.rating is not None
        exclusions = {
            "excluded_key": record.key in source.exclude_keys,
            "other_time": not self._since <= record.time < self._until,
            "other_model": source.model not in (None, record.model),
            "no_feedback": needs_feedback and feedback is None,
            "other_rating": feedback is not None and source.rating not in (None, feedback.rating or -1),
        }
        return next((reason for reason, applies in exclusions.items() if applies), "")


def describe_counts(counts: Mapping[str, int]) -> str:
    """Returns `no_feedback 3, cut 1`, with the largest count first."""
    return ", ".join(f"{reason} {count:,}" for reason, count in Counter(counts).most_common())


def read_flag(request: Mapping[str, Any], name: str, *, default: bool) -> bool:
    """Returns a parameter of a request as vLLM reads booleans, which can be 0 or "false". Other values are false."""
    if request.get(name) is None:
        return default
    try:
        return _FLAG.validate_python(request[name])
    except ValidationError:
        return False


def find_problem(request: Mapping[str, Any]) -> str:
    """Returns the reason why the messages of a request cannot be trained, or an empty text."""
    try:
        _validate(_read_prompt(request).to_row("messages"), "conversation")
    except Exception as error:
        return as_row_problem(error).reason
    return ""


def make_rows(
    record: ChatRecord, completion: RecordedCompletion, feedback: MergedFeedback, format_name: str
) -> list[RecordedRow]:
    """Returns the rows of a completion, at least one. format_name: the `format` of the dataset. Raises RowProblem."""
    try:
        return [_validate(row, name) for row, name in _build_rows(record, completion, feedback, format_name)]
    except Exception as error:  # a request can have any structure
        raise as_row_problem(error) from None


def can_use_tokens(record: ChatRecord, completion: RecordedCompletion) -> bool:
    """Returns whether a completion can be trained with its token ids, which do not contain images."""
    has_ids = bool(record.prompt_ids and completion.completion_ids)
    return has_ids and record.problem != "custom_prompt" and not _has_media(record.request["messages"])


@dataclass(frozen=True, slots=True)
class _RecordedPrompt:
    """The conversation before a completion.

    messages: as the request has them.
    options: `tools` and `chat_template_kwargs`.
    prefill: the beginning of the assistant turn, which the client has written.
    """

    messages: list[JsonValue]
    options: dict[str, Any]
    prefill: str = ""

    def to_row(self, key: str = "prompt") -> dict[str, Any]:
        return {key: self.messages, **self.options}

    def complete(self, text: str) -> Message:
        """Returns the message that continues the prefill with a text."""
        message: Message = {"role": "assistant", "content": self.prefill + text}
        if self.prefill:
            message["prefill"] = self.prefill
        return message


def _build_rows(
    record: ChatRecord, completion: RecordedCompletion, feedback: MergedFeedback, format_name: str
) -> list[tuple[dict[str, Any], str]]:
    """Returns rows with the names of their formats."""
    is_good = feedback.rating == 1
    correction = feedback.better if feedback.better and feedback.better.strip() else None
    if format_name != "auto" and correction and _is_unchanged(record, completion, correction):
        if not is_good:
            raise UnusedRow("unchanged_correction", "has a correction that equals the completion.")
        correction = None
    if format_name == "tokens" and is_good and not correction and can_use_tokens(record, completion):
        labels = [*[IGNORE_INDEX] * len(record.prompt_ids), *completion.completion_ids]
        ids = [*record.prompt_ids, *completion.completion_ids]
        return [
            (
                {"input_ids": ids, "labels": labels, "trained_text": completion.generated or completion.content},
                format_name,
            )
        ]
    prompt = _read_prompt(record.request)
    if record.problem:  # the stored request can lack the cause
        _validate(prompt.to_row("messages"), "conversation")
        raise UnusedRow(record.problem, _NOT_FROM_MESSAGES)
    if format_name == "auto":
        return [(prompt.to_row("messages"), "conversation")]
    if format_name == "kto":
        return _build_labeled_rows(record, completion, prompt, correction, is_good=is_good)
    if format_name == "preference":
        if not correction:
            raise UnusedRow("not_corrected", "has no correction.")
        chosen = _simplify_turn(_build_corrected_turn(prompt, correction))
        return [
            (
                {
                    **prompt.to_row(),
                    "chosen": chosen,
                    "rejected": _simplify_turn(_build_served_turn(record, completion, prompt)),
                },
                format_name,
            )
        ]
    if not correction and not is_good:
        raise UnusedRow("not_accepted", "was neither accepted nor corrected.")
    if correction:
        turn = _build_corrected_turn(prompt, correction)
    else:
        turn = _build_finished_turn(record, completion, prompt)
    return [({**prompt.to_row(), "completion": [turn]}, "prompt_completion")]


def _build_labeled_rows(
    record: ChatRecord,
    completion: RecordedCompletion,
    prompt: _RecordedPrompt,
    correction: str | None,
    *,
    is_good: bool,
) -> list[tuple[dict[str, Any], str]]:
    rows = []
    try:
        row = {
            **prompt.to_row(),
            "completion": _simplify_turn(_build_finished_turn(record, completion, prompt)),
            "label": is_good,
        }
        _validate(row, "kto")
        rows.append(row)
    except RowProblem:
        if not correction:
            raise
    if correction:
        rows.append(
            {**prompt.to_row(), "completion": _simplify_turn(_build_corrected_turn(prompt, correction)), "label": True}
        )
    return [(row, "kto") for row in rows]


def _validate(row: Mapping[str, Any], format_name: str) -> RecordedRow:
    parse_row(row, format_name, {}, {})
    return RecordedRow(json.dumps(row, ensure_ascii=False, allow_nan=False), format_name)


def _read_prompt(request: Mapping[str, Any]) -> _RecordedPrompt:
    """Returns the conversation that the server has rendered for a request. Raises RowProblem."""
    if any(request.get(name) for name in _CUSTOM_PROMPT):  # first, because it also rules out the token ids
        raise UnusedRow("custom_prompt", _NOT_FROM_MESSAGES)
    messages = list(request["messages"])
    parsed = parse_messages(messages, {})
    if any(not (image or "").startswith("data:") for message in parsed for image in message.get("images", ())):
        raise UnusedRow("linked_media", "has an image that is a URL, whose content can change.")
    prefill = ""
    if read_flag(request, "continue_final_message", default=False):
        messages.pop()
        last = parsed.pop()
        prefill = last["content"]
        is_custom = last["role"] != "assistant" or not last.keys().isdisjoint(("tool_calls", "reasoning", "images"))
    else:
        is_custom = not read_flag(request, "add_generation_prompt", default=True)
    if is_custom:
        raise UnusedRow("custom_prompt", _NOT_FROM_MESSAGES)
    if all(message["role"] in ("system", "assistant") for message in parsed):
        raise RowProblem("has no user message.")
    variables = request.get("chat_template_kwargs") or {}
    if effort := request.get("reasoning_effort"):  # as vLLM passes it to the template
        variables = {"enable_thinking": effort != "none", **variables, "reasoning_effort": effort}
    options = {"tools": request.get("tools"), "chat_template_kwargs": variables}
    return _RecordedPrompt(messages, {name: value for name, value in options.items() if value}, prefill)


def _build_corrected_turn(prompt: _RecordedPrompt, correction: str) -> Message:
    """Returns the message of a correction, which continues the prefill or repeats it."""
    return prompt.complete(correction.removeprefix(prompt.prefill))


def _build_served_turn(record: ChatRecord, completion: RecordedCompletion, prompt: _RecordedPrompt) -> Message:
    """Returns the message that the model has written. Raises UnusedRow."""
    request = record.request
    message = prompt.complete(_strip_echo(request, completion.content))
    if completion.reasoning:
        message["reasoning"] = completion.reasoning
    if completion.tool_calls:
        message["tool_calls"] = list(completion.tool_calls)
    if completion.is_cut:
        message["is_cut"] = True
    return message


def _build_finished_turn(record: ChatRecord, completion: RecordedCompletion, prompt: _RecordedPrompt) -> Message:
    """Same as `_build_served_turn`, but rejects a truncated completion: a rating of its beginning says little."""
    if completion.is_cut:
        raise UnusedRow("cut", "has a completion that was truncated at max_tokens.")
    return _build_served_turn(record, completion, prompt)


def _simplify_turn(message: Message) -> str | list[Message]:
    """Returns an assistant turn for a preference pair or a KTO row: only its text if it has nothing else."""
    if message.keys() == {"role", "content"}:
        return message["content"]
    return [message]


def _is_unchanged(record: ChatRecord, completion: RecordedCompletion, correction: str) -> bool:
    """Returns whether a correction is the text of the completion, with or without its thinking and its prefill."""
    request = record.request
    text = _strip_echo(request, completion.content)
    texts = [completion.content, text, text.rpartition("</think>")[2]]
    if read_flag(request, "continue_final_message", default=False):
        texts.append(_read_prompt(request).prefill + text)
    return not completion.tool_calls and correction.strip() in map(str.strip, texts)


def _strip_echo(request: Mapping[str, Any], text: str) -> str:
    """Returns a completion without the last message of the request, which vLLM repeats with `echo`."""
    if not read_flag(request, "echo", default=False):
        return text
    [last] = parse_messages(request["messages"][-1:], {})
    if last["role"] != "assistant":
        return text
    return text.removeprefix(last["content"])


def _has_media(messages: list[JsonValue]) -> bool:
    """Returns whether a conversation has parts that are not text."""
    contents = [message.get("content") for message in messages if isinstance(message, dict)]
    parts = [part for content in contents if isinstance(content, list) for part in content]
    return any(isinstance(part, dict) and part.get("type") != "text" for part in parts)
