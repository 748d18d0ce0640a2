"""Computes dataset statistics as training would see them: tokens, padding, the longest rows and duplicates."""

import re
import tempfile
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raylm.data.batching.split import select_held_out
from raylm.data.dataset import FileDataset, Use, open_dataset
from raylm.data.detection.resolve import SourceFile
from raylm.data.duplicates.search import DuplicateExample, DuplicateSearch, NearDuplicates, describe_count, open_texts
from raylm.data.duplicates.texts import ComparedRow
from raylm.data.files.readers import format_position
from raylm.data.problems import MISFIT_CALLS
from raylm.data.streaming.window_reader import WindowReader, split_into_windows
from raylm.data.templates.resolve import warn_about_unknown_variables
from raylm.data.tokenization.report import DataReport, make_table
from raylm.data.tokenization.table import TokenTable
from raylm.errors import DataError, RaylmError
from raylm.utils.display import ProgressLine, ShowProgress
from raylm.utils.formatting import format_count, split_sentences

_NUM_EXAMPLES = 5
_NUM_PROBLEMS = 20
_SOURCE_COLUMNS = ("path", "rows", "used", "tokens", "dropped_tokens")
TRAIN = "data.train"
"""The result key for near duplicates within the training data."""


def compute_data_stats(
    dataset: FileDataset,
    *,
    tasks: Mapping[str, Sequence[ComparedRow] | RaylmError] | None = None,
    address: str | None = None,
    show_progress: ShowProgress = lambda line: None,
) -> dict[str, Any]:
    """Describes data.train before the data.eval_ratio split. Fills the token cache, for data.eval too.

    Args:
        tasks: Name -> the questions that are searched for in the training rows, or the error of reading them.
        address: `cluster.address`. Large datasets are searched for near duplicates with Ray Data.
        show_progress: Called with what's being done, and how far it has come.

    Returns:
        DataReport.summary plus the following keys.
        - percentiles: tokens per sequence at 0, 10, 50, 90, 99 and 100%, including rows that are too long
        - longest: (position, tokens)
        - duplicates: number of rows with the tokens of an earlier row
        - duplicate_examples: (position, position of the first)
        - near_duplicates: for data.train, each set of evaluation rows and each task: the number of `rows`, the `count`
          of near duplicates, `examples`, and the `problem` if they were not checked
        - rejected_examples: for each problem, the number of rows, the position of the first one, and its problem.
        - tool_calls, if used rows have tools or calls: the counts `by_tool` and `rows_without_call`,
          and `misfits`, the (position, problem) of each row with a call that doesn't fit its tools

    Raises:
        DataError: The data can't be read or used.
        ModelError: The tokenizer or its template can't be used.
    """
    config = dataset.config
    files = dataset.files
    is_online = dataset.prompts is not None
    name = dataset.tokenizer_source.name
    warn_about_unknown_variables(config.template, dataset.tokenizer, name, config.chat_template_kwargs)
    metadata = _read_metadata(dataset, show_progress)
    table, report = make_table([metadata], files, dataset.sources)
    if not is_online and config.eval:
        with suppress(DataError):  # the search for near duplicates reports it
            _read_metadata(_open_validation(dataset), show_progress)
    report.warn_about_internal_error()
    counts = {**report.summarize(), "rejected_examples": _group_by_problem(metadata, files)}
    del counts["for_evaluation"]  # these statistics are computed before the split
    if tool_calls := _count_tool_calls(metadata, report):
        counts["tool_calls"] = tool_calls
    metadata = metadata.filter(pc.greater(metadata["length"], 0))
    lengths = np.asarray(metadata["length"])
    longest = metadata.take(np.argsort(-lengths, kind="stable")[:_NUM_EXAMPLES]).to_pylist()
    counts["percentiles"] = {}
    if longest:
        counts["percentiles"] = {f"{q}%": int(np.percentile(lengths, q)) for q in (0, 10, 50, 90, 99, 100)}
    counts["longest"] = [
        (format_position(files[row["file"]].path, row["index"], row["line"]), row["length"]) for row in longest
    ]
    if report.used or is_online:
        show_progress(ProgressLine("searching for near duplicates"))
        used = None if is_online else table
        near_duplicates = _count_near_duplicates(dataset, used, tasks or {}, address=address)
        counts["near_duplicates"] = {name: _summarize(duplicates) for name, duplicates in near_duplicates.items()}
    if not report.used:
        return counts

    def locate(sequence: int) -> str:
        row = table.stored.slice(sequence, 1).to_pylist()[0]
        return format_position(files[row["file"]].path, row["index"], row["line"])

    row_starts = np.flatnonzero(np.diff(table.rows, prepend=-1))
    digests = np.add.reduceat(table.digests, row_starts)  # one per row: a row may have several sequences
    _, first_occurrences, digest_indices = np.unique(digests, return_index=True, return_inverse=True)
    duplicates = np.flatnonzero(first_occurrences[digest_indices] != np.arange(len(digests)))
    return counts | {
        "duplicates": len(duplicates),
        "duplicate_examples": [
            (locate(row_starts[row]), locate(row_starts[first_occurrences[digest_indices[row]]]))
            for row in duplicates[:_NUM_EXAMPLES]
        ],
    }


def _open_validation(dataset: FileDataset) -> FileDataset:
    use = Use.PROMPTS if dataset.prompts else Use.EXAMPLES
    validation = open_dataset(dataset.config.eval, use, "data.eval", config=dataset.config, model=dataset.model)
    return validation.copy_with(storage_path=dataset.storage_path)


def _read_metadata(dataset: FileDataset, show_progress: ShowProgress) -> pa.Table:
    """Tokenizes a dataset the way training does, and returns METADATA_SCHEMA for all rows, in file order."""
    with tempfile.TemporaryDirectory(prefix="raylm-rows-") as scratch:
        windowed = split_into_windows(dataset.with_settings(shuffle=False), Path(scratch))
        return WindowReader(windowed, "raylm-stats", show_progress=show_progress).read_metadata()


def _count_tool_calls(metadata: pa.Table, report: DataReport) -> dict[str, Any] | None:
    calls = metadata["calls"].filter(pc.equal(metadata["reason"], "")).drop_null()
    if not len(calls):
        return None
    return {
        "by_tool": dict(Counter(report.calls).most_common()),
        "rows_without_call": report.used - int(np.count_nonzero(pc.list_value_length(calls))),
        "misfits": list(report.misfits),
    }


def _summarize(duplicates: NearDuplicates) -> dict[str, Any]:
    return {
        "rows": duplicates.num_rows,
        "count": None if duplicates.problem else len(duplicates.ids),
        "examples": [asdict(example) for example in duplicates.examples],
        "problem": duplicates.problem,
    }


def _group_by_problem(metadata: pa.Table, files: Sequence[SourceFile]) -> list[tuple[int, str, str]]:
    """Returns the number of rows with the same problem, apart from numbers and the remedy, and the first of them."""
    rejected = metadata.select(["file", "index", "line", "problem", "cause"]).filter(pc.is_valid(metadata["cause"]))
    counts = Counter[str]()
    examples: dict[str, tuple[str, str]] = {}
    for row in rejected.to_pylist():
        cause = re.sub(r"\d+", "", row["cause"])
        counts[cause] += 1
        if cause not in examples:
            examples[cause] = (format_position(files[row["file"]].path, row["index"], row["line"]), row["problem"])
    return [(count, *examples[cause]) for cause, count in counts.most_common()]


def format_data_stats(stats: dict[str, Any]) -> list[str]:
    """Returns the result of `compute_data_stats` as lines of text."""
    rejected = "".join(f", {count} {reason}" for reason, count in stats["rejected"].items())
    lines = [f"rows         {stats['rows']:,}: {stats['used']:,} used{rejected}"]
    if percentiles := stats["percentiles"]:
        upper_percentiles = f"90% of rows have at most {percentiles['90%']:,}, 99% at most {percentiles['99%']:,}"
        lines.append(f"length       {percentiles['0%']:,} to {percentiles['100%']:,} tokens; {upper_percentiles}")
    if stats["used"]:
        lines += [
            f"tokens       {stats['tokens']:,}, of which {stats['loss_tokens']:,} are trained",
            f"duplicates   {stats['duplicates']:,}",
        ]
    if "tool_calls" in stats:
        lines += _format_tool_calls(**stats["tool_calls"])
    titles = {
        "sources": "datasets (rows, used rows, tokens, dropped tokens)",
        "longest": "longest rows (tokens)",
        "duplicate_examples": "duplicates (and the first row with the same tokens)",
    }
    for key, title in titles.items():
        if rows := stats.get(key):
            lines += ["", title]
            for row in rows:
                cells = [row[name] for name in _SOURCE_COLUMNS] if isinstance(row, dict) else row
                lines.append("  " + "  ".join(map(str, cells)))
    for name, summary in stats.get("near_duplicates", {}).items():
        original = "an earlier row" if name == TRAIN else "a training row"
        lines += ["", f"{name}: {describe_count(summary['count'], summary['rows'], original, summary['problem'])}"]
        lines += [line for example in summary["examples"] for line in DuplicateExample(**example).format_lines()]
    if problems := stats["rejected_examples"]:
        lines += ["", "unused rows (first example of each problem)"]
        lines += [f"  {count:,} x  {where}: {problem}" for count, where, problem in problems[:_NUM_PROBLEMS]]
        if other_problems := problems[_NUM_PROBLEMS:]:
            lines.append(f"  {sum(count for count, _, _ in other_problems):,} x  {len(other_problems)} other problems")
    omitted = [entry for entry in stats["omitted"] if entry != MISFIT_CALLS]
    for title, entries in zip(("not trained", "notes"), split_sentences(omitted), strict=True):
        if entries:
            lines += ["", title, *(f"  {entry.rstrip('.')}: {stats['omitted'][entry]} rows" for entry in entries)]
    return lines


def _format_tool_calls(
    by_tool: Mapping[str, int], rows_without_call: int, misfits: Sequence[Sequence[str]]
) -> list[str]:
    lines = [f"tool calls   {sum(by_tool.values()):,}; {format_count(rows_without_call, 'row')} without a call"]
    sections = {
        "calls by tool": [f"{count:,} x  {name}" for name, count in by_tool.items()],
        "rows with a call that doesn't fit their tools (trained as they are)": list(map(": ".join, misfits)),
    }
    for title, entries in sections.items():
        if entries:
            lines += ["", title, *(f"  {entry}" for entry in entries[:_NUM_PROBLEMS])]
        if others := entries[_NUM_PROBLEMS:]:
            lines.append(f"  and {len(others):,} more, which --json lists")
    return lines


def _count_near_duplicates(
    dataset: FileDataset,
    table: TokenTable | None,
    tasks: Mapping[str, Sequence[ComparedRow] | RaylmError],
    *,
    address: str | None,
) -> dict[str, NearDuplicates]:
    """Returns the near duplicates of TRAIN, of the evaluation rows and of each task.

    Rows that cannot be read give a result with a `problem`.

    Args:
        table: The dataset's usable rows. None for online training's prompts, which are all compared.
        tasks: Name -> questions, or the error of reading them.
        address: `cluster.address`.

    Raises:
        DataError: data.train can't be read.
    """
    config = dataset.config
    others = {f"task {name}": questions for name, questions in tasks.items()}
    with open_texts(dataset, address=address) as texts:
        search = DuplicateSearch(texts, [rows for rows in tasks.values() if not isinstance(rows, RaylmError)])
        signed = search.sign() if table is None else search.sign().select(table.row_keys)
        results = {TRAIN: search.find_within(signed)}
        if config.eval:
            others = {**_read_evaluation_rows(dataset, address), **others}
        elif table is not None and config.eval_ratio:
            is_held_out = select_held_out(table, config.eval_ratio)[0].find(table)
            others = {"data.eval_ratio": texts.read_rows(table.row_keys[is_held_out]), **others}
            signed = signed.select(table.row_keys[~is_held_out])
        for name, rows in others.items():
            if isinstance(rows, RaylmError):
                results[name] = NearDuplicates.from_error(rows)
            else:
                results |= search.find({name: rows}, signed)
        return results


def _read_evaluation_rows(
    dataset: FileDataset, address: str | None
) -> Mapping[str, Sequence[ComparedRow] | RaylmError]:
    """Returns the rows of each dataset of data.eval, or the error of reading them."""
    config = dataset.config
    names = [f"data.eval {name}" for name in config.eval_names] or ["data.eval"]
    datasets: dict[str, list[ComparedRow]] = {name: [] for name in names}
    try:
        with open_texts(_open_validation(dataset), address=address) as texts:
            for row in texts.read_rows():
                datasets[names[texts.get_file(row.id).source]].append(row)
    except RaylmError as error:
        return {"data.eval": error}
    return datasets
