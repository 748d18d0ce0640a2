"""Counts a dataset's used and rejected rows.

Training, `raylm plan` and `raylm data stats` all use `make_table`, so they reject the same rows.
"""

import json
import logging
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import groupby
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raylm.config.data import OnBadRow, SourceConfig
from raylm.config.objective import ObjectiveConfig
from raylm.data.detection.resolve import SourceFile
from raylm.data.files.readers import format_position, name_row
from raylm.data.problems import ERROR_REASONS, MISFIT_CALLS, OMITTED_TURNS, DropReason, list_bad_rows
from raylm.data.tokenization.row_tokenizer import METADATA_SCHEMA, TOKENS_SCHEMA
from raylm.data.tokenization.table import SourceWeights, TokenTable
from raylm.errors import DataError, LongRowsError, join_names
from raylm.storage.filesystem import format_path
from raylm.utils.formatting import format_count, split_sentences

logger = logging.getLogger(__name__)

FIX_ROW = "Fix the row, or set on_bad_row=quarantine."
SAMPLING_TOLERANCE = 3
"""Standard deviations of slack for `data.max_bad_ratio`, so that chance doesn't stop a run that's just within it."""
MAX_OUTLIER_RATIO = 0.01
"""The share of a dataset's rows that `max_seq_len=auto` may skip. A single row always may be."""
_SKIP_BUG = "To skip such rows until it's fixed, set on_bad_row=quarantine."
_FIX_LENGTH = "To use longer rows, raise max_seq_len or change data.truncation."
_KEEP_CALLS = "Skipping these rows would leave none with a tool call."
_MAX_DROPPED_RATIO = 0.05
_NUM_SHOWN_MISFITS = 5
_MIN_JUDGED_ROWS = 100
"""A partly read dataset counts as at least this large, so that one bad row among its first few can't stop a run."""
_STORED_METADATA = ("file", "index", "line", "prefixes", "blocks", "first", "value", "loss_tokens")
"""The columns of METADATA_SCHEMA that `TokenTable.stored` keeps."""
_REJECTED_COLUMNS = ("file", "index", "line", "reason", "problem", "cause", "calls")
_COUNTS = ("used", "for_evaluation", "sequences", "tokens", "loss_tokens")


@dataclass(frozen=True, slots=True)
class RejectedRow:
    """A row that was left out, and why.

    Attributes:
        index: The row's position in its file.
        line: Its 1-based line number, or 0 if unknown.
        source: Its dataset's index.
        cause: `problem` without its advice.
        has_calls: Whether it has tool calls.
    """

    file: str
    index: int
    reason: DropReason
    problem: str
    line: int = 0
    source: int = 0
    cause: str = field(default="", compare=False)
    has_calls: bool = False

    @property
    def where(self) -> str:
        """File and position, for messages."""
        return format_position(self.file, self.index, self.line)

    @property
    def position(self) -> str:
        """Position within the file, for messages."""
        return name_row(self.file, self.index, self.line)

    def to_json(self) -> str:
        """Returns the row's line in rejected.jsonl."""
        fields = {name: getattr(self, name) for name in ("index", "reason", "problem", "line")}
        return json.dumps({"file": format_path(self.file), **fields}, ensure_ascii=False)


@dataclass(frozen=True, slots=True)
class SourceReport:
    """Counts for one dataset.

    Attributes:
        tokens: Tokens per epoch, so a weight of 2 counts them twice.
        dropped_tokens: Tokens that truncated and rejected rows lose, counted the same way.
        rejected: Reason -> number of rows.
    """

    path: str
    rows: int
    used: int
    tokens: int
    dropped_tokens: int
    rejected: Mapping[str, int]

    def add(self, other: "SourceReport") -> "SourceReport":
        """Returns these counts plus a later window's."""
        return SourceReport(
            self.path,
            rows=self.rows + other.rows,
            used=self.used + other.used,
            tokens=self.tokens + other.tokens,
            dropped_tokens=self.dropped_tokens + other.dropped_tokens,
            rejected=_add_counts(self.rejected, other.rejected),
        )

    @property
    def dropped_ratio(self) -> float:
        """Fraction of the dataset's tokens that are dropped."""
        return self.dropped_tokens / max(1, self.tokens + self.dropped_tokens)

    @property
    def drops_many_tokens(self) -> bool:
        """Whether the dropped tokens deserve a warning."""
        return self.dropped_ratio > _MAX_DROPPED_RATIO

    def warn_about_dropped_tokens(self, where: str) -> None:
        """Logs the fraction of dropped tokens."""
        logger.warning(
            "%s: %.1f%% of the tokens in %s are dropped, because rows are truncated or rejected. `raylm data stats` "
            "shows why. If the rows are too long, raise max_seq_len.",
            where,
            100 * self.dropped_ratio,
            self.path,
        )


@dataclass(frozen=True, slots=True)
class DataReport:
    """Row counts for one or more windows.

    Attributes:
        used: Number of rows that are used.
        rejected: The rows that are not used. A sum of reports has only each dataset's first row of each reason.
        rejected_by_reason: Reason -> number of rows, in order of first appearance.
        sequences: More than `used` if rows are split.
        for_evaluation: Used rows that `data.eval_ratio` holds out, or that `data.eval` also has.
        omitted: Parts of used rows that are not trained, such as an unknown key of messages -> number of rows.
            Full sentences are notes about parts that are trained (see `split_sentences`).
        kinds: Used sequences by kind (ROW_KINDS).
        uses_fallback_template: Whether a used row is a conversation for a model without a chat template.
        calls: Tool -> number of calls in the used rows.
        misfits: (position, problem) of used rows with a call that doesn't fit their tools. A sum of reports has only
            the first few, and `omitted` counts them all.
        tools_digest: The `digest_tools` that every used row has. None if they differ, or offer no tools.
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
    uses_fallback_template: bool = False
    calls: Mapping[str, int] = field(default_factory=dict)
    misfits: tuple[tuple[str, str], ...] = ()
    tools_digest: int | None = None

    @property
    def rows(self) -> int:
        """Number of rows that were read."""
        return self.used + sum(self.rejected_by_reason.values())

    @classmethod
    def from_summary(cls, summary: Mapping[str, Any]) -> "DataReport":
        """Rebuilds a report from the output of `summarize`."""
        return cls(
            **{name: summary[name] for name in _COUNTS},
            rejected=(),
            rejected_by_reason=summary["rejected"],
            omitted=summary["omitted"],
            sources=tuple(SourceReport(**source) for source in summary["sources"]),
        )

    def add(self, other: "DataReport") -> "DataReport":
        """Returns this report merged with a later window's. Its size doesn't grow with the row count."""
        first_rows: dict[tuple[int, str], RejectedRow] = {}
        for row in (*self.rejected, *other.rejected):
            first_rows.setdefault((row.source, row.reason), row)
        sources = [left.add(right) for left, right in zip(self.sources, other.sources, strict=True)]
        return replace(
            self,
            **{name: getattr(self, name) + getattr(other, name) for name in _COUNTS},
            rejected=tuple(first_rows.values()),
            rejected_by_reason=_add_counts(self.rejected_by_reason, other.rejected_by_reason),
            sources=tuple(sources),
            omitted=_add_counts(self.omitted, other.omitted),
            kinds=_add_counts(self.kinds, other.kinds),
            uses_fallback_template=self.uses_fallback_template or other.uses_fallback_template,
            calls=_add_counts(self.calls, other.calls),
            misfits=(self.misfits + other.misfits)[:_NUM_SHOWN_MISFITS],
            tools_digest=self.tools_digest if other.tools_digest == self.tools_digest or not other.used else None,
        )

    def check(self, where: str, *, on_bad_row: OnBadRow, max_bad_ratio: float, is_partial: bool = False) -> None:
        """Raises DataError for the first malformed row, if a dataset has too many rejected rows,
        or if no row is left. Warns about whatever else isn't trained on.

        Args:
            is_partial: Whether the datasets have more rows than were read.
        """
        self.check_malformed(on_bad_row, is_partial=is_partial)
        self.warn_about_internal_error()
        if self.used == 0:
            detail = f" ({self.describe_rejected()})" if self.rejected else ""
            first_row, remedy = _describe_first_bad_row(self.rejected)
            raise DataError(where, f"has no usable rows{detail}. {first_row}".rstrip(), remedy)
        self.check_bad_ratio(where, max_bad_ratio, is_partial=is_partial)
        self.warn_about_omitted(where)
        for source in self.sources:
            if source.drops_many_tokens:
                source.warn_about_dropped_tokens(where)
            elif not source.used and not is_partial:
                logger.warning("%s: no rows from %s are used", where, source.path)

    def check_bad_ratio(
        self, where: str, max_bad_ratio: float, *, is_partial: bool, remedy: str = "", tolerance: float = 0
    ) -> None:
        """Raises DataError if a dataset has too many rejected rows. Blank rows don't count.

        Args:
            tolerance: By how many standard deviations a sample may exceed the limit.
        """
        min_rows = _MIN_JUDGED_ROWS if is_partial else 0
        for number, source in enumerate(self.sources):
            counts = {reason: count for reason, count in source.rejected.items() if reason != DropReason.BLANK}
            num_bad = sum(counts.values())
            num_rows = source.used + num_bad
            limit = max_bad_ratio * max(num_rows, min_rows)
            if num_bad <= limit + tolerance * math.sqrt(limit):
                continue
            reasons = ", ".join(f"{reason} {count}" for reason, count in counts.items())
            rejected = [row for row in self.rejected if row.source == number]
            advice = " ".join(filter(None, _describe_first_bad_row(rejected)))
            if source.used:
                advice += " To skip these rows, raise max_bad_ratio."
            raise DataError(
                f"{where}: {source.path}" if len(self.sources) > 1 else where,
                f"{num_bad} of {num_rows} rows are rejected ({reasons}), more than max_bad_ratio={max_bad_ratio}.",
                remedy or advice,
            )

    def check_long_rows(self, where: str, max_seq_len: int, remedy: str, *, is_partial: bool) -> None:
        """Raises DataError if more than rare outliers are skipped, or lose turns, because of their length."""
        counts = [(source.path, source.rejected.get(DropReason.TOO_LONG, 0), source.rows) for source in self.sources]
        for path, num_long, num_rows in [*counts, ("", self.omitted.get(OMITTED_TURNS, 0), self.rows)]:
            limit = max(1, MAX_OUTLIER_RATIO * num_rows)
            if num_long > limit + (SAMPLING_TOLERANCE * math.sqrt(limit) if is_partial else 0):
                problem = f"{num_long:,} of {num_rows:,} rows don't fit in {max_seq_len:,} tokens."
                raise LongRowsError(f"{where}: {path}" if path else where, problem, remedy)

    def warn_about_omitted(self, where: str) -> None:
        """Logs a warning for the parts of used rows that are not trained, and one for each note about other parts."""
        unused, notes = split_sentences(self.omitted)
        for note in notes:
            logger.warning("%s: %s: %s", where, format_count(self.omitted[note], "row"), note)
            if note == MISFIT_CALLS:
                for position, problem in self.misfits[:_NUM_SHOWN_MISFITS]:
                    logger.warning("%s: %s", position, problem)
        if unused:
            get_count = self.omitted.__getitem__
            groups = groupby(sorted(unused, key=get_count, reverse=True), get_count)
            parts = [f"{join_names([*names])} ({format_count(rows, 'row')})" for rows, names in groups]
            logger.warning("%s: not used for training: %s", where, join_names(parts))

    def check_malformed(self, on_bad_row: OnBadRow, remedy: str = FIX_ROW, *, is_partial: bool = False) -> None:
        """Raises DataError that lists the malformed rows and internal errors, unless such rows are quarantined."""
        rows = [row for row in self.rejected if row.reason in ERROR_REASONS]
        if rows and on_bad_row != "quarantine":
            first = rows[0]
            positions = [row.position if row.file == first.file else row.where for row in rows]
            among = f"of the first {self.rows:,} rows checked" if is_partial else "rows"
            problem = first.problem + list_bad_rows(positions, among)
            if first.has_calls and not self.calls:
                remedy = _KEEP_CALLS
            raise DataError(first.where, problem, remedy if first.reason == DropReason.MALFORMED else _SKIP_BUG)

    def warn_about_internal_error(self) -> None:
        """Logs the first internal error, with its traceback."""
        if first := next((row for row in self.rejected if row.reason == DropReason.INTERNAL_ERROR), None):
            logger.warning("Skipping %s, which %s", first.where, first.problem)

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
        line = format_count(self.rows, "row")
        if self.used != self.rows or self.rejected_by_reason:
            line += f" ({self.used:,} used, rejected: {self.describe_rejected()})"
        line += f", {format_count(self.tokens, 'token')}"
        if self.loss_tokens:  # else they are prompts
            line += f", {self.loss_tokens:,} used in the loss"
        total = sum(source.tokens for source in self.sources)
        if len(self.sources) > 1 and total:
            fractions = ", ".join(f"{source.path} {source.tokens / total:.1%}" for source in self.sources)
            line += f"; share of tokens per epoch: {fractions}"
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
        """Writes the non-blank rejected rows as JSON Lines. Creates no file if there are none."""
        if bad_rows := [row for row in self.rejected if row.reason != DropReason.BLANK]:
            with path.open("a" if append else "w", encoding="utf-8") as file:
                file.writelines(row.to_json() + "\n" for row in bad_rows)


def _add_counts(left: Mapping[str, int], right: Mapping[str, int]) -> dict[str, int]:
    return dict(Counter(left) + Counter(right))


def _describe_first_bad_row(rejected: Sequence[RejectedRow]) -> tuple[str, str]:
    """Returns a sentence about the first row that isn't blank, and its remedy."""
    first = next((row for row in rejected if row.reason != DropReason.BLANK), None)
    if first is None:
        return "", ""
    cause = first.cause or first.problem
    remedy = _FIX_LENGTH if first.reason == DropReason.TOO_LONG else first.problem[len(cause) :].lstrip()
    return f"First bad row: {first.where} {cause}", remedy


def make_table(
    blocks: Sequence[pa.Table], files: Sequence[SourceFile], sources: Sequence[SourceConfig]
) -> tuple[TokenTable, DataReport]:
    """Returns the datasets' usable sequences and row counts.

    Args:
        blocks: Tokenized rows in file order. Counts and estimates need only the columns of METADATA_SCHEMA.

    Raises:
        DataError: A file couldn't be read.
    """
    rows = pa.concat_tables(blocks or [TOKENS_SCHEMA.empty_table()])
    stored_names = [name for name in rows.column_names if name in _STORED_METADATA or name not in METADATA_SCHEMA.names]
    used = pc.equal(rows["reason"], "")
    is_used = np.asarray(used)
    file_indices, indices, lengths, loss_tokens, digests, prompt_digests = (
        np.asarray(rows[name])[is_used] for name in ("file", "index", "length", "loss_tokens", "digest", "prompt")
    )
    is_new_row = (np.diff(file_indices, prepend=-1) != 0) | (np.diff(indices, prepend=-1) != 0)
    source_of_file = np.array([file.source for file in files], np.int32)
    table = TokenTable(
        lengths=lengths,
        example_lengths=np.asarray(pc.coalesce(rows["unit_length"], rows["length"]))[is_used],
        rows=np.cumsum(is_new_row) - 1,
        digests=digests,
        prompts=prompt_digests,
        weights=SourceWeights(source_of_file[file_indices], np.array([source.weight for source in sources])),
        stored=rows.select(stored_names).filter(used).combine_chunks(),
    )
    unused_sequences = rows.select(_REJECTED_COLUMNS).filter(pc.invert(used))
    unused = {(row["file"], row["index"]): row for row in unused_sequences.to_pylist()}.values()
    rejected = tuple(_build_rejected_row(files[row["file"]], row) for row in unused)
    num_used = np.bincount(table.weights.sources[is_new_row], minlength=len(sources)).tolist()
    num_tokens = np.bincount(table.weights.sources, table.lengths, len(sources)).tolist()
    dropped_tokens = np.asarray(rows["dropped_tokens"].fill_null(0))
    num_dropped = np.bincount(source_of_file[np.asarray(rows["file"])], dropped_tokens, len(sources)).tolist()
    reasons = [Counter(row.reason.value for row in rejected if row.source == number) for number in range(len(sources))]
    misfits = rows.select(["file", "index", "line", "misfit"]).filter(pc.and_(used, pc.is_valid(rows["misfit"])))
    tools_digests = pc.unique(rows["tools_digest"].filter(used).filter(is_new_row))
    report = DataReport(
        used=int(is_new_row.sum()),
        rejected=rejected,
        rejected_by_reason=dict(Counter(row.reason.value for row in rejected)),
        tokens=int(table.lengths.sum()),
        loss_tokens=int(loss_tokens.sum()),
        sequences=len(table.lengths),
        sources=tuple(
            SourceReport(
                format_path(source.path),
                rows=num_used[number] + reasons[number].total(),
                used=num_used[number],
                tokens=round(num_tokens[number] * source.weight),
                dropped_tokens=round(num_dropped[number] * source.weight),
                rejected=dict(reasons[number]),
            )
            for number, source in enumerate(sources)
        ),
        omitted=_count_values(pc.list_flatten(rows["omitted"])),
        kinds=_count_values(rows["kind"].filter(used)),
        uses_fallback_template=bool(pc.any(rows["uses_fallback_template"].filter(used)).as_py()),
        calls=_count_values(pc.list_flatten(rows["calls"].filter(used))),
        misfits=tuple(
            (format_position(files[row["file"]].path, row["index"], row["line"]), row["misfit"])
            for row in misfits.to_pylist()
        ),
        tools_digest=tools_digests[0].as_py() if len(tools_digests) == 1 else None,
    )
    return table, report


def _count_values(column: pa.ChunkedArray) -> dict[str, int]:
    return {entry["values"]: entry["counts"] for entry in pc.value_counts(column).to_pylist()}


def _build_rejected_row(file: SourceFile, metadata: Mapping[str, Any]) -> RejectedRow:
    """Raises DataError for the problem of a whole file."""
    if metadata["index"] < 0:
        raise DataError(format_path(file.path), metadata["problem"])
    reason = DropReason(metadata["reason"])
    return RejectedRow(
        file.path,
        metadata["index"],
        reason,
        metadata["problem"],
        metadata["line"],
        file.source,
        metadata["cause"],
        has_calls=bool(metadata["calls"]),
    )
