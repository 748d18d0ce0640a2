"""Names the cause when a model's folder lacks files: a broken download, or a format that Transformers can't read."""

import fnmatch
from collections.abc import Collection
from pathlib import Path

from raylm.errors import ModelError
from raylm.models.files.download import MODEL_CONFIGS
from raylm.models.files.hub_snapshot import TOKENIZER_FILES
from raylm.storage.paths import AnyPath

_DOWNLOAD = "Download the model again with `hf download ORG/NAME --local-dir FOLDER`, or use its Hub ID."


def explain_missing_config(model: str, folder: AnyPath, names: Collection[str]) -> ModelError:
    """Returns the error for a model without config.json, given the names of its files."""
    if isinstance(folder, Path):  # the Hub cache's `models--ORG--NAME` has the model further down
        files = [file for name in MODEL_CONFIGS for at in ("*", "snapshots/*") for file in folder.glob(f"{at}/{name}")]
        if files:
            remedy = f"Did you mean {' or '.join(str(file.parent) for file in sorted(files)[:3])}?"
            return ModelError(model, "has no config.json, so it is not a model folder.", remedy)
    if "params.json" in names or fnmatch.filter(names, "consolidated*"):
        problem = "has no config.json: it's in Meta's or Mistral's original format (params.json, consolidated weights)."
        remedy = (
            "Use the model's Transformers version from the Hugging Face Hub, such as meta-llama/Llama-3.2-1B-Instruct "
            "or meta-llama/Llama-2-7b-hf, without its `original` folder."
        )
        return ModelError(model, problem, remedy)
    if fnmatch.filter(names, "*.gguf"):
        remedy = "Use the safetensors model that they were made from. `raylm chat` also takes one GGUF file's path."
        return ModelError(model, "has no config.json, only GGUF files.", remedy)
    if fnmatch.filter(names, "*.safetensors"):
        return ModelError(model, "has weights, but no config.json.", _DOWNLOAD)
    remedy = "Use the folder that holds the model's config.json and weights."
    return ModelError(model, "has no config.json, so it is not a model folder.", remedy)


def refuse_broken_links(files: Collection[Path]) -> None:
    """Raises ModelError for a link to nothing, which a snapshot has once it's copied out of the Hub cache."""
    for file in files:
        if file.is_symlink() and not file.exists():
            remedy = "Copy the original folder with `cp -rL`, which follows links, or download the model again."
            raise ModelError(str(file), f"is a broken link to {file.readlink()}.", remedy)


def check_tokenizer_files(model: str, folder: Path) -> None:
    """Raises ModelError if a model's folder has no vocabulary. For some families, Transformers would make one up."""
    if not folder.is_dir():
        return
    names = {file.name for pattern in (*TOKENIZER_FILES, "tekken.json") for file in folder.glob(pattern)}
    remedy = "Copy tokenizer.json and tokenizer_config.json from its base model, or download it again."
    if names <= {"tokenizer_config.json"}:
        problem = "has no tokenizer.json or other vocabulary file." if names else "has no tokenizer files."
        raise ModelError(model, problem, remedy)
