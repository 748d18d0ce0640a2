"""Logs loss, throughput and memory use to metrics.jsonl."""

import math

import numpy as np
import torch

from raylm.runs.metrics import EventsWriter, MetricsWriter, Phase
from raylm.trainer.callbacks.base import Callback, Run, StepResult
from raylm.utils.device import measure_memory, measure_peak_flops


class Metrics(Callback):
    """Opens the files for `run.log` and `run.show`, and logs every `metrics.log_interval_steps` steps."""

    def start(self, run: Run) -> None:
        """Opens the files on rank 0, and measures the peak FLOPS of the devices for the MFU."""
        strategy = run.strategy
        if strategy.rank == 0:
            run.metrics_file = MetricsWriter(run.job.run_dir.path, start_step=run.step)
            run.events_file = EventsWriter(run.job.run_dir.path)
        peak = torch.tensor(measure_peak_flops(run.precision, strategy.device), device=strategy.device)
        self._peak_flops = float(strategy.sum_over_ranks(peak))
        self._epoch_starts = np.cumsum([0, *run.job.steps_per_epoch])
        run.show(Phase.TRAINING, precision=run.precision, workers=strategy.world_size)

    def before_step(self, run: Run) -> None:
        """Resets the phase in the progress line."""
        run.show(Phase.TRAINING)

    def after_step(self, run: Run, result: StepResult) -> None:
        """Logs the metrics of the step, at intervals and after the last step."""
        if run.step % run.config.metrics.log_interval_steps and run.step != run.num_steps:
            return
        flops = run.strategy.module.count_flops(tokens=result.computed_tokens, loss_tokens=result.loss_tokens)
        planned_step = run.step * run.job.num_steps / run.num_steps  # so an estimated epoch also ends at 1.0
        metrics = {
            "train/loss": result.loss,
            **{f"train/{name}": value for name, value in result.metrics.items()},
            "train/grad_norm": result.grad_norm,
            "train/learning_rate": result.learning_rate,
            "train/epoch": float(np.interp(planned_step, self._epoch_starts, range(len(self._epoch_starts)))),
            "train/tokens": result.tokens,
            "train/computed_tokens": result.computed_tokens,
            "train/loss_tokens": result.loss_tokens,
            "train/tokens_per_second": result.tokens / result.seconds,
            "train/flops": flops,
            "train/mfu": flops / result.seconds / self._peak_flops,
            "train/step_s": result.seconds,
            "train/data_wait_s": result.data_seconds,
            **{f"memory/{name}": value for name, value in measure_memory(run.strategy.device).items()},
        }
        if run.scaler:
            metrics |= run.scaler.metrics()
        if math.isinf(result.grad_norm):  # a skipped step
            del metrics["train/grad_norm"]
        run.log(metrics)

    def close(self, run: Run) -> None:
        """Closes metrics.jsonl."""
        if run.metrics_file:
            run.metrics_file.close()
