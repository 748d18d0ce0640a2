"""Logs loss, throughput and memory use to metrics.jsonl."""

import math

import numpy as np
import torch

from raylm.runs.events import Phase, TrainingStart
from raylm.trainer.callbacks.base import Callback, Run, StepResult
from raylm.utils.device import measure_memory, measure_peak_flops


class Metrics(Callback):
    """Logs every `metrics.log_interval_steps` steps."""

    def start(self, run: Run) -> None:
        """Measures the peak FLOPS of the devices for the MFU."""
        strategy = run.strategy
        peak = torch.tensor(measure_peak_flops(run.precision, strategy.device), device=strategy.device)
        self._peak_flops = float(strategy.sum_over_ranks(peak))
        self._epoch_starts = np.cumsum([0, *run.job.steps_per_epoch])
        workers = strategy.world_size
        run.send(TrainingStart(Phase.TRAINING, "", run.step, run.num_steps, precision=run.precision, workers=workers))
        run.shown = (Phase.TRAINING, "", run.extra_steps)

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
