"""`raylm export --push`: uploads a model to the Hugging Face Hub."""

import logging
from pathlib import Path

from raylm.errors import ModelError, first_line
from raylm.models.files.export_record import RECORD_FILE
from raylm.models.files.folder import list_code_files, list_model_files
from raylm.models.files.hub_snapshot import resolve_commit
from raylm.models.files.licenses import is_own_file, list_licenses
from raylm.models.files.opened import locate_model, resolve_local_model
from raylm.runs.resolve import resolve_model

logger = logging.getLogger(__name__)


def upload_model(model: str, repository: str) -> str:
    """Uploads a model to a repository and returns its URL. New repositories are private.

    Implements `raylm.push_to_hub`.

    Raises:
        RaylmError: The model can't be found or uploaded.
    """
    from huggingface_hub import HfApi

    resolved = resolve_model(model, for_publishing=True)
    path = locate_model(resolved.require_weights())
    folder = Path(resolve_local_model(path, resolve_commit(path)))
    logger.info("uploading %s", resolved)
    api = HfApi()
    try:
        if api.repo_exists(repository):
            logger.info("%s already exists: replacing its weights in a new commit", repository)
        url = api.create_repo(repository, private=True, exist_ok=True)
        paths = [*list_model_files(folder), *list_code_files(folder), *filter(is_own_file, list_licenses(folder))]
        api.upload_folder(
            folder_path=folder,
            repo_id=url.repo_id,
            allow_patterns=[f"{path.name}/*" if path.is_dir() else path.name for path in paths],
            delete_patterns=["*.safetensors", "*.safetensors.index.json", RECORD_FILE],  # of another model
            commit_message="Model trained with raylm",
        )
    except Exception as error:  # the errors of the Hub and of its HTTP client have no common class
        remedy = "Check the name and the network, and log in with `hf auth login` or set HF_TOKEN."
        raise ModelError(repository, f"cannot upload the model: {first_line(error)}", remedy) from None
    return str(url)
