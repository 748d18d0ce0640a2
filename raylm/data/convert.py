"""Converts datasets to JSON Lines. A row that cannot be read stops the conversion."""

import json
from pathlib import Path
from typing import Any

from raylm.config.data import DataConfig
from raylm.data.formats.parse import ParsedRow
from raylm.data.sources.rows import check_unused_content, iterate_rows
from raylm.errors import DataError
from raylm.utils.locks import work_folder


def convert_dataset(config: DataConfig, target: Path) -> int:
    """Writes all rows of data.train to `target`, conversations in OpenAI's format. The file is complete or absent.

    Returns the number of rows. Raises DataError for malformed rows, unsupported ones, and unused content.
    """
    if target.suffix != ".jsonl":
        raise DataError(str(target), "does not end with .jsonl.", "`datasets` and pandas can convert JSON Lines.")
    if target.exists():
        raise DataError(str(target), "already exists.", "Remove it, or choose another name.")
    if any(source.weight != 1 for source in config.train):
        raise DataError("weight", "has no effect on a conversion.", "Remove it.")
    num_rows = 0
    try:
        with work_folder(target) as work_dir:
            with (work_dir / target.name).open("w", encoding="utf-8", newline="\n") as file:
                for file_row in check_unused_content(iterate_rows(config.train, config.role_map)):
                    if file_row.row is None:
                        raise DataError(file_row.where, file_row.problem)
                    file.write(json.dumps(_to_json_object(file_row.row, file_row.where), ensure_ascii=False) + "\n")
                    num_rows += 1
            (work_dir / target.name).replace(target)
    except OSError as error:
        raise DataError(str(target), f"cannot be written: {error.strerror}.") from None
    return num_rows


def _to_json_object(row: ParsedRow, where: str) -> dict[str, Any]:
    if row.kind == "text":
        return {"text": row.text}
    if row.kind == "text2text":
        return {"input": row.text_pair[0], "output": row.text_pair[1]}
    if row.kind != "conversation":
        raise DataError(where, f"is a row of kind {row.kind}, which cannot be converted yet.")
    return dict(row.fields)
