"""Makes paths in settings absolute, because a cluster's workers have a different working directory."""

import os
from pathlib import Path

from raylm.storage.urls import to_local_path


def make_path_absolute(path: str) -> str:
    """Makes the path of an existing file or folder absolute, including in `file.py:Name`."""
    file, separator, name = path.partition(".py:")
    local = Path(f"{file}.py" if separator else file).expanduser()
    if not os.path.exists(local):  # Path.exists fails on long text
        return path
    return f"{local.resolve()}:{name}" if separator else str(local.resolve())


def make_yaml_absolute(setting: str) -> str:
    """Makes a setting absolute if it is the path of a YAML file, and not a name."""
    if not setting.endswith((".yaml", ".yml")):
        return setting
    return str(to_local_path(setting).resolve())
