"""Sends metrics to Weights & Biases, whose client process also stores them in `output`/wandb."""

import logging
import os
import uuid
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from raylm.cluster.ray_jobs import make_job_paths_relative
from raylm.config.metrics import WandbConfig
from raylm.config.train import TrainConfig
from raylm.storage.urls import hide_secrets

INIT_TIMEOUT_S = 30.0
FINISH_TIMEOUT_S = 30.0


def is_offline(config: WandbConfig) -> bool:
    """Returns whether the settings or WANDB_MODE forbid uploads. `wandb.init(mode=...)` overrides that variable."""
    return config.mode == "offline" or os.environ.get("WANDB_MODE") in ("offline", "dryrun", "disabled")


class WandbTracker:
    """The `Tracker` (uploader.py) for W&B. Does not record the console, the command line or the code, because they can
    contain secrets."""

    def __init__(self, config: TrainConfig, run_dir: Path, run_id: str | None) -> None:
        os.environ.setdefault("WANDB_ERROR_REPORTING", "false")  # no crash reports
        logging.getLogger("wandb").setLevel(logging.WARNING)
        import wandb

        metrics_config = config.metrics
        self.run_id = run_id or uuid.uuid4().hex[:8]
        self._run = wandb.init(
            project=metrics_config.project,
            entity=metrics_config.wandb.entity,
            id=self.run_id,
            name=metrics_config.run_name or run_dir.name,
            group=metrics_config.group,
            tags=metrics_config.tags,
            config=make_job_paths_relative(hide_secrets(config.model_dump(mode="json"))),
            dir=str(run_dir),
            mode="offline" if is_offline(metrics_config.wandb) else "online",
            resume="allow",
            reinit="create_new",
            settings=wandb.Settings(
                console="off",
                silent=True,
                disable_git=True,
                disable_code=True,
                save_code=False,
                x_disable_meta=True,
                use_dot_wandb=False,
                init_timeout=INIT_TIMEOUT_S,
                finish_timeout=FINISH_TIMEOUT_S,
            ),
        )

    def write(self, lines: Sequence[dict[str, Any]]) -> None:
        """Logs lines of metrics.jsonl with their original times."""
        for line in lines:
            metrics = {name: value for name, value in line.items() if name not in ("step", "time")}
            metrics["_timestamp"] = line["time"]
            self._run.log(metrics, step=line["step"])

    def close(self, status: str) -> None:
        """Finishes the run. W&B shows a stopped run as finished."""
        self._run.finish(exit_code=1 if status == "failed" else 0)
