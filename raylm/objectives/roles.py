"""Defines the roles a model can play and what each one requires. load.py checks the requirements."""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

import torch
import torch.distributed as dist

from raylm.config.rollout import RewardConfig
from raylm.config.shared import ModelConfig
from raylm.config.train import TrainConfig
from raylm.models.attention.packed import MASKED

MAX_FORWARD_TOKENS = 4096
"""Maximum number of tokens in a micro-batch outside of training, unless a single sequence is longer."""


@dataclass(frozen=True, slots=True)
class Role:
    """The settings that error messages name for a model.

    Attributes:
        trust_setting: Allows remote code.
        rope_setting: Extends the context; empty if there is none.
        fp32_setting: Avoids fp16.
    """

    path_setting: str
    length_setting: str
    trust_setting: str
    rope_setting: str = ""
    fp32_setting: str = "precision=fp32 resume=auto"


POLICY = Role("model.path", "data.max_seq_len", "trust_remote_code=true", "model.rope")
TEACHER = Role("objective.teacher", "data.max_seq_len", "objective.teacher_trust_remote_code=true")
REWARD_MODEL = Role(
    "the reward model's path",
    "data.max_seq_len",
    "trust_remote_code=true next to its path in rewards",
    fp32_setting="num_gpus=0 next to its path in rewards",
)
COMMAND_MODEL = Role("the model name", "max_seq_len", "trust_remote_code=true", "rope", "precision=fp32")
"""The language model run by `raylm evaluate`."""
COMMAND_REWARD_MODEL = replace(COMMAND_MODEL, rope_setting="")
"""The reward model run by `raylm evaluate` or by `raylm score`, which has no `rope`."""


@dataclass(frozen=True, slots=True)
class ModelUse:
    """A model, and the batches that it will process."""

    role: Role
    config: ModelConfig
    max_seq_len: int | None = None
    """Length of the longest sequence in tokens. None: the caller handles sequences beyond the model's context."""
    forward_tokens: int = MAX_FORWARD_TOKENS
    """Number of tokens in a micro-batch."""
    scores: bool = False
    """Whether the model runs with a score head in place of the output layer."""
    label: str | None = None
    """The classifier's label that gives the score."""
    packs_sequences: bool = True
    """Whether examples share a micro-batch, if the model can keep them apart."""
    has_pairs: bool = False
    """Whether two sequences must share a micro-batch."""
    shares_prefixes: bool = False
    """Whether shared prefixes are computed once, if the model supports it."""
    is_sharded: bool = False
    """Whether ranks gather each other's weights during a forward pass."""
    is_compiled: bool = False
    """Whether the decoder blocks run under torch.compile."""
    kept_rows: Callable[[torch.Size], slice] | None = None
    """For weights that are sharded, quantized or rounded by LISA after loading: see `rows` of `load_for_sharding`."""
    experts_folder: Path | None = None
    """With `kept_rows`: see `load_for_sharding`."""


def make_policy_use(config: TrainConfig) -> ModelUse:
    """Returns the ModelUse for the model being trained."""
    is_placed_in_parts = (
        config.shards_weights or config.method.quantized or config.offloads_master_weights(config.training.precision)
    )
    return ModelUse(
        POLICY,
        config.model,
        max_seq_len=config.max_seq_len,
        forward_tokens=max(config.sequences_per_example * config.max_seq_len, config.training.micro_batch_limit),
        scores=config.objective.spec.scores,
        packs_sequences=config.training.micro_batch_limit > 1,
        has_pairs=config.sequences_per_example > 1,
        shares_prefixes=not find_setting_obstacle(config),
        is_sharded=config.shards_weights,
        is_compiled=config.training.compile is True,
        kept_rows=_make_row_selector(config) if is_placed_in_parts else None,
    )


def find_setting_obstacle(config: TrainConfig) -> str:
    """Returns a setting that needs every sequence computed in full, or an empty string."""
    if config.loss.neftune_alpha:  # each sequence has its own noise
        return "loss.neftune_alpha"
    if config.loss.router_aux_loss_coef:  # it averages over each sequence's tokens
        return "loss.router_aux_loss_coef"
    if config.training.sequence_parallel_size > 1:
        return "training.sequence_parallel_size"
    if config.model.attention in MASKED:
        return f"attention={config.model.attention}"
    return ""


def make_teacher_use(config: TrainConfig) -> ModelUse:
    """Returns the ModelUse for `objective.teacher`, which reads the policy's micro-batches. Only FSDP shards it."""
    objective = config.objective
    assert objective.teacher is not None
    model_config = ModelConfig(
        path=objective.teacher,
        revision=objective.teacher_revision,
        trust_remote_code=objective.teacher_trust_remote_code,
    )
    is_sharded = config.strategy == "fsdp"
    kept_rows = _make_row_selector(config) if is_sharded else None
    return replace(
        make_policy_use(config),
        role=TEACHER,
        config=model_config,
        is_sharded=is_sharded,
        is_compiled=False,
        kept_rows=kept_rows,
    )


def make_reward_model_use(source: RewardConfig) -> ModelUse:
    """Returns the ModelUse for a reward model in `rollout.rewards`."""
    model_config = ModelConfig(path=source.path, revision=source.revision, trust_remote_code=source.trust_remote_code)
    return ModelUse(REWARD_MODEL, model_config, scores=True, label=source.label)


def make_command_model_use(model_config: ModelConfig, max_seq_len: int | None, *, scores: bool) -> ModelUse:
    """Returns the ModelUse for `raylm evaluate`."""
    forward_tokens = max(MAX_FORWARD_TOKENS, max_seq_len or 0)
    role = COMMAND_REWARD_MODEL if scores else COMMAND_MODEL
    return ModelUse(role, model_config, max_seq_len, forward_tokens, scores=scores, shares_prefixes=not scores)


def _make_row_selector(config: TrainConfig) -> Callable[[torch.Size], slice]:
    """Returns a function from the shape of a weight to the rows of which this rank keeps elements. FSDP shards weights
    by rows, ZeRO-3 by elements."""

    def select_rows(shape: torch.Size) -> slice:
        if not config.shards_weights:
            return slice(None)
        rank = dist.get_rank()
        world_size = dist.get_world_size()
        if config.strategy == "deepspeed":
            num_elements = math.ceil(shape.numel() / world_size)
            row_size = shape[1:].numel()
            return slice(rank * num_elements // row_size, math.ceil((rank + 1) * num_elements / row_size))
        num_shards = config.fsdp.shard_size or world_size
        num_rows = math.ceil(shape[0] / num_shards)
        return slice(rank % num_shards * num_rows, (rank % num_shards + 1) * num_rows)

    return select_rows
