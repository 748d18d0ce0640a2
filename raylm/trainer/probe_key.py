"""Decides which of a process's trials can share one startup probe (objectives/probe.py), which is slow on a CPU."""

from pathlib import Path

import torch

from raylm.config.base import flatten_settings
from raylm.models.files.opened import fetch_adapter
from raylm.models.files.weight_files import identify_files, resolve_weights_folder
from raylm.models.remote_code import uses_own_model_class
from raylm.objectives.roles import ModelUse
from raylm.runs.changes import matches
from raylm.trainer.job import WorkerJob
from raylm.utils.keys import compute_key

_UNPROBED = (
    "run|optimizer|schedule|checkpoint|export|metrics|evaluation",
    "training.num_epochs|max_steps|global_batch_size|eval_*|evals_per_epoch|resume",
    # A new adapter doesn't change the outputs, and the probe runs without dropout
    "lora.rank|alpha|dropout",
    # These only reach the probe through the `ModelUse`
    "data",
    "training.micro_batch_tokens",
)
"""Settings that can't change the probe's verdict. All others count, so a new setting is safe by default."""


def make_probe_key(job: WorkerJob, use: ModelUse, device: torch.device, precision: str) -> str | None:
    """Returns a digest of everything that the probe's verdict depends on, or None if the probe must run.

    It must with several ranks, since one that skipped it would miss the others' collectives, and for remote code, which
    can come from anywhere and keep any state.
    """
    config = job.config
    if not job.is_trial or config.strategy != "single" or uses_own_model_class(use.config):
        return None
    settings = {key: value for key, value in flatten_settings(config).items() if not matches(key, _UNPROBED)}
    folders = [Path(resolve_weights_folder(use.config))]
    if config.lora.adapter:
        folders.append(fetch_adapter(config.lora.adapter))
    files = list(map(identify_files, folders))
    return compute_key(settings, files, use.role, use.max_seq_len, use.packs_sequences, device, precision)
