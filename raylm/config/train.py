"""The configuration of a training run, and the rules between its sections."""

import math
from collections.abc import Callable
from operator import attrgetter
from typing import Any, Literal, Self

from pydantic import model_validator

from raylm.config.base import BaseConfig, ValueT, flatten_settings
from raylm.config.data import DataConfig
from raylm.config.evaluation import PeriodicEvaluationConfig
from raylm.config.metrics import MetricsConfig
from raylm.config.objective import LABELED, OBJECTIVES, PAIRS, SUPERVISED, ObjectiveConfig
from raylm.config.rollout import RolloutConfig
from raylm.config.shared import ClusterConfig, ModelConfig, RunConfig
from raylm.config.trainer import (
    BASE_LEARNING_RATE,
    FULL_BATCH_SIZE,
    METHODS,
    CheckpointConfig,
    DeepspeedConfig,
    ExportConfig,
    FsdpConfig,
    LisaConfig,
    LoraConfig,
    LossConfig,
    MethodSpec,
    OptimizerConfig,
    ScheduleConfig,
    TrainerConfig,
)


def get_default_learning_rate(method: str, objective: str) -> float:
    """Returns the default of `optimizer.learning_rate` for values of `training.method` and `objective.name`.

    Preference and online objectives keep the low rate with adapters too. They should move the model only a little, and
    are usually run at a tenth of the rate of supervised training, or less.
    """
    spec = OBJECTIVES[objective]
    if spec.row_kind == SUPERVISED or spec.scores:
        return METHODS[method].learning_rate
    return BASE_LEARNING_RATE


def _make_section_rule(section: str, setting: str, *users: str) -> "Rule":
    """Returns the rule that a section needs one of some values of `training.SETTING`. users: these values."""
    return (
        lambda c: getattr(c, section) is not None and getattr(c.training, setting) not in users,
        f"section {section} excludes training.{setting}={{1.{setting}}}. Set training.{setting}={' or '.join(users)}, "
        f"or remove the section: {section}=null",
    )


EXCLUSIONS = (
    ("training.method=qlora", "training.strategy=deepspeed", "which cannot shard NF4. Set training.strategy=fsdp"),
    ("training.precision=fp16", "cluster.use_gpu=false", "which makes it slow. Set training.precision=auto"),
    ("training.precision=fp16", "training.strategy=deepspeed", "Set training.precision=bf16 or fp32"),
    ("training.ema_decay", "training.method=lisa", "which deletes the state of frozen blocks. Remove it"),
    ("training.ema_decay", "training.strategy=deepspeed", "Set training.strategy=fsdp, or remove it"),
    ("training.compile", "training.strategy=deepspeed", "which gathers weights in a block. Set strategy=fsdp"),
    ("training.compile", "training.method=qlora", "whose 4-bit kernels cannot be compiled. Set training.method=lora"),
    (
        "training.method=trainable_tokens",
        "objective.name=reward",
        "which trains a score head. Set training.method=lora",
    ),
    ("training.method=qlora", "rollout", "whose engines generate with the original weights. Set training.method=lora"),
    ("lora.expert_rank", "lora.dropout", "which PEFT does not support for experts. Set lora.dropout=0"),
    ("lora.expert_rank", "lora.use_dora", "which PEFT does not support for experts. Remove it"),
    ("objective.function", "loss.label_smoothing", "which belongs to the next-token loss. Remove it"),
    ("objective.function", "optimizer.name=sophia", "whose curvature is that of the next-token loss. Use adamw"),
    ("run.overwrite", "training.resume", "which continues the earlier run. Set run.overwrite=false"),
)
"""Settings that cannot be combined, with the reason and the remedy. Without a value: if the setting is used."""
Rule = tuple[Callable[["TrainConfig"], Any], str]
RULES: tuple[Rule, ...] = (
    (
        lambda c: c.training.strategy == "single" and c.cluster.max_workers > 1,
        "training.strategy=single excludes cluster.num_workers={0.cluster.max_workers}. Set training.strategy=auto, "
        "or cluster.num_workers=1",
    ),
    (
        lambda c: (
            c.model.rope is not None
            and c.model.rope.type == "dynamic"
            and (c.data.packing or c.training.micro_batch_size > 1)
        ),
        "model.rope.type=dynamic excludes data.packing and training.micro_batch_size above 1: its frequencies depend "
        "on the longest sequence of a batch. Set data.packing=false and micro_batch_size=1, or use yarn",
    ),
    (
        lambda c: c.rollout is not None and "://" in (c.run.storage_path or ""),
        "objective.name={0.objective.name} needs a folder that all nodes share. Set run.storage_path to one",
    ),
    _make_section_rule("lora", "method", "lora", "qlora"),
    (
        lambda c: c.lora and c.lora.expert_alpha and not c.lora.expert_rank and not c.lora.adapter,
        "lora.expert_alpha has no effect without adapters on experts. Set lora.expert_rank=auto, or remove it",
    ),
    _make_section_rule("lisa", "method", "lisa"),
    _make_section_rule("fsdp", "strategy", "fsdp"),
    _make_section_rule("deepspeed", "strategy", "deepspeed"),
    (
        lambda c: (size := c.fsdp_or_default.shard_size) and (c.cluster.is_elastic or c.cluster.max_workers % size),
        "fsdp.shard_size={0.fsdp.shard_size} does not divide cluster.num_workers={0.cluster.num_workers}. Set "
        "cluster.num_workers to a multiple of it",
    ),
    (
        lambda c: (
            (size := c.training.sequence_parallel_size) > 1 and (c.cluster.is_elastic or c.cluster.max_workers % size)
        ),
        "training.sequence_parallel_size={1.sequence_parallel_size} does not divide cluster.num_workers="
        "{0.cluster.num_workers}. Set cluster.num_workers to a multiple of it",
    ),
    (
        lambda c: (
            c.training.sequence_parallel_size > 1
            and (c.model.attention, c.objective.name, c.training.compile, c.loss.neftune_alpha)
            != ("segments", "sft", False, 0)
        ),
        "training.sequence_parallel_size needs model.attention=segments and objective.name=sft, and excludes "
        "training.compile and loss.neftune_alpha. Change these settings",
    ),
    (
        lambda c: c.training.sequence_parallel_size > 1 and c.loss.router_aux_loss_coef,
        "loss.router_aux_loss_coef excludes training.sequence_parallel_size={1.sequence_parallel_size}: the loss needs "
        "all tokens of a sequence on one rank. Remove one of them",
    ),
    (
        lambda c: c.training.freeze and not c.method.freezes,
        "training.freeze excludes training.method={1.method}, which does not train the base weights. Set "
        f"training.method={' or '.join(name for name, spec in METHODS.items() if spec.freezes)}, or remove it",
    ),
    (
        lambda c: "://" in c.run.dir,
        "run.dir={0.run.dir} is a URI. Set run.storage_path to the URI, and run.dir to a name",
    ),
    (
        lambda c: (c.training.evaluates_at_intervals or c.training.eval_on_start) and not c.data.has_evaluation,
        "training.evals_per_epoch, eval_interval_steps and eval_on_start need data.eval. Set data.eval or "
        "data.eval_ratio, or remove them",
    ),
    (
        lambda c: c.exports_best and not (c.training.evaluates_at_intervals and c.checkpoint.keep_best),
        "export.which=best, the default with early stopping, needs evaluations during the run and "
        "checkpoint.keep_best=true. Set training.evals_per_epoch and checkpoint.keep_best, or export.which=last",
    ),
    (
        lambda c: c.objective.spec.row_kind != SUPERVISED and (c.loss != LossConfig() or c.data.loss_on == "all"),
        "section loss and data.loss_on=all are for objective.name=sft, not {0.objective.name}. Remove them",
    ),
    (
        lambda c: c.objective.spec.row_kind in (PAIRS, LABELED) and c.data.truncation == "keep_end",
        "data.truncation={0.data.truncation} excludes objective.name={0.objective.name}: both sides need the same "
        "prompt. Set data.truncation=drop or keep_start",
    ),
    (
        lambda c: c.objective.is_online and not c.rollout,
        "objective.name={0.objective.name} generates rollouts during training and needs their rewards. Set "
        "rollout.rewards=file.py:function",
    ),
    (
        lambda c: c.objective.distills and not c.objective.teacher,
        "objective.name={0.objective.name} needs the model to learn from. Set objective.teacher to a larger model of "
        "the same family",
    ),
    (
        lambda c: c.objective.teacher and c.objective.policy_gradient and c.objective.policy_gradient.kl_weight == 0,
        "objective.teacher is the model of the KL term, which objective.kl_weight=0 disables. Set objective.kl_weight, "
        "or objective.name=online_distill",
    ),
    (
        lambda c: (
            c.rollout
            and not (c.rollout.rewards or c.rollout.is_multi_turn)
            and (c.objective.name != "online_distill" or c.data.has_evaluation)
        ),
        "objective.name={0.objective.name} with these data needs rewards of the rollouts. Set "
        "rollout.rewards=file.py:function",
    ),
    (
        lambda c: c.rollout and c.rollout.agent and c.rollout.environment,
        "rollout.agent and rollout.environment exclude each other: an agent has its own tools. Remove one",
    ),
    (
        lambda c: c.rollout and c.rollout.is_multi_turn and c.rollout.timeout_s >= c.cluster.stuck_timeout_s,
        "rollout.timeout_s={0.rollout.timeout_s:g} is not below cluster.stuck_timeout_s={0.cluster.stuck_timeout_s:g}, "
        "so one slow conversation would restart the workers. Raise cluster.stuck_timeout_s, or lower rollout.timeout_s",
    ),
    (
        lambda c: c.rollout and c.rollout.rewards and c.rollout.reward_timeout_s >= c.cluster.stuck_timeout_s,
        "rollout.reward_timeout_s={0.rollout.reward_timeout_s:g} is not below cluster.stuck_timeout_s="
        "{0.cluster.stuck_timeout_s:g}, so one slow call would restart the workers. Raise cluster.stuck_timeout_s, or "
        "lower rollout.reward_timeout_s",
    ),
    (
        lambda c: c.rollout and c.rollout.num_generations == 1 and c.objective.is_online and not c.objective.distills,
        "objective.name={0.objective.name} compares the rollouts of a prompt. Set rollout.num_generations=2 or more",
    ),
    (
        lambda c: c.rollout and not c.objective.is_online and not c.data.eval,
        "with objective.name={0.objective.name}, section rollout measures the reward of completions for data.eval. Set "
        "data.eval, or objective.name=grpo to train on rollouts",
    ),
    (
        lambda c: c.rollout and c.rollout.max_tokens >= c.data.max_seq_len,
        "rollout.max_tokens={0.rollout.max_tokens} leaves no space for prompts: data.max_seq_len="
        "{0.data.max_seq_len} is the limit of prompt and completion together. Raise data.max_seq_len",
    ),
)
"""Rules between settings: (condition that breaks the rule, message with problem and remedy). The message is formatted
with the configuration and its section `training`."""


class TrainConfig(BaseConfig):
    """Configuration of `raylm train`, for the CLI, the SDK and jobs.

    Example:
        model = raylm.ModelConfig(path="HuggingFaceTB/SmolLM2-135M-Instruct")
        data = raylm.DataConfig(train=(raylm.SourceConfig(path="chats.jsonl"),), max_seq_len=512)
        config = raylm.TrainConfig(model=model, data=data, training=raylm.TrainerConfig(method="lora"))
    """

    model: ModelConfig
    data: DataConfig
    run: RunConfig = RunConfig()
    training: TrainerConfig = TrainerConfig()
    optimizer: OptimizerConfig = OptimizerConfig()
    schedule: ScheduleConfig = ScheduleConfig()
    objective: ObjectiveConfig = ObjectiveConfig()
    rollout: RolloutConfig | None = None
    loss: LossConfig = LossConfig()
    lora: LoraConfig | None = None
    lisa: LisaConfig | None = None
    fsdp: FsdpConfig | None = None
    deepspeed: DeepspeedConfig | None = None
    checkpoint: CheckpointConfig = CheckpointConfig()
    export: ExportConfig = ExportConfig()
    evaluation: PeriodicEvaluationConfig | None = None
    metrics: MetricsConfig = MetricsConfig()
    cluster: ClusterConfig = ClusterConfig()

    @model_validator(mode="before")
    @classmethod
    def add_rollout(cls, values: ValueT) -> ValueT | dict[str, Any]:
        """`online_distill` needs no settings in section rollout."""
        if not isinstance(values, dict):
            return values
        objective = values.get("objective")
        if isinstance(objective, dict) and objective.get("name") == "online_distill" and not values.get("rollout"):
            return {**values, "rollout": {}}
        return values

    @model_validator(mode="after")
    def apply_default_learning_rate(self) -> Self:
        """The rate stays unset for pydantic, so that overrides of the method select their own default."""
        if not self.has_learning_rate:
            values = {**dict(self.optimizer), "learning_rate": self.default_learning_rate}
            optimizer = OptimizerConfig.model_construct(self.optimizer.model_fields_set, **values)
            object.__setattr__(self, "optimizer", optimizer)  # the fields are frozen
        return self

    @model_validator(mode="after")
    def apply_default_steps(self) -> Self:
        """Only SFT defaults to `auto`. Other objectives can ask for it, except online ones, whose steps don't depend
        on the dataset's size. Like the learning rate, these defaults stay unset for pydantic."""
        if self.objective.name == "sft":
            return self
        given = self.training.model_fields_set
        values = dict(self.training)
        for name, default in (("global_batch_size", FULL_BATCH_SIZE), ("num_epochs", None)):
            if values[name] == "auto" and (name not in given or self.objective.is_online):
                values[name] = default
        object.__setattr__(self, "training", TrainerConfig.model_construct(given, **values))
        return self

    @model_validator(mode="after")
    def check_rules(self) -> Self:
        for setting, excluded, reason in EXCLUSIONS:
            if self._has(setting) and self._has(excluded):
                separator = ", " if reason[0].islower() else ". "
                raise ValueError(f"{setting} excludes {excluded}{separator}{reason}")
        for is_broken, message in RULES:
            if is_broken(self):
                raise ValueError(message.format(self, self.training))
        return self

    def flatten_changed_settings(self) -> dict[str, Any]:
        """Returns the settings that differ from their defaults, as `flatten_settings` does. The learning rate is
        compared with `default_learning_rate`."""
        settings = flatten_settings(self, changed=True)
        settings["optimizer.learning_rate"] = self.optimizer.learning_rate
        if self.optimizer.learning_rate == self.default_learning_rate:
            del settings["optimizer.learning_rate"]
        return settings

    def _has(self, setting: str) -> bool:
        """Returns whether `key=value` applies, or without a value whether the setting is used."""
        key, _, value = setting.partition("=")
        if getattr(self, key.partition(".")[0]) is None:  # a section that is not set
            return False
        actual = self.strategy if key == "training.strategy" else attrgetter(key)(self)
        return str(actual).lower() == value if value else bool(actual)

    @property
    def method(self) -> MethodSpec:
        """Properties of `training.method`."""
        return METHODS[self.training.method]

    @property
    def has_learning_rate(self) -> bool:
        """Whether `optimizer.learning_rate` was set. Otherwise, it is `default_learning_rate`."""
        return "learning_rate" in self.optimizer.model_fields_set

    @property
    def default_learning_rate(self) -> float:
        """Default of `optimizer.learning_rate` for the method and the objective."""
        return get_default_learning_rate(self.training.method, self.objective.name)

    @property
    def lora_or_default(self) -> LoraConfig:
        """LoRA settings, with defaults if the section is not set."""
        return self.lora or LoraConfig()

    @property
    def lisa_or_default(self) -> LisaConfig:
        """LISA settings, with defaults if the section is not set."""
        return self.lisa or LisaConfig()

    @property
    def fsdp_or_default(self) -> FsdpConfig:
        """FSDP settings, with defaults if the section is not set."""
        return self.fsdp or FsdpConfig()

    @property
    def deepspeed_or_default(self) -> DeepspeedConfig:
        """DeepSpeed settings, with defaults if the section is not set."""
        return self.deepspeed or DeepspeedConfig()

    @property
    def packed_length(self) -> int:
        """Length of a packed sequence in tokens: `data.max_seq_len`, or twice as much for objectives that keep two
        sequences together."""
        return self.data.max_seq_len * (2 if self.objective.spec.row_kind in (PAIRS, LABELED) else 1)

    @property
    def micro_batch_tokens(self) -> int:
        """Maximum number of tokens that a rank computes in a forward pass."""
        return self.training.micro_batch_size * self.packed_length // self.training.sequence_parallel_size

    @property
    def exports_best(self) -> bool:
        """Whether the weights of the best evaluation are exported, not those of the last step."""
        if self.export.which == "auto":
            return self.training.early_stopping_patience is not None
        return self.export.which == "best"

    @property
    def micro_batches_per_step(self) -> int:
        """Number of micro-batches in a global batch, over all ranks. The last one may be smaller."""
        return math.ceil(self.training.sequences_per_step / self.training.micro_batch_size)

    def replace_checkpointing(self, setting: bool | Literal["offload"]) -> Self:
        """Returns a copy with this value of `training.gradient_checkpointing`."""
        training = self.training.model_copy(update={"gradient_checkpointing": setting})
        return self.model_copy(update={"training": training})

    def count_gradient_accumulation_steps(self, world_size: int | None = None) -> int:
        """Returns the number of micro-batches per rank and step. world_size: default is the maximum of
        `cluster.num_workers`."""
        return math.ceil(self.micro_batches_per_step / (world_size or self.cluster.max_workers))

    @property
    def shards_weights(self) -> bool:
        """Whether each rank holds only a shard of the weights: with FSDP and ZeRO stage 3."""
        return self.strategy == "fsdp" or (self.strategy == "deepspeed" and self.deepspeed_or_default.stage == 3)

    def parks_blocks(self, precision: str) -> bool:
        """Returns whether LISA keeps frozen blocks in the data type of a step (training/strategies/parking.py).

        DeepSpeed's flat buffers cannot change their data type. With `fsdp.cpu_offload`, the blocks are in host memory
        anyway.
        """
        is_offloaded = self.strategy == "fsdp" and self.fsdp_or_default.cpu_offload
        can_park = self.strategy != "deepspeed" and not is_offloaded
        return self.training.method == "lisa" and can_park and precision != "fp32"

    @property
    def strategy(self) -> str:
        """Strategy with `auto` resolved. DeepSpeed stage 0 shards nothing, so it runs as `ddp`."""
        if self.training.strategy == "deepspeed" and self.deepspeed_or_default.stage == 0:
            return "ddp"
        if self.training.strategy != "auto":
            return self.training.strategy
        return "single" if self.cluster.max_workers == 1 else "ddp"
