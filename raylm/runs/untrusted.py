"""Reads the parts of a run that could execute code or leak credentials, because a run may come from someone else.

A run's stored `trust_remote_code` records what its author allowed. Only the person running a command can allow it now.
"""

from pathlib import Path
from typing import TYPE_CHECKING

from raylm.config.base import list_texts
from raylm.config.train import TrainConfig
from raylm.errors import RunDirError
from raylm.models.files.opened import locate_model
from raylm.models.remote_code import needs_own_code
from raylm.runs.run_dir import RunDir
from raylm.storage.arrow_tables import PICKLES_PROBLEM, has_pickles
from raylm.storage.endpoints import explain_unnamed, is_named
from raylm.storage.paths import AnyPath, to_location
from raylm.utils.formatting import format_command

if TYPE_CHECKING:
    import pyarrow as pa

_IN_PYTHON = "(in Python, pass trust_remote_code=True)"


def check_locations(run: AnyPath, *stored: object, named: object = ()) -> None:
    """Raises RunDirError if opening a run's or sweep's stored settings would send credentials to a stranger.

    Args:
        stored: The sections or values that the caller is about to open.
        named: The user's own settings, if the command has any.
    """
    own_locations = [to_location(run), *list_texts(named)]
    for location in list_texts(stored):
        if not is_named(location, *own_locations):
            raise RunDirError(str(run), *explain_unnamed(location))


def replace_model_trust(config: TrainConfig, run: RunDir, command: str, *, trust_remote_code: bool) -> TrainConfig:
    """Returns a run's stored settings, in which the model's code is allowed only if the caller allows it too.

    Args:
        command: The raylm command to suggest.

    Raises:
        RunDirError: The run used that code and the caller doesn't allow it. Transformers could otherwise fall back to
            built-in classes that behave differently.
    """
    model = config.model
    if trust_remote_code or not model.trust_remote_code:
        return config
    if needs_own_code(locate_model(model.path, needs_weights=False), model.revision):
        words = format_command(["raylm", command, str(run.store), "--trust-remote-code"])
        remedy = f"If you trust that code, run `{words}` {_IN_PYTHON}."
        raise RunDirError(str(run.store), f"needs the Python code that comes with {model.path}.", remedy)
    return config.replace({"model.trust_remote_code": False})


def read_rollout_table(file: Path, columns: list[str] | None = None) -> "pa.Table":
    """Reads a file in a run's `rollouts` folder. Raises RunDirError if reading its values would unpickle them."""
    from pyarrow import feather

    table = feather.read_table(file, columns=columns)
    if has_pickles(table.schema):
        raise RunDirError(str(file), PICKLES_PROBLEM, "raylm didn't write this file. Remove it.")
    return table
