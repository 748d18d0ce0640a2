"""The `training`, `optimizer`, `loss`, `schedule`, `checkpoint` and `export` sections, plus the method and strategy
sections."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Any, Literal, Self

from pydantic import BeforeValidator, Field, StrictInt, model_validator

from raylm.config.base import BaseConfig, LocalPath, Location, Mark, NamesCode, read_resume
from raylm.config.metrics import infer_metric_mode

Precision = Literal["auto", "bf16", "fp16", "fp32"]
ExportDtype = Literal["auto", "bf16", "fp16", "fp32"]
AUTO_SCHEDULE = "cosine"
_AUTO_WARMUP_RATIO = 0.05
_DEFAULT_SAVE_INTERVAL_S = 600.0
MAX_AUTO_EVALUATIONS = 10
MIN_AUTO_MICRO_BATCH_TOKENS = 1024
"""With fewer tokens in a micro-batch, a fast GPU mostly waits for Python to launch its kernels."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MethodSpec:
    """Properties of a training method.

    Attributes:
        class_name: Its class in trainer/methods/, as `module:Class`.
        adapter: Trains low-rank adapters, which are saved in a folder of their own.
        merges: Its changes are added to the base weights for the export.
        quantized: The frozen weights are stored as NF4; the export adds the changes to the original weights.
        freezes: Supports `training.freeze`.
        trains_blocks: Updates decoder blocks, whose learning rate depends on the model's width.
        rotates_blocks: Trains a few blocks at a time, as the `lisa` section says. Frozen ones lose optimizer state.
        rate_factor: Its learning rate relative to full fine-tuning's (optim/learning_rate.py).
    """

    class_name: str = "base:Method"
    adapter: bool = False
    merges: bool = False
    quantized: bool = False
    freezes: bool = False
    trains_blocks: bool = True
    rotates_blocks: bool = False
    rate_factor: float = 1


METHODS = {
    "full": MethodSpec(freezes=True),
    "lora": MethodSpec(class_name="lora:Lora", adapter=True, merges=True, rate_factor=20),
    "qlora": MethodSpec(class_name="lora:Lora", adapter=True, merges=True, quantized=True, rate_factor=20),
    "lisa": MethodSpec(class_name="lisa:Lisa", freezes=True, rotates_blocks=True, rate_factor=5),
    "trainable_tokens": MethodSpec(class_name="tokens:Tokens", merges=True, trains_blocks=False, rate_factor=100),
}
STRATEGIES = ("single", "ddp", "fsdp", "deepspeed")


def _check_one_interval(config: BaseConfig, *names: str) -> None:
    """Raises ValueError if more than one of these settings is used."""
    used = [name for name in names if getattr(config, name) not in (None, "auto")]
    if len(used) > 1:
        raise ValueError(f"{used[1]} can't be combined with {used[0]}. Remove one of them, or set {used[0]}=null")


class TrainerConfig(BaseConfig):
    """A training run's method, strategy, batch size and length."""

    method: Literal[tuple(METHODS)] = "lora"  # type: ignore[valid-type]
    """Which weights to train (docs/methods.md). `lora` and `lisa` have their own sections. `trainable_tokens` trains
    only the embeddings of tokens added by `raylm vocab extend`."""
    strategy: Literal["auto", "single", "ddp", "fsdp", "deepspeed"] = "auto"
    """How training is distributed across ranks. `fsdp` and `deepspeed` shard weights, gradients and optimizer state,
    and each has its own section. `auto` only shards a run that wouldn't fit otherwise (docs/multi-gpu.md)."""
    num_epochs: Annotated[float, Field(gt=0)] | Literal["auto"] | None = "auto"
    """Number of passes over the data, such as 2 or 0.5. `auto`: 1 for a large dataset. A small one gets up to 5
    (docs/training.md), or enough for 100 steps in online training. `null`: 1. With `max_steps`, both repeat the data as
    needed."""
    max_steps: Annotated[int, Field(ge=1)] | None = None
    """Number of optimizer steps. If `num_epochs` is a number too, the run ends at whichever comes first."""
    global_batch_size: Annotated[int, Field(ge=1)] | Literal["auto"] = "auto"
    """Examples per optimizer step, across all workers: conversations, preference pairs, chunks of text, or prompts in
    online training. `auto` grows with the dataset (docs/training.md), and is 8 in online training."""
    micro_batch_tokens: Annotated[int, Field(ge=1)] | Literal["auto"] = "auto"
    """Maximum tokens in a micro-batch, which trades memory for speed without changing the results.
    Examples are packed up to this limit, and gradients accumulate over the micro-batches. A longer example gets one to
    itself, so 1 turns packing off. `auto`: the longest sequence or pair in the first window, and at least 1,024.
    On CPUs, it grows by up to a quarter to hold a conversation's turns. On GPUs, it grows up to 8,192 if that's
    estimated to be faster, and the planned peak stays below 70% of the memory, or 90% in a sharded run."""
    sequence_parallel_size: int = Field(default=1, ge=1)
    """Split each micro-batch across this many ranks, for long contexts (docs/long-context.md). Must divide
    `cluster.num_workers`. Requires `model.attention=segments`."""
    precision: Precision = "auto"
    """`bf16`: autocast over fp32 master weights. `fp16`: the same with dynamic loss scaling, on GPUs. `auto`: bf16 if
    the device supports it natively (GPUs since 2020, CPUs with AMX or AVX512-BF16) and it suits the model
    (docs/training.md#precision); otherwise fp16 on GPUs if the model and strategy allow it, or else fp32."""
    gradient_checkpointing: bool | Annotated[int, Field(ge=1)] | Literal["auto", "offload"] = "auto"
    """Save memory by recomputing activations in the backward pass. A number n checkpoints every nth decoder block.
    `offload` checkpoints all of them, and moves their inputs to host memory. `auto`: off on CPUs, and on GPUs, the
    fastest choice that fits (docs/memory.md#gradient-checkpointing)."""
    freeze: tuple[str, ...] = ()
    """Parameters to freeze with `full` or `lisa`, as patterns for parts of their names, such as `embed_tokens` or
    `layers.0`. `*` is a wildcard: `norm` matches the final norm, and `*norm` matches every norm. A pattern that matches
    nothing is an error."""
    vision_tower: bool = False
    """Also train a vision-language model's vision tower. With LoRA, this includes the projector, which other methods
    always train."""
    ema_decay: Annotated[float, Field(gt=0, lt=1)] | None = None
    """Decay for an exponential moving average (EMA) of the weights, such as 0.999. It ramps up over the first steps.
    Evaluation and export use the average. Not available with `lisa` or `deepspeed`."""
    fast_layers: bool = True
    """Use faster forms of LoRA layers and, in bf16 and fp16, of RMSNorm and rotary embeddings. They differ only in
    rounding. `false` runs the original code from Transformers and PEFT. You can change it when resuming."""
    compile: bool | Literal["auto"] = "auto"
    """Compile each decoder block with torch.compile. Needs a C++ compiler on CPUs. `auto`: on for most long GPU runs
    (docs/training.md#compilation)."""
    check_gradients: bool | Literal["auto"] = "auto"
    """Check the gradients against plain PyTorch before the first step (docs/training.md#the-gradient-check). `auto`:
    only on GPUs. You can change it when resuming."""
    profile_steps: tuple[Annotated[int, Field(ge=1)], ...] = ()
    """Steps to record with torch.profiler, such as `[10, 11, 12]`. Each rank saves its traces in
    `output`/profiler-traces. You can change it when resuming."""
    resume: Annotated[Location | None, BeforeValidator(read_resume), Mark.CHECKPOINT] = None
    """Checkpoint to resume from: a path, or `auto` for the latest complete checkpoint in `output`."""
    eval_interval_steps: Annotated[int, Field(ge=1)] | None = None
    """Steps between evaluations. Needs `data.eval` or `data.eval_ratio`."""
    evals_per_epoch: Annotated[int, Field(ge=1)] | Literal["auto"] | None = "auto"
    """Evaluations per epoch, instead of `eval_interval_steps`. The last one is at the end of the epoch. `auto`: with a
    validation set and no other interval, after each epoch, but at most 10 times per run. With early stopping,
    10 times per run. `null`: only when the run ends."""
    eval_interval_minutes: Annotated[float, Field(gt=0)] | None = None
    """Minutes of training between evaluations, instead of `eval_interval_steps`."""
    eval_on_start: bool | Literal["auto"] = "auto"
    """Also evaluate before step 1 to get the base model's loss. `auto`: if there's a validation set (`data.eval` or
    `data.eval_ratio`), except in sweep trials."""
    early_stopping_patience: Annotated[int, Field(ge=1)] | None = None
    """Stop after this many evaluations without improvement. Needs `data.eval` or `data.eval_ratio`."""
    max_time_s: Annotated[float, Field(gt=0)] | None = None
    """Stop after this many seconds, then validate (unless early stopping is on), checkpoint and export. The clock
    starts at launch, so it includes data loading."""
    callbacks: tuple[NamesCode[LocalPath], ...] = ()
    """Custom callback classes: `file.py:Name` or `package.module:Name` (docs/training.md)."""

    @property
    def batch_size(self) -> int:
        """`global_batch_size`, once the data has been measured (training/data/steps.py)."""
        assert self.global_batch_size != "auto"
        return self.global_batch_size

    @property
    def micro_batch_limit(self) -> int:
        """`micro_batch_tokens`, or its smallest `auto` value until the data has been measured."""
        return MIN_AUTO_MICRO_BATCH_TOKENS if self.micro_batch_tokens == "auto" else self.micro_batch_tokens

    @property
    def epoch_limit(self) -> float | None:
        """`num_epochs` if it's a number."""
        return None if self.num_epochs == "auto" else self.num_epochs

    @property
    def checkpointing_interval(self) -> int:
        """Gradient checkpointing applies to every n-th decoder block. 0 for none, and while it is `auto`."""
        if isinstance(self.gradient_checkpointing, str):
            return int(self.gradient_checkpointing == "offload")
        return int(self.gradient_checkpointing)

    @property
    def explicit_evals_per_epoch(self) -> int | None:
        """`evals_per_epoch` if it's a number."""
        return None if self.evals_per_epoch == "auto" else self.evals_per_epoch

    @property
    def has_eval_interval(self) -> bool:
        """Whether one of the three evaluation intervals is set to a number."""
        return bool(self.eval_interval_steps or self.explicit_evals_per_epoch or self.eval_interval_minutes)

    @model_validator(mode="after")
    def check_intervals(self) -> Self:
        _check_one_interval(self, "eval_interval_steps", "evals_per_epoch", "eval_interval_minutes")
        return self


class OptimizerConfig(BaseConfig):
    """The optimizer and its learning rate (docs/optimizers.md)."""

    MAIN_SETTING = "name"

    name: Annotated[NamesCode[str], Mark.OR_BUILT_IN] = "adamw"
    """A name from `raylm optim list`, or your own `torch.optim.Optimizer` as `file.py:Class` or
    `package.module:Class`."""
    learning_rate: Annotated[float, Field(gt=0)] | Literal["auto"] = "auto"
    """Peak learning rate. `auto` depends on the method, objective, optimizer, model and batch (docs/training.md). A
    resumed run keeps its rate unless you set a number."""
    weight_decay: float = Field(default=0.0, ge=0)
    """Weight decay of matrices, decoupled or L2 depending on the optimizer. Norms and biases never decay."""
    decay_embeddings: bool = True
    """Apply weight decay to embeddings too, and to an output layer that shares their weights."""
    max_grad_norm: float = Field(default=1.0, gt=0)
    """Clip gradients to this global norm."""
    learning_rates: dict[str, Annotated[float, Field(ge=0)]] = {}
    """Peak learning rates for parameters whose name matches a pattern, such as `{"embed_tokens": 1e-6}`, as in
    `training.freeze`. The first matching pattern applies. 0 freezes the parameter."""
    options: dict[str, StrictInt | float | bool | str | tuple[StrictInt, ...] | tuple[float, ...]] = {}
    """Extra optimizer arguments, such as `betas` or `eps`. `raylm optim list --json` prints the defaults."""

    @property
    def peak_rate(self) -> float:
        """`learning_rate`, once the run has been resolved (training/resolve.py)."""
        assert self.learning_rate != "auto"
        return self.learning_rate


class LossConfig(BaseConfig):
    """Extra terms for the training loss. They don't apply to evaluation."""

    label_smoothing: float = Field(default=0.0, ge=0, lt=1)
    """Fraction of each target that is distributed evenly over the vocabulary (arXiv:1512.00567)."""
    neftune_alpha: float = Field(default=0.0, ge=0)
    """NEFTune (arXiv:2310.05914): adds uniform noise of up to alpha / sqrt(sequence length x hidden size) to the
    embeddings."""
    router_aux_loss_coef: float = Field(default=0.0, ge=0)
    """Weight of the mixture-of-experts load-balancing loss (arXiv:2101.03961), such as 0.001. It's computed per
    sequence and layer, and logged as `train/router_aux_loss`. The value in the model's config.json is ignored."""


class ScheduleConfig(BaseConfig):
    """Learning rate schedule."""

    MAIN_SETTING = "name"

    name: Literal["auto", "constant", "linear", "cosine", "polynomial", "wsd", "inverse_sqrt"] = "auto"
    """Learning rate schedule after warmup. `auto`: `cosine`, or `constant` in online training. `wsd` stays constant,
    then decays linearly at the end. `inverse_sqrt` decays as sqrt(warmup steps / step), so it requires warmup."""
    warmup_steps: Annotated[int, Field(ge=0)] | None = None
    """Number of steps to ramp the learning rate up from 0. Set it to 0 for no warmup."""
    warmup_ratio: Annotated[float, Field(ge=0, lt=1)] | Literal["auto"] = "auto"
    """Warmup as a fraction of total steps, instead of `warmup_steps`. `auto`: 0.05, unless `warmup_steps` is set."""
    warmup_type: Literal["linear", "log"] = "linear"
    """Warmup curve. `log` follows log(step) / log(warmup steps), the default in DeepSpeed's schedulers."""
    min_ratio: float = Field(default=0.0, ge=0, le=1)
    """Final learning rate as a fraction of the peak. `inverse_sqrt` never goes below it."""
    power: float = Field(default=1.0, gt=0)
    """`polynomial`: exponent."""
    decay_ratio: float = Field(default=0.1, gt=0, le=1)
    """`wsd`: fraction of the post-warmup steps spent decaying."""

    @property
    def warmup_fraction(self) -> float:
        """`warmup_ratio` with `auto` resolved."""
        if self.warmup_ratio != "auto":
            return self.warmup_ratio
        return _AUTO_WARMUP_RATIO if self.warmup_steps is None else 0.0

    @model_validator(mode="after")
    def check_warmup(self) -> Self:
        if self.warmup_fraction and self.warmup_steps:
            raise ValueError("warmup_ratio can't be combined with warmup_steps. Remove one of them, or set it to 0")
        if self.name == "inverse_sqrt" and not (self.warmup_fraction or self.warmup_steps):
            raise ValueError("name=inverse_sqrt needs warmup to set its time scale. Set schedule.warmup_ratio")
        return self


class LoraConfig(BaseConfig):
    """Low-rank adapters (arXiv:2106.09685), implemented by PEFT. Used if `training.method` is `lora` or `qlora`."""

    adapter: Annotated[Location | None, Mark.PATH, Mark.ADAPTER] = None
    """Folder of a raylm or PEFT adapter to continue training. It determines every other LoRA setting except
    `dropout`."""
    rank: int = Field(default=16, ge=1)
    """LoRA rank (r). Higher ranks train more parameters."""
    alpha: float = Field(default=32.0, gt=0)
    """LoRA alpha. The adapters' output is scaled by alpha / rank."""
    dropout: float = Field(default=0.0, ge=0, lt=1)
    """Dropout on the adapters' input. Only for `objective.name=sft`; other objectives train without dropout."""
    target_modules: Literal["all-linear"] | tuple[str, ...] = "all-linear"
    """Linear modules to add adapters to, as patterns like those in `training.freeze`: `q_proj`, `layers.10` or
    `layers.10.mlp`. `all-linear`: all but the output layer and routers. In most mixture-of-experts models, feed-forward
    layers also need `expert_rank`."""
    expert_rank: Annotated[int, Field(ge=0)] | Literal["auto"] = 0
    """LoRA rank for each expert in a mixture-of-experts model. 0 leaves experts frozen. `auto`: `rank` divided by the
    number of experts per token. An adapter with experts cannot be served, so serve the exported model."""
    expert_alpha: float | None = Field(default=None, gt=0)
    """LoRA alpha for experts. By default, they get the same scale as the other adapters."""
    use_rslora: bool = False
    """Scale by alpha / sqrt(rank) instead of alpha / rank (rank-stabilized LoRA, arXiv:2312.03732)."""
    use_dora: bool = False
    """Train magnitude and direction of the weights separately (DoRA, arXiv:2402.09353)."""
    rank_pattern: dict[str, Annotated[int, Field(ge=1)]] = {}
    """Per-module ranks, such as `{"mlp.down_proj": 32}`. Patterns match the end of a module's name."""
    alpha_pattern: dict[str, Annotated[float, Field(gt=0)]] = {}
    """Per-module alphas, matched like `rank_pattern`."""
    modules_to_save: tuple[str, ...] = ()
    """Modules to train in full and save with the adapter, such as `[embed_tokens, lm_head]` or `norm`. vLLM can then
    serve the exported model, but not the adapter."""
    trainable_tokens: bool = True
    """Also train and save the embeddings of tokens added by `raylm vocab extend`. If false, the model won't learn
    them."""
    trainable_token_indices: tuple[Annotated[int, Field(ge=0)], ...] = ()
    """IDs of other tokens whose input and output embeddings to train. `data.ensure_end_token` may add the end
    token. vLLM can then serve the exported model, but not the adapter."""


class LisaConfig(BaseConfig):
    """Layerwise importance sampling (arXiv:2403.17919), with any optimizer. Used if `training.method` is `lisa`."""

    num_active_layers: int = Field(default=2, ge=1)
    """Number of decoder blocks to train at a time."""
    interval_steps: int = Field(default=20, ge=1)
    """Pick new blocks every N optimizer steps."""


class FsdpConfig(BaseConfig):
    """Sharding with PyTorch FSDP2. Used if `training.strategy` is `fsdp`."""

    reshard_after_forward: bool = True
    """Free a block's gathered weights after its forward pass and gather them again for the backward pass. Set it to
    false to use more memory but less communication (ZeRO-2)."""
    shard_size: int | None = Field(default=None, ge=2)
    """Number of ranks to shard each model copy across (HSDP), such as the GPUs in one node. Groups only exchange
    gradients, once per step. Must divide `cluster.num_workers`. Default: all ranks."""
    cpu_offload: bool = False
    """Keep weights, gradients and optimizer state in host memory. The GPU holds only the current block."""
    reduce_in_fp32: bool = False
    """Send a bf16 run's gradients in fp32, which doubles their traffic but matches DDP's results. They're accumulated
    in fp32 either way. fp16 runs and HSDP always send fp32."""

    def choose_reduce_precision(self, precision: str, world_size: int) -> str:
        """Returns the precision that gradients are sent in. HSDP also accumulates in it, so it needs fp32."""
        is_hybrid = self.shard_size not in (None, world_size)
        return "fp32" if self.reduce_in_fp32 or is_hybrid or precision == "fp16" else precision


class DeepspeedConfig(BaseConfig):
    """ZeRO (arXiv:1910.02054), implemented by DeepSpeed. Used if `training.strategy` is `deepspeed`."""

    MAIN_SETTING = "config"

    stage: int = Field(default=3, ge=0, le=3)
    """ZeRO stage. 0 shards nothing (same as `ddp`), 1 shards optimizer state, 2 adds gradients, and 3 adds weights."""
    offload_optimizer: bool = False
    """Keep the optimizer state in host memory and update the weights there (stages 1 to 3)."""
    offload_param: bool = False
    """Keep the sharded weights in host memory (stage 3)."""
    config: LocalPath | dict[str, Any] | None = None
    """Your own DeepSpeed configuration, as a JSON file path or inline. Implies `training.strategy=deepspeed`. Settings
    that you give raylm override it (docs/multi-gpu.md#your-deepspeed-file)."""

    @model_validator(mode="after")
    def check_offload(self) -> Self:
        if self.offload_param and self.stage != 3:
            raise ValueError(
                f"offload_param=true can't be combined with stage={self.stage}. Set deepspeed.stage=3, or remove it"
            )
        if self.offload_optimizer and self.stage == 0:
            raise ValueError(
                "offload_optimizer=true can't be combined with stage=0. Set deepspeed.stage=1 or higher, or remove it"
            )
        return self


class CheckpointConfig(BaseConfig):
    """Checkpoints for resuming a run."""

    interval_steps: Annotated[int, Field(ge=1)] | None = None
    """Steps between checkpoints. A final checkpoint is also saved. If no interval is set: every 10 minutes, or less
    often if training would pause for over 5% of the time."""
    saves_per_epoch: Annotated[int, Field(ge=1)] | None = None
    """Checkpoints per epoch, instead of `interval_steps`. The last one is at the end of the epoch."""
    interval_minutes: Annotated[float, Field(gt=0)] | None = None
    """Minutes of training between checkpoints, instead of `interval_steps`."""
    keep_last: Annotated[int, Field(ge=1)] | None = 2
    """Number of recent checkpoints to keep. `null` keeps them all."""
    keep_best: bool = True
    """Also keep the best checkpoint according to `metric`. With a validation set, every evaluation that improves on
    it saves a checkpoint."""
    metric: str = "eval/loss"
    """Metric that selects the best checkpoint, such as `eval/piqa/accuracy`. Early stopping and `export.which=best` use
    it too."""
    mode: Literal["min", "max"] | None = None
    """Whether a lower or a higher value is better. Default: `max` for accuracies and rewards, otherwise `min`."""
    asynchronous: bool = True
    """Write checkpoints in the background whenever host memory has room for a copy of the state."""

    @model_validator(mode="after")
    def check_intervals(self) -> Self:
        _check_one_interval(self, "interval_steps", "saves_per_epoch", "interval_minutes")
        return self

    @property
    def has_interval(self) -> bool:
        """Whether one of the three intervals is set."""
        return bool(self.interval_steps or self.saves_per_epoch or self.interval_minutes)

    @property
    def first_timed_save_s(self) -> float:
        """Seconds of training until the first timed checkpoint. Infinite if they're scheduled by steps or epochs."""
        if self.interval_minutes:
            return 60 * self.interval_minutes
        return math.inf if self.has_interval else _DEFAULT_SAVE_INTERVAL_S

    @property
    def is_maximized(self) -> bool:
        """Whether a higher value of `metric` is better."""
        return (self.mode or infer_metric_mode(self.metric)) == "max"

    def compute_score(self, metrics: Mapping[str, float]) -> float | None:
        """Returns `metric`, negated if higher is better, or None if it's missing."""
        value = metrics.get(self.metric)
        return -value if value is not None and self.is_maximized else value


class ExportConfig(BaseConfig):
    """The exported model folder."""

    enabled: bool = True
    """Write the model to `output`/export when training ends."""
    which: Literal["auto", "last", "best"] = "auto"
    """Weights to export: `last` (after the last step) or `best` (see `checkpoint.metric`). `auto`: `best` with
    `training.early_stopping_patience`, else `last`."""
    dtype: ExportDtype = "auto"
    """Data type of the exported weights. `auto` uses the base model's type, unless that would round the update away
    (docs/exports.md#export-precision). Reward models use fp32. Tensors that a 16-bit base model stores in fp32, such as
    router biases, always stay fp32."""
