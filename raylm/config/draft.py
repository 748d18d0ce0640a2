"""Configuration of `raylm distill-draft`."""

from typing import Annotated, Any, Literal

from pydantic import Field

from raylm.config.base import Location
from raylm.config.data import Sources
from raylm.config.placement import ActorPlacementConfig


class DistillDraftConfig(ActorPlacementConfig):
    """Configuration of `raylm distill-draft`, which trains a draft model for speculative decoding.

    Example:
        data = (raylm.SourceConfig(path="prompts.jsonl"),)
        config = raylm.DistillDraftConfig(model="runs/mine", data=data, output="draft")
    """

    model: Location = Field(min_length=1)
    """Target model: hub id, folder or GGUF file."""
    data: Sources = Field(min_length=1)
    """Datasets with prompts. The target model generates a completion after the last user message of each row, and the
    draft model is trained on them."""
    output: Location = Field(min_length=1)
    """Folder for the draft model. It must not exist, or be empty."""
    num_layers: Annotated[int, Field(ge=1)] | None = None
    """Number of decoder blocks to copy, evenly spaced from the first to the last. Default: an eighth of them."""
    max_tokens: int = Field(default=256, ge=1)
    """Maximum length of a completion in tokens."""
    temperature: float = Field(default=0.0, ge=0)
    """Sampling temperature of the completions; 0 is greedy."""
    steps: int = Field(default=300, ge=1)
    """Optimizer steps."""
    learning_rate: float = Field(default=5e-4, gt=0)
    """Peak learning rate."""
    train: dict[str, Any] = {}
    """Further settings of `raylm train`, such as `training.global_batch_size`. They take precedence."""
    num_speculative_tokens: int = Field(default=4, ge=1, le=128)
    """Tokens that the draft model proposes per step when its acceptance rate is measured."""
    eval_rows: int = Field(default=16, ge=1)
    """Number of rows, taken from the end, that are held out to measure the acceptance rate."""
    max_model_len: Annotated[int, Field(ge=8)] | None = None
    """Maximum length of prompt and completion in tokens. Default: the model's own."""
    dtype: Literal["auto", "bfloat16", "float16", "float32"] = "auto"
    """Data type of the engines, as in `raylm generate`."""
    kv_cache_gib: float = Field(default=1.0, gt=0)
    """Size of the KV cache in GiB on a machine without GPU."""
    num_replicas: int = Field(default=1, ge=1)
    """Number of engines that generate in parallel."""
    seed: int = Field(default=0, ge=0, lt=2**31)
    """Seed of sampling, training and new weights."""
    cluster_address: str | None = None
    """Address of a running Ray cluster. Default: as for `cluster.address` of a training."""
