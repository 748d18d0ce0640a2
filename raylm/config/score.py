"""Configuration of `raylm score`."""

from typing import Annotated

from pydantic import Field

from raylm.config.base import Location
from raylm.config.data import Sources
from raylm.config.placement import ActorPlacementConfig


class ScoreConfig(ActorPlacementConfig):
    """Configuration of `raylm score`: a reward model, datasets with completions, and the output.

    Example:
        data = (raylm.SourceConfig(path="completions.jsonl"),)
        config = raylm.ScoreConfig(model="runs/reward", data=data, output="scores.jsonl")
    """

    model: Location = Field(min_length=1)
    """Reward model: run directory, exported folder, or hub id."""
    data: Sources = Field(min_length=1)
    """Datasets whose completions are scored, in the form of `data.train`. Output of `raylm generate` works too."""
    output: Location = "scores.jsonl"
    """File that ends with .jsonl or .jsonl.gz. Each row is the input row with `score`, with `scores` if it
    has several completions, or with `error` if it cannot be scored."""
    template: str = "auto"
    """Chat template, as `data.template`."""
    chat_template_kwargs: dict[str, bool | int | float | str] = {}
    """Variables of the chat template, such as {enable_thinking: false}."""
    role_map: dict[str, str] = {}
    """Maps role names in the data to system, user, assistant or tool."""
    max_seq_len: Annotated[int, Field(ge=8)] | None = None
    """Maximum length of a conversation in tokens. Default: the model's maximum."""
    max_rows: int | None = Field(default=None, ge=1)
    """Maximum number of rows to score."""
    overwrite: bool = False
    """Replace an output made with other settings or other input."""
    batch_size: int = Field(default=64, ge=1)
    """Rows that are sent to a replica at once."""
    num_replicas: int = Field(default=1, ge=1)
    """Copies of the model that work in parallel, each on its own GPU if the nodes have GPUs."""
    num_cpus: int = Field(default=1, ge=1)
    """CPUs per replica. Without GPU, also its number of threads."""
    cluster_address: str | None = None
    """Address of a running Ray cluster. Default: as for `cluster.address` of a training."""
