"""Configuration for `raylm generate`: offline batch inference."""

from typing import Annotated, Any, Literal, Self

from pydantic import BeforeValidator, Field, model_validator

from raylm.config.base import Location, Mark
from raylm.config.data import Sources, wrap_in_list
from raylm.config.engine import ENGINE_NAMES, EngineDtype
from raylm.config.placement import ActorPlacementConfig
from raylm.config.shared import RopeConfig

STRUCTURES = ("json", "regex", "choice", "grammar")
BATCH_HINTS = {"limit": "Did you mean max_rows?", "resume": "Remove it: running the same command again resumes."}


class GenerateConfig(ActorPlacementConfig):
    """Configuration for `raylm generate`: a model, prompts or datasets, and the output.

    Example:
        config = raylm.GenerateConfig(model="runs/mine", prompts=("Who are you?",), output="completions.jsonl")
    """

    SHORT_NAMES = ENGINE_NAMES
    HINTS = {
        **BATCH_HINTS,
        "speculation": "Set engine.speculative_config.",
        "overrides": "Pass them as keywords: **overrides.",
    }

    model: Annotated[Location, Mark.MODEL] = Field(min_length=1)
    """Model: run directory, Hub ID, folder or GGUF file."""
    adapter: Annotated[Location, Field(min_length=1), Mark.ADAPTER] | None = None
    """PEFT folder of a LoRA adapter to apply."""
    prompts: Annotated[tuple[str, ...], BeforeValidator(wrap_in_list)] = ()
    """Prompts to complete, each sent as a single user message."""
    data: Sources = ()
    """Datasets with prompts, specified like `data.train`: a path, or a list of paths and mappings with `path`,
    `format`, `columns`, `split`, …"""
    output: Location = "generations.jsonl"
    """Output file (.jsonl or .jsonl.gz), with one object per row in input order. With only `prompts`, the default
    is to print the completions instead."""
    system: str | None = None
    """System prompt for conversations that have none. Default: the `data.system` exported with the model or adapter."""
    template: str = "auto"
    """Chat template; see `data.template`. `none` continues plain text without a template."""
    chat_template_kwargs: dict[str, bool | int | float | str] = {}
    """Chat template variables, such as {enable_thinking: false}. A column with this name overrides them per row."""
    role_map: dict[str, str] = {}
    """Maps role names in the data to system, user, assistant or tool."""
    turns: Literal["last", "all"] = "last"
    """`last`: generate the last assistant turn of a conversation. `all`: generate each assistant turn in order, with
    the earlier completions as history."""
    max_rows: int | None = Field(default=None, ge=1)
    """Read only the first N rows, in file order."""
    on_error: Literal["keep", "stop"] = "keep"
    """How to handle a failed row. `keep`: count it and write its error to the output. `stop`: stop the run."""
    overwrite: bool = False
    """Start over if the existing output came from different settings or input."""

    n: int = Field(default=1, ge=1)
    """Number of completions per prompt."""
    max_tokens: int = Field(default=256, ge=1)
    """Maximum tokens per completion."""
    temperature: float = Field(default=0.0, ge=0)
    """Sampling temperature; 0 is greedy. The model's generation_config.json is not used."""
    top_p: float = Field(default=1.0, gt=0, le=1)
    """Sample only from the most likely tokens whose probabilities add up to this value."""
    top_k: int = Field(default=0, ge=0)
    """Sample only from the k most likely tokens. 0 disables the limit."""
    min_p: float = Field(default=0.0, ge=0, le=1)
    """Minimum probability of a token, relative to the most likely one."""
    repetition_penalty: float = Field(default=1.0, gt=0)
    """Values above 1 penalize tokens that already appear in the prompt or completion."""
    presence_penalty: float = Field(default=0.0, ge=-2, le=2)
    """Subtracted from the logits of tokens that occur in the completion so far."""
    frequency_penalty: float = Field(default=0.0, ge=-2, le=2)
    """Subtracted from a token's logit for each time it has appeared in the completion."""
    stop: Annotated[tuple[str, ...], BeforeValidator(wrap_in_list)] = ()
    """Strings that end a completion. They aren't included in the output."""
    seed: int = Field(default=0, ge=0)
    """Sampling seed. Each row's seed is derived from this and the row's ID."""
    logprobs: int | None = Field(default=None, ge=0)
    """Return each generated token's log-probability, plus this many top candidates per position. They're computed
    before temperature and top_p are applied."""
    token_ids: bool | None = None
    """Return each completion's token IDs."""
    structured_outputs: dict[str, Any] = {}
    """Constraint for the completions: {json: SCHEMA}, {regex: PATTERN}, {choice: [TEXT, …]} or {grammar: EBNF}."""

    max_model_len: Annotated[int, Field(ge=8)] | None = None
    """Context length in tokens (prompt plus completion). Default: the model's own, or as much as fits in memory."""
    rope: RopeConfig | None = None
    """Extends the context length with RoPE scaling; see `model.rope`. Default: the model's own scaling."""
    dtype: EngineDtype = "auto"
    """Data type of the engine. `auto`: the model's own, or float32 where `training.precision` would be fp32."""
    kv_cache_gib: float = Field(default=1.0, gt=0)
    """KV cache size in GiB, on machines without a GPU."""
    engine: dict[str, Any] = {}
    """Extra vLLM engine arguments, such as `tensor_parallel_size`."""
    num_replicas: int = Field(default=1, ge=1)
    """Number of engines to run in parallel."""
    num_cpus: int = Field(default=1, ge=1)
    """CPUs per engine. Without a GPU, also sets the thread count."""
    batch_size: int = Field(default=64, ge=1)
    """Rows to send to an engine and write out at a time. Each engine keeps several batches in flight."""
    use_gpu: bool | Literal["auto"] = "auto"
    """Run the model on GPUs. `auto` does so if the matching nodes have any GPU, or if `accelerator_type` is set."""
    cluster_address: str | None = None
    """Address of a running Ray cluster. The default is the same as for `cluster.address`."""

    @model_validator(mode="after")
    def check_settings(self) -> Self:
        if not self.prompts and not self.data:
            raise ValueError("set prompts or data")
        if self.n > 1 and self.temperature == 0:
            raise ValueError(f"n={self.n} with temperature=0 gives {self.n} identical completions. Set temperature")
        if self.n > 1 and self.turns == "all":
            raise ValueError(
                f"turns=all continues each conversation with one completion, so it can't be combined with n={self.n}"
            )
        if self.template == "none" and self.system:
            raise ValueError("template=none continues plain text, so it can't be combined with system")
        kinds = list(self.structured_outputs)
        if kinds and (len(kinds) > 1 or kinds[0] not in STRUCTURES):
            raise ValueError(f"structured_outputs needs one of {', '.join(STRUCTURES)}, not {', '.join(kinds)}")
        return self
