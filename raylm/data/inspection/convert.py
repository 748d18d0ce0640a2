"""Writes rows as JSON Lines in raylm's standard formats: for `raylm data convert`, `generate` and held-out rows."""

import re
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa

from raylm.config.data import DataConfig
from raylm.config.objective import PAIRS
from raylm.data.dataset import Use, open_dataset
from raylm.data.detection.resolve import SourceFile, log_layouts
from raylm.data.detection.rows import check_columns, iterate_file, parse_text
from raylm.data.files.readers import LINES
from raylm.data.formats.content import load_row
from raylm.data.formats.images import as_content_parts, locate_image
from raylm.data.formats.parsed_row import ParsedRow
from raylm.data.formats.preference_pairs import classify_row, select_pair
from raylm.data.formats.renaming import find_own_names, fold_name, rename_columns
from raylm.data.prompts import PromptUse
from raylm.data.row_json import MissingText, dump_json
from raylm.errors import DataError
from raylm.storage.locks import work_folder
from raylm.storage.urls import hide_secrets

_CONVERTED_KINDS = ("text", "text2text", "conversation")
_TEXT_ONLY = "To convert only the text, pass '{path: FILE, columns: {images: []}}' as the source."
_OUTPUT_NAMES = re.compile(
    "id|file|row|prompt|messages|tools|turns|reference|completions?|full_completion|final_answer|finish_reason"
    "|(prompt|completion)_tokens|token_ids|logprobs|error|error_kind|label|scores?|chosen(_messages)?|rejected_response"
    "|tool_calls|text_without_calls|has_broken_call"
)
"""Names that mean something in `generate`'s output. With a `label`, a line would train as a rated completion."""


def convert_dataset(config: DataConfig, target: Path) -> int:
    """Atomically writes all of data.train to `target`, with conversations in OpenAI's format.

    Returns:
        The number of rows.

    Raises:
        DataError: For malformed rows, unsupported ones, and unused content.
    """
    if target.suffix != ".jsonl":
        raise DataError(str(target), "does not end with .jsonl.", "`datasets` and pandas can convert JSON Lines.")
    if target.exists():
        raise DataError(str(target), "already exists.", "Remove it, or choose another name.")
    if any(source.weight != 1 for source in config.train):
        raise DataError("weight", "has no effect on a conversion.", "Remove it.")
    files = open_dataset(config.train, Use.CONVERSION, "the source").files
    check_columns(files, config.role_map)
    log_layouts(files)
    file_rows = (row for file in files for row in iterate_file(file, config.role_map))
    num_rows = 0
    try:
        with work_folder(target) as work_dir:
            with (work_dir / target.name).open("w", encoding="utf-8", newline="\n") as file:
                for file_row in file_rows:
                    if file_row.row is None:
                        raise DataError(file_row.where, file_row.problem)
                    if file_row.row.kind not in _CONVERTED_KINDS:
                        raise _explain_unconverted(file_row.row, file_row.where)
                    file.write(dump_json(_to_json_object(file_row.row)) + "\n")
                    num_rows += 1
            (work_dir / target.name).replace(target)
    except OSError as error:
        raise DataError(str(target), f"cannot be written: {error.strerror}.") from None
    return num_rows


def format_standalone_rows(rows: pa.Table, files: Sequence[SourceFile], role_map: Mapping[str, str]) -> str:
    """Returns JSON Lines that give the same tokens as these rows, from any folder and without their datasets' settings.

    Args:
        rows: Valid SFT rows or preference pairs, as RAW_SCHEMA.
    """
    lines = []
    for raw in rows.to_pylist():
        file = files[raw["file"]]
        row = parse_text(raw["text"], raw["format"], file, role_map)
        lines.append(dump_json(to_standalone_object(row, file.path)) + "\n")
    return "".join(lines)


def format_prompt_rows(rows: pa.Table, files: Sequence[SourceFile], use: PromptUse) -> str:
    """Returns RAW_SCHEMA rows as JSON Lines with `columns` applied. They keep the names that rewards may use."""
    lines = []
    for raw in rows.to_pylist():
        file = files[raw["file"]]
        original = load_row(raw["text"], plain=file.options.plain)
        named = {name: original[name] for name in sorted(use.reward_columns or ()) if name in original}
        row = named | rename_columns(original, file.columns)
        # In JSON, `NULL` would be text.
        row |= {name: None for name, cell in row.items() if isinstance(cell, MissingText) and name not in named}
        own_names = find_own_names(row, file.aliases)  # these few rows might not give the same guess
        if "prompt" in own_names:
            row["prompt"] = row[own_names["prompt"]]
        if raw["format"] == LINES and "text" in row:  # `text` alone would no longer be a user message
            row["prompt"] = row["text"]
        lines.append(dump_json(row, ensure_ascii=True) + "\n")
    return "".join(lines)


def choose_output_name(name: str, columns: Collection[str]) -> str:
    """Returns the name of one of a row's `columns` in `generate`'s output, with a prefix if it's reserved there."""
    if _OUTPUT_NAMES.fullmatch(fold_name(name)):
        while name in columns:
            name = f"input_{name}"
    return name


def to_openai_format(messages: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Returns the messages with JSON-encoded tool arguments, and ids that link each tool call to its result."""
    converted: list[dict[str, Any]] = []
    ids = deque[str]()
    for message in map(dict, messages):
        if calls := message.get("tool_calls"):
            message["tool_calls"] = []
            for call in calls:
                ids.append(call.get("id") or f"call-{len(converted)}-{len(ids)}")
                function = dict(call["function"])
                if not isinstance(function["arguments"], str):
                    function["arguments"] = dump_json(function["arguments"])
                message["tool_calls"].append({"id": ids[-1], "type": "function", "function": function})
        elif message["role"] == "tool" and ids:
            message = {"tool_call_id": ids.popleft(), **message}
        converted.append(message)
    return converted


def to_standalone_object(row: ParsedRow, path: str) -> dict[str, Any]:
    """Returns a row of the file at `path` in a form that needs no dataset settings, without its unused columns."""
    if row.kind == "kto":
        return {**row.fields, "prompt": _restore_text_prompt(row, row.fields["prompt"])}
    if classify_row(row) == PAIRS:
        return _to_pair_object(row, path)
    if row.kind == "tokens":
        return {"input_ids": row.tokens[0], "labels": row.tokens[1]}
    if row.kind == "image_text":
        return {**row.fields, "messages": [to_standalone_message(each, path) for each in row.fields["messages"]]}
    if row.kind == "conversation" and row.other_answers and (listed := _to_squad_object(row)):
        return listed
    if row.kind == "conversation" and (texts := row.find_prompt_and_completion()):
        return {"question": texts[0], "answer": texts[1]}  # unlike a message, it may already have the chat template
    return _to_json_object(row)


def to_standalone_message(message: Mapping[str, Any], path: str) -> dict[str, Any]:
    """Returns a message of the file at `path`, with image paths that work from any folder."""
    if "images" not in message:
        return dict(message)
    images = [hide_secrets(locate_image(image, path)) for image in message["images"]]
    return as_content_parts({**message, "images": images})


def _to_squad_object(row: ParsedRow) -> dict[str, Any] | None:
    """Returns a row in the format that can list all its acceptable answers. None if it has earlier turns."""
    *earlier, question, answer = row.fields["messages"]
    if [message["role"] for message in earlier] not in ([], ["system"]):
        return None
    system = {"system": earlier[0]["content"]} if earlier else {}
    options = {key: value for key, value in row.fields.items() if key != "messages"}
    answers = {"text": [answer["content"], *row.other_answers], "answer_start": []}
    return {**system, "question": question["content"], "answers": answers, **options}


def _to_pair_object(row: ParsedRow, path: str) -> dict[str, Any]:
    pair = {key: row.fields[key] for key in ("tools", "chat_template_kwargs", "margin") if key in row.fields}
    prompt = row.fields.get("prompt") or [{"role": "user", "content": row.fields["input"]}]
    for key, messages in zip(("prompt", "chosen", "rejected"), (prompt, *select_pair(row)), strict=True):
        pair[key] = [to_standalone_message(message, path) for message in messages]
    return {**pair, "prompt": _restore_text_prompt(row, pair["prompt"])}


def _restore_text_prompt(row: ParsedRow, prompt: Sequence[Mapping[str, Any]]) -> object:
    """Returns a prompt as text if it was written that way, because it may already have the chat template."""
    content = prompt[0]["content"]
    is_text = row.has_text_prompt and isinstance(content, str) and prompt == [{"role": "user", "content": content}]
    return content if is_text else prompt


def _to_json_object(row: ParsedRow) -> dict[str, Any]:
    if row.kind == "text":
        values: dict[str, Any] = {"text": row.text} if row.add_eos else {"text": row.text, "add_eos": False}
        return {**values, "document_hash": row.document_hash} if row.document_hash else values
    if row.kind == "text2text":
        pair = {"input": row.text_pair[0], "output": row.text_pair[1]}
        return pair if row.may_be_chat else {"type": "text2text", **pair}
    return dict(row.fields)


def _explain_unconverted(row: ParsedRow, where: str) -> DataError:
    remedy = _TEXT_ONLY if row.kind == "image_text" else ""
    return DataError(where, f"is a row of kind {row.kind}, which cannot be converted yet.", remedy)
