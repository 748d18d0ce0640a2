"""Output lines and their batches: the user's values in them, how `generate` counts their answers, and which ones
survive a new length limit."""

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from typing_extensions import TypedDict  # pydantic needs this one before Python 3.12

from raylm.config.generate import GenerateConfig
from raylm.data.files.cells import load_cells
from raylm.data.row_json import SpelledFloat

Line = dict[str, Any]
"""The JSON object in one line of an input or output file."""


def _read_number(text: str) -> float:
    number = float(text)
    return number if repr(number) == text else SpelledFloat(text)


_DECODER = json.JSONDecoder(parse_float=_read_number, parse_constant=lambda name: None if name == "NaN" else name)


def load_line(text: str | bytes) -> Any:
    """Parses JSON so that `dump_json` writes the same numbers again. JSON lacks NaN and infinities, so they become null
    and text."""
    return _DECODER.decode(text if isinstance(text, str) else text.decode())


def read_own_values(text: str) -> Line:
    """Returns a row's values as the user wrote them, for an output line."""
    return load_cells(text, _DECODER)


class ResultBatch(TypedDict):
    """The results for the rows [start, stop) of an input file, as one line of the log."""

    file: int
    start: int
    stop: int
    num_rows: int
    """The file's number of rows, or -1 if it isn't known yet."""
    rows: Sequence[Line]
    failed: Mapping[str, int]
    """Kind of error -> number of rows."""
    cut_off: Mapping[str, int]
    """Setting -> number of rows with an answer that it cut off."""
    completions: int
    prompt_tokens: int
    tokens: int
    seconds: float


@dataclass(frozen=True, slots=True)
class StoredRow:
    """An earlier attempt's result for one row of an input file. `num_rows` is the same as in `ResultBatch`."""

    file: int
    position: int
    num_rows: int
    line: Line


@dataclass(frozen=True, slots=True)
class AnswerReader:
    """Reads output lines, whose fields depend on the `n` and `turns` settings."""

    config: GenerateConfig

    def build_batch(self, file: int, start: int, lines: Sequence[Line], num_rows: int) -> ResultBatch:
        """Returns consecutive lines with their totals."""
        answered = [line for line in lines if not _get_error_kind(line)]
        answers = [answer for line in answered for answer in self._list_answers(line)]
        prompts = answers if self.config.turns == "all" else answered
        return ResultBatch(
            file=file,
            start=start,
            stop=start + len(lines),
            num_rows=num_rows,
            rows=lines,
            failed=Counter(filter(None, map(_get_error_kind, lines))),
            cut_off=Counter(filter(None, map(self._find_limit, lines))),
            completions=len(answers),
            prompt_tokens=sum(prompt["prompt_tokens"] for prompt in prompts),
            tokens=sum(answer["completion_tokens"] for answer in answers),
            seconds=0.0,
        )

    def fits(self, row: StoredRow) -> bool:
        """Returns whether all of a row's answers ended within `max_tokens`."""
        return all(
            answer["finish_reason"] == "stop" and answer["completion_tokens"] <= self.config.max_tokens
            for answer in self._list_answers(row.line)
        )

    def keep(self, row: StoredRow) -> ResultBatch | None:
        """Returns a row as a batch, or None if it must be generated again."""
        # A server may have refused the row because the earlier max_tokens left no room for its prompt.
        if self._find_limit(row.line) or _get_error_kind(row.line) == "too_long":
            return None
        return self.build_batch(row.file, row.position, [row.line], row.num_rows)

    def _find_limit(self, line: Line) -> str | None:
        """Returns the setting that cut off one of a row's answers, if any."""
        for answer in self._list_answers(line):
            if answer["finish_reason"] == "length":
                return "max_model_len" if 0 < answer["completion_tokens"] < self.config.max_tokens else "max_tokens"
        return None

    def _list_answers(self, line: Line) -> list[Line]:
        if _get_error_kind(line):
            return []
        if self.config.turns == "all":
            return list(line["turns"])
        return list(line["completions"]) if self.config.n > 1 else [line]


def _get_error_kind(line: Line) -> str | None:
    return line.get("error_kind") if line.get("completion") is None else None
