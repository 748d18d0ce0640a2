"""Configuration for `raylm chat`: the model, how it's prompted and sampled, and a server if it needs one."""

from typing import Annotated, Any, Self

from pydantic import BeforeValidator, Field, model_validator

from raylm.config.base import Location, Mark
from raylm.config.data import wrap_in_list
from raylm.config.serving import AbsolutePath, Count, ModelArgs

SAMPLING_KEYS = frozenset(
    {"max_tokens", "temperature", "top_p", "top_k", "min_p", "repetition_penalty", "seed", "stop"}
)
REQUEST_KEYS = SAMPLING_KEYS | {"system", "chat_template_kwargs"}
"""Settings that are sent with each request, so they also work with a running server."""
_LOCAL_KEYS = REQUEST_KEYS | {"model", "adapter", "template", "rope", "dtype", "max_model_len", "api_key_file"}
_LOCAL_ENGINE_KEYS = ("trust_remote_code", "revision")


class ChatConfig(ModelArgs):
    """Configuration for `raylm chat` and `raylm.chat`.

    The model runs in this process with Transformers. Any setting that only a server has, such as `speculation` or
    `port`, starts one instead.

    Example:
        config = raylm.ChatConfig(model="runs/mine", system="Be brief.", temperature=0)
    """

    model: Annotated[Location, Mark.MODEL] = Field(min_length=1)
    """Run directory, Hub ID, folder, URI, GGUF file, or the URL of an OpenAI-compatible server."""
    adapter: Annotated[Location, Field(min_length=1), Mark.ADAPTER] | None = None
    """PEFT folder or URI of a LoRA adapter to apply. With a server's URL, the adapter's name on that server."""
    system: str | None = None
    """System prompt. Default: the `data.system` exported with the model or adapter."""
    chat_template_kwargs: dict[str, bool | int | float | str] = {}
    """Chat template variables, such as {enable_thinking: false}."""

    max_tokens: Count | None = None
    """Maximum tokens per reply, including any thinking. Default: the rest of the context."""
    temperature: Annotated[float, Field(ge=0)] | None = None
    """Sampling temperature; 0 is greedy. Default: from the model's generation_config.json, or 1."""
    top_p: Annotated[float, Field(gt=0, le=1)] | None = None
    """Sample only from the most likely tokens whose probabilities add up to this value. Default: the model's, or 1."""
    top_k: Annotated[int, Field(ge=0)] | None = None
    """Sample only from the k most likely tokens. 0 disables the limit. Default: the model's, or 0."""
    min_p: Annotated[float, Field(ge=0, le=1)] | None = None
    """Minimum probability of a token, relative to the most likely one. Default: the model's, or 0."""
    repetition_penalty: Annotated[float, Field(gt=0)] | None = None
    """Values above 1 penalize tokens that already appear in the conversation. Default: the model's, or 1."""
    seed: Annotated[int, Field(ge=0, lt=2**63)] | None = None
    """Sampling seed, which makes replies repeatable. Default: a random one."""
    stop: Annotated[tuple[Annotated[str, Field(min_length=1)], ...], BeforeValidator(wrap_in_list)] = ()
    """Strings that end a reply. They aren't included in it."""

    api_key_file: AbsolutePath | None = None
    """File containing the server's API key. Default: OPENAI_API_KEY for OpenAI and OPENAI_BASE_URL, VLLM_API_KEY for
    localhost, and no key for other servers."""
    port: Annotated[int, Field(ge=1, le=65535)] | None = None
    """Port of the server that the chat starts. Default: a free one, or Serve's port on a cluster."""
    cluster_address: str | None = None
    """Address of a running Ray cluster to run the model on, through a server."""
    start_timeout_s: float = Field(default=600.0, gt=0)
    """Seconds to wait for the server to become ready. Restarts whenever downloading or loading weights advances."""

    @model_validator(mode="after")
    def check_chat(self) -> Self:
        if self.template == "none":
            raise ValueError("a chat needs a template. To continue plain text, use raylm generate with template=none")
        return self

    @property
    def is_url(self) -> bool:
        """Whether `model` is a running server."""
        return self.model.lower().startswith(("http://", "https://"))

    @property
    def needs_server(self) -> bool:
        """Whether the settings rule out running the model in this process."""
        changed = self.dump_changes().keys() - _LOCAL_KEYS - {"engine"}
        if self.cluster_address == "local":
            changed.remove("cluster_address")
        return self.model.endswith(".gguf") or bool(changed or self.engine.keys() - _LOCAL_ENGINE_KEYS)

    def dump_changes(self) -> dict[str, Any]:
        """Returns the settings that differ from their defaults."""
        return self.model_dump(exclude_defaults=True)

    def dump_sampling(self) -> dict[str, Any]:
        """Returns the sampling settings that are set. The model or its server decides the others."""
        return {key: value for key, value in self.dump_changes().items() if key in SAMPLING_KEYS}
