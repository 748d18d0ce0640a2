"""What a sweep's trial does differently: it reports its scores, and waits for the sweep to let it continue."""

import statistics
from collections.abc import Mapping

from raylm.config.metrics import is_batch_metric
from raylm.runs.checkpoints.layout import CheckpointMeta, read_meta
from raylm.runs.control import REQUESTED, TIME_LIMIT
from raylm.runs.metrics import select_numbers
from raylm.storage.remote_path import retry
from raylm.trainer.callbacks.base import Callback, Run, StepResult
from raylm.trainer.callbacks.checkpoints import compute_score
from raylm.trainer.supervisor import Request, ScoreReport, Supervisor


class TrialStops(Callback):
    """Makes sure that stopping a trial costs it no report."""

    def after_step(self, run: Run, result: StepResult) -> None:
        """Keeps any evaluation ahead of the checkpoint, and scores a trial at its time limit, since it won't resume."""
        run.is_urgent = False
        if run.requested_stop == TIME_LIMIT:
            run.needs_evaluation = True
            run.save()


class TrialReports(Callback):
    """Reports each checkpoint that has a score.

    Attributes:
        last: The report that ended the run. It isn't sent, or a scheduler could stop a finished trial.
    """

    def __init__(self, supervisor: Supervisor) -> None:
        self._supervisor = supervisor
        self._step_times: list[float] = []
        self.last: ScoreReport | None = None

    def start(self, run: Run) -> None:
        """Reports a resumed trial's checkpoint again, in case the sweep was killed before it heard of it."""
        if run.job.start_from:
            lines = [] if run.strategy.rank else run.read_metrics()
            self._step_times = [line["train/step_s"] for line in lines if "train/step_s" in line]
            metrics = {name: value for line in lines if line["step"] == run.step for name, value in line.items()}
            self._report(run, retry(read_meta, run.job.start_from), metrics)

    def after_step(self, run: Run, result: StepResult) -> None:
        """Requests a checkpoint after every evaluation."""
        if "train/step_s" in run.metrics:
            self._step_times.append(run.metrics["train/step_s"])
        if run.config.saves_best_evaluation and compute_score(run) is not None:
            run.save()

    def save(self, run: Run) -> None:
        """Reports the checkpoint that was just written."""
        assert run.checkpoint is not None
        self._report(run, run.checkpoint, run.metrics)

    def _report(self, run: Run, checkpoint: CheckpointMeta, metrics: Mapping[str, object]) -> None:
        report = None
        if run.strategy.rank == 0 and checkpoint.score is not None:
            assert checkpoint.metric_value is not None  # the score comes from it
            report = ScoreReport(
                run.step,
                checkpoint.metric_value,
                progress=100.0 if run.step >= run.num_steps else 100 * run.step / max(run.job.num_steps, run.step + 1),
                metrics=select_numbers({**metrics, "step": run.step}),
                step_s=statistics.median(self._step_times) if self._step_times else None,
                optimizer_bytes=checkpoint.optimizer_bytes,
            )
        if run.is_over:
            self.last = report
            return
        decision = None
        while decision is None:
            run.heartbeat(f"is paused at step {run.step}")
            decision = run.strategy.broadcast(self._supervisor.report(report) if report else Request.CONTINUE)
        if decision is Request.STOP:
            run.stopped = REQUESTED


def compute_trial_score(run: Run) -> float | None:
    """Returns `CheckpointMeta.score`. Sweeps rank a `train/` metric by its last report, so later steps score better."""
    score = compute_score(run)
    return -run.step if score is not None and is_batch_metric(run.config.checkpoint.metric) else score
