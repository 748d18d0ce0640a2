"""Uploads models and adapters to the Hugging Face hub."""

import logging
from pathlib import Path

from raylm.errors import ModelError, first_line
from raylm.models.folder import find_exported_model, is_adapter, list_code_files, list_model_files, locate_model
from raylm.runs.checkpoints.layout import find_newest_checkpoint
from raylm.runs.run_dir import RunDir

logger = logging.getLogger(__name__)


def push_to_hub(model: str, repository: str) -> str:
    """Uploads a model to the Hugging Face hub. See `raylm.push_to_hub`."""
    from huggingface_hub import HfApi

    folder = resolve_source_folder(model)
    api = HfApi()
    try:
        if api.repo_exists(repository):
            logger.info("%s exists: its weights are replaced in a new commit", repository)
        address = api.create_repo(repository, private=True, exist_ok=True)
        api.upload_folder(
            folder_path=folder,
            repo_id=address.repo_id,
            allow_patterns=[path.name for path in (*list_model_files(folder), *list_code_files(folder))],
            delete_patterns=["*.safetensors", "*.safetensors.index.json"],  # of a model with other files
            commit_message="Model trained with raylm",
        )
    except Exception as error:  # the errors of the hub and of its HTTP client have no common class
        remedy = "Check the name and the network, and log in with `hf auth login` or set HF_TOKEN."
        raise ModelError(repository, f"cannot upload the model: {first_line(error)}", remedy) from None
    return str(address)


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
