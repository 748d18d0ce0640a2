"""The settings that chat, generate and evaluate share: how a model is run, and how it's sampled."""

from typing import Annotated, Any, Literal, Self

from pydantic import Field, field_validator, model_validator

from raylm.config.base import BaseConfig, LocalPath, Location, Mark
from raylm.config.data import FallbackTemplate, StopStrings
from raylm.config.engine import ENGINE_NAMES, EngineDtype
from raylm.config.placement import ActorPlacementConfig
from raylm.config.shared import ModelConfig, RopeConfig
from raylm.config.speculative import SpeculationConfig
from raylm.storage.urls import is_server_url

_Count = Annotated[int, Field(ge=1)]
_Seed = Annotated[int, Field(ge=0, lt=2**63)]


class SamplingConfig(BaseConfig):
    """How tokens are sampled. For settings that are left out, a chat and a server use the model's
    generation_config.json. Otherwise, they're off."""

    HINTS = {"end_string": "Did you mean stop?"}

    max_tokens: _Count | None = None
    """Maximum tokens per completion, including any thinking. Default: the rest of the context."""
    temperature: Annotated[float, Field(ge=0)] | None = None
    """Sampling temperature; 0 is greedy. Default: from the model's generation_config.json, or 1."""
    top_p: Annotated[float, Field(gt=0, le=1)] | None = None
    """Sample only from the most likely tokens whose probabilities add up to this value."""
    top_k: Annotated[int, Field(ge=0)] | None = None
    """Sample only from the k most likely tokens. 0 disables the limit."""
    min_p: Annotated[float, Field(ge=0, le=1)] | None = None
    """Minimum probability of a token, relative to the most likely one."""
    repetition_penalty: Annotated[float, Field(gt=0)] | None = None
    """Values above 1 penalize tokens that already appear in the prompt or completion."""
    presence_penalty: Annotated[float, Field(ge=-2, le=2)] | None = None
    """Subtracted from the logits of tokens that occur in the completion so far."""
    frequency_penalty: Annotated[float, Field(ge=-2, le=2)] | None = None
    """Subtracted from a token's logit for each time it has appeared in the completion."""
    seed: _Seed | None = None
    """Sampling seed, which makes replies repeatable. Default: a random one."""
    stop: StopStrings = ()
    """Strings that end a completion. They aren't included in it."""

    @property
    def sampling(self) -> "SamplingConfig":
        """Only the sampling settings of a command's configuration."""
        return SamplingConfig.model_construct(**{name: getattr(self, name) for name in SamplingConfig.model_fields})


class BatchSamplingConfig(SamplingConfig):
    """Sampling for commands whose results are stored, with defaults that make them repeatable."""

    max_tokens: _Count | None = None
    """Maximum tokens per completion, including any thinking. Default: a task's own limit, a run's `rollout.max_tokens`
    for `data`, or 1,024 (less to match short labels). Thinking models and servers get 4,096
    (docs/evaluation.md#how-answers-are-graded)."""
    temperature: Annotated[float, Field(ge=0)] | None = 0.0
    """Sampling temperature; 0 is greedy. Use null for a server that doesn't support it."""
    seed: _Seed = 0
    """Sampling seed. Each row's seed is derived from this and the row's ID."""


class InferenceConfig(ActorPlacementConfig):
    """Which model to run, and where."""

    KIND = "inference settings"
    SHORT_NAMES = {name: key for name, key in ENGINE_NAMES.items() if name != "trust_remote_code"}

    model: Location = Field(min_length=1)
    """Run directory, adapter, Hub ID, folder, URI, or an OpenAI-compatible server's URL with the model's
    name after #, such as `https://api.openai.com/v1#gpt-4.1-mini`. Only chat also takes a GGUF file."""
    adapter: Annotated[Location, Field(min_length=1)] | None = None
    """LoRA adapter to apply: a PEFT folder, its URI, or a run."""
    revision: str | None = None
    """Branch, tag or commit on the Hub."""
    trust_remote_code: bool = False
    """Run Python code from the model's repository. Enable it only for authors you trust."""
    system: str | None = None
    """System prompt for conversations that have none. Default: the `data.system` exported with the model or adapter."""
    template: Annotated[str, Mark.NEWLINES] = "auto"
    """Chat template; see `data.template`. `none` continues plain text without a template."""
    fallback_template: FallbackTemplate | None = None
    """See `data.fallback_template`. Default: the one that the model was trained with, or else `plain`."""
    chat_template_kwargs: dict[str, bool | int | float | str] = {}
    """Chat template variables, such as {enable_thinking: false}. A column with this name overrides them per row."""

    backend: Literal["auto", "transformers", "vllm"] = "auto"
    """What generates the text. `auto` uses vLLM for large jobs (docs/generate.md#where-it-runs) and for models or
    settings that need it."""
    dtype: EngineDtype = "auto"
    """Data type to compute in. `auto` uses 16 bits where they're fast and safe
    (docs/exports.md#inference-precision)."""
    load_in_4bit: bool | Literal["auto"] = "auto"
    """Quantize the weights while loading them, as QLoRA does. `auto` does so for a QLoRA run that fits no other way."""
    max_model_len: Annotated[int, Field(ge=8)] | None = None
    """Context length in tokens (prompt plus completion). Default: the model's own, or as much as fits in memory."""
    rope: RopeConfig | None = None
    """Extends the context length with RoPE scaling; see `model.rope`. Default: the model's own scaling."""
    image_processor: dict[str, Any] = {}
    """Image processor options; see `model.image_processor`."""
    speculation: SpeculationConfig | None = None
    """Speculative decoding with vLLM: the method, and a draft model if it needs one (docs/speculative-decoding.md)."""
    kv_cache_gib: float = Field(default=1.0, gt=0)
    """vLLM's KV cache size in GiB, on machines without a GPU."""
    engine: dict[str, Any] = {}
    """Extra vLLM engine arguments, such as `tensor_parallel_size`."""

    num_replicas: _Count = 1
    """Number of model copies to run in parallel."""
    num_cpus: _Count | None = None
    """CPUs to reserve per copy. Without a GPU, also its thread count. Default: the copies share a node's cores."""
    use_gpu: bool | Literal["auto"] = "auto"
    """Run the model on GPUs. `auto` does so if the matching nodes have any GPU, or if `accelerator_type` is set."""
    cluster_address: str | None = None
    """Address of a running Ray cluster. The default is the same as for `cluster.address`."""

    api_key_env: str | None = None
    """Environment variable with the server's API key. Default: OPENAI_API_KEY for OpenAI and OPENAI_BASE_URL,
    VLLM_API_KEY for localhost, and no key for other servers."""
    concurrency: _Count | None = None
    """Number of requests that a server gets at a time. Default: 64 on this machine, and 8 for other hosts."""
    request_options: dict[str, Any] = {}
    """Extra parameters for each request to a server. Use null to omit a parameter that raylm would send."""

    @property
    def is_server(self) -> bool:
        """Whether `model` is a server's URL."""
        return is_server_url(self.model)

    @property
    def source(self) -> ModelConfig:
        """The model as raylm's loaders take it."""
        return ModelConfig(
            path=self.model,
            revision=self.revision,
            trust_remote_code=self.trust_remote_code,
            rope=self.rope,
            image_processor=self.image_processor,
        )

    @property
    def engine_arguments(self) -> dict[str, Any]:
        """`engine`, with the settings that tell vLLM which files and code to load."""
        return {**self.engine, "revision": self.revision, "trust_remote_code": self.trust_remote_code}


class ChatConfig(SamplingConfig, InferenceConfig):
    """Configuration for `raylm chat` and `raylm.chat`.

    Example:
        config = raylm.ChatConfig(model="runs/mine", system="Be brief.", temperature=0)
    """

    tools: list[dict[str, Any]] | LocalPath | None = None
    """Tools that the model may call, as a list in OpenAI's format or a JSON file with one. raylm never runs them.
    Default: those that every training row offered. `[]` offers none."""

    @field_validator("tools", mode="before")
    @classmethod
    def _wrap_single_tool(cls, value: object) -> object:
        return [value] if isinstance(value, dict) else value

    @model_validator(mode="after")
    def check_chat(self) -> Self:
        if self.template == "none":
            raise ValueError("a chat needs a template. To continue plain text, use raylm generate with template=none")
        return self
