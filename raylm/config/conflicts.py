"""Which of a run's features exclude each other. Validation, the planner and the docs all read this table."""

from collections.abc import Callable
from dataclasses import dataclass
from operator import attrgetter

from raylm.config.base import BaseConfig


@dataclass(frozen=True, slots=True)
class Feature:
    """Something that a run may use.

    Attributes:
        name: What users write, if that isn't `key`.
        key: The attribute of `TrainConfig` that shows whether it's on.
    """

    key: str
    name: str = ""
    is_on: Callable[[object], bool] = bool

    def __str__(self) -> str:
        return self.name or self.key

    def is_used_by(self, config: BaseConfig) -> bool:
        """Returns whether a training configuration turns it on."""
        return self.is_on(attrgetter(self.key)(config))


@dataclass(frozen=True, slots=True)
class Conflict:
    """Two features that can't be combined. `reason` continues the sentence that says so."""

    first: Feature
    second: Feature
    remedy: str
    reason: str = ""

    def __str__(self) -> str:
        reason = f", {self.reason}" if self.reason else ""
        return f"{self.first} can't be combined with {self.second}{reason}. {self.remedy}"


def _choice(key: str, name: str, value: str) -> Feature:
    return Feature(key, f"{name}={value}", lambda chosen: chosen == value)


COMPILE = Feature("training.compile", is_on=lambda value: value is True)
DEEPSPEED = _choice("strategy", "strategy", "deepspeed")
_QLORA = Feature("method.quantized", "method=qlora")
_LISA = Feature("method.rotates_blocks", "method=lisa")
_FP16 = _choice("training.precision", "precision", "fp16")
_EMA = Feature("training.ema_decay")
_EXPERT_ADAPTERS = Feature("lora.expert_rank")
_OWN_LOSS = Feature("objective.function")
_SPLIT_SEQUENCES = Feature("training.sequence_parallel_size", "sequence_parallel_size", lambda size: size != 1)
_USE_FSDP = "Set strategy=fsdp and deepspeed=null"

CONFLICTS = (
    Conflict(_EMA, _LISA, "Set ema_decay=null"),
    Conflict(COMPILE, _QLORA, "Set compile=false"),
    Conflict(_QLORA, Feature("rollout"), "Set method=lora", "whose engines generate with the original weights"),
    Conflict(_EXPERT_ADAPTERS, Feature("lora.dropout"), "Set lora.dropout=0", "a limitation of PEFT"),
    Conflict(_EXPERT_ADAPTERS, Feature("lora.use_dora"), "Set lora.use_dora=false", "a limitation of PEFT"),
    Conflict(_QLORA, DEEPSPEED, _USE_FSDP),
    Conflict(_EMA, DEEPSPEED, _USE_FSDP),
    Conflict(COMPILE, DEEPSPEED, _USE_FSDP),
    Conflict(_FP16, DEEPSPEED, "Set precision=bf16 or fp32, which also overrides fp16 in a DeepSpeed file"),
    Conflict(_FP16, Feature("cluster.use_gpu", "use_gpu=false", lambda value: value is False), "Set precision=fp32"),
    Conflict(_SPLIT_SEQUENCES, COMPILE, "Set compile=false"),
    Conflict(_SPLIT_SEQUENCES, Feature("loss.neftune_alpha"), "Set loss.neftune_alpha=0"),
    Conflict(Feature("loss.router_aux_loss_coef"), _SPLIT_SEQUENCES, "Set loss.router_aux_loss_coef=0"),
    Conflict(_OWN_LOSS, Feature("loss.label_smoothing"), "Set loss.label_smoothing=0"),
    Conflict(_OWN_LOSS, _choice("optimizer.name", "optimizer", "sophia"), "Set optimizer=adamw"),
)


def find_conflict(config: BaseConfig, *, adding: Feature | None = None) -> Conflict | None:
    """Returns the first conflict in a training configuration, or the first that it would have with another feature."""
    for conflict in CONFLICTS:
        if all(feature is adding or feature.is_used_by(config) for feature in (conflict.first, conflict.second)):
            return conflict
    return None
