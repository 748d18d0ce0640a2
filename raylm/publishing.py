"""Exports models for other programs: as GGUF files, and to the Hugging Face hub."""

import logging
from dataclasses import dataclass
from pathlib import Path

from raylm.config.sections import ModelSection
from raylm.errors import ModelError, first_line
from raylm.models.folder import code_files, exported_model, is_adapter, locate, model_files
from raylm.models.gguf_export import check_file, weight_reader, write_gguf
from raylm.models.log_probs import replacing_weights
from raylm.models.probe import Probe
from raylm.models.read_back import load_mapped, probe_of_source, read_back_weights, warn_if_unreadable
from raylm.runs.checkpoint import newest_checkpoint
from raylm.runs.run_dir import RunDir

logger = logging.getLogger(__name__)

_FLOAT_TYPES = {"bf16": "bf16", "f16": "fp16", "f32": "fp32"}
"""llama.cpp's names of data types, from the smallest on -> those of `export.dtype`."""


@dataclass(frozen=True, slots=True)
class GgufResult:
    """A GGUF file. kept_share: share of the training's change that it keeps, from 0 to 1; None if it is unknown."""

    file: str
    type: str
    num_bytes: int
    kept_share: float | None


def export_gguf(model: str, file: Path, kind: str) -> GgufResult:
    """Writes a GGUF file. See `raylm.export_gguf`."""
    check_file(file, "bf16" if kind == "auto" else kind)
    folder = local_folder(model)
    probe = probe_of_source(folder)
    if kind == "auto":
        kind = next(name for name, dtype in _FLOAT_TYPES.items() if not (probe and probe.loses_change_in(dtype)))
    write_gguf(folder, file, kind)
    share = _read_back(folder, file, kind, probe) if probe else None
    return GgufResult(str(file), kind, file.stat().st_size, share)


def _read_back(folder: Path, file: Path, kind: str, probe: Probe) -> float | None:
    """Logs and returns the share of the training's change that the weights in a GGUF file keep."""
    with warn_if_unreadable(file):
        model = load_mapped(ModelSection(path=str(folder)), file.parent)
        weights = replacing_weights(model, weight_reader(file, model.config))
        limit = probe.dtype_shares.get(kind, 1.0) if kind == "bf16" else 1.0
        return read_back_weights(probe, model, weights, f"{file} ({kind})", limit=limit, remedy="Set type=auto.")
    return None


def push(model: str, repository: str) -> str:
    """Uploads a model to the Hugging Face hub. See `raylm.push`."""
    from huggingface_hub import HfApi

    folder = local_folder(model)
    api = HfApi()
    try:
        if api.repo_exists(repository):
            logger.info("%s exists: its weights are replaced in a new commit", repository)
        address = api.create_repo(repository, private=True, exist_ok=True)
        api.upload_folder(
            folder_path=folder,
            repo_id=address.repo_id,
            allow_patterns=[path.name for path in (*model_files(folder), *code_files(folder))],
            delete_patterns=["*.safetensors", "*.safetensors.index.json"],  # of a model with other files
            commit_message="Model trained with raylm",
        )
    except Exception as error:  # the errors of the hub and of its HTTP client have no common class
        remedy = "Check the name and the network, and log in with `hf auth login` or set HF_TOKEN."
        raise ModelError(repository, f"cannot upload the model: {first_line(error)}", remedy) from None
    return str(address)


def local_folder(model: str) -> Path:
    """Returns the folder of a run's exported model, or of another model. Downloads hub models. Raises RaylmError.

    If the run has a newer checkpoint than its exported model, that is exported first.
    """
    run = RunDir(Path(model).expanduser().resolve())
    exported, newest = run.export / "config.json", newest_checkpoint(run.checkpoints)
    if newest and (not exported.is_file() or exported.stat().st_mtime < newest.stat().st_mtime):
        from raylm.training.finish import export_run

        logger.info("exporting the model of %s", run.path)
        export_run(run.path)
    location = locate(exported_model(model))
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
