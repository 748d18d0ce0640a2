"""Resolves `training.gradient_checkpointing=auto`: the fastest of `false`, `true` and `offload` that fits.

The planner needs seconds for each setting. So a formula first gives a generous upper bound, and a run that fits by this
bound is not traced. Micro-batches are assumed to be full, with a loss on every token, so the choice needs no data.
"""

import math
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Literal

import torch

from raylm.config.train import TrainConfig
from raylm.errors import first_line
from raylm.models.attention.packed import SEGMENTS
from raylm.models.attention.state_space import find_mixers
from raylm.models.load import build_meta_model, select_attention
from raylm.models.sizes import list_layer_configs
from raylm.models.vision import get_vision_modules
from raylm.objectives.roles import make_teacher_use
from raylm.utils.formatting import format_gib

if TYPE_CHECKING:
    from transformers import PreTrainedModel

Setting = bool | Literal["offload"]

MARGIN = 0.1
"""Fraction of the memory that stays free for what the planner does not count: fragmentation, and buffers of kernels."""
_BYTES_PER_PARAMETER = 40
"""A weight, its gradient, its optimizer state, and the copies for a checkpoint. Full fine-tuning with AdamW has 28."""
_BYTES_PER_FEATURE = 8
"""Activations of a token for each input and output feature of a matrix. Llama has about 4 in fp32."""
_BYTES_PER_TOKEN_PAIR = 4
"""For the masks of attention."""
_BYTES_PER_SCORE = 24
"""For the copies of an attention score with soft-capping or sinks."""
_BYTES_PER_LOGIT = 24
_LOSS_CHUNK_TOKENS = 1024
_ADAPTER_FACTOR = 2
"""Dropout and DoRA keep further copies of the inputs and outputs of a matrix."""
_SHARED_PROMPT_FACTOR = 2
"""Rollouts repeat the keys, values and last hidden states of their prompt."""
_UNPLANNED_FACTOR = 16
"""For the activations of layers that the planner does not count."""
_SOFTCAP = "attn_logit_softcapping"
"""Attribute of an attention layer in transformers."""


@dataclass(frozen=True, slots=True)
class MemoryLimits:
    """Memory that one rank may use, in bytes. gpu: None on a CPU. host: infinite if it is unknown."""

    gpu: float | None
    host: float


@dataclass(frozen=True, slots=True)
class CheckpointingChoice:
    """A value of `training.gradient_checkpointing`, and why it was chosen. is_certain: whether it is known to fit."""

    setting: Setting
    reason: str
    is_certain: bool = True

    def describe(self) -> str:
        """Returns the value as on the command line, and the reason."""
        return f"{str(self.setting).lower()}: {self.reason}"


@dataclass(frozen=True, slots=True)
class _Demand:
    """The bytes that a setting needs in one kind of memory, and those that it may use."""

    memory: str
    needed: float
    usable: float

    @property
    def overuse(self) -> float:
        """Ratio of both. 1 if the setting fits."""
        return max(1.0, self.needed / max(1.0, self.usable))

    def describe(self) -> str:
        usable = f" of {format_gib(self.usable)}" if math.isfinite(self.usable) else ""
        return f"{format_gib(self.needed)}{usable} GiB of {self.memory} memory"


def choose_checkpointing(config: TrainConfig, limits: MemoryLimits, precision: str) -> CheckpointingChoice:
    """Returns the fastest setting that leaves MARGIN of the limits free. Reads no weights.

    If no setting does, returns the one that exceeds the limits least. If the run cannot be planned, returns `true`.
    config: with the number of workers that train.
    Raises ModelError if the configuration of the model cannot be loaded.
    """
    model = build_meta_model(config.model, scores=config.objective.spec.scores)
    if not model.supports_gradient_checkpointing:
        return CheckpointingChoice(False, f"{type(model).__name__} does not support it")
    has_segments = limits.gpu is None or _uses_segments_on_gpu(config, model, precision)
    unplanned = _find_unplanned_part(config, model, has_segments_on_gpu=has_segments and limits.gpu is not None)
    bound = compute_upper_bound(config, model, is_planned=not unplanned)
    demands = _list_demands(limits, gpu=bound, host=bound)
    if _fits(demands):
        return CheckpointingChoice(False, f"a rank needs less than {demands[0].describe()}")
    if unplanned:
        return CheckpointingChoice(True, f"the planner does not count the memory of {unplanned}", is_certain=False)
    try:
        return _choose_by_planner(config, limits, precision, has_segments=has_segments)
    except Exception as error:  # the code of a model can fail in any way on tensors without values
        reason = f"the planner cannot trace this model ({type(error).__name__}: {first_line(error)})"
        return CheckpointingChoice(True, reason, is_certain=False)


def compute_upper_bound(config: TrainConfig, model: "PreTrainedModel", *, is_planned: bool = True) -> int:
    """Returns more bytes than a rank needs without gradient checkpointing, on the device and in the host together.

    It assumes that all weights are trained and that none are sharded. model: on the meta device, without adapters.
    is_planned: False if the model has layers that the planner does not count.
    """
    tokens = config.micro_batch_tokens
    tables = (model.get_input_embeddings(), model.get_output_embeddings())
    table_weights = {table.weight for table in tables if table}
    matrices = [weight for weight in model.parameters() if weight.ndim > 1 and weight not in table_weights]
    features = sum(weight.numel() // size for weight in matrices for size in weight.shape[-2:])  # with all experts
    activations = tokens * features * _BYTES_PER_FEATURE
    if config.method.adapter:
        activations *= _ADAPTER_FACTOR
    if config.objective.is_online:
        activations *= _SHARED_PROMPT_FACTOR
    if not is_planned:
        activations *= _UNPLANNED_FACTOR
    activations += tokens**2 * _BYTES_PER_TOKEN_PAIR
    if _has_explicit_scores(model):
        heads_per_layer = max(layer.num_attention_heads for layer in list_layer_configs(model.config))
        heads = model.config.get_text_config().num_hidden_layers * heads_per_layer
        activations += heads * tokens * config.data.max_seq_len * _BYTES_PER_SCORE
    logits = min(tokens, _LOSS_CHUNK_TOKENS) * model.config.get_text_config().vocab_size
    parameters = model.num_parameters()
    if config.objective.teacher:
        parameters += build_meta_model(make_teacher_use(config).config).num_parameters()
    total: int = parameters * _BYTES_PER_PARAMETER + activations + logits * _BYTES_PER_LOGIT
    return total


def _uses_segments_on_gpu(config: TrainConfig, model: "PreTrainedModel", precision: str) -> bool:
    """Returns whether a run on GPUs has `segments` attention. Without a GPU here, `auto` is assumed to find a faster
    one."""
    if config.model.attention != "auto" or not torch.cuda.is_available():
        return config.model.attention == "segments"
    return select_attention(config.model, model.config, torch.device("cuda"), precision=precision) == SEGMENTS


def _has_explicit_scores(model: "PreTrainedModel") -> bool:
    """Returns whether `segments` stores the attention scores of a model: with soft-capping or sinks."""
    return any(getattr(part, name, None) is not None for part in model.modules() for name in (_SOFTCAP, "sinks"))


def _stores_masks(config: TrainConfig, model: "PreTrainedModel") -> bool:
    """Returns whether `segments` passes masks to PyTorch's kernels, for windows or shared prompts. With explicit scores
    it calls no such kernel, and the planner sees all tensors."""
    if _has_explicit_scores(model):
        return False
    window = min(getattr(layer, "sliding_window", None) or math.inf for layer in list_layer_configs(model.config))
    return config.objective.is_online or window < config.data.max_seq_len


def _find_unplanned_part(config: TrainConfig, model: "PreTrainedModel", *, has_segments_on_gpu: bool) -> str:
    """Returns the part of a run whose activations the planner does not count, or an empty string."""
    if find_mixers(model.get_decoder()):  # their memory depends on the installed kernels
        return "state-space layers"
    if config.training.vision_tower and get_vision_modules(model):
        return "a trained vision tower"
    attention: str = config.model.attention
    if attention == "auto":  # asked for a CPU, because plans for GPUs are also made on machines without one
        attention = select_attention(config.model, model.config, torch.device("cpu"), precision="fp32")
    if attention == "eager":
        return "eager attention"
    if has_segments_on_gpu and _stores_masks(config, model):
        return "segments attention with masks"
    return ""


def _choose_by_planner(
    config: TrainConfig, limits: MemoryLimits, precision: str, *, has_segments: bool
) -> CheckpointingChoice:
    settings: list[Setting] = [False, True]
    if limits.gpu is not None:  # on a CPU, offloading saves nothing
        settings.append("offload")
    demands: dict[Setting, list[_Demand]] = {}
    for setting in settings:
        variant = config.replace_checkpointing(setting)
        demands[setting] = _estimate_demands(variant, limits, precision, has_segments=has_segments)
        if _fits(demands[setting]):
            break
    # Among equal settings, `min` returns the first, which is the fastest.
    best = min(demands, key=lambda setting: _rank_excess(demands[setting], limits))
    needs = " and ".join(demand.describe() for demand in demands[best])
    others = [
        f"{str(other).lower()} needs {format_gib(demands[other][0].needed)}" for other in demands if other != best
    ]
    reason = "; ".join([f"a rank needs {needs}", *others])
    choice = CheckpointingChoice(best, reason)
    if _fits(demands[best]):
        return choice
    return replace(choice, reason=f"no setting leaves {MARGIN:.0%} of the memory free: {reason}", is_certain=False)


def _rank_excess(demands: list[_Demand], limits: MemoryLimits) -> tuple[bool, list[float]]:
    """Returns a key that sorts settings by their larger excess. Those that need more than the whole GPU come last: they
    are sure to fail, while the limit of the host is a cautious share."""
    exceeds_gpu = limits.gpu is not None and demands[0].needed > limits.gpu
    return exceeds_gpu, sorted((demand.overuse for demand in demands), reverse=True)


def _estimate_demands(
    config: TrainConfig, limits: MemoryLimits, precision: str, *, has_segments: bool
) -> list[_Demand]:
    """Traces a full micro-batch of the longest sequences. has_segments: whether the run has `segments` attention."""
    from raylm.training.planning.memory import estimate_memory_by_strategy
    from raylm.training.planning.meta_module import build_meta_module

    tokens = config.micro_batch_tokens
    module, _ = build_meta_module(config, precision)
    if not has_segments:  # the trace has `segments`, which stores the scores for soft-capping. Fused kernels do not
        for part in module.modules():
            if hasattr(part, _SOFTCAP):
                setattr(part, _SOFTCAP, None)
    (memory,) = estimate_memory_by_strategy(
        module,
        config,
        tokens=tokens,
        loss_tokens=tokens,
        sequences=math.ceil(tokens / config.data.max_seq_len),
        precision=precision,
        on_gpu=limits.gpu is not None,
        limit_bytes=0,
        alternatives=(),
    )
    host = memory.host
    if limits.gpu is None:
        host += memory.peak
    return _list_demands(limits, gpu=memory.peak, host=host)


def _list_demands(limits: MemoryLimits, *, gpu: int, host: int) -> list[_Demand]:
    """Returns the demands of a rank, first that on the memory of its device."""
    in_host = _Demand("host", host, limits.host * (1 - MARGIN))
    if limits.gpu is None:
        return [in_host]
    return [_Demand("GPU", gpu, limits.gpu * (1 - MARGIN)), in_host]


def _fits(demands: list[_Demand]) -> bool:
    return all(demand.needed <= demand.usable for demand in demands)
