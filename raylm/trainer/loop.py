"""The training loop, in plain PyTorch without Ray. Callbacks do everything except the steps themselves."""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager

import torch

from raylm.data.batching.batch import PackedBatch
from raylm.errors import LateDataError, UnscoredError, UserCodeNote
from raylm.optim.schedules import compute_learning_rate_factor
from raylm.trainer.callbacks.base import Callback, Run, StepResult, get_step_seed
from raylm.trainer.step import LOWER_LEARNING_RATE, StepOutput, train_step


def needs_checkpoint(run: Run) -> bool:
    """Returns whether a step ends with a checkpoint, once the ranks have combined their requests."""
    return run.save_requested or run.needs_backup or run.is_over


def train_loop(
    run: Run,
    steps: Iterable[Sequence[PackedBatch]],
    callbacks: Sequence[Callback],
    *,
    should_save: Callable[[Run], bool] = needs_checkpoint,
) -> None:
    """Trains from `run.step` to the last step, or until a callback stops the run.

    Args:
        steps: This rank's micro-batches of each global batch, in order.
        should_save: Called on all ranks after each step, and must give them the same answer.

    Raises:
        TrainingError: The loss or the gradient is not finite; the weights are then not updated.
    """
    strategy = run.strategy
    config = run.config
    iterator: Iterator[Sequence[PackedBatch]] = iter(steps)
    with ExitStack() as started_callbacks:
        for callback in callbacks:
            _call(callback.start, run)
            started_callbacks.callback(_call, callback.close, run)
        if run.is_over and run.strategy.sum_numbers([run.save_requested]).item():  # a repeated last evaluation
            _save(run, callbacks)
        base_rates = [group["lr"] for group in strategy.optimizer.param_groups]
        strategy.module.train()
        first_step = run.step
        saved_step = run.step
        while not run.is_over:
            started = time.perf_counter()
            run.heartbeat(f"is waiting for data for step {run.step + 1}")
            with _save_if_inputs_fail(run, callbacks, saved_step):
                run.micro_batches = next(iterator)
                data_seconds = time.perf_counter() - started
                for callback in callbacks:
                    _call(callback.before_step, run)
            factor = compute_learning_rate_factor(config.schedule, run.step, run.job.num_steps)
            for group, rate in zip(strategy.optimizer.param_groups, base_rates, strict=True):
                group["lr"] = rate * factor
            # Dropout depends only on (seed, step, rank), so checkpoints need no generator state.
            torch.manual_seed(get_step_seed(run) + strategy.rank)
            output = train_step(
                strategy,
                run.micro_batches,
                max_grad_norm=config.optimizer.max_grad_norm,
                precision=run.precision,
                step=run.step + 1,
                heartbeat=run.heartbeat,
                scaler=run.scaler,
                record_losses=run.record_losses,
                remedy=_describe_remedy(run) if run.step == first_step else LOWER_LEARNING_RATE,
            )
            run.step += 1
            run.metrics = {}
            seconds = time.perf_counter() - started
            result = _build_step_result(run, output, seconds=seconds, data_seconds=data_seconds)
            with _save_if_inputs_fail(run, callbacks, saved_step):
                for callback in callbacks:
                    _call(callback.after_step, run, result)
            _combine_requests(run)
            if should_save(run):
                saved_step = run.step
                _save(run, callbacks)
            run.needs_backup = False


def _build_step_result(run: Run, output: StepOutput, *, seconds: float, data_seconds: float) -> StepResult:
    metric_names = run.strategy.module.training_metrics
    return StepResult(
        step=run.step,
        loss=output.loss,
        grad_norm=output.grad_norm,
        learning_rate=run.strategy.optimizer.param_groups[0]["lr"],
        tokens=output.tokens,
        computed_tokens=output.computed_tokens,
        loss_tokens=output.loss_tokens,
        seconds=seconds,
        data_seconds=data_seconds,
        metrics=dict(zip(metric_names, output.metrics, strict=True)),
    )


def _save(run: Run, callbacks: Sequence[Callback]) -> None:
    for callback in callbacks:
        _call(callback.save, run)
    run.save_requested = False


@contextmanager
def _save_if_inputs_fail(run: Run, callbacks: Sequence[Callback], saved_step: int) -> Iterator[None]:
    """Saves a checkpoint if a step's data can't be used, or if too many rollouts have no reward.

    Otherwise, a run that resumes after the user's fix would repeat every step since `saved_step`.
    """
    try:
        yield
    except (UnscoredError, LateDataError) as error:
        if run.step > saved_step:
            _save(run, callbacks)
        if isinstance(error, LateDataError) and run.step:
            remedy = f"{error.remedy} Step {run.step} has a checkpoint: continue with resume=auto.".strip()
            raise LateDataError(error.where, error.problem, remedy) from None
        raise


def _describe_remedy(run: Run) -> str:
    """Returns advice for a non-finite loss or gradient in an attempt's first step, before any update has been made."""
    if run.job.start_from is None:
        return "The base model already produces these values: try precision=fp32 with resume=auto."
    problem = f"{run.job.start_from.name} already has these weights. Lower learning_rate, and"
    if run.job.start_from.parent != run.job.run_dir.checkpoints:
        return f"{problem} start in a new output, from an older checkpoint (resume=PATH) or the base model."
    return (
        f"{problem} delete this checkpoint to continue from an older one, or start from the base model with "
        "overwrite=true resume=null."
    )


def _call(method: Callable[..., None], run: Run, *arguments: StepResult) -> None:
    """Calls a callback's method. If a user's callback hangs or raises an error, the message names the method."""
    if method.__module__.startswith("raylm."):
        method(run, *arguments)
        return
    run.heartbeat(f"is in the callback {method.__qualname__}")
    try:
        method(run, *arguments)
    except Exception as error:
        error.add_note(UserCodeNote(f"Raised by your callback {method.__qualname__}."))
        raise


def _combine_requests(run: Run) -> None:
    """Passes each rank's requests to save or stop on to all the others."""
    run.heartbeat(f"has finished step {run.step}")
    requests = [run.save_requested, run.needs_backup, bool(run.requested_stop)]
    save, backup, stop = run.strategy.sum_numbers(requests).tolist()
    run.save_requested = bool(save)
    run.needs_backup = bool(backup)
    if stop and run.step < run.num_steps:
        run.stopped = run.requested_stop or "a callback on another rank requested it"
