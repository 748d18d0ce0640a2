"""Errors that the user can fix, with one class for each kind.

Each error names the place, the problem and the solution. Every other exception is a bug in raylm and keeps its
traceback. `Exception` gets the arguments unchanged, so errors can be pickled and sent from Ray workers to the driver.
"""

from collections.abc import Iterable


def suggest_name(name: str, known: Iterable[str]) -> str:
    """Returns the end of a message about an unknown name: the most similar known name, or all known names."""
    import difflib

    names = list(known)
    matches = difflib.get_close_matches(name, names, n=1)
    return f"Did you mean {matches[0]}?" if matches else f"Choose one of {', '.join(names)}."


def suggest_extra(extra: str) -> str:
    """Returns the advice to install an extra. It names a folder, because raylm is not published on PyPI."""
    return f"In raylm's source folder, run: pip install -e '.[{extra}]' (see docs/installation.md)."


TORCHVISION = "If torchvision is installed, it must fit PyTorch: see docs/vision.md."
"""What to do if transformers cannot import the classes of a model."""


def first_line(error: BaseException) -> str:
    """Returns the first line of an error message, or the type of the error if it has no message."""
    return next(iter(str(error).strip().splitlines()), type(error).__name__)


def last_line(text: object) -> str:
    """Returns the last line of a text, such as the reason at the end of a traceback. May be empty."""
    return next(iter(reversed(str(text).strip().splitlines())), "").strip()


class RaylmError(Exception):
    """An error that the user can fix. The CLI prints it in one line and exits with code 2.

    where: the setting, or the file and line. problem: what is wrong. remedy: how to fix it; may be empty.

    Example:
        try:
            raylm.train("run.yaml")
        except raylm.RaylmError as error:
            print(error.where, error.problem, error.remedy)
    """

    def __init__(self, where: str, problem: str, remedy: str = "") -> None:
        super().__init__(where, problem, remedy)
        self.where = where
        self.problem = problem
        self.remedy = remedy

    def __str__(self) -> str:
        return " ".join(filter(None, (f"{self.where}: {self.problem}", self.remedy)))

    def _render_traceback_(self) -> list[str]:
        """Returns what IPython shows for the error. As on the command line, raylm's own frames would only hide it."""
        return [f"{type(self).__name__}: {self}"]


class ConfigError(RaylmError):
    """A configuration that cannot be read, or has invalid or contradicting values."""


class UnscoredError(ConfigError):
    """A generation batch or an evaluation in which too many rollouts have no reward. All ranks raise it together."""


class DataError(RaylmError):
    """A dataset file or row that cannot be used."""


class LateDataError(DataError):
    """Data that a step needs and cannot use. All ranks raise it together, after a checkpoint of the steps before."""


class ModelError(RaylmError):
    """A model folder, tokenizer or adapter that cannot be loaded, or does not fit the configuration."""


class MissingVllmError(ModelError):
    """A model that needs vLLM on a machine where vLLM is not installed."""


class RunDirError(RaylmError):
    """A run directory that cannot be written, or that belongs to another run."""


class StorageError(RunDirError):
    """A run's object storage that cannot be reached, or that refuses a request."""


class CheckpointError(RaylmError):
    """A checkpoint that cannot be written, is incomplete, or belongs to another configuration."""


class ClusterError(RaylmError):
    """A cluster that cannot be reached or lacks resources."""


class ClusterTokenError(ClusterError):
    """A cluster that requires a token which this process does not have."""


class TrainingError(RaylmError):
    """A training run that cannot continue, for example because the loss is not finite."""


class ServingError(RaylmError):
    """A server that cannot start, or a request to one that failed."""
