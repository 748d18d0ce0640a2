"""Validates a job before creating it, with the `raylm plan` checks plus a pass over every row.

`raylm train` only finds a bad row after starting Ray. Tokenizing all rows in the request's thread lets us reject the
request instead. The trade-off is that a large file delays the response and is tokenized again by the run.
"""

import tempfile
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING

from raylm.config.data import SourceConfig
from raylm.config.train import TrainConfig

if TYPE_CHECKING:
    from raylm.data.preview import PreviewRow
    from raylm.data.sources.resolve import SourceFile
    from raylm.data.tokenization.report import DataReport
    from raylm.training.resolve import ResolvedRun

_NUM_PREVIEW_ROWS = 3
IMPORT_LOCK = threading.Lock()
"""transformers imports its modules on first use, which fails if two threads do it at the same time."""


@dataclass(frozen=True, slots=True)
class CheckedRows:
    """The counts of the training file, and its first rows as the model sees them."""

    report: "DataReport"
    preview: "list[PreviewRow]"


def check_rows(config: TrainConfig) -> CheckedRows:
    """Returns the training row counts. Raises the same RaylmError that `raylm train` would."""
    # The web UI checks a job after each change, and these settings have no effect on the rows.
    ignored: dict[str, bool | set[str]] = {
        "optimizer": True,
        "run": True,
        "training": {"global_batch_size", "num_epochs", "max_steps"},
        "cluster": {"num_workers"},
    }
    return _check_cached(config.model_dump_json(exclude_unset=True, exclude=ignored))


@lru_cache(maxsize=16)
def _check_cached(config_json: str) -> CheckedRows:
    config = TrainConfig.model_validate_json(config_json)
    with IMPORT_LOCK, tempfile.TemporaryDirectory(prefix="raylm-check-") as empty_run_dir:
        from raylm.data.preview import preview_rows
        from raylm.training.checks.run import check_planned_run

        run = config.run.model_copy(update={"output": empty_run_dir})
        resolved = check_planned_run(config.model_copy(update={"run": run}))
    report = _check_files(resolved, resolved.train_files, resolved.config.data.train)
    if resolved.eval_files:
        _check_files(resolved, resolved.eval_files, resolved.config.data.eval)
    return CheckedRows(report, list(preview_rows(resolved.config.data, resolved.tokenizer, count=_NUM_PREVIEW_ROWS)))


def _check_files(
    resolved: "ResolvedRun", files: "Sequence[SourceFile]", sources: Sequence[SourceConfig]
) -> "DataReport":
    """Tokenizes the only file of a dataset, and keeps no tokens."""
    from raylm.data.sources.raw_tables import read_files
    from raylm.data.tokenization.report import make_table
    from raylm.data.tokenization.row_tokenizer import METADATA_SCHEMA
    from raylm.data.tokenization.source import build_row_tokenizer

    (file,) = files
    data = resolved.config.data
    tokenizer = build_row_tokenizer(files, data, resolved.tokenizer)
    metadata = [tokenizer.tokenize(raw).select(METADATA_SCHEMA.names) for raw in read_files([0], files, data)]
    _, report = make_table(metadata, files, sources)
    report.check(file.path, on_bad_row=data.on_bad_row, max_bad_ratio=data.max_bad_ratio)
    report.check_kind(file.path, resolved.config.objective)
    return report
