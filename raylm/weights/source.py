"""Finds the model folder that `raylm export` converts or uploads: of a run, a sweep, a local model or a hub model."""

import logging
from pathlib import Path

from raylm.config.shared import ModelConfig
from raylm.errors import ModelError, first_line
from raylm.models.folder import find_exported_model, is_adapter, locate_model
from raylm.runs.checkpoints.layout import find_newest_checkpoint
from raylm.runs.run_dir import RunDir

logger = logging.getLogger(__name__)


def resolve_dequantized_folder(model: str) -> Path:
    """Returns the result of `resolve_source_folder`, or its bf16 form if it has FP8 or MXFP4 weights."""
    from raylm.models.weight_files import resolve_weights_folder

    return Path(resolve_weights_folder(ModelConfig(path=str(resolve_source_folder(model)))))


def resolve_source_folder(model: str) -> Path:
    """Returns the folder of a run's exported model, or of another model. Downloads hub models. Raises RaylmError.

    If the run has a newer checkpoint than its exported model, that is exported first.
    """
    run = RunDir(Path(model).expanduser().resolve())
    exported = run.export / "config.json"
    newest = find_newest_checkpoint(run.checkpoints)
    if newest and (not exported.is_file() or exported.stat().st_mtime < newest.stat().st_mtime):
        from raylm.training.export import export_run

        logger.info("exporting the model of %s", run.path)
        export_run(run.path)
    location = locate_model(find_exported_model(model))
    if location.kind == "gguf":
        raise ModelError(model, "is a GGUF file already.", "Use the folder of the model.")
    if location.kind == "hub":
        from huggingface_hub import snapshot_download

        patterns = ["*.json", "*.safetensors", "*.jinja", "*.py", "*.model", "*.txt", "*.tiktoken"]
        try:
            return Path(snapshot_download(location.path, allow_patterns=patterns))
        except OSError as error:
            raise ModelError(model, f"cannot be downloaded: {first_line(error)}", "Check the path or hub id.") from None
    if is_adapter(location.path):
        raise ModelError(model, "is an adapter.", "Merge it first: raylm adapter merge ADAPTER --output FOLDER")
    return Path(location.path)
