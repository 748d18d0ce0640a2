"""Measures a model folder's loss the way `raylm evaluate` does, for commands that write models.

It runs on the CPU with memory-mapped files, so only one decoder layer needs to be in memory at a time.
"""

import itertools
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from raylm.config.evaluation import EvaluateConfig
from raylm.data.sources.resolve import list_files
from raylm.engines.generation.weights import prepare_device
from raylm.engines.precision import choose_inference_precision
from raylm.errors import DataError
from raylm.evaluation.local_scorer import LocalScorer
from raylm.evaluation.measure import BATCH_ROWS
from raylm.evaluation.tasks import read_source_rows
from raylm.models.layerwise import upcast_weights
from raylm.models.structure import get_decoder_blocks
from raylm.objectives.load import FrozenModel, load_checked
from raylm.objectives.module import LossModule
from raylm.objectives.roles import make_command_model_use
from raylm.utils.dtypes import has_native_bf16

if TYPE_CHECKING:
    from transformers import PreTrainedModel

MAX_CHARACTERS = 100_000
"""Roughly how much text is scored, to keep the check quick."""
_MIN_ROWS = 8


@dataclass(frozen=True, slots=True)
class FolderLoss:
    """The loss of a model on a dataset.

    Attributes:
        nll: In nats per token.
        num_rows: Rows that were scored.
        num_skipped: Rows that could not be scored.
        max_rows: The setting with which `raylm evaluate` reads the same rows; None for all rows.
    """

    nll: float
    num_rows: int
    num_skipped: int
    max_rows: int | None


def measure_loss(folder: Path, config: EvaluateConfig) -> FolderLoss:
    """Returns the loss on the assistant turns in `config.data`.

    Raises:
        DataError: No row can be scored.
        ModelError: `raylm evaluate` does not support the model.
    """
    files = list_files(config.data)
    rows = read_source_rows(files, None)
    num_characters = sum(len(row.raw.text or "") for row in rows)
    limit = max(_MIN_ROWS, len(rows) * MAX_CHARACTERS // max(1, num_characters))
    is_limited = limit < len(rows)
    if is_limited:
        rows = read_source_rows(files, limit)
    device = prepare_device(config.model_copy(update={"use_gpu": False}))
    settings = config.model_copy(update={"model": str(folder)})
    precision = choose_inference_precision([settings], on_gpu=False, has_bf16=has_native_bf16(device))
    scorer = LocalScorer(config, files)
    scorer.load_tokenizer(settings.source, needs_chat=False)
    use = make_command_model_use(settings.source, config.max_model_len, scores=False)
    use = replace(use, kept_rows=lambda shape: slice(None))
    with ExitStack() as stack:
        module = load_checked(use, device, precision, lambda model: _prepare_for_cpu(model, stack)).module
        scorer.use_module(module, module, precision, device)
        batches = (rows[start : start + BATCH_ROWS] for start in range(0, len(rows), BATCH_ROWS))
        lines = list(itertools.chain.from_iterable(map(scorer.score_rows, batches)))
    scored = [line for line in lines if "error" not in line]
    if not scored:
        raise DataError(config.data[0].path, f"no row can be scored. The first {lines[0]['error']}")
    nll = sum(line["nats"] for line in scored) / sum(line["tokens"] for line in scored)
    return FolderLoss(nll, len(scored), len(lines) - len(scored), limit if is_limited else None)


def _prepare_for_cpu(model: "PreTrainedModel", stack: ExitStack) -> FrozenModel:
    """Converts the weights outside the decoder blocks to fp32. Block weights are converted in each call, until
    the stack is closed."""
    model.requires_grad_(False)
    blocks = get_decoder_blocks(model)
    for weight in set(model.parameters()) - set(blocks.parameters()):
        if weight.is_floating_point():
            weight.data = weight.data.float()
    stack.enter_context(upcast_weights(blocks))
    return FrozenModel(LossModule(model).eval())
