"""Reads dataset rows one by one, without Ray: for previews, conversions, counts and prompts."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby, islice
from typing import Any

from raylm.config.data import SourceConfig
from raylm.config.objective import ObjectiveConfig
from raylm.data.formats.parse import ParsedRow, parse_row
from raylm.data.formats.preference_pairs import classify_row
from raylm.data.schema import LayoutProblem, RowProblem, UnusedRow, as_row_problem, load_json
from raylm.data.sources.advice import ContentCounter, add_advice
from raylm.data.sources.readers import format_position, read_rows
from raylm.data.sources.resolve import (
    NUM_FIRST_ROWS,
    SourceFile,
    count_unused_records,
    list_files,
    select_first_local_files,
)
from raylm.data.templates.reasoning import split_reasoning
from raylm.errors import DataError


@dataclass(frozen=True, slots=True)
class FileRow:
    """A row of a file. row: None if the row has a problem. is_malformed: False if the row is valid but cannot be
    used, such as one that `raylm generate` could not answer. has_wrong_layout: the problem is a LayoutProblem."""

    file: SourceFile
    index: int
    line: int
    row: ParsedRow | None
    problem: str = ""
    is_malformed: bool = False
    has_wrong_layout: bool = False

    @property
    def where(self) -> str:
        """File and position, for messages."""
        return format_position(self.file.path, self.index, self.line)


def iterate_rows(sources: Sequence[SourceConfig], role_map: Mapping[str, str]) -> Iterator[FileRow]:
    """Yields all rows in order, including those with problems. Raises DataError if a file is missing."""
    files = list_files(sources)
    count_unused_records(files)
    for file in files:
        yield from _rows_of(file, role_map)


def check_unused_content(rows: Iterable[FileRow]) -> Iterator[FileRow]:
    """Yields the rows. Raises DataError after the last row of a file whose detected format leaves content unused."""
    for file, rows_of_file in groupby(rows, lambda file_row: file_row.file):
        counter = ContentCounter(file)
        for file_row in rows_of_file:
            if row := file_row.row:
                counter.add(file_row.index, file_row.line, row.ignored_columns, row.content_columns)
            yield file_row
        if unused := counter.find_unused_content():
            raise unused.to_error()


def read_first_rows(file: SourceFile, role_map: Mapping[str, str]) -> list[FileRow]:
    """Returns the first rows of a file. Raises DataError if their detected format leaves content unused."""
    return list(check_unused_content(islice(_rows_of(file, role_map), NUM_FIRST_ROWS)))


def _rows_of(file: SourceFile, role_map: Mapping[str, str]) -> Iterator[FileRow]:
    for raw in read_rows(file.path, file.options):
        if raw.text is None:
            yield FileRow(file, raw.index, raw.line, None, raw.problem, is_malformed=True)
            continue
        try:
            file_row = FileRow(file, raw.index, raw.line, parse_text(raw.text, raw.format, file, role_map))
        except Exception as error:
            fault = as_row_problem(error)
            is_malformed = not isinstance(fault, UnusedRow)
            file_row = FileRow(
                file, raw.index, raw.line, None, str(fault), is_malformed, isinstance(fault, LayoutProblem)
            )
        yield file_row


def check_first_rows(
    files: Sequence[SourceFile], role_map: Mapping[str, str], objective: ObjectiveConfig, *, on_bad_row: str
) -> None:
    """Checks the first rows in the first local file of each dataset, to find unknown formats, unused content and rows
    for another objective before the run starts. Raises DataError."""
    for file in select_first_local_files(files):
        first = next(iter(read_first_rows(file, role_map)), None)
        if first and first.row and (problem := objective.describe_kind_mismatch(classify_row(first.row))):
            raise DataError(first.where, *problem)
        if first and first.is_malformed and on_bad_row == "error":
            is_general = first.index < 0 or first.has_wrong_layout  # concerns all rows
            remedy = "" if is_general else "Fix the row, or set data.on_bad_row=quarantine."
            raise DataError(first.where, first.problem, remedy)


def parse_text(text: str, form: str, file: SourceFile, role_map: Mapping[str, str]) -> ParsedRow:
    """Parses the JSON text of a row. form: format according to the file itself.

    The result has `content_columns` only if its format is a guess. See `as_row_problem` for its errors.
    """
    name = file.format if file.format != "auto" else form or "auto"
    instance = load_json(text)
    if name == "auto" and not file.columns and isinstance(instance, dict):
        instance = _with_answer(instance)
    try:
        row = parse_row(instance, name, role_map, file.columns)
    except LayoutProblem as problem:
        raise add_advice(problem, instance, file) from None
    return replace(row, content_columns=()) if row.content_columns and not file.is_guessed(form) else row


def _with_answer(row: dict[str, Any]) -> dict[str, Any]:
    """Returns a row of `raylm generate` as a conversation, or as a text with its continuation. Other rows are returned
    unchanged.

    Raises UnusedRow if it has no complete answer, and RowProblem if it has several.
    """
    if "error_kind" in row and row.get("answer", "") is None:
        raise UnusedRow("no_answer", f"has no answer: {row.get('error')}")
    if not {"answer", "answers"} & row.keys() or "prompt_tokens" not in row:
        return row
    if "answers" in row:
        raise RowProblem("has several answers, and training needs one.", "Generate them with n=1.")
    if row.get("finish_reason") == "length":
        raise UnusedRow("cut", "has an answer that was cut at max_tokens. Generate it again with a higher value.")
    if "messages" not in row:
        return {"prompt": row.get("prompt"), "completion": row["answer"]}
    return {"messages": [*row["messages"], _answer_message(row)], "tools": row.get("tools")}


def _answer_message(row: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the answer in a row of `raylm generate`. Raises UnusedRow if it has only thinking.

    Thinking in <think> tags stays in the text, as in other datasets, so that templates without thinking can train it.
    Other markers belong to one family of models, and the template writes its own.
    """
    if not isinstance(row.get("final_answer"), str):
        return {"role": "assistant", "content": row["answer"]}
    if not row["final_answer"].strip():
        raise UnusedRow("no_answer", "has thinking, but no answer after it.")
    text = row.get("full_completion") or row["answer"]
    reasoning = split_reasoning(text).reasoning
    if reasoning is None or text.lstrip().startswith("<think>"):
        return {"role": "assistant", "content": text}
    return {"role": "assistant", "content": row["final_answer"], "reasoning": reasoning}
