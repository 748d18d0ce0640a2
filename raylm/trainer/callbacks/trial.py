"""What a sweep's trial does differently: it reports its scores, and the sweep decides which ones get a checkpoint."""

import math
import statistics
from collections.abc import Mapping

from raylm.config.metrics import is_batch_metric
from raylm.runs.checkpoints.layout import compute_tie_break, read_meta
from raylm.runs.checkpoints.state import EMA
from raylm.runs.control import REQUESTED
from raylm.runs.metrics import select_numbers
from raylm.trainer.callbacks.base import Callback, Run, StepResult
from raylm.trainer.callbacks.checkpoints import Checkpoints, compute_score
from raylm.trainer.supervisor import Decision, ScoreReport, Supervisor, TrialReport


class TrialReports(Callback):
    """Reports the sweep's metric after each evaluation, at each checkpoint that was requested, and at the end."""

    def __init__(self, supervisor: Supervisor, checkpoints: Checkpoints) -> None:
        self._checkpoints = checkpoints
        self._supervisor = supervisor
        self._step_times: list[float] = []
        self._reported_step = 0

    def start(self, run: Run) -> None:
        """Reports a resumed trial's checkpoint again, in case the sweep was killed before it heard of it."""
        if not run.job.start_from:
            return
        lines = [] if run.strategy.rank else run.read_metrics()
        self._step_times = [line["train/step_s"] for line in lines if "train/step_s" in line]
        metrics = {name: value for line in lines if line["step"] == run.step for name, value in line.items()}
        was_reported = read_meta(run.job.start_from).score is not None
        self._reported_step = run.step
        self._report(run, metrics, is_due=was_reported or run.is_over)

    def after_step(self, run: Run, result: StepResult) -> None:
        """Notes how long the step took."""
        if "train/step_s" in run.metrics:
            self._step_times.append(run.metrics["train/step_s"])

    def needs_checkpoint(self, run: Run) -> bool:
        """Reports the step's score if that's due, and returns whether to save. Unlike other runs, a trial can end
        without a checkpoint, unless it's going to be resumed. All ranks must call it."""
        is_due = run.config.saves_best_evaluation or run.save_requested or _has_ended_for_good(run)
        if decision := self._report(run, run.metrics, is_due=is_due):
            run.save_requested |= decision.saves
        if run.is_over and not run.save_requested:
            self._checkpoints.finish(run)
            return bool(run.strategy.broadcast(run.stopped == REQUESTED))
        return run.save_requested or run.needs_backup

    def _report(self, run: Run, metrics: Mapping[str, float], *, is_due: bool) -> Decision | None:
        """Waits for the sweep's decision about rank 0's score. Returns None if there's nothing to report."""
        value = metrics.get(run.config.checkpoint.metric) if is_due and run.strategy.rank == 0 else None
        if run.strategy.is_true_on_all_ranks(value is None):
            return None
        optimizer_bytes = _count_optimizer_bytes(run)
        report = None
        if value is not None:
            numbers = select_numbers({**metrics, "step": run.step})
            score = TrialReport(
                run.step,
                value,
                progress=100.0 if run.step >= run.num_steps else 100 * run.step / max(run.job.num_steps, run.step + 1),
                metrics={name: number for name, number in numbers.items() if math.isfinite(number)},
                step_s=statistics.median(self._step_times) if self._step_times else None,
                optimizer_bytes=optimizer_bytes,
                tie_break=compute_tie_break(numbers),
            )
            report = ScoreReport(score, after_step=self._reported_step, is_last=_has_ended_for_good(run))
        self._reported_step = run.step
        decision = None
        while decision is None:
            run.heartbeat(f"is paused at step {run.step}")
            decision = run.strategy.broadcast(self._supervisor.report(report) if report else None)
        run.stopped = decision.stop_reason or run.stopped
        return decision


def compute_trial_score(run: Run) -> float | None:
    """Returns `CheckpointMeta.score`. Sweeps rank a `train/` metric by its last report, so later steps score better."""
    score = compute_score(run)
    return -run.step if score is not None and is_batch_metric(run.config.checkpoint.metric) else score


def _has_ended_for_good(run: Run) -> bool:
    return run.is_over and run.stopped != REQUESTED


def _count_optimizer_bytes(run: Run) -> int:
    """Returns the size of the optimizer's state on all ranks, without the weights' moving average."""
    ranges = run.strategy.collect_ranges()
    names = [name for name in ranges if name.startswith("optimizer/") and not name.endswith(f"/{EMA}")]
    return int(run.strategy.sum_numbers([sum(ranges[name].values.nbytes for name in names)]))
