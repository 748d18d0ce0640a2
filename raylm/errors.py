"""Exceptions for problems the user can fix.

Each one says where the problem is, what's wrong and what to do. Any other exception is a bug in raylm and keeps its
traceback. Arguments are passed to `Exception` unchanged so that errors can be pickled from Ray workers to the driver.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

_MAX_NAMES = 20


class UserCodeNote(str):
    """A note that marks an exception as coming from the user's own code."""


def join_names(names: Iterable[str]) -> str:
    """Returns `a, b, c`. Long lists end with `and 5 more`."""
    listed = list(names)
    more = len(listed) - _MAX_NAMES
    return ", ".join(listed[:_MAX_NAMES]) + (f" and {more} more" if more > 0 else "")


def suggest_name(name: str, known: Iterable[str]) -> str:
    """Returns a hint for an unknown name: the closest match, or else the list of known names."""
    import difflib

    names = list(known)
    matches = difflib.get_close_matches(name, names, n=1)
    return f"Did you mean {matches[0]}?" if matches else f"Choose one of {join_names(names)}."


def suggest_extra(extra: str) -> str:
    """Returns instructions for installing an extra from source, since raylm isn't on PyPI."""
    return f"In raylm's source folder, run: pip install -e '.[{extra}]' (see docs/installation.md)."


TORCHVISION = "If torchvision is installed, it must match your PyTorch build: see docs/vision.md."
"""Advice for when Transformers can't import a model's classes."""
ON_EVERY_NODE = "On a cluster, set them on every node before `ray start`"
"""Follows advice about environment variables, since workers don't inherit the user's shell."""


def first_line(error: BaseException) -> str:
    """Returns the first line of an error message, or the type of the error if it has no message."""
    return next(iter(str(error).strip().splitlines()), type(error).__name__)


def last_line(text: object) -> str:
    """Returns the last line of a text, such as the reason at the end of a traceback. May be empty."""
    return next(iter(reversed(str(text).strip().splitlines())), "").strip()


@dataclass(frozen=True, slots=True)
class SettingFault:
    """One of a configuration's mistakes. `where` is the setting, or empty for a conflict between sections."""

    where: str
    problem: str
    remedy: str = ""


@dataclass(frozen=True, slots=True)
class ErrorReport:
    """An error as data, for other processes. The `kind` of a RaylmError is the name of its class."""

    kind: str
    where: str
    problem: str
    remedy: str = ""
    faults: tuple[SettingFault, ...] = ()

    def __str__(self) -> str:
        return " ".join(filter(None, (self.where and f"{self.where}:", self.problem, self.remedy)))


class RaylmError(Exception):
    """An error that the user can fix. The CLI prints it in one line and exits with code 2.

    Args:
        where: The setting, or the file and line.
        problem: What is wrong.
        remedy: How to fix it; may be empty.

    Example:
        try:
            raylm.train("run.yaml")
        except raylm.RaylmError as error:
            print(error.where, error.problem, error.remedy)
    """

    overrides: Sequence[str] = ()
    """Settings to try a training run with instead, such as `training.method=qlora`. Usually empty."""

    def __init__(self, where: str, problem: str, remedy: str = "", *, faults: Iterable[SettingFault] = ()) -> None:
        super().__init__(where, problem, remedy)
        self.where = where
        self.problem = problem
        self.remedy = remedy
        self.faults = tuple(faults)

    def __str__(self) -> str:
        return " ".join(filter(None, (f"{self.where}: {self.problem}", self.remedy)))

    def replace_remedy(self, remedy: str) -> None:
        """Changes the advice, for a caller that knows more."""
        self.remedy = remedy
        self.args = (self.where, self.problem, remedy)

    def _render_traceback_(self) -> list[str]:
        """Returns what IPython shows for the error. As on the command line, raylm's own frames would only hide it."""
        return [f"{type(self).__name__}: {self}"]


class UsageError(RaylmError):
    """The command line has an unknown command or option, or lacks an argument."""


class ConfigError(RaylmError):
    """The configuration can't be read, or has invalid or conflicting values."""


class UnscoredError(ConfigError):
    """Too many rollouts in a generation batch or evaluation have no reward. Raised on all ranks together."""


class DataError(RaylmError):
    """A dataset file or row can't be used."""


class ColumnsError(DataError):
    """A dataset needs a column mapping."""

    columns: Mapping[str, str | tuple[str, ...]] = {}
    """The `columns` setting that the remedy suggests. May be empty."""


class LongRowsError(DataError):
    """More than a few rows are longer than the limit that `max_seq_len=auto` chose."""


class LateDataError(DataError):
    """Unusable data turned up mid-training. Raised on all ranks together, after saving the completed steps."""


class ModelError(RaylmError):
    """A model, tokenizer or adapter can't be loaded, or doesn't match the configuration."""


class KernelError(ModelError):
    """A training run's fast code path fails a startup check. The driver adds plainer settings."""


class UnfitPrecisionError(ModelError):
    """The workers found that `precision=auto`'s choice spoils the model, before their first step."""

    unfit: tuple[str, ...] = ()
    """All the precisions that do."""


class NotExportedError(ModelError):
    """A run has checkpoints, but no exported model."""


class CustomCodeError(ModelError):
    """The model needs its own code, which the user hasn't allowed."""


class EngineMemoryError(ModelError):
    """vLLM doesn't have enough memory for the model and its KV cache."""


class EngineLoraError(ModelError):
    """vLLM can't run the model with an adapter."""


class EngineStartError(ModelError):
    """An offline vLLM engine has failed before its first answer, and not for lack of memory."""


class MissingVllmError(ModelError):
    """The model needs vLLM, which isn't installed."""


class RunDirError(RaylmError):
    """The run directory isn't writable, or belongs to a different run."""


class StorageError(RunDirError):
    """The run's object storage is unreachable or rejected a request."""


class TakenOverError(RunDirError):
    """A newer job writes to the same URI."""


class FormatError(RunDirError):
    """A run or sweep was written by a newer release, or by one from before the oldest format that raylm reads."""


class CheckpointError(RaylmError):
    """A checkpoint can't be written, is incomplete, or was saved with a different configuration."""


class CheckpointWriteError(CheckpointError, RunDirError):
    """The run's disk or bucket didn't take a checkpoint."""


class ClusterError(RaylmError):
    """The cluster is unreachable or doesn't have enough resources."""


class DoesNotFitError(ClusterError):
    """A training run's weights, gradients and optimizer state are larger than the available memory."""


class ClusterTokenError(ClusterError):
    """The cluster requires a token that this process doesn't have."""


class TrainingError(RaylmError):
    """Training can't continue, for example because the loss is NaN or infinite."""


class StepError(TrainingError):
    """The steps crash, hang or aren't finite, which a faulty kernel could explain."""


class DivergenceError(StepError):
    """Training has made the loss, the gradients or a sweep's metric NaN or infinite."""


class FirstStepError(StepError):
    """The workers crashed or hung before their first step. The driver adds plainer settings."""


class OutOfMemoryError(TrainingError):
    """A training run has run out of GPU or host memory."""


class HostMemoryError(OutOfMemoryError):
    """A training run has run out of host memory."""


class ServingError(RaylmError):
    """A server failed to start, or a request to it failed."""


def explain_non_finite(model: str, precision: object, fp32_setting: str) -> ModelError:
    """Returns the error for NaN or infinite outputs. bf16 has fp32's range, so a wider type only helps with fp16.

    Args:
        precision: The name of the compute precision, or its PyTorch dtype.
        fp32_setting: What avoids fp16 in the user's command.
    """
    if str(precision) in ("fp16", "torch.float16"):
        return ModelError(model, "overflows in fp16: its outputs are NaN or infinite.", f"Set {fp32_setting}.")
    problem = "has NaN or infinite outputs, so its weights are probably damaged or have diverged."
    return ModelError(model, problem, "Use another checkpoint or model.")
