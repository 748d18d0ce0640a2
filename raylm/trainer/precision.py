"""Checks whether a run's precision suits the model (models/rounding.py).

A model can only be measured once it's placed, and it's placed for one precision. So workers start in the fastest one.
If that proves unfit, they return, and the driver plans and starts them again (training/restarts.py).
"""

import logging
from pathlib import Path

import numpy as np
import torch

from raylm.config.inference import InferenceConfig
from raylm.config.shared import ModelConfig
from raylm.config.train import TrainConfig
from raylm.data.tokenization.table import TokenTable
from raylm.engines import precision as inference_precision
from raylm.models.experts.routers import ExpertChoices
from raylm.models.files.export_record import find_record
from raylm.models.files.opened import fetch_adapter
from raylm.models.files.weight_files import identify_files, resolve_weights_folder
from raylm.models.rounding import NUM_TOKENS, measure_unfit_precisions, read_measurement, store_measurement
from raylm.models.structure import unwrap_model
from raylm.trainer.job import WorkerJob
from raylm.trainer.strategies.base import Strategy
from raylm.utils.keys import compute_key

logger = logging.getLogger(__name__)


class UnfitPrecision(Exception):
    """Ends the loading of a model that `auto` has to start again. Raised on all ranks together."""

    def __init__(self, unfit: tuple[str, ...]) -> None:
        super().__init__(unfit)
        self.unfit = unfit


def find_unfit_precisions(strategy: Strategy, config: TrainConfig, table: TokenTable) -> tuple[str, ...] | None:
    """Returns the precisions that spoil a placed model on the first training rows, unless its record or the cache has
    them. All ranks must call it."""
    module = strategy.module
    model = unwrap_model(module.model)
    recorded = find_record(config.model.path, config.model.revision).unfit_precisions
    if recorded is not None or not len(table.lengths):
        return recorded
    if config.objective.spec.scores:
        return strategy.broadcast(_measure_base(config.model) if strategy.rank == 0 else None)
    tokens = table.views.ids[: table.views.offsets[min(NUM_TOKENS, len(table.lengths))]]
    tokens = tokens[tokens != getattr(model.config, "image_token_id", None)]  # the text, without its images
    tokens = tokens[: min(NUM_TOKENS, config.max_seq_len)]
    key = _make_key(config, tokens)
    unfit = strategy.broadcast(read_measurement(key))
    if unfit is not None:
        return unfit
    input_ids = torch.tensor(tokens, dtype=torch.long, device=strategy.device)[None]

    def measure() -> None:
        nonlocal unfit
        # A near tie between two experts may go either way, and does no harm.
        with module.use_reference(), module.reuse_experts(ExpertChoices()):
            unfit = measure_unfit_precisions(model, input_ids, config.model.path, agree=strategy.broadcast)

    was_training = module.training
    module.eval()
    strategy.call(measure)
    module.train(was_training)
    if strategy.rank == 0:
        store_measurement(key, unfit)
    return unfit


def check_precision(job: WorkerJob, precision: str, unfit: tuple[str, ...] | None, *, rank: int) -> None:
    """Raises UnfitPrecision if `auto` has chosen a precision that spoils the model. Only warns if the user chose it, or
    if the run has already trained in it."""
    if precision == "fp32" or not unfit or precision not in unfit:
        return
    if job.config.training.precision == "auto" and not job.start_from:
        raise UnfitPrecision(unfit)
    if rank == 0:
        message = "%s is too coarse for %s, so it may train badly. A new run with precision=auto avoids it."
        logger.warning(message, precision, job.config.model.path)


def _measure_base(model: ModelConfig) -> tuple[str, ...] | None:
    """A reward model predicts no tokens, so the language model that it starts from is judged as for CPU inference."""
    base = InferenceConfig(model=model.path, revision=model.revision, trust_remote_code=model.trust_remote_code)
    return inference_precision.find_unfit_precisions(base, may_measure=True) or None


def _make_key(config: TrainConfig, tokens: np.ndarray) -> str:
    folders: list[str | Path] = [resolve_weights_folder(config.model)]
    if config.lora.adapter:
        folders.append(fetch_adapter(config.lora.adapter))
    return compute_key(list(map(identify_files, folders)), config.model.rope, config.method.quantized, tokens.tolist())
