"""Statistics of a dataset as training would use it: tokens, padding, the longest rows, and duplicates."""

import re
from collections.abc import Sequence
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raylm.config.data import DataConfig
from raylm.config.objective import LABELED, PAIRS
from raylm.data.batching.packing import plan_epoch
from raylm.data.sources.readers import format_position
from raylm.data.sources.resolve import count_unused_records, list_files
from raylm.data.tokenization.pipeline import TokenizerSource, build_row_tokenizer, read_files
from raylm.data.tokenization.report import RejectedRow, make_table
from raylm.data.tokenization.row_tokenizer import HEAD_SCHEMA
from raylm.errors import DataError

_NUM_EXAMPLES = 5
_NUM_PROBLEMS = 20


def compute_data_stats(section: DataConfig, source: TokenizerSource, *, checks_columns: bool = True) -> dict[str, Any]:
    """Tokenizes data.train in this process, before data.eval_ratio applies. Returns DataReport.summary and further
    statistics.

    percentiles: tokens per sequence at 0, 10, 50, 90, 99 and 100 %, also of rows that are too long. padding: unused
    fraction of the packed rows of an epoch. longest: (position, tokens). duplicates: number of rows with the tokens of
    an earlier row. duplicate_examples: (position, position of the first). rejected_examples: for each problem, the
    number of rows, the position of the first one, and its problem. unused_records: recorded answers without a row, by
    reason, if there are some.

    Raises DataError and ModelError. checks_columns: whether unused content is an error, as in training.
    """
    files = list_files(section.train)
    rows = build_row_tokenizer(files, section, source)
    heads = [
        rows.tokenize(raw).select(HEAD_SCHEMA.names) for raw in read_files(range(len(files)), files, section, seed=0)
    ]
    table, report = make_table(heads, files, section.train)
    if fault := next((row for row in report.rejected if row.index < 0), None):
        raise DataError(fault.where, fault.problem)
    if checks_columns:
        report.check_unused_content()
    counts = {**report.summarize(), "rejected_examples": _group_by_problem(report.rejected)}
    del counts["for_evaluation"]  # these statistics are computed before the split
    if unused_records := count_unused_records(files):
        counts["unused_records"] = unused_records
    every = pa.concat_tables(heads)
    every = every.filter(pc.greater(every["length"], 0))
    lengths = np.asarray(every["length"])
    longest = every.take(np.argsort(-lengths, kind="stable")[:_NUM_EXAMPLES]).to_pylist()
    counts |= {
        "percentiles": {f"{q}%": int(np.percentile(lengths, q)) for q in (0, 10, 50, 90, 99, 100)} if longest else {},
        "longest": [(format_position(files[r["file"]].path, r["index"], r["line"]), r["length"]) for r in longest],
    }
    if not report.used:
        return counts

    def position(sequence: int) -> str:
        row = heads[table.blocks[sequence]].slice(int(table.positions[sequence]), 1).to_pylist()[0]
        return format_position(files[row["file"]].path, row["index"], row["line"])

    first = np.flatnonzero(np.diff(table.rows, prepend=-1))
    digests = np.add.reduceat(table.digests, first)  # of rows: a row may have several sequences
    _, original, copies = np.unique(digests, return_index=True, return_inverse=True)
    duplicates = np.flatnonzero(original[copies] != np.arange(len(digests)))
    row_tokens = section.max_seq_len * (2 if {PAIRS, LABELED} & report.kinds.keys() else 1)
    packed = plan_epoch(
        table.lengths, max_seq_len=row_tokens, packing=section.packing, shuffle=section.shuffle, seed=0, epoch=0
    ).num_packed_sequences
    return counts | {
        "packed_rows": packed,
        "padding": round(1 - report.tokens / (packed * row_tokens), 4),
        "duplicates": len(duplicates),
        "duplicate_examples": [
            (position(first[row]), position(first[original[copies[row]]])) for row in duplicates[:_NUM_EXAMPLES]
        ],
    }


def _group_by_problem(rejected: Sequence[RejectedRow]) -> list[tuple[int, str, str]]:
    """Returns the number of rows with the same problem, apart from numbers and the remedy, and the first of them."""
    groups: dict[str, list[RejectedRow]] = {}
    for row in rejected:
        groups.setdefault(re.sub(r"\d+", "", row.problem).partition(". ")[0], []).append(row)
    ordered = sorted(groups.values(), key=len, reverse=True)
    return [(len(rows), rows[0].where, rows[0].problem) for rows in ordered]


def format_data_stats(stats: dict[str, Any]) -> list[str]:
    """Returns the statistics as text."""
    rejected = "".join(f", {count} {reason}" for reason, count in stats["rejected"].items())
    lines = [f"rows         {stats['rows']:,}: {stats['used']:,} used{rejected}"]
    if found := stats["percentiles"]:
        most = f"90 % of the rows have at most {found['90%']:,}, 99 % at most {found['99%']:,}"
        lines.append(f"length       {found['0%']:,} to {found['100%']:,} tokens; {most}")
    if stats["used"]:
        lines += [
            f"tokens       {stats['tokens']:,}, of which {stats['loss_tokens']:,} are trained",
            f"packed       {stats['packed_rows']:,} rows, {stats['padding']:.1%} padding",
            f"duplicates   {stats['duplicates']:,}",
        ]
    titles = {
        "sources": "datasets (rows, used rows, tokens)",
        "longest": "longest rows (tokens)",
        "duplicate_examples": "duplicates (and the first row with the same tokens)",
    }
    for key, title in titles.items():
        if rows := stats.get(key):
            cells = [list(row.values() if isinstance(row, dict) else row) for row in rows]
            lines += ["", title, *("  " + "  ".join(map(str, row)) for row in cells)]
    if problems := stats["rejected_examples"]:
        lines += ["", "unused rows (and the first with each problem)"]
        lines += [f"  {count:,} x  {where}: {problem}" for count, where, problem in problems[:_NUM_PROBLEMS]]
        if more := problems[_NUM_PROBLEMS:]:
            lines.append(f"  {sum(count for count, _, _ in more):,} x  {len(more)} other problems")
    if stats["omitted"]:
        lines += ["", "not trained", *(f"  {part}: {count} rows" for part, count in stats["omitted"].items())]
    return lines
