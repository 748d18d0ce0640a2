"""Counts of used and rejected rows of a dataset.

Training, `raylm plan` and `raylm data stats` all use `make_table`, so they reject the same rows.
"""

import json
import logging
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import groupby
from pathlib import Path
from typing import Any, Literal

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raylm.config.data import SourceConfig
from raylm.config.objective import ObjectiveConfig
from raylm.data.formats.content import PromptUse
from raylm.data.formats.parse import describe_column
from raylm.data.schema import BLANK
from raylm.data.sources.advice import ContentCounter, UnusedContent
from raylm.data.sources.readers import format_position
from raylm.data.sources.resolve import SourceFile
from raylm.data.tokenization.row_tokenizer import HEAD_SCHEMA, TOKENS_SCHEMA
from raylm.data.tokenization.table import SourceWeights, TokenTable
from raylm.errors import DataError
from raylm.utils.filesystem import format_path
from raylm.utils.formatting import format_count, join_names

logger = logging.getLogger(__name__)

FIX_ROW = "Fix the row, or set data.on_bad_row=quarantine."
CONTENT_COLUMNS = ["file", "index", "line", "omitted", "content_columns"]
"""The columns of HEAD_SCHEMA that reveal unused content."""
_STORED_HEAD = ("file", "index", "line", "whole", "first", "value")
"""The columns of HEAD_SCHEMA that `TokenTable.stored` keeps."""
_COUNTS = ("used", "for_evaluation", "sequences", "tokens", "loss_tokens")


@dataclass(frozen=True, slots=True)
class RejectedRow:
    """A row that is not used. index: position in the file. line: from 1; 0 if unknown."""

    file: str
    index: int
    reason: str
    problem: str
    line: int = 0

    @property
    def where(self) -> str:
        """File and position, for messages."""
        return format_position(self.file, self.index, self.line)


@dataclass(frozen=True, slots=True)
class SourceReport:
    """Counts of one dataset. tokens: per epoch, so a weight of 2 counts them twice."""

    path: str
    rows: int
    used: int
    tokens: int


@dataclass(frozen=True, slots=True)
class DataReport:
    """Counts of the rows of a window, or of several.

    used: number of rows that are used.
    rejected: the rows that are not used. A sum of reports has only the first row of each reason.
    rejected_by_reason: reason -> number of rows, in order of first appearance.
    sequences: more than `used` if rows are split.
    for_evaluation: used rows that `data.eval_ratio` holds out.
    omitted: parts of used rows that are not trained, such as an unknown key of messages -> number of rows.
    kinds: used sequences by kind (ROW_KINDS).
    unused_content: the columns of each file that its detected format does not use.
    """

    used: int
    rejected: tuple[RejectedRow, ...]
    rejected_by_reason: Mapping[str, int]
    tokens: int
    loss_tokens: int
    sequences: int = 0
    for_evaluation: int = 0
    sources: tuple[SourceReport, ...] = ()
    omitted: Mapping[str, int] = field(default_factory=dict)
    kinds: Mapping[str, int] = field(default_factory=dict)
    unused_content: tuple[UnusedContent, ...] = ()

    @property
    def rows(self) -> int:
        """Number of rows that were read."""
        return self.used + sum(self.rejected_by_reason.values())

    @classmethod
    def from_summary(cls, summary: Mapping[str, Any]) -> "DataReport":
        """Returns the counts of `summarize`."""
        return cls(
            **{name: summary[name] for name in _COUNTS},
            rejected=(),
            rejected_by_reason=summary["rejected"],
            omitted=summary["omitted"],
            sources=tuple(SourceReport(**source) for source in summary["sources"]),
        )

    def add(self, other: "DataReport") -> "DataReport":
        """Returns the sum with the report of a later window. Its size does not depend on the number of rows.
        `unused_content` stays that of the first window."""
        first_rows: dict[str, RejectedRow] = {}
        for row in (*self.rejected, *other.rejected):
            first_rows.setdefault(row.reason, row)
        sources = [
            SourceReport(left.path, left.rows + right.rows, left.used + right.used, left.tokens + right.tokens)
            for left, right in zip(self.sources, other.sources, strict=True)
        ]
        return replace(
            self,
            **{name: getattr(self, name) + getattr(other, name) for name in _COUNTS},
            rejected=tuple(first_rows.values()),
            rejected_by_reason=_add_counts(self.rejected_by_reason, other.rejected_by_reason),
            sources=tuple(sources),
            omitted=_add_counts(self.omitted, other.omitted),
            kinds=_add_counts(self.kinds, other.kinds),
        )

    def check(self, where: str, *, on_bad_row: Literal["error", "quarantine"], max_bad_ratio: float) -> None:
        """Raises DataError for unused content, for the first malformed row, if too many rows are rejected,
        or if none is left.

        Logs a warning for parts of used rows that are not trained.
        """
        self.check_unused_content()
        self.check_malformed(on_bad_row)
        bad_rows = [row for row in self.rejected if row.reason != BLANK]
        first_bad_row = f"The first: {bad_rows[0].where} {bad_rows[0].problem}" if bad_rows else ""
        if self.used == 0:
            detail = f" ({self.describe_rejected()})" if self.rejected else ""
            raise DataError(where, f"no row can be used{detail}.", first_bad_row)
        if problem := describe_bad_ratio(self.used, self.rejected_by_reason, max_bad_ratio):
            raise DataError(where, problem, first_bad_row)
        self.warn_about_omitted(where)

    def warn_about_omitted(self, where: str) -> None:
        """Logs a warning for the parts of used rows that are not trained."""
        if self.omitted:
            get_count = self.omitted.__getitem__
            groups = groupby(sorted(self.omitted, key=get_count, reverse=True), get_count)
            parts = [f"{join_names([*names])} ({format_count(rows, 'row')})" for rows, names in groups]
            logger.warning("%s: not used for training: %s", where, join_names(parts))

    def check_malformed(self, on_bad_row: Literal["error", "quarantine"], remedy: str = FIX_ROW) -> None:
        """With on_bad_row=error, raises DataError for the first malformed row."""
        for row in self.rejected:
            if row.reason == "malformed" and on_bad_row == "error":
                raise DataError(row.where, row.problem, remedy)

    def check_unused_content(self) -> None:
        """Raises DataError if the detected format of a file leaves a column with content unused."""
        if self.unused_content:
            raise self.unused_content[0].to_error()

    def check_kind(self, where: str, objective: ObjectiveConfig) -> None:
        """Raises DataError if the objective cannot train on some of the used rows."""
        for kind, count in self.kinds.items():
            if mismatch := objective.describe_kind_mismatch(kind):
                problem, remedy = mismatch
                raise DataError(where, f"{count} of {sum(self.kinds.values())} sequences: {problem}", remedy)

    def describe_rejected(self) -> str:
        """Returns `too_long 3, no_loss 1`, or `none`."""
        return ", ".join(f"{reason} {count}" for reason, count in self.rejected_by_reason.items()) or "none"

    def describe(self) -> str:
        """Returns all counts in one line, and each dataset's fraction of the tokens if there are several."""
        line = (
            f"{format_count(self.rows, 'row')}, {self.used:,} used, rejected: {self.describe_rejected()}; "
            f"{format_count(self.tokens, 'token')}"
        )
        if self.loss_tokens:  # else they are prompts
            line += f", {self.loss_tokens:,} carry loss"
        total = sum(source.tokens for source in self.sources)
        if len(self.sources) > 1 and total:
            fractions = ", ".join(f"{source.path} {source.tokens / total:.1%}" for source in self.sources)
            line += f"; fractions of an epoch's tokens: {fractions}"
        return line

    def summarize(self) -> dict[str, Any]:
        """Returns the counts as a JSON object."""
        return {
            **{name: getattr(self, name) for name in ("rows", *_COUNTS)},
            "rejected": dict(self.rejected_by_reason),
            "omitted": dict(self.omitted),
            "sources": [asdict(source) for source in self.sources],
        }

    def write_rejected(self, path: Path, *, append: bool = False) -> None:
        """Writes each rejected row that is not blank as a line of JSON. Creates no file if there are none."""
        if bad_rows := [row for row in self.rejected if row.reason != BLANK]:
            rows = ({**asdict(row), "file": format_path(row.file)} for row in bad_rows)
            with path.open("a" if append else "w", encoding="utf-8") as file:
                file.writelines(json.dumps(row, ensure_ascii=False) + "\n" for row in rows)


def _add_counts(left: Mapping[str, int], right: Mapping[str, int]) -> dict[str, int]:
    return dict(Counter(left) + Counter(right))


def describe_bad_ratio(num_used: int, rejected_by_reason: Mapping[str, int], max_bad_ratio: float) -> str:
    """Returns the problem if too many rows are rejected, else "". Blank rows are not bad."""
    counts = {reason: count for reason, count in rejected_by_reason.items() if reason != BLANK}
    num_bad = sum(counts.values())
    num_rows = num_used + num_bad
    if num_bad <= max_bad_ratio * num_rows:
        return ""
    reasons = ", ".join(f"{reason} {count}" for reason, count in counts.items())
    return f"{num_bad} of {num_rows} rows are rejected ({reasons}), more than data.max_bad_ratio={max_bad_ratio}."


def make_table(
    blocks: Sequence[pa.Table],
    files: Sequence[SourceFile],
    sources: Sequence[SourceConfig],
    prompts: PromptUse | None = None,
    *,
    whole_blocks: Sequence[pa.Table] = (),
) -> tuple[TokenTable, DataReport]:
    """Returns the usable sequences of the datasets, and the counts of all their rows. Raises DataError for
    a file that could not be read.

    blocks: tokenized rows in file order. Counts and estimates need only the columns of HEAD_SCHEMA.
    prompts: set if the rows are used as prompts.
    whole_blocks: the tables of which `blocks` are parts. Unused content is searched in them, because a few rows do not
    show how often a column has content.
    """
    rows = pa.concat_tables(blocks or [TOKENS_SCHEMA.empty_table()])
    stored_names = [name for name in rows.column_names if name in _STORED_HEAD or name not in HEAD_SCHEMA.names]
    used = pc.equal(rows["reason"], "")
    is_used = np.asarray(used)
    file_indices, indices, lengths, loss_tokens, digests, prompt_digests = (
        np.asarray(rows[name])[is_used] for name in ("file", "index", "length", "loss_tokens", "digest", "prompt")
    )
    is_new_row = (np.diff(file_indices, prepend=-1) != 0) | (np.diff(indices, prepend=-1) != 0)
    source_of_file = np.array([file.source for file in files], np.int32)
    table = TokenTable(
        lengths=lengths,
        rows=np.cumsum(is_new_row) - 1,
        digests=digests,
        prompts=prompt_digests,
        weights=SourceWeights(source_of_file[file_indices], np.array([source.weight for source in sources])),
        stored=rows.select(stored_names).filter(used).combine_chunks(),
    )
    unused_sequences = rows.select(["file", "index", "line", "reason", "problem"]).filter(pc.invert(used)).to_pylist()
    unused = {(row["file"], row["index"]): row for row in unused_sequences}.values()
    rejected = tuple(_build_rejected_row(files[row["file"]], row) for row in unused)
    num_unused = Counter(files[row["file"]].source for row in unused)
    num_used = np.bincount(table.weights.sources[is_new_row], minlength=len(sources)).tolist()
    num_tokens = np.bincount(table.weights.sources, table.lengths, len(sources)).tolist()
    report = DataReport(
        used=int(is_new_row.sum()),
        rejected=rejected,
        rejected_by_reason=dict(Counter(row.reason for row in rejected)),
        tokens=int(table.lengths.sum()),
        loss_tokens=int(loss_tokens.sum()),
        sequences=len(table.lengths),
        sources=tuple(
            SourceReport(format_path(source.path), used + num_unused[source_index], used, round(tokens * source.weight))
            for source_index, (source, used, tokens) in enumerate(zip(sources, num_used, num_tokens, strict=True))
        ),
        omitted=_count_values(pc.list_flatten(rows["omitted"])),
        kinds=_count_values(rows["kind"].filter(used)),
        unused_content=_find_unused_content(pa.concat_tables(whole_blocks or [rows]), files, prompts),
    )
    return table, report


def _count_values(column: pa.ChunkedArray) -> dict[str, int]:
    return {entry["values"]: entry["counts"] for entry in pc.value_counts(column).to_pylist()}


def _build_rejected_row(file: SourceFile, head: Mapping[str, Any]) -> RejectedRow:
    """Raises DataError for the problem of a whole file."""
    if head["index"] < 0:
        raise DataError(format_path(file.path), head["problem"])
    return RejectedRow(file.path, head["index"], head["reason"], head["problem"], head["line"])


def _find_unused_content(
    rows: pa.Table, files: Sequence[SourceFile], prompts: PromptUse | None
) -> tuple[UnusedContent, ...]:
    """Returns the unused content of each file that has some. rows: HEAD_SCHEMA."""
    names = set(pc.list_flatten(rows["content_columns"]).to_pylist())
    if not names:
        return ()
    counters: dict[int, ContentCounter] = {}
    for batch in rows.select(CONTENT_COLUMNS).to_batches(max_chunksize=2**16):
        for row in batch.to_pylist():
            if row["file"] not in counters:
                counters[row["file"]] = ContentCounter(files[row["file"]], prompts)
            content = row["content_columns"] or ()
            unused = [name for name in names if name in content or describe_column(name) in (row["omitted"] or ())]
            counters[row["file"]].add(row["index"], row["line"], unused, content)
    return tuple(filter(None, (counter.find_unused_content() for counter in counters.values())))
