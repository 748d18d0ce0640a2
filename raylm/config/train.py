"""A training run's configuration, and the checks that span its sections."""

from typing import Any, Self

from pydantic import model_validator

from raylm.config.base import BaseConfig, OptionalSection, ValueT
from raylm.config.conflicts import find_conflict
from raylm.config.data import AUTO_SEQ_LEN, DataConfig
from raylm.config.evaluation import PeriodicEvaluationConfig
from raylm.config.metrics import MetricsConfig
from raylm.config.objective import LABELED, PAIRS, SUPERVISED, ObjectiveConfig
from raylm.config.rollout import RolloutConfig
from raylm.config.shared import ClusterConfig, ModelConfig, RunConfig
from raylm.config.trainer import (
    AUTO_SCHEDULE,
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
from raylm.storage.filesystem import RUN_SCHEMES, get_scheme


class TrainConfig(BaseConfig):
    """Configuration for `raylm train`.

    Example:
        model = raylm.ModelConfig(path="HuggingFaceTB/SmolLM2-135M-Instruct")
        data = raylm.DataConfig(train=(raylm.SourceConfig(path="chats.jsonl"),), max_seq_len=512)
        config = raylm.TrainConfig(model=model, data=data, training=raylm.TrainerConfig(method="lora"))
    """

    KIND = "settings"
    SHORT_NAMES = {
        "max_rows": "data.max_rows",
        "cluster_address": "cluster.address",
        "accelerator_type": "cluster.accelerator_type",  # rollouts inherit these two
        "label_selector": "cluster.label_selector",
    }
    HINTS = {
        "log_completions": "Remove it: samples are always shown. For more, use raylm explain RUN --step N.",
        "dry_run": "To check a run without starting it, use raylm plan with the same settings.",
        "batch_size": "Did you mean global_batch_size?",
        "dataset": "Did you mean data?",
        "layers_to_transform": "Name the layers, as in lora.target_modules=[layers.10,layers.11].",
        "dtype": "Did you mean precision or export.dtype?",
        "enabled": "Did you mean export.enabled?",
    }

    model: ModelConfig
    data: DataConfig
    run: RunConfig = RunConfig()
    training: TrainerConfig = TrainerConfig()
    optimizer: OptimizerConfig = OptimizerConfig()
    schedule: ScheduleConfig = ScheduleConfig()
    objective: ObjectiveConfig = ObjectiveConfig()
    rollout: RolloutConfig | None = None
    loss: LossConfig = LossConfig()
    lora: OptionalSection[LoraConfig] = LoraConfig()
    lisa: OptionalSection[LisaConfig] = LisaConfig()
    fsdp: OptionalSection[FsdpConfig] = FsdpConfig()
    deepspeed: OptionalSection[DeepspeedConfig] = DeepspeedConfig()
    checkpoint: CheckpointConfig = CheckpointConfig()
    export: ExportConfig = ExportConfig()
    evaluation: PeriodicEvaluationConfig | None = None
    metrics: MetricsConfig = MetricsConfig()
    cluster: ClusterConfig = ClusterConfig()

    @model_validator(mode="before")
    @classmethod
    def add_rollout(cls, values: ValueT) -> ValueT | dict[str, Any]:
        """Lets `online_distill` omit the `rollout` section."""
        if not isinstance(values, dict):
            return values
        objective = values.get("objective")
        if isinstance(objective, dict) and objective.get("name") == "online_distill" and not values.get("rollout"):
            return {**values, "rollout": {}}
        return values

    @model_validator(mode="after")
    def check_unused_sections(self) -> Self:
        given = self.model_fields_set
        method = self.training.method
        strategy = self.training.strategy
        if "lora" in given and not self.method.adapter:
            raise ValueError(f"the lora section can't be combined with method={method}. Set method=lora, or lora=null")
        if "lisa" in given and not self.method.rotates_blocks:
            raise ValueError(f"the lisa section can't be combined with method={method}. Set method=lisa, or lisa=null")
        for name in ("fsdp", "deepspeed"):
            if name in given and strategy != name:
                raise ValueError(
                    f"the {name} section can't be combined with strategy={strategy}. Set "
                    f"strategy={name}, or {name}=null"
                )
        return self

    @model_validator(mode="after")
    def check_run(self) -> Self:
        if self.run.overwrite and self.training.resume:
            raise ValueError("overwrite can't be combined with resume, which needs the old run. Set overwrite=false")
        if get_scheme(self.run.output):
            raise ValueError(
                "output is a URI in a variable. Write it out, or set storage_path to it and output to a name"
            )
        scheme = get_scheme(self.run.storage_path or "")
        if self.rollout and scheme:
            raise ValueError("the rollout section needs a folder that all nodes share. Set storage_path to one")
        if scheme and scheme not in RUN_SCHEMES:
            raise ValueError(
                f"runs can't be stored on {scheme}://. Set storage_path to an s3:// or gs:// URI, or to a folder "
                "that all nodes share"
            )
        return self

    @model_validator(mode="after")
    def check_method(self) -> Self:
        training = self.training
        method = training.method
        if training.freeze and not self.method.freezes:
            raise ValueError(
                f"training.freeze can't be combined with method={method}, which does not train the base "
                "weights. Set method=full or lisa, or remove training.freeze. With LoRA, choose the layers "
                "to train, as in lora.target_modules=[layers.10,layers.11]"
            )
        if not self.method.trains_blocks and self.objective.name == "reward":
            raise ValueError(
                f"method={method} can't be combined with objective=reward, which trains a score head. Set method=lora"
            )
        return self

    @model_validator(mode="after")
    def check_expert_adapters(self) -> Self:
        lora = self.lora
        if lora.expert_alpha and not (lora.expert_rank or lora.adapter):
            raise ValueError("lora.expert_alpha has no effect without adapters on experts. Set lora.expert_rank=auto")
        return self

    @model_validator(mode="after")
    def check_conflicts(self) -> Self:
        if conflict := find_conflict(self):
            raise ValueError(str(conflict))
        return self

    @model_validator(mode="after")
    def check_workers(self) -> Self:
        if self.training.strategy == "single" and self.cluster.max_workers > 1:
            raise ValueError(
                f"strategy=single can't be combined with num_workers={self.cluster.max_workers}. Set "
                "strategy=auto, or num_workers=1"
            )
        self._check_worker_groups("fsdp.shard_size", self.fsdp.shard_size or 1)
        self._check_worker_groups("training.sequence_parallel_size", self.training.sequence_parallel_size)
        return self

    def _check_worker_groups(self, setting: str, size: int) -> None:
        remedy = f"Set num_workers to a multiple of {size}"
        if size > 1 and not isinstance(self.cluster.num_workers, int):
            raise ValueError(f"{setting}={size} needs a fixed number of workers. {remedy}")
        if self.cluster.max_workers % size:
            raise ValueError(f"{setting}={size} does not divide num_workers={self.cluster.max_workers}. {remedy}")

    @model_validator(mode="after")
    def check_sequence_parallelism(self) -> Self:
        if self.training.sequence_parallel_size == 1:
            return self
        setting = f"sequence_parallel_size={self.training.sequence_parallel_size}"
        if self.objective.name != "sft":
            raise ValueError(f"{setting} needs objective=sft. Set sequence_parallel_size=1")
        if self.model.attention != "segments":
            raise ValueError(f"{setting} needs attention=segments. Add that setting")
        return self

    @model_validator(mode="after")
    def check_evaluation(self) -> Self:
        training = self.training
        if (training.has_eval_interval or training.eval_on_start is True) and not self.data.has_evaluation:
            raise ValueError(
                "training.evals_per_epoch, eval_interval_* and eval_on_start need data.eval. Set data.eval or "
                "eval_ratio, or remove them"
            )
        if training.early_stopping_patience and not self.evaluates_during_run:
            raise ValueError(
                "training.early_stopping_patience needs evaluations during the run. Set data.eval or eval_ratio, "
                "with evals_per_epoch=auto"
            )
        if self.exports_best and not (self.evaluates_during_run and self.checkpoint.keep_best):
            raise ValueError(
                "export.which=best, the default with early stopping, needs evaluations during the run and "
                "checkpoint.keep_best=true. Set evals_per_epoch and checkpoint.keep_best, or export.which=last"
            )
        return self

    @model_validator(mode="after")
    def check_objective(self) -> Self:
        objective = self.objective
        name = objective.name
        if objective.spec.row_kind != SUPERVISED and (self.loss != LossConfig() or self.data.loss_on == "all"):
            raise ValueError(f"the loss section and loss_on=all are for objective=sft, not {name}. Remove them")
        if objective.spec.row_kind in (PAIRS, LABELED) and self.data.truncation == "keep_end":
            raise ValueError(
                f"truncation=keep_end can't be combined with objective={name}: both sides need the same "
                "prompt. Set truncation=drop or keep_start"
            )
        if objective.is_online and not self.rollout:
            raise ValueError(f"objective={name} needs rewards. Set rollout.rewards=file.py:function")
        if objective.distills and not objective.teacher:
            raise ValueError(
                f"objective={name} needs a teacher. Set objective.teacher to a larger model from the same family"
            )
        if objective.teacher and objective.policy_gradient and objective.policy_gradient.kl_weight == 0:
            raise ValueError(
                "objective.teacher is the reference model for the KL term, which objective.kl_weight=0 disables. Set "
                "objective.kl_weight, or objective=online_distill"
            )
        return self

    @model_validator(mode="after")
    def check_rollout(self) -> Self:
        rollout = self.rollout
        if rollout is None:
            return self
        name = self.objective.name
        needs_rewards = name != "online_distill" or self.data.has_evaluation
        if needs_rewards and not (rollout.rewards or rollout.is_multi_turn):
            raise ValueError(
                "the rollout section needs rewards to train or evaluate. Set rollout.rewards=file.py:function"
            )
        if rollout.agent and rollout.environment:
            raise ValueError("rollout.agent can't be combined with rollout.environment. Remove one")
        if rollout.is_multi_turn:
            self._check_timeout("rollout.timeout_s", rollout.timeout_s)
        if rollout.rewards:
            self._check_timeout("rollout.reward_timeout_s", rollout.reward_timeout_s)
        if rollout.num_generations == 1 and self.objective.is_online and not self.objective.distills:
            raise ValueError(
                f"objective={name} compares several rollouts per prompt. Set rollout.num_generations=2 or more"
            )
        if not self.objective.is_online and not self.data.eval:
            raise ValueError(
                f"with objective={name}, the rollout section only scores completions for data.eval. Set "
                "data.eval, or objective=grpo to train on rollouts"
            )
        if rollout.max_tokens != "auto" and self.data.max_seq_len != "auto" and rollout.max_tokens >= self.max_seq_len:
            raise ValueError(
                f"rollout.max_tokens={rollout.max_tokens} leaves no room for prompts: max_seq_len="
                f"{self.max_seq_len} limits prompt and completion together. Raise max_seq_len"
            )
        return self

    def _check_timeout(self, setting: str, timeout_s: float) -> None:
        if timeout_s >= self.cluster.stuck_timeout_s:
            raise ValueError(
                f"{setting}={timeout_s:g} is not below stuck_timeout_s={self.cluster.stuck_timeout_s:g}, so "
                f"one slow rollout would restart the workers. Raise stuck_timeout_s, or lower {setting}"
            )

    @property
    def method(self) -> MethodSpec:
        """Properties of `training.method`."""
        return METHODS[self.training.method]

    @property
    def used_sections(self) -> list[str]:
        """The optional sections that the method and the strategy use."""
        uses = {"lora": self.method.adapter, "lisa": self.method.rotates_blocks}
        uses |= {name: self.training.strategy == name for name in ("fsdp", "deepspeed")}
        return [name for name, is_used in uses.items() if is_used]

    @property
    def max_seq_len(self) -> int:
        """`data.max_seq_len`, or the usual value of `auto` until the model is known."""
        if self.data.max_seq_len != "auto":
            return self.data.max_seq_len
        return max(AUTO_SEQ_LEN, self.data.chunk_len or 0)

    @property
    def schedule_name(self) -> str:
        """`schedule.name` with `auto` resolved."""
        if self.schedule.name != "auto":
            return self.schedule.name
        return "constant" if self.objective.is_online else AUTO_SCHEDULE

    @property
    def sequences_per_example(self) -> int:
        """The number of sequences that must share a micro-batch: 2 for pairs and KTO, otherwise 1."""
        return 2 if self.objective.spec.row_kind in (PAIRS, LABELED) or self.objective.name == "online_dpo" else 1

    @property
    def has_auto_eval_interval(self) -> bool:
        """Whether there's a validation set, and it's left to raylm when to evaluate."""
        training = self.training
        return self.data.has_evaluation and training.evals_per_epoch == "auto" and not training.has_eval_interval

    @property
    def evaluates_during_run(self) -> bool:
        """Whether the validation set is evaluated at intervals, and not just at the end."""
        return self.training.has_eval_interval or self.has_auto_eval_interval

    @property
    def saves_best_evaluation(self) -> bool:
        """Whether each evaluation that improves `checkpoint.metric` gets a checkpoint."""
        return self.evaluates_during_run and self.checkpoint.keep_best and self.checkpoint.metric.startswith("eval/")

    @property
    def exports_best(self) -> bool:
        """Whether to export the best checkpoint rather than the last."""
        if self.export.which == "auto":
            return self.training.early_stopping_patience is not None
        return self.export.which == "best"

    def replace_auto(self, **values: float | None) -> Self:
        """Returns a copy with these values for the `training` settings that are `auto`."""
        training = self.training
        chosen = {name: value for name, value in values.items() if value and getattr(training, name) == "auto"}
        unlimited = {"num_epochs": None} if training.num_epochs == "auto" and training.max_steps else {}
        return self.replace({"training": training.replace(chosen | unlimited)})

    def restore_auto(self, requested: "TrainConfig") -> Self:
        """Returns a copy that says `auto` wherever `requested` does."""
        sections = {}
        for name, section in self:
            original = getattr(requested, name)
            if section != original:
                sections[name] = section.replace({key: value for key, value in original if value == "auto"})
        return self.replace(sections)

    @property
    def shards_weights(self) -> bool:
        """Whether each rank holds only a shard of the weights: with FSDP and ZeRO stage 3."""
        return self.strategy == "fsdp" or (self.strategy == "deepspeed" and self.deepspeed.stage == 3)

    def offloads_master_weights(self, precision: str) -> bool:
        """Returns whether LISA offloads its frozen blocks' master weights (trainer/strategies/master_weights.py).

        DeepSpeed's flat buffers cannot change their data type. With `fsdp.cpu_offload`, the blocks are in host memory
        anyway.
        """
        is_on_host = self.strategy == "fsdp" and self.fsdp.cpu_offload
        can_offload = self.strategy != "deepspeed" and not is_on_host
        return self.method.rotates_blocks and can_offload and precision != "fp32"

    @property
    def strategy(self) -> str:
        """Strategy with `auto` resolved. DeepSpeed stage 0 shards nothing, so it runs as `ddp`."""
        if self.training.strategy == "deepspeed" and self.deepspeed.stage == 0:
            return "ddp"
        if self.training.strategy != "auto":
            return self.training.strategy
        return "single" if self.cluster.max_workers == 1 else "ddp"
