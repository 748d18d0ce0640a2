"""Precomputes reference log-probabilities for DPO, IPO and KTO.

The reference is the model before its first step, so no second model is needed: the values are computed once, in
evaluation mode, before any checkpoint is loaded. They're stored in the run directory and the data cache, keyed by row
content, so other runs of the same model can reuse them, such as trials in a sweep over beta.
"""

import logging
import uuid
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace

import numpy as np
import pyarrow as pa
import torch
from torch import Tensor

from raylm.data.batching.batch import PackedBatch
from raylm.errors import last_line
from raylm.objectives.base import compute_sequence_log_probs
from raylm.objectives.dpo import PairObjective
from raylm.objectives.kto import KtoObjective
from raylm.runs.events import Phase
from raylm.storage.arrow_tables import decode_table, encode_table
from raylm.storage.cache import Cache
from raylm.trainer.callbacks.base import Callback, Run
from raylm.trainer.callbacks.evaluation import forward_all
from raylm.utils.formatting import format_count

logger = logging.getLogger(__name__)

_SCHEMA = pa.schema([("digest", pa.uint64()), ("first", pa.float32()), ("second", pa.float32())])


@dataclass(frozen=True, slots=True)
class ReferenceLogProbs:
    """A lookup table of reference log-probabilities by the digest of a row."""

    digests: np.ndarray
    """(rows,) uint64, ascending."""
    values: Tensor
    """(rows, 2) fp32: the log-probabilities of both sequences of a row, in nats."""

    def __call__(self, batch: PackedBatch) -> Tensor:
        """Returns the log-probabilities of the sequences in a batch, (sequences,)."""
        positions = np.searchsorted(self.digests, batch.digests)
        assert np.array_equal(self.digests[positions], batch.digests), "a row has no reference log-probabilities"
        return self.values[positions].flatten().to(batch.input_ids.device)


class Reference(Callback):
    """Computes the reference log-probabilities and passes them to the objective.

    Args:
        read: Returns this rank's share of the run's rows, skipping the given digests.
        caches: Where the log-probabilities are stored.
    """

    def __init__(self, read: Callable[[np.ndarray], Iterable[PackedBatch]], caches: Sequence[Cache]) -> None:
        self._read = read
        self._caches = caches

    def start(self, run: Run) -> None:
        """Reads the stored log-probabilities, and computes and stores the missing ones."""
        caches = [replace(cache, key=f"{cache.key}-{run.precision}") for cache in self._caches]
        stored = [_load(cache) for cache in caches] if run.strategy.rank == 0 else []
        known = run.strategy.broadcast(_join(stored))
        run.show(Phase.COMPUTING_REFERENCE)
        table = _join([known, *self._compute(run, known["digest"].to_numpy())])
        if computed := table.num_rows - known.num_rows:
            logger.info("computed reference log-probabilities for %s", format_count(computed, "row"))
        if run.strategy.rank == 0:
            for cache, stored_table in zip(caches, stored, strict=True):
                _store_new_rows(cache, table, stored_table)
        values = torch.tensor(np.stack([table[name].to_numpy() for name in ("first", "second")], axis=1))
        objective = run.strategy.module.objective
        assert isinstance(objective, PairObjective | KtoObjective)
        objective.reference = ReferenceLogProbs(table["digest"].to_numpy(), values)

    def _compute(self, run: Run, known: np.ndarray) -> list[pa.Table]:
        digests = [np.zeros(0, np.uint64)]
        values = [np.zeros((0, 2), np.float32)]
        with run.strategy.module.override_objective(lambda *states: compute_sequence_log_probs(*states)[0]):
            for batch, log_probs in forward_all(run, self._read(known), "is computing reference log-probabilities"):
                digests.append(batch.digests)
                values.append(log_probs[: 2 * len(batch.digests)].view(-1, 2).cpu().numpy())
        columns = (np.concatenate(digests), *np.concatenate(values).T)
        return run.strategy.gather(pa.table([pa.array(column) for column in columns], schema=_SCHEMA))


def _join(tables: list[pa.Table]) -> pa.Table:
    """Joins tables, removes duplicate rows, and sorts by digest."""
    table = pa.concat_tables([_SCHEMA.empty_table(), *tables])
    _, first = np.unique(table["digest"].to_numpy(), return_index=True)
    return table.take(first).combine_chunks()


def _load(cache: Cache) -> pa.Table:
    """Returns the rows in a cache, skipping damaged files."""
    try:
        names = cache.list_names()
    except OSError as error:
        logger.warning("%s: cannot be read, so log-probabilities will be recomputed: %s", cache.where, last_line(error))
        names = []
    return _join([decode_table(content) for content in map(cache.read, names) if content])


def _store_new_rows(cache: Cache, table: pa.Table, stored: pa.Table) -> None:
    """Stores the rows that a cache does not have yet. If the disk is full, logs a warning."""
    new = table.filter(pa.array(~np.isin(table["digest"].to_numpy(), stored["digest"].to_numpy())))
    if not new.num_rows:
        return
    try:
        cache.write(uuid.uuid4().hex, encode_table(new))
    except OSError as error:
        logger.warning("%s: cannot be written: %s", cache.where, last_line(error))
