"""Saves the rollouts that each step trains on, for `raylm explain` and the report.

Each step has its own file in the run's `rollouts` folder, at about 12 bytes per token. Training never reads them back:
a resumed run samples again, so it doesn't matter which code or weights produced the old ones.
"""

import itertools
import logging
from pathlib import Path

import pyarrow as pa
from pyarrow import feather

from raylm.storage.files import write_atomically

logger = logging.getLogger(__name__)


def save_rollouts(folder: Path, step: int, rows: pa.Table) -> None:
    """Writes a step's rollouts (ROLLOUT_SCHEMA). Steps count from 0."""
    buffer = pa.BufferOutputStream()
    feather.write_feather(rows, buffer, compression="zstd")
    folder.mkdir(parents=True, exist_ok=True)
    write_atomically(folder / _format_file_name(step), buffer.getvalue().to_pybytes())


def set_rollouts_aside(folder: Path, first_step: int) -> None:
    """Moves the rollouts from `first_step` on into a new subfolder, `stale-NUMBER`."""
    files = [file for file in folder.glob("batch-*.feather") if file.name >= _format_file_name(first_step)]
    if not files:
        return
    candidates = (folder / f"stale-{number}" for number in itertools.count(1))
    target = next(path for path in candidates if not path.exists())
    target.mkdir()
    for file in files:
        file.rename(target / file.name)
    logger.info("sampling new rollouts from step %d on; the old ones are in %s", first_step + 1, target)


def _format_file_name(step: int) -> str:
    return f"batch-{step:06d}.feather"
