"""The fingerprint of a run: a digest of each input, keyed by the setting that names it.

Each attempt stores it, so that inputs may move but not change (`Attempt.compare`). The user's code and reward models
may change, and have their own digests (code_fingerprints.py).
"""

import hashlib
from pathlib import Path

import numpy as np

from raylm.config.train import TrainConfig
from raylm.config.trainer import LoraConfig
from raylm.data.cache import compute_key
from raylm.data.tokenization.table import TokenTable
from raylm.data.tokenization.window_reader import WindowedDataset
from raylm.models.download import fetch_adapter, fetch_model
from raylm.models.folder import read_json, resolve_model_folder
from raylm.models.generation_config import GENERATION_FILE
from raylm.models.lora.files import adopt_adapter_settings
from raylm.runs.fingerprint import File, Model, fingerprint_content, fingerprint_engine_files, fingerprint_template

ROWS_KEY = "data.train (rows)"


def fingerprint_inputs(config: TrainConfig) -> dict[str, str]:
    """Returns the digests of all inputs except the data, which takes longer to read."""
    fingerprint = fingerprint_export_inputs(config, with_weights=True)
    objective = config.objective
    if adapter := fingerprint_adapter(config):
        fingerprint["lora.adapter"] = adapter
    if objective.teacher:
        teacher = Model(objective.teacher, objective.teacher_revision, "sample")
        fingerprint["objective.teacher"] = fingerprint_content(teacher)
    if config.rollout and objective.is_online:
        folder = fetch_model(resolve_model_folder(config.model.path), weights=False)
        generation = read_json(Path(folder, GENERATION_FILE))
        # Rollouts ignore the file's sampling settings, and only agents' requests get its length limit.
        max_tokens = generation.get("max_new_tokens") if config.rollout.is_multi_turn else None
        fingerprint[f"model.path ({GENERATION_FILE})"] = compute_key(generation.get("eos_token_id"), max_tokens)
        for key, digest in fingerprint_engine_files(config.rollout.engine).items():
            fingerprint[f"rollout.engine.{key.removesuffix('.0')}"] = digest
    return fingerprint


def fingerprint_export_inputs(config: TrainConfig, *, with_weights: bool) -> dict[str, str]:
    """Returns the digests of the inputs that end up in an export. with_weights: whether any base weights do."""
    model = config.model
    fingerprint = {"model.path (config or tokenizer)": fingerprint_content(Model(model.path, model.revision, "none"))}
    if with_weights:
        fingerprint["model.path"] = fingerprint_content(Model(model.path, model.revision, "sample"))
    fingerprint["data.template"] = fingerprint_template(config.data.template) or config.data.template
    if adapter := config.lora.adapter:
        settings = adopt_adapter_settings(LoraConfig(adapter=adapter))
        fingerprint["lora.adapter (config)"] = compute_key(settings.model_dump(exclude={"adapter"}))
    return fingerprint


def fingerprint_data(dataset: WindowedDataset, table: TokenTable) -> dict[str, str]:
    """Returns the digest of the training data.

    Later windows aren't tokenized yet, so data with several windows is also compared by its text.

    Args:
        table: The training rows of the first window.
    """
    lengths = hashlib.sha256(table.unit_lengths.tobytes()).hexdigest()
    texts = []
    if len(dataset.windows) > 1:
        texts = [dataset.digest_source(index) for index in range(len(dataset.settings.config.train))]
    return {ROWS_KEY: compute_key(table.compute_digest(), lengths, table.count_loss_tokens(), texts)}


def fingerprint_unordered_rows(dataset: WindowedDataset, table: TokenTable) -> str:
    """Returns a digest of each dataset's training rows in any order. Empty if `table` is one of several windows."""
    if len(dataset.windows) > 1:
        return ""
    columns = (table.digests, table.unit_lengths, table.stored["loss_tokens"], table.weights.sources)
    values = np.stack([np.asarray(column).astype(np.uint64) for column in columns])
    return hashlib.sha256(values[:, np.lexsort(values)].tobytes()).hexdigest()


def fingerprint_adapter(config: TrainConfig) -> str | None:
    """Returns a digest of the weights in `lora.adapter`, or None if it isn't set."""
    adapter = config.lora.adapter
    return adapter and fingerprint_content(File(f"{fetch_adapter(adapter)}/adapter_model.safetensors"))[:16]
