"""What a model's name stands for. `resolve_model` in runs/resolve.py builds these values."""

from dataclasses import dataclass

from raylm.errors import ModelError
from raylm.storage.filesystem import format_path, get_scheme
from raylm.storage.paths import parse_path
from raylm.utils.formatting import format_command


@dataclass(frozen=True, slots=True)
class Ancestor:
    """A run whose training is part of a model.

    Attributes:
        location: Its folder or URI. If it's gone, where it used to be, or only its name.
        started: Unix time of its first start, which tells it apart from a later run in the same folder.
        is_gone: Whether it has been deleted, overwritten or moved out of reach.
    """

    location: str
    started: float
    is_gone: bool = False


@dataclass(frozen=True, slots=True)
class ResolvedModel:
    """One model. A LoRA run has it in two forms: as `weights`, and as `base` with `adapter`."""

    name: str
    """What the user typed."""
    weights: str | None
    """Hub ID, folder or URI of the complete model. None if there's only an adapter."""
    adapter: str | None = None
    """Folder or URI of the LoRA adapter."""
    base: str | None = None
    """The model that training started from. None if it's unknown, deleted or known to have been replaced."""
    base_revision: str | None = None
    """The commit of `base` on the Hub."""
    is_qlora: bool = False
    """Whether `base` was in 4 bits during training."""
    run: str | None = None
    """The run directory that holds the model."""
    step: int | None = None
    """The training step that was exported. None unless raylm trained the model."""
    newer_step: int | None = None
    """The run's last checkpoint, if training went on after the export."""
    ancestors: tuple[Ancestor, ...] = ()
    """The run that trained it, followed by all earlier stages."""

    def __str__(self) -> str:
        name = format_path(self.name)
        return f"{name} (step {self.step})" if self.step else name

    @property
    def is_copy(self) -> bool:
        """Whether a run's model is a copy of its export, such as a quantized one."""
        return self.weights is not None and parse_path(self.weights).name != "export"

    def require_weights(self) -> str:
        """Returns `weights`, for commands that can't apply an adapter.

        Raises:
            ModelError: There's only an adapter.
        """
        if self.weights is None:
            adapter = str(self.adapter)
            output = "merged" if get_scheme(adapter) else f"{adapter.rstrip('/')}-merged"
            command = format_command(["raylm", "adapter", "merge", adapter, "--output", output])
            remedy = f"Merge it first, then use the merged folder: {command}"
            raise ModelError(format_path(self.name), "is an adapter, not a complete model.", remedy)
        return self.weights
