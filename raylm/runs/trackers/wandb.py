"""Sends metrics to Weights & Biases, whose client process also stores them in `run.dir`/wandb."""

import logging
import os
import uuid
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from raylm.config.train import TrainConfig
from raylm.utils.urls import hide_secrets

INIT_TIMEOUT_S = 30.0
FINISH_TIMEOUT_S = 30.0


class Tracker:
    """See follow.Tracker. Does not record the console, the command line or the code, because they can contain
    secrets."""

    def __init__(self, config: TrainConfig, run_dir: Path, run_id: str | None) -> None:
        os.environ.setdefault("WANDB_ERROR_REPORTING", "false")  # no crash reports
        logging.getLogger("wandb").setLevel(logging.WARNING)
        import wandb

        section = config.metrics
        self.run_id = run_id or uuid.uuid4().hex[:8]
        self._run = wandb.init(
            project=section.project,
            entity=section.wandb_or_default.entity,
            id=self.run_id,
            name=section.run_name or run_dir.name,
            group=section.group,
            tags=section.tags,
            config=hide_secrets(config.model_dump(mode="json")),
            dir=str(run_dir),
            mode=section.wandb_or_default.mode,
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
        """See follow.Tracker."""
        for line in lines:
            metrics = {
                "_timestamp" if name == "time" else name: value for name, value in line.items() if name != "step"
            }
            self._run.log(metrics, step=line["step"])

    def close(self, status: str) -> None:
        """See follow.Tracker."""
        self._run.finish(exit_code=1 if status == "failed" else 0)
