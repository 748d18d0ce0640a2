"""Configuration of `raylm generate`: offline batch inference."""

from typing import Annotated, Any, Literal, Self

from pydantic import BeforeValidator, Field, model_validator

from raylm.config.base import Location
from raylm.config.data import Sources, wrap_in_list
from raylm.config.placement import ActorPlacementConfig

STRUCTURES = ("json", "regex", "choice", "grammar")


class GenerateConfig(ActorPlacementConfig):
    """Configuration of `raylm generate`: a model, prompts or datasets, and the output.

    Example:
        config = raylm.GenerateConfig(model="runs/mine", prompts=("Who are you?",), output="completions.jsonl")
    """

    model: Location = Field(min_length=1)
    """Model: run directory, hub id, folder or GGUF file."""
    adapter: Annotated[Location, Field(min_length=1)] | None = None
    """LoRA adapter to use: a PEFT adapter folder."""
    prompts: tuple[str, ...] = ()
    """Prompts, each as one user message."""
    data: Sources = ()
    """Datasets with prompts, in the form of `data.train`: a path, or a list of paths and mappings with `path`,
    `format`, `columns`, `split`, …"""
    output: Location = "generations.jsonl"
    """File that ends with .jsonl or .jsonl.gz. It gets one object per row, in the order of the input."""
    system: str | None = None
    """System prompt for conversations that have none. Default: the `data.system` exported with the model or adapter."""
    template: str = "auto"
    """Chat template, as `data.template`. `none` continues plain text without a template."""
    chat_template_kwargs: dict[str, bool | int | float | str] = {}
    """Variables of the chat template, such as {enable_thinking: false}. A column of this name overrides them for a row.
    """
    role_map: dict[str, str] = {}
    """Maps role names in the data to system, user, assistant or tool."""
    turns: Literal["last", "all"] = "last"
    """`last`: generate the last assistant turn of a conversation. `all`: generate each assistant turn in order, with
    the earlier completions as history."""
    max_rows: int | None = Field(default=None, ge=1)
    """Maximum number of rows to read: the first ones in the order of the files."""
    on_error: Literal["keep", "stop"] = "keep"
    """`keep`: a row that fails is counted and written with the reason. `stop`: it stops the run."""
    overwrite: bool = False
    """Start from scratch if the output has completions made with other settings or other input."""

    n: int = Field(default=1, ge=1)
    """Number of completions per prompt."""
    max_tokens: int = Field(default=256, ge=1)
    """Maximum length of a completion in tokens."""
    temperature: float = Field(default=0.0, ge=0)
    """Sampling temperature; 0 is greedy. The model's generation_config.json is not used."""
    top_p: float = Field(default=1.0, gt=0, le=1)
    """Sample only from the most likely tokens whose probabilities add up to this value."""
    top_k: int = Field(default=0, ge=0)
    """Sample only from this many of the most likely tokens. 0: all tokens."""
    min_p: float = Field(default=0.0, ge=0, le=1)
    """Minimum probability of a token, relative to the most likely one."""
    repetition_penalty: float = Field(default=1.0, gt=0)
    """Values above 1 make tokens less likely that occur in the prompt or in the completion so far."""
    presence_penalty: float = Field(default=0.0, ge=-2, le=2)
    """Subtracted from the logits of tokens that occur in the completion so far."""
    frequency_penalty: float = Field(default=0.0, ge=-2, le=2)
    """Subtracted from the logit of a token once for each of its occurrences in the completion so far."""
    stop: Annotated[tuple[str, ...], BeforeValidator(wrap_in_list)] = ()
    """Strings that end a completion. They are not part of it."""
    seed: int = Field(default=0, ge=0)
    """Seed of sampling. The seed of each row is derived from it and the row's id."""
    logprobs: int | None = Field(default=None, ge=0)
    """Return the log-probability of each token of the completion, and of this many of the most likely tokens at its
    position. They are computed before temperature and top_p are applied."""
    token_ids: bool | None = None
    """`true`: return the token ids of each completion."""
    structured_outputs: dict[str, Any] = {}
    """Constraint for the completions: {json: SCHEMA}, {regex: PATTERN}, {choice: [TEXT, …]} or {grammar: EBNF}."""

    max_model_len: Annotated[int, Field(ge=8)] | None = None
    """Maximum length of prompt and completion in tokens. Default: the model's own, or as much as fits in memory."""
    dtype: Literal["auto", "bfloat16", "float16", "float32"] = "auto"
    """Data type of the engine. `auto`: the model's own, or float32 on a CPU without bfloat16 arithmetic."""
    kv_cache_gib: float = Field(default=1.0, gt=0)
    """Size of the KV cache in GiB on a machine without GPU."""
    engine: dict[str, Any] = {}
    """Further engine arguments under vLLM's own names, such as `tensor_parallel_size`."""
    num_replicas: int = Field(default=1, ge=1)
    """Number of engines that work in parallel."""
    num_cpus: int = Field(default=1, ge=1)
    """CPUs per engine. Without GPU, also its number of compute threads."""
    batch_size: int = Field(default=64, ge=1)
    """Rows that are sent to an engine, and written to the output, at once. An engine always works on several batches.
    """
    cluster_address: str | None = None
    """Address of a running Ray cluster. Default: as for `cluster.address` of a training."""

    @model_validator(mode="after")
    def check_settings(self) -> Self:
        if not self.prompts and not self.data:
            raise ValueError("set prompts or data")
        if self.n > 1 and self.temperature == 0:
            raise ValueError(f"n={self.n} with temperature=0 gives {self.n} equal completions. Set temperature")
        if self.n > 1 and self.turns == "all":
            raise ValueError(f"turns=all continues each conversation with one completion, so it excludes n={self.n}")
        if self.template == "none" and self.system:
            raise ValueError("template=none continues plain text, so it excludes system")
        kinds = list(self.structured_outputs)
        if kinds and (len(kinds) > 1 or kinds[0] not in STRUCTURES):
            raise ValueError(f"structured_outputs needs one of {', '.join(STRUCTURES)}, not {', '.join(kinds)}")
        return self
