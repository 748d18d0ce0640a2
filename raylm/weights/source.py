"""Resolves a run, sweep, local model or Hub model to the folder that `raylm export` converts or uploads."""

import logging
import shlex
from collections.abc import Callable
from pathlib import Path

from raylm.config.shared import ModelConfig
from raylm.errors import ModelError
from raylm.models.files.download import open_model_uri
from raylm.models.files.folder import ModelLocation, find_exported_model, is_adapter, locate_model, resolve_local_model
from raylm.runs.checkpoints.layout import META_FILE, find_newest_checkpoint
from raylm.runs.storage import open_existing_run
from raylm.storage.filesystem import get_scheme
from raylm.storage.remote_path import parse_path, read_modified_time

logger = logging.getLogger(__name__)


def resolve_dequantized_folder(model: str, check: Callable[[ModelConfig], None]) -> Path:
    """Returns the result of `resolve_source_folder`, or its bf16 form if it `is_converted`.

    Args:
        check: Raises ModelError if the caller cannot use such a model. It is called before the download and the
            conversion.
    """
    from raylm.models.files.weight_files import is_converted, resolve_weights_folder

    location = _locate_source(model)
    config = ModelConfig(path=location.path)
    if not is_converted(config):
        return _fetch_folder(location)
    check(config)
    return Path(resolve_weights_folder(config))


def resolve_source_folder(model: str) -> Path:
    """Returns the folder of a run's exported model, or of another model. Downloads Hub models.

    If the run has a newer checkpoint than its exported model, that is exported first.

    Raises:
        RaylmError: The model can't be found, downloaded or exported.
    """
    return _fetch_folder(_locate_source(model))


def export_if_outdated(model: str, *, trust_remote_code: bool = False) -> None:
    """Exports a run that has a newer checkpoint than its exported model. Does nothing for other models."""
    store = open_model_uri(model) if get_scheme(model) else parse_path(model)
    exported = store / "export/config.json"
    newest = find_newest_checkpoint(store / "checkpoints")
    if newest and (not exported.is_file() or read_modified_time(exported) < read_modified_time(newest / META_FILE)):
        from raylm.training.export import export_run

        logger.info("exporting the model from %s", store)
        with open_existing_run(model) as run:
            export_run(run, trust_remote_code=trust_remote_code)


def _fetch_folder(location: ModelLocation) -> Path:
    if location.kind != "hub":
        return Path(resolve_local_model(location.path))
    from raylm.models.files.weight_files import download_model

    return download_model(location.path)


def _locate_source(model: str) -> ModelLocation:
    export_if_outdated(model)
    location = locate_model(find_exported_model(model))
    if location.kind == "gguf":
        raise ModelError(model, "is already a GGUF file.", "Use the model folder.")
    if is_adapter(location.path):
        raise ModelError(model, "is an adapter.", _suggest_merge(location.path))
    return location


def _suggest_merge(adapter: str) -> str:
    output = "merged" if get_scheme(adapter) else f"{adapter}-merged"
    command = shlex.join(["raylm", "adapter", "merge", adapter, "--output", output])
    return f"Merge it first, then export the merged folder: {command}"
