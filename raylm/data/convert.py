"""Converts datasets to JSON Lines. A row that cannot be read stops the conversion."""

import json
from pathlib import Path

from raylm.config.data import DataConfig
from raylm.data.formats.parse import ParsedRow
from raylm.data.sources.rows import check_unused_content, iterate_rows
from raylm.errors import DataError
from raylm.utils.locks import work_folder


def convert_dataset(section: DataConfig, target: Path) -> int:
    """Writes all rows of data.train to `target`, conversations in OpenAI's format. The file is complete or absent.

    Returns the number of rows. Raises DataError for malformed rows, unsupported ones, and unused content.
    """
    if target.suffix != ".jsonl":
        raise DataError(str(target), "does not end with .jsonl.", "`datasets` and pandas can convert JSON Lines.")
    if target.exists():
        raise DataError(str(target), "already exists.", "Remove it, or choose another name.")
    rows = 0
    try:
        with work_folder(target) as work:
            with (work / target.name).open("w", encoding="utf-8", newline="\n") as file:
                for found in check_unused_content(iterate_rows(section.train, section.role_map)):
                    if found.row is None:
                        raise DataError(found.where, found.problem)
                    file.write(json.dumps(_as_mapping(found.row, found.where), ensure_ascii=False) + "\n")
                    rows += 1
            (work / target.name).replace(target)
    except OSError as error:
        raise DataError(str(target), f"cannot be written: {error.strerror}.") from None
    return rows


def _as_mapping(row: ParsedRow, where: str) -> dict[str, object]:
    if row.kind == "text":
        return {"text": row.value}
    if row.kind == "text2text":
        return {"input": row.value[0], "output": row.value[1]}
    if row.kind != "conversation":
        raise DataError(where, f"is a row of kind {row.kind}, which cannot be converted yet.")
    return dict(row.value)
