"""Stores the rows on which all models of a learning curve are scored, before its first trial.

They are stored as tokens and labels, so every model gets exactly the sequences that the trials evaluate, whatever the
formats and templates of the datasets. The cost: rows with images are not supported.
"""

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from pydantic import TypeAdapter, ValidationError

from raylm.config.train import TrainConfig
from raylm.data.batching.split import MAX_STORED_SEQUENCES, write_held_out
from raylm.data.cache import compute_key
from raylm.data.sources.pieces import digest_pieces
from raylm.data.tokenization.table import TokenTable
from raylm.errors import ConfigError, DataError, ModelError, RunDirError
from raylm.models.folder import read_config_json
from raylm.training.resolve import ResolvedRun
from raylm.tuning.learning_curve.prompting import CannotPrompt, add_examples, read_base_context
from raylm.utils.files import write_atomically

if TYPE_CHECKING:
    from raylm.training.datasets import PreparedData

logger = logging.getLogger(__name__)

EVALUATION_FOLDER = "evaluation"
"""Folder of the sweep with the held-out rows, and the scores of each model."""
_RECORD_FILE = "stored-rows.json"


@dataclass(frozen=True, slots=True)
class StoredRows:
    """The record of the stored rows.

    digest: of the text of the training data, and of the held-out tokens.
    prompting_problem: why there are no rows with examples; empty if there are.
    """

    digest: str
    prompting_problem: str


_JSON = TypeAdapter(StoredRows)


def locate_rows(sweep_dir: Path, *, with_examples: bool) -> Path:
    """Returns the file of the held-out rows."""
    return sweep_dir / EVALUATION_FOLDER / ("rows-with-examples.jsonl" if with_examples else "rows.jsonl")


def store_rows(sweep_dir: Path, resolved: ResolvedRun, parts: Sequence["PreparedData"], *, has_trials: bool) -> None:
    """Writes the held-out rows, with and without examples. Raises RaylmError if the trials could not be compared.

    resolved: a trial with all rows.
    parts: the data of the trials, the smallest first.
    has_trials: whether trials have started before. The data are then only compared with theirs.
    """
    full = parts[-1]
    assert full.evaluation is not None
    table = _limit_rows(full.evaluation[0])
    texts = [full.dataset.digest_source(index) for index in range(len(full.dataset.sources))]
    digest = compute_key(texts, table.compute_digest())
    if has_trials:
        if read_stored_rows(sweep_dir).digest != digest:
            problem = "have changed since the first trial, so the trials would not have the same rows."
            raise DataError("the data of the learning curve", problem, "Restore them, or choose another dir.")
        return
    _check_run(resolved, full, table)
    (sweep_dir / EVALUATION_FOLDER).mkdir(exist_ok=True)
    data_digest = digest_pieces(full.dataset.pieces) if full.held_out else None
    write_held_out(table, locate_rows(sweep_dir, with_examples=False), data_digest)
    prompting_problem = ""
    try:
        write_held_out(add_examples(resolved, table, parts[0]), locate_rows(sweep_dir, with_examples=True), None)
    except CannotPrompt as problem:
        prompting_problem = str(problem)
        logger.warning("The base model will not be measured with examples in its prompt: %s.", problem)
    write_atomically(
        sweep_dir / EVALUATION_FOLDER / _RECORD_FILE, _JSON.dump_json(StoredRows(digest, prompting_problem))
    )


def read_stored_rows(sweep_dir: Path) -> StoredRows:
    """Returns the record that `store_rows` has written. Raises RunDirError."""
    file = sweep_dir / EVALUATION_FOLDER / _RECORD_FILE
    try:
        return _JSON.validate_json(file.read_bytes())
    except (OSError, ValidationError):
        raise RunDirError(str(file), "is missing or damaged.", "Start a new sweep in another folder.") from None


def _limit_rows(table: TokenTable) -> TokenTable:
    """Returns at most MAX_STORED_SEQUENCES sequences, of rows that are spread evenly over the table."""
    rows = np.unique(table.rows)
    count = max(1, min(len(rows), MAX_STORED_SEQUENCES * len(rows) // len(table.rows)))
    is_kept = np.isin(table.rows, rows[np.arange(count) * len(rows) // count])
    return table.take(np.flatnonzero(is_kept)[:MAX_STORED_SEQUENCES])


def _check_run(resolved: ResolvedRun, data: "PreparedData", held_out: TokenTable) -> None:
    """Makes the checks that need the data or the files of the model. Raises RaylmError."""
    config = resolved.config
    if held_out.views.images is not None:
        remedy = "Use an ordinary sweep with the space {data.train_ratio: {choice: [0.25, 0.5, 1]}} and search=grid."
        raise DataError("the held-out rows", "have images, which a learning curve does not support.", remedy)
    quantization = read_config_json(resolved.tokenizer.folder).get("quantization_config") or {}
    if quantization.get("quant_method") == "bitsandbytes":
        problem = "is quantized, so the trials would export only adapters, which a learning curve cannot score."
        raise ModelError(config.model.path, problem, "Use the original model, with training.method=qlora.")
    context = read_base_context(config.model.path)
    if held_out.lengths.max() > context:  # with model.rope
        problem = f"have up to {held_out.lengths.max():,} tokens, but the base model can score only {context:,}."
        raise DataError("the held-out rows", problem, f"Add data.max_seq_len={context}.")
    _check_length(config, data.plan(config).steps_per_epoch[0])


def _check_length(config: TrainConfig, epoch_steps: int) -> None:
    """Raises ConfigError if the trial with all rows would not see them. More data would then seem to be useless."""
    max_steps = config.training.max_steps
    if max_steps is not None and max_steps < epoch_steps:
        raise ConfigError(
            "training.max_steps",
            f"{max_steps} ends a trial before it has seen all rows, because an epoch has {epoch_steps} steps.",
            f"Add training.max_steps=null or {epoch_steps}, or use fewer rows: data.train_ratio.",
        )
