"""Gives each trial the fewest GPUs it fits on, so that more trials run at once, and checks the sweep's disk space."""

import logging
from dataclasses import dataclass, replace

from raylm.config.train import TrainConfig
from raylm.runs.best import BEST, follow_best
from raylm.runs.checkpoints.layout import list_checkpoints
from raylm.runs.run_dir import RunDir
from raylm.trainer.job import Resources
from raylm.training.checks.disk import DiskNeed, find_joint_shortage, plan_checkpoints
from raylm.training.data.datasets import PreparedData
from raylm.training.planning.hardware import Machines, find_machines
from raylm.training.planning.layout import check_memory, refuse_or_warn
from raylm.training.planning.memory import estimate_file_bytes
from raylm.tuning.recorder import TrialRecorder
from raylm.tuning.space import Settings
from raylm.tuning.trial_configs import TrialConfigs, name_trial_in_errors

logger = logging.getLogger(__name__)


def find_trial_machines(config: TrainConfig, resources: Resources) -> Machines:
    """Returns the machines as a trial sees them. Trials wait for their GPUs anyway, so all of them count as free."""
    machines = find_machines(config, resources)
    return replace(machines, free_gpus=machines.total_gpus)


@dataclass(frozen=True, slots=True)
class TrialFiles:
    """A sample trial's disk usage: one checkpoint, all kept checkpoints, the peak during training, and the export."""

    config: TrainConfig
    checkpoint_bytes: int
    kept_bytes: int
    peak_bytes: int
    export_bytes: int


class TrialPlanner:
    """Plans sample trials one by one, and then checks the disk for the whole sweep."""

    def __init__(self, configs: TrialConfigs, machines: Machines) -> None:
        self._configs = configs
        self._machines = machines
        self.samples: list[TrialFiles] = []

    def plan(self, settings: Settings, config: TrainConfig, data: PreparedData) -> None:
        """Checks that a trial fits in memory, and chooses the worker count for similar trials if it's `auto`.

        Raises:
            DoesNotFitError: The weights, gradients and optimizer state alone are too large.
        """
        is_per_epoch = config.has_auto_eval_interval and not config.training.early_stopping_patience
        reports_once = config.saves_best_evaluation and is_per_epoch and len(data.order.steps_per_epoch) == 1
        if reports_once and self._configs.config.scheduler.name != "none" and not self.samples:
            logger.warning("The scheduler can't stop one-epoch trials early unless you set evals_per_epoch.")
        is_auto = self._configs.has_auto_workers(settings) and self._machines.gpu is not None
        if is_auto:
            config = config.replace({"cluster.num_workers": "auto"})
        with name_trial_in_errors(settings):
            estimate = check_memory(config, data.workload, self._machines, fewest=True)
        if estimate is None:
            return
        if is_auto and isinstance(estimate.layout.num_workers, int):
            self._configs.require_workers(settings, estimate.layout.num_workers)
        config = data.steps.apply(estimate.config)
        checkpoint_bytes, export_bytes = estimate_file_bytes(config, estimate.estimator.module)
        keep_last = config.checkpoint.keep_last
        need = plan_checkpoints(config, self._configs.dir.path, checkpoint_bytes, keep_last, data.order.num_steps)
        self.samples.append(TrialFiles(config, checkpoint_bytes, need.final_bytes, need.training_bytes, export_bytes))

    def check_disk(self, recorder: TrialRecorder, concurrency: int) -> None:
        """Checks that the disk has room for the running and kept trials' checkpoints, a checkpoint in progress, and
        the export.

        There's no telling which trials will overlap or win, so each is assumed to be as small as the smallest sample.
        A new sweep also assumes one trial as large as the largest. Trials and the export check again when they start.

        Raises:
            RunDirError: There's no room for the downloads, one checkpoint per kept trial, and the export. Other
                shortages only log a warning.
        """
        pending = recorder.list_pending(concurrency)
        if not pending or not self.samples or self._configs.dir.uri:
            return
        sweep = self._configs.config
        folder = self._configs.dir.path
        smallest = min(self.samples, key=lambda sample: sample.kept_bytes)
        writing = smallest if recorder.trials else max(self.samples, key=lambda sample: sample.peak_bytes)
        has_leader = any(trial.has_result for trial in recorder.trials.values())
        num_kept = len(pending) if sweep.keep == "all" else int(not has_leader)  # a new leader replaces the old one
        num_at_once = min(len(pending), concurrency + num_kept)
        runs = [RunDir(self._configs.trial_dir(number)) for number in pending]
        held_bytes = smallest.checkpoint_bytes * sum(len(list_checkpoints(run.checkpoints)) for run in runs)
        peak_bytes = writing.peak_bytes + (num_at_once - 1) * smallest.kept_bytes - held_bytes
        final_bytes = num_kept * smallest.kept_bytes - held_bytes
        least_bytes = num_kept * min(sample.checkpoint_bytes for sample in self.samples) - held_bytes
        certain = DiskNeed("the kept trials' checkpoints", folder, "output", least_bytes, least_bytes)
        possible = DiskNeed("the trials' checkpoints", folder, "output", peak_bytes, final_bytes)
        exports = []
        if sweep.export_best and not follow_best(folder / BEST / "export").is_dir():
            export_bytes = min(sample.export_bytes for sample in self.samples)
            exports.append(DiskNeed("the export", folder, "output", 0, export_bytes))
        advice = " Lowering max_concurrent_trials, with keep=best, also saves space." if num_at_once > 2 else ""
        configs = [sample.config for sample in self.samples]
        if shortage := find_joint_shortage(configs, [certain, *exports], [possible, *exports], advice):
            refuse_or_warn(shortage.error, smallest.config, is_certain=shortage.is_certain)
