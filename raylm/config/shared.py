"""The `run`, `model` and `cluster` sections."""

import posixpath
from typing import Annotated, Any, Literal, Self

from pydantic import Field, model_validator

from raylm.config.base import BaseConfig, Location, Mark
from raylm.config.placement import WorkerPlacementConfig
from raylm.storage.filesystem import get_object_key, get_scheme, with_key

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

    output: Location = Field(default="auto", min_length=1)
    """The run's folder, such as `$SCRATCH/runs/a`. On a cluster, use a folder that all nodes share, or a URI such as
    `s3://bucket/runs/a`. `auto`: a new folder in runs/ or `run.storage_path`, named after the model and data. With
    `resume=auto`, the same command continues the same run."""
    storage_path: Location | None = None
    """Absolute path that a relative `output` is resolved against. Default: the current folder. With a URI such as
    `s3://bucket/runs`, the whole run is stored there, so nodes don't need a shared file system."""
    seed: int = Field(default=0, ge=0, lt=2**31)
    """Random seed for data order, dropout and newly initialized weights."""
    overwrite: bool = False
    """Delete any earlier run in `output` first. Only files that raylm wrote are deleted."""

    @property
    def storage_uri(self) -> str | None:
        """`storage_path` if it's in object storage, so that the driver has a working copy of the run."""
        return self.storage_path if get_scheme(self.storage_path or "") else None

    @model_validator(mode="before")
    @classmethod
    def split_uri(cls, values: Any) -> Any:
        """Reads a URI in `output` as a name below `storage_path`."""
        output = values.get("output") if isinstance(values, dict) else None
        if not (isinstance(output, str) and get_scheme(output)):
            return values
        folder, name = posixpath.split(get_object_key(output).strip("/"))
        if not name:
            raise ValueError("output is a whole bucket. Add a name for the run, or set storage_path instead")
        return values | {"storage_path": with_key(output, folder), "output": name}


class RopeConfig(BaseConfig):
    """Extends the context of a model to `factor` times the length it was trained with (docs/long-context.md)."""

    MAIN_SETTING = "type"

    type: Literal["linear", "ntk", "dynamic", "yarn", "llama3"]
    """`linear` (arXiv:2306.15595), `ntk`, `dynamic` and `yarn` (arXiv:2309.00071), `llama3` (Llama 3.1)."""
    factor: float = Field(gt=1)
    """New context length divided by the original length, before any scaling the model already has."""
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

    MAIN_SETTING = "path"

    path: Annotated[Location, Mark.MODEL] = Field(min_length=1)
    """Hub ID, folder, URI (`s3://bucket/model`), or an earlier run to train further."""
    revision: str | None = None
    """Branch, tag or commit on the Hub."""
    trust_remote_code: bool = False
    """Run Python code from the model's repository. Enable it only for authors you trust."""
    rope: RopeConfig | None = None
    """Extends the context length with RoPE scaling. Default: the model's own scaling."""
    image_processor: dict[str, Any] = {}
    """Options for a vision-language model's image processor, such as `do_image_splitting` or `max_pixels`. Default:
    those used in training, which the export keeps (docs/vision.md#image-resolution)."""
    attention: Attention = "auto"
    """Attention implementation for packed sequences. `auto` picks the first that works. On a GPU, it tries
    flash_attention_3, flash_attention_2 and `varlen` (PyTorch's FlashAttention kernels). The fallback is `segments`,
    which runs SDPA on one sequence at a time. `sdpa` and `eager` use a block-diagonal mask, and are only picked for
    models that need them."""


_Count = Annotated[int, Field(ge=1)]
NumWorkers = _Count | tuple[_Count, _Count] | Literal["auto"]


class ClusterConfig(WorkerPlacementConfig):
    """Workers and resources of a run."""

    address: str | None = None
    """Address of a running Ray cluster, or `local` for this machine. By default, raylm looks for one
    (docs/cluster.md#which-cluster-raylm-uses)."""
    num_workers: NumWorkers = "auto"
    """Number of training workers (ranks), one per GPU. `auto`: as many free GPUs as the run needs to fit, and up to one
    node's while each has enough work; 1 on CPUs. With `[min, max]`, the run shrinks and grows with the cluster."""
    on_shortage: Literal["error", "warn"] = "error"
    """What to do if a run's weights, gradients and optimizer state exceed the memory, or it's sure to fill a disk."""
    resize_interval_s: float = Field(default=60.0, ge=0)
    """Minimum seconds between checks on whether an elastic run can grow."""
    cpus_per_worker: Annotated[int, Field(ge=1)] | None = None
    """CPUs per worker. Without a GPU, also sets the thread count. Default: 1 with a GPU, otherwise an equal share of
    the cluster's free CPUs."""
    use_gpu: bool | Literal["auto"] = "auto"
    """Reserve one GPU per worker. `auto` does so if the matching nodes have any GPU, or if `accelerator_type` is set.
    With too few GPUs, the run fails, or waits if the cluster can autoscale. See docs/cluster.md#choosing-nodes."""
    start_timeout_s: float = Field(default=1800.0, gt=0)
    """Seconds to wait for resources, for example while other runs are using them or the autoscaler adds nodes."""
    max_failures: int = Field(default=3, ge=0)
    """How many times to restart from the latest checkpoint after losing a worker. Each new checkpoint resets the
    count. A crash or hang before the first step isn't retried, unless a node was lost."""
    stuck_timeout_s: float = Field(default=1800.0, gt=0)
    """Restart the workers if a rank makes no progress for this many seconds. Must be longer than it takes to run a
    micro-batch or finish one part of an evaluation. Downloading and loading the model don't count. The workers' first
    all-reduce gets a fifteenth of this, and at least 10 seconds."""

    @model_validator(mode="after")
    def check_num_workers(self) -> Self:
        if self.min_workers > self.max_workers:
            raise ValueError(f"num_workers=[{self.min_workers}, {self.max_workers}] must be [min, max]")
        return self

    @property
    def min_workers(self) -> int:
        """Minimum number of workers."""
        return self.num_workers[0] if isinstance(self.num_workers, tuple) else self.max_workers

    @property
    def max_workers(self) -> int:
        """Maximum number of workers. `auto` counts as 1 until it's been chosen (training/planning/search.py)."""
        if self.num_workers == "auto":
            return 1
        return self.num_workers if isinstance(self.num_workers, int) else self.num_workers[1]

    @property
    def first_collective_timeout_s(self) -> float:
        """Seconds for the workers' first all-reduce: two minutes by default."""
        return max(10.0, self.stuck_timeout_s / 15)

    @property
    def is_elastic(self) -> bool:
        """Whether the number of workers may change."""
        return isinstance(self.num_workers, tuple)
