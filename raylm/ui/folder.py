"""Resolves names in requests to paths, without letting a request escape the runs folder."""

from pathlib import Path

from raylm.errors import RaylmError


class RequestError(RaylmError):
    """The web UI itself refuses a request, so the remedy suits the form too."""


class NotFoundError(RequestError):
    """The requested run, file, job or model doesn't exist (HTTP 404)."""


class InUseError(RequestError):
    """A file can't be deleted, because a job still needs it (HTTP 409)."""


def locate(folder: Path, name: str) -> Path:
    """Returns the path of an existing subfolder.

    Args:
        name: Relative to `folder`, such as `sweeps/lora`, or `.`.

    Raises:
        NotFoundError: The path does not exist or leads out of the folder. Both have the same message.
    """
    try:
        path = (folder / name).resolve()
        is_hidden = any(part.startswith(".") for part in path.relative_to(folder.resolve()).parts)  # such as uploads
        if not Path(name).is_absolute() and not is_hidden and path.is_dir():
            return path
    except (OSError, RuntimeError, ValueError):  # too long, a loop of links, a null byte, or outside
        pass
    raise NotFoundError(name, "is not in the runs folder.")
