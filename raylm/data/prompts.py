"""Converts dataset rows to questions: a conversation up to the turn to answer, or a text to continue.

Rows can have every format of `raylm.data`. The answer that training needs can be missing.
"""

import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

from raylm.data.formats.content import PromptUse
from raylm.data.formats.parse import ParsedRow
from raylm.data.formats.parse_prompts import has_turns, parse_prompt_row
from raylm.data.formats.renaming import Columns, rename_columns
from raylm.data.schema import LayoutProblem, Message, RowProblem, load_json
from raylm.data.sources.advice import ContentCounter, add_advice
from raylm.data.sources.readers import read_rows
from raylm.data.sources.resolve import NUM_FIRST_ROWS, SourceFile, select_first_local_files
from raylm.data.templates.resolve import PLAIN

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class DatasetPrompt:
    """A conversation with turns to answer, or a text to continue.

    id: the row's own id, or None. messages: all turns of the row. answers: positions in `messages` at which an answer
    is generated; the last one can be the length of `messages`. tools: in the template's form. chat_template_kwargs:
    other variables of the template. reference: correct answers for a judge, from the row's key `reference`. expected:
    the last answer in the row, or an empty text.
    """

    id: str | int | None
    messages: tuple[Message, ...] = ()
    completion_positions: tuple[int, ...] = ()
    tools: tuple[Any, ...] = ()
    chat_template_kwargs: Mapping[str, Any] = field(default_factory=dict)
    text: str | None = None
    reference: Any = None
    expected: str = ""


@dataclass(frozen=True, slots=True)
class PromptParser:
    """Converts the rows of one file to questions. format, columns: of the file. template: name of its template.
    accepts_images: whether messages may have images. file, use: for the advice about `columns`."""

    format: str
    columns: Columns
    template: str
    role_map: Mapping[str, str]
    system: str | None
    turns: str
    accepts_images: bool = False
    file: SourceFile | None = None
    use: PromptUse = field(default_factory=PromptUse)

    def load(self, text: str) -> dict[str, Any]:
        """Returns the row in a JSON text, with the keys of its format. See `as_row_problem` for its errors."""
        return rename_columns(load_json(text), self.columns)

    def parse(self, row: Mapping[str, Any], form: str = "") -> ParsedRow:
        """Parses a row that `load` has returned. form: see `question`. Raises RowProblem."""
        try:
            return parse_prompt_row(row, self._format_name(form), self.role_map)
        except LayoutProblem as problem:
            raise add_advice(problem, row, self.file, self.use) from None

    def build_prompt(self, row: Mapping[str, Any], form: str = "") -> DatasetPrompt:
        """Returns the question in a row. form: the row's format if its file declares one. Raises RowProblem."""
        turns = "all" if has_turns(row, self._format_name(form)) else self.turns
        reference = row.get("reference")
        parsed = self.parse(row, form)
        if self.template == PLAIN:
            return DatasetPrompt(get_row_id(row), text=_plain_text(parsed), reference=reference)
        if parsed.has_images and not self.accepts_images:
            raise RowProblem("has images, which online training does not support.", "Use objective.name=sft or dpo.")
        messages, tools = _conversation(parsed)
        if messages[0]["role"] != "system" and self.system:
            messages = [{"role": "system", "content": self.system}, *messages]
        for message in messages:
            message.pop("train", None)
        answers = _answers(messages, turns)
        options = parsed.value.get("chat_template_kwargs", {}) if isinstance(parsed.value, dict) else {}
        given = messages[answers[-1]]["content"] if answers[-1] < len(messages) else ""
        expected = given if isinstance(given, str) else ""
        messages = messages[: answers[-1]]
        return DatasetPrompt(
            get_row_id(row),
            tuple(messages),
            answers,
            tuple(tools or ()),
            options,
            reference=reference,
            expected=expected,
        )

    def _format_name(self, form: str) -> str:
        return self.format if self.format != "auto" else form or "auto"


def warn_about_unused_content(files: Sequence[SourceFile], role_map: Mapping[str, str], use: PromptUse) -> None:
    """Warns if the questions in the first rows of a local dataset lack the content of a column."""
    for file in select_first_local_files(files):
        counter = ContentCounter(file, use)
        for raw in islice(read_rows(file.path, file.options), NUM_FIRST_ROWS):
            if raw.text is None or not file.is_guessed(raw.format):
                continue
            with suppress(Exception):  # the problem is reported when the row is answered
                row = parse_prompt_row(rename_columns(load_json(raw.text), file.columns), "auto", role_map)
                needed = [name for name in row.content_columns if not use.may_omit(name)]
                counter.add(raw.index, raw.line, row.ignored_columns, needed)
        if unused := counter.find_unused_content():
            logger.warning("%s", unused.to_error())


def get_row_id(row: Mapping[str, Any]) -> str | int | None:
    """Returns the row's own id if it is text or a number, else None."""
    value = row.get("id")
    return value if isinstance(value, str | int) and not isinstance(value, bool) and value != "" else None


def _conversation(row: ParsedRow) -> tuple[list[Message], list[Any]]:
    """Returns the messages and tools of a row. A plain text becomes a user message."""
    if row.kind in ("conversation", "image_text"):
        return list(row.value["messages"]), row.value.get("tools", [])
    if row.kind in ("preference", "kto"):
        return list(row.value["prompt"]), row.value.get("tools", [])
    return [{"role": "user", "content": _text(row)}], []


def _text(row: ParsedRow) -> str:
    if row.kind == "text":
        return str(row.value)
    if row.kind == "text2text":
        return str(row.value[0])
    if row.kind in ("ranked", "scored"):
        return str(row.value["input"])
    raise RowProblem(f"is a row of kind {row.kind}, which cannot be answered.")


def _plain_text(row: ParsedRow) -> str:
    """Returns the text to continue: a plain text, or the only message of a conversation that needs an answer."""
    if row.kind != "conversation":
        return _text(row)
    messages = row.value["messages"]
    asked = [message for message in messages if not (message is messages[-1] and message["role"] == "assistant")]
    if len(asked) != 1 or asked[0]["role"] != "user":
        raise RowProblem("is a conversation, but template=none needs plain text.", "Set template.")
    return str(asked[0]["content"])


def _answers(messages: list[Message], turns: str) -> tuple[int, ...]:
    """Returns the positions at which an answer is generated. Raises RowProblem if there is nothing to answer."""
    asked = len(messages)
    while asked and messages[asked - 1]["role"] == "assistant":
        asked -= 1
    if not asked or messages[asked - 1]["role"] == "system":
        raise RowProblem("contains nothing to answer.")
    if turns == "last":
        return (asked,)
    first = next(place for place, message in enumerate(messages) if message["role"] != "system")
    places = [place for place in range(first + 1, asked) if messages[place]["role"] == "assistant"]
    return (*places, asked)
