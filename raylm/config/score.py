"""Configuration for `raylm score`."""

from typing import Annotated, Literal

from pydantic import Field

from raylm.config.base import Location, Mark
from raylm.config.data import ColumnNames, Encoding, SheetChoices, Sources
from raylm.config.placement import ActorPlacementConfig


class ScoreConfig(SheetChoices, ActorPlacementConfig):
    """Configuration for `raylm score`.

    Example:
        data = (raylm.SourceConfig(path="completions.jsonl"),)
        config = raylm.ScoreConfig(model="runs/reward", data=data, output="scores.jsonl")
    """

    KIND = "inference settings"
    HINTS = {"limit": "Did you mean max_rows?", "resume": "Remove it: running the same command again resumes."}

    model: Annotated[Location, Mark.MODEL] = Field(min_length=1)
    """Reward model: run directory, exported folder, or Hub ID."""
    revision: str | None = None
    """Branch, tag or commit on the Hub."""
    columns: ColumnNames = {}
    """Column mapping for every dataset in `data`, as in `columns.prompt=NAME`."""
    encoding: Encoding = None
    """Encoding of the files in `data` that aren't Unicode, as in `encoding=cp1252`."""
    label: str | None = None
    """For a classifier with several labels, the one whose probability is the score, such as POSITIVE."""
    data: Sources = Field(min_length=1)
    """Datasets to score, specified like `data.train`. Output from `raylm generate` works too."""
    output: Location = "scores.jsonl"
    """Output file (.jsonl, .jsonl.gz, .parquet or .xlsx). Each input row gains `score`, `scores` if it has several
    completions, or `error` if it can't be scored. For a Python object, the default is a file in raylm's cache."""
    template: Annotated[str, Mark.NEWLINES] = "auto"
    """Chat template; see `data.template`."""
    chat_template_kwargs: dict[str, bool | int | float | str] = {}
    """Chat template variables, such as {enable_thinking: false}."""
    role_map: dict[str, str] = {}
    """Maps role names in the data to system, user, assistant or tool."""
    max_seq_len: Annotated[int, Field(ge=8)] | None = None
    """Maximum length of a conversation in tokens. Default: the model's maximum."""
    precision: Literal["auto", "bf16", "fp32"] = "auto"
    """Compute precision; see `training.precision`."""
    trust_remote_code: bool = False
    """Run Python code from the model's repository. Enable it only for authors you trust."""
    max_rows: int | None = Field(default=None, ge=1)
    """Maximum number of rows to score."""
    overwrite: bool = False
    """Replace a finished output, or one from different settings or input. An interrupted run still resumes."""
    batch_size: int = Field(default=64, ge=1)
    """Rows to send to a replica at a time."""
    num_replicas: int = Field(default=1, ge=1)
    """Number of model copies to run in parallel, each on its own GPU if the nodes have GPUs."""
    num_cpus: Annotated[int, Field(ge=1)] | None = None
    """CPUs to reserve per copy. Without a GPU, also its thread count. Default: the copies share a node's cores."""
    use_gpu: bool | Literal["auto"] = "auto"
    """Run the model on GPUs. `auto` does so if the matching nodes have any GPU, or if `accelerator_type` is set."""
    cluster_address: str | None = None
    """Address of a running Ray cluster. The default is the same as for `cluster.address`."""
