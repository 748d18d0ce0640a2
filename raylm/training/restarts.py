"""Which failures raylm answers by changing one of its own choices, and starting the workers again.

A rank can't recover alone. By the time that it fails, it may have reduced some gradients while the other ranks wait for
the rest, or a bad kernel may have ruined its CUDA context. So all ranks start a new attempt from the newest checkpoint.
Lost workers, preemption and resizing change no choice, so Ray Train handles them within an attempt.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace

from raylm.errors import (
    DoesNotFitError,
    HostMemoryError,
    OutOfMemoryError,
    RaylmError,
    StepError,
    UnfitPrecisionError,
)
from raylm.runs.events import Message
from raylm.storage.urls import redact_secrets
from raylm.training.attempt import OpenRun
from raylm.training.choices import Choices
from raylm.training.data.datasets import PreparedData
from raylm.training.launch.failures import describe_failure, is_crash, is_from_compiler, record_failure
from raylm.training.planning.hardware import Machines


@dataclass(frozen=True, slots=True)
class Failure:
    """An attempt's error, and everything that the attempt was decided from."""

    error: Exception
    choices: Choices
    run: OpenRun
    data: PreparedData
    machines: Machines


@dataclass(frozen=True, slots=True)
class Restart:
    """The next attempt's choices, and a line that tells the user why."""

    choices: Choices
    message: Message


def _widen_precision(failure: Failure) -> Choices | None:
    """A wider precision needs more memory, so the layout is chosen again too."""
    from raylm.training.planning.decide import decide  # imports PyTorch
    from raylm.training.planning.layout import check_decision

    error = failure.error
    if not isinstance(error, UnfitPrecisionError):
        return None
    data = failure.data
    decision = decide(failure.run.resolved, data.steps, data.workload, failure.machines, unfit_precisions=error.unfit)
    try:
        check_decision(decision.asked, decision.estimate, data, failure.run.dir)
    except DoesNotFitError as refusal:
        reason = f"needs {decision.choices.precision}, since {' and '.join(error.unfit)} would spoil it"
        remedy = f"{refusal.remedy} To accept a worse model, set precision=bf16."
        explained = DoesNotFitError(refusal.where, f"{reason}, but {refusal.problem}", remedy)
        explained.overrides = refusal.overrides
        with record_failure(failure.run.dir):
            raise explained from None
    return replace(decision.choices, engine_gpu_share=failure.choices.engine_gpu_share)


def _recompute_every_block(failure: Failure) -> Choices | None:
    """The micro-batches keep their size, since planning again would give them the memory that this frees."""
    import torch

    from raylm.models.gradient_checkpointing import resolve_checkpointing

    if not isinstance(failure.error, OutOfMemoryError) or isinstance(failure.error, HostMemoryError):
        return None
    leanest = resolve_checkpointing(failure.run.config, torch.device("cuda"))
    return replace(failure.choices, gradient_checkpointing=leanest.training.gradient_checkpointing)


def _stop_compiling(failure: Failure) -> Choices | None:
    """Errors rarely show that compiled code caused them, so any that it could explain counts. That includes a lack of
    host memory, since each rank starts its own pool of compiler processes."""
    error = failure.error
    if isinstance(error, StepError | HostMemoryError) or is_from_compiler(error) or is_crash(error):
        return replace(failure.choices, compile=False)
    return None


RESTARTS: dict[str, Callable[[Failure], Choices | None]] = {
    "precision": _widen_precision,
    "gradient_checkpointing": _recompute_every_block,
    "compile": _stop_compiling,
}
"""A `training` setting -> the choices that avoid a failure by changing it, or None if it isn't to blame. A row only
applies if the user left its setting at `auto`. Each has one value to fall back on, so the restarts end."""


def find_restart(failure: Failure) -> Restart | None:
    """Returns how to start again, or None if the failure ends the run.

    Raises:
        DoesNotFitError: The run doesn't fit in a precision that suits the model.
    """
    for setting, change in RESTARTS.items():
        if getattr(failure.run.config.training, setting) != "auto":
            continue
        choices = change(failure)
        if choices and choices != failure.choices:
            text = f"Restarting with {setting}={str(getattr(choices, setting)).lower()}: {_summarize(failure.error)}"
            is_expected = isinstance(failure.error, UnfitPrecisionError)
            return Restart(choices, Message(info=text) if is_expected else Message(warning=text))
    return None


def _summarize(error: Exception) -> str:
    """Leaves out an error's advice, which is for a run that has ended."""
    if isinstance(error, RaylmError):
        return f"{error.where}: {error.problem}"
    paragraph = describe_failure(error).partition("\n\n")[0]
    return redact_secrets(" ".join(paragraph.splitlines()[:2]))
