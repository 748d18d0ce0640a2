"""Names in requests, and the paths that they mean. No request reaches a file outside of the operator's folder."""

from pathlib import Path

from raylm.errors import RaylmError


class NotFoundError(RaylmError):
    """A run, file, job or model that a request names, and that does not exist. The response has status 404."""


def locate(folder: Path, name: str) -> Path:
    """Returns the path of an existing subfolder. name: relative to `folder`, such as `sweeps/lora`, or `.`.

    Raises NotFoundError, with the same message whether the path does not exist or leads out of the folder.
    """
    try:
        path = (folder / name).resolve()
        is_hidden = any(part.startswith(".") for part in path.relative_to(folder.resolve()).parts)  # such as uploads
        if not Path(name).is_absolute() and not is_hidden and path.is_dir():
            return path
    except (OSError, RuntimeError, ValueError):  # too long, a loop of links, a null byte, or outside
        pass
    raise NotFoundError(name, "is not in the folder of the runs.")
