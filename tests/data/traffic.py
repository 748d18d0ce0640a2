"""Folders of recorded completions, written line by line in the documented format."""

import json
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from raylm.config.data import DataConfig, SourceConfig
from raylm.data.preview import mark_trained, preview_rows
from raylm.data.sources import resolve
from raylm.data.sources.readers import read_rows
from raylm.data.tokenization.source import TokenizerSource

_COMPLETION_KEYS = ("index", "content", "is_cut", "completion_ids", "reasoning", "tool_calls")


class Traffic:
    """A folder that two replicas have written."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        folder.mkdir(exist_ok=True)

    def answer(self, number: int, text: str, *, ids: Sequence[int] = (), body: Any = None, **more: Any) -> None:
        request = {"model": "m", "messages": [{"role": "user", "content": f"question {number}"}], **(body or {})}
        line = {"id": f"a{number}", "index": 0, "key": "k", "model": "m", "request": request, "content": text}
        line |= {"is_cut": False, **more}
        if ids:
            line |= {"prompt_ids": [5, 6], "completion_ids": ids}
        line["completions"] = [{key: line.pop(key) for key in _COMPLETION_KEYS if key in line}]
        self._append(number % 2, line)

    def rate(self, number: int, key: str = "k", **opinion: Any) -> None:
        self._append(0, {"feedback": f"a{number}", "key": key, "index": 0, **opinion})

    def source(self, form: str = "conversation", **filters: Any) -> SourceConfig:
        return SourceConfig(path=str(self.folder), format=form, **filters)

    def rows(self, form: str = "conversation", **filters: Any) -> list[Any]:
        [file] = resolve.list_files([self.source(form, **filters)])
        return [json.loads(row.text) if row.text else row.problem for row in read_rows(file.path, file.options)]

    def unused(self, form: str = "conversation", **filters: Any) -> dict[str, int]:
        return resolve.count_unused_records(resolve.list_files([self.source(form, **filters)]))

    def preview(self, form: str, model: Path) -> list[str]:
        """Returns the text of each sequence, with brackets around the tokens that carry loss."""
        rows = preview_rows(DataConfig(train=(self.source(form),)), TokenizerSource(str(model), "tiny"), count=20)
        marked = (mark_trained([token[1] for token in row.tokens], [token[2] for token in row.tokens]) for row in rows)
        return [text.rstrip() for text in marked]

    def _append(self, replica: int, line: dict[str, Any]) -> None:
        time = datetime.now(UTC).isoformat(timespec="milliseconds")
        with (self.folder / f"{replica}.traffic.jsonl").open("a") as file:
            file.write(json.dumps({**line, "time": time}, separators=(",", ":")) + "\n")
