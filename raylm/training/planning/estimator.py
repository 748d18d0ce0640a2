"""Estimates a model's memory for any number of workers, strategy and micro-batch size, from a single trace.

A trace (trace.py) takes seconds, which is too slow for a search. So one micro-batch is traced without the decoder
blocks' gradients, and the rest is arithmetic that errs on the high side. The tests compare it with exact traces.
If a step is one micro-batch on one worker, the gradients reuse the activations' memory, so they're traced too.
"""

from dataclasses import dataclass, field, replace
from functools import cache, lru_cache, partial

import torch

from raylm.config.train import TrainConfig
from raylm.errors import first_line
from raylm.models.attention.packed import resolve_attention
from raylm.models.attention.sparse import has_sparse_attention
from raylm.models.attention.support import choose_reference_attention
from raylm.models.experts.quantized import replace_with_nf4_experts
from raylm.models.gradient_checkpointing import list_storing_blocks
from raylm.models.load import build_meta_model, load_model_config, read_stored_dtype
from raylm.models.nf4 import quantize_weights
from raylm.models.precision import convert_weights, select_autocast_matrices
from raylm.models.prepare import prepare_model
from raylm.models.structure import get_decoder_blocks
from raylm.objectives.module import LossModule
from raylm.trainer.methods.base import load_method
from raylm.training.data.workload import MicroBatchShape
from raylm.training.planning.memory import Memory, estimate_memory
from raylm.training.planning.trace import TracedMemory, trace_evaluation, trace_micro_batch
from raylm.utils.dtypes import DTYPES

_BACKWARD_FACTOR = 4
"""A block's backward pass needs up to this many times the temporary memory of its forward pass."""
_SHAPING_SETTINGS: dict[str, bool | set[str]] = {
    "model": True,
    "lora": True,
    "lisa": {"num_active_layers"},
    "objective": {"name"},
    "training": {"method", "freeze", "vision_tower", "fast_layers", "gradient_checkpointing"},
}


class MemoryEstimator:
    """A model without weights, prepared for a training method. After a `trace_error`, it counts no activations."""

    def __init__(self, config: TrainConfig, precision: str) -> None:
        """Builds the model on the meta device. `gradient_checkpointing` must already be resolved in `config`.

        Raises:
            ModelError: The model's config can't be loaded, or its architecture isn't supported.
        """
        self.precision = precision
        self.module, self.num_trainable = build_meta_module(config, precision)
        self.trace_error = ""
        self._blocks = get_decoder_blocks(self.module.model)
        self._stored_dtype = read_stored_dtype(config.model, download=False)
        self._converts = precision != "fp32" and not config.method.merges
        self._traces: dict[tuple[MicroBatchShape, bool], TracedMemory] = {}
        self._trace_evaluation = cache(partial(trace_evaluation, self.module, precision=precision))

    def estimate(
        self,
        config: TrainConfig,
        traced: MicroBatchShape | None,
        *,
        tokens: int,
        accumulated: bool,
        on_gpu: bool,
        evaluated: MicroBatchShape | None = None,
    ) -> Memory:
        """Returns a rank's memory.

        Args:
            traced: The micro-batch to trace. Traces are cached. None leaves out the activations.
            tokens: The size of the largest micro-batch, to which the trace is scaled up.
            evaluated: A larger micro-batch that needs no gradients.
        """
        load_method(config).freeze_for_planning(self.module, self.precision)
        is_whole_step = bool(traced and traced.tokens == tokens and config.strategy == "single" and not accumulated)
        batch_memory = TracedMemory()
        evaluation_peak = 0
        if traced and not self.trace_error:
            try:
                batch_memory = self._trace(traced, tokens, is_whole_step=is_whole_step)
                evaluation_peak = self._trace_evaluation(evaluated) if evaluated else 0
            except Exception as error:  # a model's code may train, but not run without weights
                self.trace_error = first_line(error)
        if self.trace_error or not is_whole_step:
            batch_memory = replace(batch_memory, peak=batch_memory.peak + self._count_untraced_bytes(config))
        step_peak = batch_memory.peak + self._count_recast_bytes(config)
        batch_memory = replace(batch_memory, peak=max(step_peak, evaluation_peak))
        return estimate_memory(
            config, self.module, batch_memory, precision=self.precision, on_gpu=on_gpu, accumulated=accumulated
        )

    def count_mapped_bytes(self, config: TrainConfig) -> int:
        """Returns the size of the weights that a CPU uses straight from their memory-mapped files."""
        if config.shards_weights:
            return 0
        weights = {weight for weight in self.module.parameters() if not weight.requires_grad}
        if config.method.quantized:
            weights -= set(self._blocks.parameters())
        return sum(weight.nbytes for weight in weights if weight.dtype == self._stored_dtype)

    def _trace(self, shape: MicroBatchShape, tokens: int, *, is_whole_step: bool) -> TracedMemory:
        if (shape, is_whole_step) not in self._traces:
            self._traces[shape, is_whole_step] = trace_micro_batch(
                self.module,
                shape,
                precision=self.precision,
                accumulated=not is_whole_step,
                scattered=[] if is_whole_step else list(self._blocks.parameters()),
                converted=self._converts,
            )
        traced = self._traces[shape, is_whole_step]
        scale = tokens / shape.tokens
        # The loss works in chunks, so it stops growing once it fills one and sums the output layer's gradient in fp32.
        loss_growth = min(scale - 1, 1) * traced.loss
        growth = (scale - 1) * traced.activations + max(loss_growth, (scale - 1) * _BACKWARD_FACTOR * traced.temporary)
        return replace(
            traced,
            activations=round(scale * traced.activations),
            peak=traced.peak + round(growth),
            offloaded=round(scale * traced.offloaded),
        )

    def _count_untraced_bytes(self, config: TrainConfig) -> int:
        """Returns what the trace leaves out for a strategy: the blocks' gradients, and autocast's 16-bit weights."""
        if config.strategy == "fsdp":
            return 0
        gradients = sum(weight.nbytes for weight in self._blocks.parameters() if weight.requires_grad)
        extra = 0 if config.strategy == "deepspeed" and config.deepspeed.stage > 1 else gradients
        if self._converts:  # under DeepSpeed, the blocks that LISA freezes are fp32 too
            total = _count_fp32_bytes(self._blocks)  # blocks may share weights
            stored = sum(map(_count_fp32_bytes, list_storing_blocks(self._blocks, config.training)))
            extra += min(total, stored + max(map(_count_fp32_bytes, self._blocks))) // 2
        return extra

    def _count_recast_bytes(self, config: TrainConfig) -> int:
        """Returns the fp16 copies of frozen bf16 matrices, or the reverse, that blocks without checkpointing save."""
        if config.method.quantized:
            return 0
        blocks = list_storing_blocks(self._blocks, config.training)
        matrices = [matrix for block in blocks for matrix in select_autocast_matrices(block)]
        return sum(matrix.nbytes for matrix in matrices if matrix.dtype not in (torch.float32, DTYPES[self.precision]))


def _count_fp32_bytes(module: torch.nn.Module) -> int:
    return sum(weight.nbytes for weight in module.parameters() if weight.dtype == torch.float32)


@dataclass(frozen=True, slots=True)
class _Request:
    """A cache key that's equal for runs with the same tensors."""

    settings: str
    model_config: str
    precision: str
    config: TrainConfig = field(compare=False)


def load_estimator(config: TrainConfig, precision: str) -> MemoryEstimator:
    """Returns a run's estimator, which a sweep's trials share if they have the same tensors.

    Raises:
        ModelError: The model's config can't be loaded, or its architecture isn't supported.
    """
    settings = config.model_dump_json(include=_SHAPING_SETTINGS)
    return _load_cached(_Request(settings, load_model_config(config.model).to_json_string(), precision, config))


@lru_cache(maxsize=6)
def _load_cached(request: _Request) -> MemoryEstimator:
    return MemoryEstimator(request.config, request.precision)


def build_meta_module(config: TrainConfig, precision: str) -> tuple[LossModule, int]:
    """Returns the run's module on the meta device, and its number of trainable parameters.

    With QLoRA, only the experts are quantized here. memory.py computes the quantized size of the linear modules.
    """
    model = build_meta_model(config.model, scores=config.objective.spec.scores)
    model.to(read_stored_dtype(config.model, download=False))
    attention = choose_reference_attention(model) if has_sparse_attention(model.config) else "segments"
    model.set_attn_implementation(resolve_attention(attention, torch.device("cpu")))
    model.config.use_cache = False
    with torch.device("meta"):
        # After a trace of a compiled block, PyTorch would never compile its code again in this process.
        model = prepare_model(model, config.replace({"training.compile": False}))
        if config.method.quantized:
            replace_with_nf4_experts(get_decoder_blocks(model))
        module = LossModule(model)
    quantize_weights(model, torch.device("meta"))
    convert_weights(module.model, precision)
    load_method(config).freeze_for_planning(module, precision)
    return module, module.num_trainable
