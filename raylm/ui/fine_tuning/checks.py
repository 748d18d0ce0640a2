"""Checks an API request or the form's preview, with the `raylm plan` checks plus a pass over every row.

`raylm train` only finds a bad row after starting Ray. Tokenizing all rows in the request's thread lets us reject the
request instead. The trade-off is that a large file delays the response and is tokenized again by the run.
"""

import tempfile
import threading
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING

from raylm.config.train import TrainConfig

if TYPE_CHECKING:
    from raylm.data.inspection.preview import PreviewRow
    from raylm.data.tokenization.report import DataReport

_NUM_PREVIEW_ROWS = 3
IMPORT_LOCK = threading.Lock()
"""transformers imports its modules on first use, which fails if two threads do it at the same time."""


@dataclass(frozen=True, slots=True)
class CheckedRows:
    """The counts of the training file, its first rows as the model sees them, and the validation set's counts."""

    report: "DataReport"
    preview: "list[PreviewRow]"
    num_validation_rows: int
    validation_report: "DataReport | None"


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
        from raylm.data.inspection.preview import check_dataset, preview_rows
        from raylm.training.preflight import check_planned_run

        resolved = check_planned_run(config.replace({"run.output": empty_run_dir}))
    objective = resolved.config.objective
    train = resolved.open_train()
    report = check_dataset(train.copy_with(setting=train.files[0].path), objective)
    resolved.check_long_rows(report, "data.train")
    num_validation_rows = report.for_evaluation
    validation_report = None
    if resolved.eval_files:
        validation = resolved.open_eval().copy_with(setting=resolved.eval_files[0].path)
        validation_report = check_dataset(validation, objective)
        resolved.check_long_rows(validation_report, "data.eval")
        num_validation_rows = validation_report.used
    return CheckedRows(
        report, list(preview_rows(train, count=_NUM_PREVIEW_ROWS)), num_validation_rows, validation_report
    )
