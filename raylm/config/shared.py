"""The sections `run`, `model` and `cluster`."""

from typing import Annotated, Literal, Self

from pydantic import Field, model_validator

from raylm.config.base import BaseConfig, Location
from raylm.config.placement import WorkerPlacementConfig

Attention = Literal[
    "auto",
    "segments",
    "sdpa",
    "eager",
    "flex_attention",
    "varlen",
    "flash_attention_2",
    "flash_attention_3",
    "flash_attention_4",
]


class RunConfig(BaseConfig):
    """Output folder and random seed of a run."""

    dir: Location = Field(default="runs/train", min_length=1)
    """Folder for all files of the run, such as `$SCRATCH/runs/a`. On a cluster, all nodes need access to it."""
    storage_path: Location | None = None
    """Absolute path that a relative `run.dir` is resolved against. Default: the current folder. With a URI, such
    as `s3://bucket/runs`, the nodes of a cluster need no shared folder: the whole run is stored there."""
    seed: int = Field(default=0, ge=0, lt=2**31)
    """Seed of the data order, dropout and the initialization of new weights."""
    overwrite: bool = False
    """Delete an earlier run in `run.dir` first. Only files that raylm has written are deleted."""


class RopeConfig(BaseConfig):
    """Extends the context of a model to `factor` times the length it was trained with (docs/long-context.md)."""

    type: Literal["linear", "ntk", "dynamic", "yarn", "llama3"]
    """`linear` (arXiv:2306.15595), `ntk`, `dynamic` and `yarn` (arXiv:2309.00071), `llama3` (Llama 3.1)."""
    factor: float = Field(gt=1)
    """Ratio between the new context and the original one, before any scaling that the model has already."""
    original_max_position_embeddings: Annotated[int, Field(ge=1)] | None = None
    """Original context in tokens. Default: from the model's configuration."""
    beta_fast: float = Field(default=32.0, gt=0)
    """`yarn`: dimensions with more rotations than this over the original context are not changed."""
    beta_slow: float = Field(default=1.0, gt=0)
    """`yarn`: dimensions with fewer rotations than this over the original context are interpolated by the full factor.
    """
    low_freq_factor: float = Field(default=1.0, gt=0)
    """`llama3`: wavelengths above the original context divided by this value are interpolated by the full factor."""
    high_freq_factor: float = Field(default=4.0, gt=0)
    """`llama3`: wavelengths below the original context divided by this value are not changed."""


class ModelConfig(BaseConfig):
    """The base model."""

    path: Location = Field(min_length=1)
    """Hub id, folder, URI (`s3://bucket/model`) or GGUF file."""
    revision: str | None = None
    """Branch, tag or commit on the hub."""
    trust_remote_code: bool = False
    """Run Python code from the model repository. Enable it only for authors you trust."""
    rope: RopeConfig | None = None
    """Context extension by RoPE scaling. Default: the model's own scaling."""
    attention: Attention = "auto"
    """Attention implementation for packed sequences. `auto` selects, and logs, the first that works: on a GPU
    flash_attention_3, flash_attention_2, `varlen` (the flash-attention kernels of PyTorch), then `flex_attention`;
    otherwise `segments`, which runs SDPA on one sequence at a time. `sdpa` and `eager` use a block-diagonal mask;
    `auto` selects them only for models that need them."""


class ClusterConfig(WorkerPlacementConfig):
    """Workers and resources of a run."""

    address: str | None = None
    """Address of a running Ray cluster. Default: the cluster of RAY_ADDRESS or of the current Ray job; otherwise a
    local Ray is started for the duration of the run."""
    num_workers: Annotated[int, Field(ge=1)] | tuple[Annotated[int, Field(ge=1)], Annotated[int, Field(ge=1)]] = 1
    """Number of training workers (ranks). `[min, max]` is elastic: the run uses as many workers as the cluster has
    resources for, continues with fewer if it loses one, and grows again when resources return."""
    resize_interval_s: float = Field(default=60.0, ge=0)
    """Minimum time in seconds between two checks whether an elastic run can grow."""
    cpus_per_worker: Annotated[int, Field(ge=1)] | None = None
    """CPUs per worker. Without GPU, also its number of threads. Default: 1 with GPU, otherwise an equal part of the
    cluster's CPUs."""
    use_gpu: bool | Literal["auto"] = "auto"
    """Reserve one GPU per worker. `auto` does so if the matching nodes have any GPU, or if `accelerator_type` is set.
    Too few GPUs are an error, or a wait on a cluster that can grow."""
    start_timeout_s: float = Field(default=1800.0, gt=0)
    """Maximum time in seconds to wait for free resources, for example while other runs use them, or while an autoscaler
    starts nodes."""
    max_failures: int = Field(default=3, ge=0)
    """Maximum number of restarts from the newest checkpoint after a worker is lost."""
    stuck_timeout_s: float = Field(default=1800.0, gt=0)
    """Time in seconds without progress of a rank after which the workers are restarted. It must be longer than loading
    the model, a micro-batch, and a part of an evaluation."""

    @model_validator(mode="after")
    def check_num_workers(self) -> Self:
        if self.min_workers > self.max_workers:
            raise ValueError(f"num_workers=[{self.min_workers}, {self.max_workers}] must be [min, max]")
        return self

    @property
    def min_workers(self) -> int:
        """Minimum number of workers."""
        return self.num_workers if isinstance(self.num_workers, int) else self.num_workers[0]

    @property
    def max_workers(self) -> int:
        """Maximum number of workers."""
        return self.num_workers if isinstance(self.num_workers, int) else self.num_workers[1]

    @property
    def is_elastic(self) -> bool:
        """Whether the number of workers may change."""
        return not isinstance(self.num_workers, int)
