"""Reads a written model back, measures how much of the training's change it keeps, and writes its verify.json."""

import logging
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from raylm.models.probe import PROBE_FILE, log_probs_of, read_probe

logger = logging.getLogger(__name__)


def read_back_derived(source: Path, folder: Path, model: Any) -> float | None:
    """Writes the verify.json of a folder that was made from the export `source`, such as a quantized one.

    model: loaded from the files in `folder`, on the CPU. Logs and returns the share of the training's change that it
    keeps: 1 is all of it, 0 is the base model. Returns None and logs the reason if the share is unknown.
    """
    (folder / PROBE_FILE).unlink(missing_ok=True)
    probe = read_probe(source)
    if probe is None:
        logger.info("%s has no %s, so the share of the training's change is unknown", source, PROBE_FILE)
        return None
    written = log_probs_of(model, probe.prompts)
    change = np.subtract(probe.trained, probe.base)
    share = float(np.subtract(written, probe.base) @ change / (change @ change)) if change.any() else None
    replace(probe, written=written, kept_share=share).write(folder)
    return share
