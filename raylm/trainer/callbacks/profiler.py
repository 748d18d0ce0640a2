"""Records the steps in `training.profile_steps` with torch.profiler."""

import logging
import tempfile
from pathlib import Path

import torch

from raylm.runs.run_dir import TRACES_FOLDER
from raylm.storage.paths import copy_file
from raylm.trainer.callbacks.base import Callback, Run, StepResult

logger = logging.getLogger(__name__)


class Profiler(Callback):
    """Writes one Chrome trace per rank for each series of consecutive steps."""

    _profile: torch.profiler.profile | None = None

    def before_step(self, run: Run) -> None:
        """Starts recording if this step is listed."""
        if self._profile is None and run.step + 1 in run.config.training.profile_steps:
            self._name = f"step-{run.step + 1}-rank-{run.strategy.rank}.json.gz"
            self._profile = torch.profiler.profile()
            self._profile.start()

    def after_step(self, run: Run, result: StepResult) -> None:
        """Ends the recording unless the next step is listed too."""
        if run.is_over or run.step + 1 not in run.config.training.profile_steps:
            self.close(run)

    def close(self, run: Run) -> None:
        """Saves the current recording, if there is one."""
        profile = self._profile
        if profile is None:
            return
        self._profile = None
        try:
            profile.stop()
            target = run.job.run_dir.store / TRACES_FOLDER / self._name
            target.parent.mkdir(parents=True, exist_ok=True)
            with tempfile.NamedTemporaryFile(suffix=".json.gz") as trace:  # PyTorch can't write to object storage
                profile.export_chrome_trace(trace.name)
                copy_file(Path(trace.name), target)
            logger.info("Saved a profiler trace: %s", target)
        except Exception as error:  # a failed trace shouldn't end the run
            logger.warning("The profiler trace couldn't be saved: %s", error)
