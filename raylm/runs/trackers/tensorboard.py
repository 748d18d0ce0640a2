"""Writes TensorBoard event files into the run directory."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from raylm.config.train import TrainConfig


class TensorBoardTracker:
    """The `Tracker` (uploader.py) for TensorBoard."""

    run_id = "tensorboard"

    def __init__(self, config: TrainConfig, run_dir: Path, run_id: str | None) -> None:
        from torch.utils.tensorboard import SummaryWriter

        self._writer = SummaryWriter(str(run_dir / "tensorboard"))

    def write(self, lines: Sequence[dict[str, Any]]) -> None:
        """Writes lines of metrics.jsonl as scalars."""
        for line in lines:
            for name, value in line.items():
                if name not in ("step", "time"):
                    self._writer.add_scalar(name, value, line["step"], walltime=line["time"])
        self._writer.flush()

    def close(self, status: str) -> None:
        """Closes the event file. TensorBoard does not store the status."""
        self._writer.close()
