"""Finds the system prompt with which a model was trained."""

from contextlib import suppress
from pathlib import Path

from raylm.config.load import read_yaml
from raylm.errors import ConfigError
from raylm.models.folder import find_exported_model
from raylm.runs.run_dir import CONFIG_FILE, MARKER, RunDir


def read_system_prompt(path: str) -> str | None:
    """Returns `data.system` of a run, or None if it is not set or the run is unknown.

    path: the directory of a run or sweep, or a model or adapter in a run directory. Or any other model.
    """
    folder = Path(find_exported_model(path)).expanduser().resolve()
    run = RunDir(folder.parent)
    is_derived = folder.exists() and (run.path / MARKER).is_file()  # such as a quantized model or a GGUF file
    if folder not in (run.export, run.adapter) and not is_derived:
        return None
    with suppress(ConfigError):  # an export without its run
        match read_yaml(run.path / CONFIG_FILE):
            case {"data": {"system": str(system)}}:
                return system or None
    return None
