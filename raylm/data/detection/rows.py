"""Reads dataset rows one by one, without Ray: for previews, conversions, counts and prompts."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from raylm.config.objective import SUPERVISED, ObjectiveConfig
from raylm.data.detection.advice import Parse, check_parsed_columns
from raylm.data.detection.resolve import (
    NUM_CHECKED_ROWS,
    SourceFile,
    read_first_raw_rows,
    select_first_local_files,
)
from raylm.data.files.readers import RawRow, format_position, name_row, read_rows
from raylm.data.formats.content import load_row
from raylm.data.formats.parse import choose_format, parse_row
from raylm.data.formats.parsed_row import ParsedRow
from raylm.data.formats.preference_pairs import classify_row
from raylm.data.formats.reasoning import split_reasoning
from raylm.data.formats.tool_calls import get_call_turn
from raylm.data.formats.unclear_answers import check_answers
from raylm.data.problems import DropReason, RowProblem, UnusedRow, as_row_problem, list_bad_rows
from raylm.data.row_json import PROBLEM_MARK
from raylm.errors import DataError


@dataclass(frozen=True, slots=True)
class FileRow:
    """A parsed row, or the reason it can't be used.

    Attributes:
        index: See RawRow.
        line: See RawRow.
        row: None if the row has a problem.
    """

    file: SourceFile
    index: int
    line: int
    row: ParsedRow | None
    problem: str = ""
    reason: DropReason | None = None

    @property
    def where(self) -> str:
        """File and position, for messages."""
        return format_position(self.file.path, self.index, self.line)

    @property
    def row_kind(self) -> str | None:
        """What the row can train, as a key of ROW_KINDS. None if it has a problem."""
        return classify_row(self.row) if self.row else None


def check_columns(files: Sequence[SourceFile], role_map: Mapping[str, str], kind: str = SUPERVISED) -> None:
    """Raises DataError if a dataset's columns match no format or leave content unused. The advice suits `kind`."""
    check_parsed_columns(files, make_row_parser(role_map), kind)


def make_row_parser(role_map: Mapping[str, str]) -> Parse:
    """Returns a function that parses rows as training does."""
    return lambda raw, file: parse_text(raw.text or "", raw.format, file, role_map)


def read_first_rows(file: SourceFile, role_map: Mapping[str, str]) -> list[FileRow]:
    """Returns the first rows of a file."""
    return [parse_raw_row(raw, file, role_map) for raw in read_first_raw_rows(file)]


def read_selected_rows(file: SourceFile, indices: set[int]) -> list[RawRow]:
    """Returns the rows of a file with these indices. Stops reading after the last one."""
    if not indices:
        return []
    remaining = set(indices)
    rows = []
    for row in read_rows(file.path, file.options):
        if row.index in remaining:
            rows.append(row)
            remaining.remove(row.index)
        if not remaining:
            break
    return rows


def iterate_file(file: SourceFile, role_map: Mapping[str, str]) -> Iterator[FileRow]:
    """Yields a file's rows in order, including those with problems."""
    return (parse_raw_row(raw, file, role_map) for raw in read_rows(file.path, file.options))


def parse_raw_row(raw: RawRow, file: SourceFile, role_map: Mapping[str, str]) -> FileRow:
    """Returns a parsed row, or the reason it can't be used."""
    if raw.text is None:
        return FileRow(file, raw.index, raw.line, None, raw.problem, DropReason.MALFORMED)
    try:
        return FileRow(file, raw.index, raw.line, parse_text(raw.text, raw.format, file, role_map))
    except Exception as error:
        problem = as_row_problem(error)
        return FileRow(file, raw.index, raw.line, None, str(problem), problem.reason)


def check_first_rows(
    files: Sequence[SourceFile], role_map: Mapping[str, str], objective: ObjectiveConfig, *, on_bad_row: str
) -> None:
    """Checks the start of each dataset's files, to catch unknown formats, unused content and rows meant for
    a different objective before the run starts.

    Raises:
        DataError: The data can't be read or used.
    """
    check_columns(files, role_map, objective.spec.row_kind)
    for file in select_first_local_files(files):
        raw_rows = read_first_raw_rows(file, NUM_CHECKED_ROWS)
        if not raw_rows:
            continue
        first = parse_raw_row(raw_rows[0], file, role_map)
        if first.row_kind:
            problem = objective.describe_kind_mismatch(first.row_kind)
            if problem:
                raise DataError(first.where, *problem)
        if first.reason == DropReason.MALFORMED and on_bad_row != "quarantine":
            remedy = "" if first.index < 0 else "Fix the row, or set on_bad_row=quarantine."
            rows = (parse_raw_row(raw, file, role_map) for raw in raw_rows)
            bad = [name_row(file.path, row.index, row.line) for row in rows if row.reason == DropReason.MALFORMED]
            listed = list_bad_rows(bad, f"of the first {len(raw_rows):,} rows")
            raise DataError(first.where, first.problem + listed, remedy)


def parse_text(text: str, declared_format: str, file: SourceFile, role_map: Mapping[str, str]) -> ParsedRow:
    """Parses the JSON text of a row. See `as_row_problem` for its errors.

    Args:
        declared_format: Format according to the file itself.
    """
    format_name = choose_format(file.format, declared_format, file.columns)
    instance = load_row(text, plain=file.options.plain)
    if format_name == "auto" and not file.columns and isinstance(instance, dict):
        instance = _convert_generated_row(instance)
    row = parse_row(instance, format_name, role_map, file.columns, file.aliases)
    if PROBLEM_MARK in text:
        check_answers(row, instance)
    file.check_late_content(row, instance)
    return file.resolve_images(row)


def _convert_generated_row(row: dict[str, Any]) -> dict[str, Any]:
    """Returns a row of `raylm generate` as a conversation, or as a text with its continuation. Other rows are returned
    unchanged.

    Raises:
        UnusedRow: It has no finished completion.
        RowProblem: It has several.
    """
    if "error_kind" in row and row.get("completion", "") is None:
        raise UnusedRow(DropReason.NO_COMPLETION, f"has no completion: {row.get('error')}")
    if "label" in row:  # a KTO dataset, whose label a conversation would lose
        return row
    # A prompt-completion dataset can have `prompt_tokens` too.
    is_single = {"completion", "finish_reason", "completion_tokens"} <= row.keys()
    if is_single and row["finish_reason"] == "length":
        problem = "has a completion that was truncated at max_tokens. Regenerate it with a higher limit."
        raise UnusedRow(DropReason.CUT, problem)
    if is_single and row.get("has_broken_call"):
        raise UnusedRow(DropReason.UNREADABLE, "has a generated tool call that can't be read.")
    if "prompt_tokens" not in row or not (is_single or "completions" in row):
        return row
    if "completions" in row:
        raise RowProblem("has several completions, but training needs one.", "Generate them with n=1.")
    if "messages" not in row:
        return {"type": "text2text", "prompt": row.get("prompt"), "completion": row["completion"]}
    return {"messages": [*row["messages"], _build_assistant_turn(row)], "tools": row.get("tools")}


def _build_assistant_turn(row: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the completion in a row of `raylm generate` as a message.

    Thinking in <think> tags stays in the text, as in other datasets, so that templates without thinking can train it.
    Other markers belong to one family of models, and the template writes its own.

    Raises:
        UnusedRow: It has only thinking.
    """
    if turn := get_call_turn(row):
        parts = split_reasoning(row.get("full_completion") or row["completion"])
        if parts.reasoning is not None and parts.text.lstrip().startswith("<think>"):
            return {**turn, "content": parts.text.removesuffix(parts.answer) + turn["content"]}
        return {**turn, "reasoning": parts.reasoning}
    if not isinstance(row.get("final_answer"), str):
        return {"role": "assistant", "content": row["completion"]}
    if not row["final_answer"].strip():
        raise UnusedRow(DropReason.NO_COMPLETION, "has thinking, but no final answer after it.")
    text = row.get("full_completion") or row["completion"]
    reasoning = split_reasoning(text).reasoning
    if reasoning is None or text.lstrip().startswith("<think>"):
        return {"role": "assistant", "content": text}
    return {"role": "assistant", "content": row["final_answer"], "reasoning": reasoning}
