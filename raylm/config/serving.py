"""Configuration for `raylm serve` and `raylm deploy`: the Serve application, and the endpoint that clients use."""

import re
from dataclasses import replace
from typing import Annotated, Any, Literal, Self

from pydantic import AfterValidator, Field, field_validator, model_validator

from raylm.cluster.placement import Placement, PlacementStrategy
from raylm.config.base import BaseConfig, LocalPath, Location, Mark, ValueT
from raylm.config.engine import ENGINE_NAMES, EngineDtype
from raylm.config.placement import ActorPlacementConfig
from raylm.config.shared import RopeConfig
from raylm.config.speculative import SpeculationConfig
from raylm.storage.filesystem import make_absolute

DEFAULT_APP_NAME = "raylm"
_HOST_NAME = r"[a-z0-9_][a-z0-9_.-]*|\[[0-9a-f:.]+\]"
AUTHORITY = re.compile(rf"(?P<name>{_HOST_NAME})(:[0-9]{{1,5}})?", re.ASCII | re.IGNORECASE)
"""A host name or an IP address, with an optional port, as in the `Host` header."""
_APP_NAME = re.compile(r"\w[\w.-]*", re.ASCII)
_ROUTE_PREFIX = re.compile(r"/|(/\w[\w.-]*)+", re.ASCII)
"""Stricter than Serve, which copies the prefix into the configuration of HAProxy that all applications share."""

Count = Annotated[int, Field(ge=1)]
AbsoluteLocation = Annotated[Location, Field(min_length=1), AfterValidator(make_absolute)]
AbsolutePath = Annotated[LocalPath, Field(min_length=1), AfterValidator(make_absolute)]
Bounds = tuple[Annotated[int, Field(ge=0)], Count]


class LimitsConfig(BaseConfig):
    """Limits for requests that reach the engine (POST). Routes such as /v1/models and /metrics are not limited."""

    max_concurrent: Count | None = None
    """Maximum number of requests in the engine. Default: no limit, and the engine queues them."""
    max_queue: Annotated[int, Field(ge=0)] | None = None
    """Maximum number of requests waiting on `max_concurrent`. Any more get HTTP 429. Default: `max_concurrent`."""
    request_timeout_s: Annotated[float, Field(gt=0)] | None = None
    """Timeout in seconds for the whole request, including time in the queue. The client gets HTTP 504, or an error
    event if streaming has already started."""
    max_request_mib: float = Field(default=16.0, gt=0)
    """Maximum request body size in MiB. Larger requests get HTTP 413."""
    requests_per_minute: Count | None = None
    """Request rate limit for API keys that don't have their own. Requests over the limit get HTTP 429."""
    tokens_per_minute: Count | None = None
    """Token rate limit (prompt plus generated) for API keys that don't have their own. Requests over the limit get HTTP
    429."""

    @field_validator("*", mode="before")
    @classmethod
    def read_none(cls, value: ValueT) -> ValueT | None:
        return None if value == "none" else value

    @model_validator(mode="after")
    def check_queue(self) -> Self:
        if self.max_queue is not None and self.max_concurrent is None:
            raise ValueError("max_queue needs max_concurrent. Set both")
        return self

    @property
    def max_waiting(self) -> int:
        """Number of requests that may wait; 0 if `max_concurrent` is not set."""
        if self.max_queue is not None:
            return self.max_queue
        return self.max_concurrent or 0

    @property
    def max_request_bytes(self) -> int:
        """`max_request_mib` in bytes."""
        return int(self.max_request_mib * 2**20)


class ModelArgs(ActorPlacementConfig):
    """One model of the application: its name, engine and replicas."""

    SHORT_NAMES = ENGINE_NAMES

    model: Annotated[Location, Mark.MODEL] = ""
    """Hub ID, folder or run directory."""
    name: Annotated[str, Field(min_length=1)] | None = None
    """Model name for clients. Default: the last part of `model`, or the name of the run that exported it."""
    aliases: list[Annotated[str, Field(min_length=1)]] = []
    """Other names that clients can use. Responses always use `name`."""
    max_model_len: Annotated[int, Field(ge=8)] | None = None
    """Context length in tokens (prompt plus completion). Default: the model's own, or as much as fits in memory."""
    rope: RopeConfig | None = None
    """Extends the context length with RoPE scaling; see `model.rope`. Default: the model's own scaling."""
    template: Annotated[str, Mark.NEWLINES] = "auto"
    """Chat template, which also sets the tokens that end a reply: a preset, a YAML file or one line, as in
    `data.template`. `auto` keeps the model's own. For a Jinja file, set `engine.chat_template` instead."""
    dtype: EngineDtype = "auto"
    """The engine's data type. `auto` uses 16 bits where they're fast and safe (docs/exports.md#inference-precision)."""
    kv_cache_gib: float = Field(default=1.0, gt=0)
    """KV cache size per replica in GiB, on machines without a GPU. On a GPU, set `engine.gpu_memory_utilization`."""
    num_replicas: Count | Bounds = 1
    """Number of engines. `[min, max]` autoscales with the number of ongoing requests."""
    target_ongoing_requests: float = Field(default=16, gt=0)
    """Target number of ongoing requests per replica when `num_replicas` is `[min, max]`."""
    downscale_delay_s: float = Field(default=600, ge=0)
    """Seconds of reduced load before a replica is removed, when `num_replicas` is `[min, max]`."""
    graceful_shutdown_timeout_s: float = Field(default=30, ge=0)
    """Seconds a replica gets to finish its requests before it's stopped or replaced."""
    num_cpus: int = Field(default=1, ge=1)
    """CPUs per replica. With several replicas and no GPU, also sets the engine's thread count."""
    num_gpus: float | Literal["auto"] = "auto"
    """GPUs per replica, on one node unless `engine.distributed_executor_backend` is `ray`. `auto`: one for each rank of
    the engine (`engine.tensor_parallel_size`, …) if the matching nodes have GPUs or `accelerator_type` is set, else
    0."""
    placement_group_strategy: PlacementStrategy | None = None
    """How Ray spreads a replica's ranks across nodes with `engine.distributed_executor_backend=ray`; see
    `cluster.placement_strategy`."""
    tool_call_parser: str = Field(default="auto", min_length=1)
    """A vLLM tool call parser, `none`, or `auto` to detect it (docs/serving.md#tool-calling)."""
    speculation: SpeculationConfig | None = None
    """Speculative decoding: the method, and a draft model if the method needs one (docs/speculative-decoding.md)."""
    adapter: Annotated[AbsoluteLocation | None, Mark.ADAPTER] = None
    """One LoRA adapter to serve in addition to the model: a PEFT adapter folder, a run, or its URI (s3://, gs://, …).
    Clients request it as MODEL:NAME or NAME, where NAME is the run's name, or else the last part of the path."""
    adapters: AbsoluteLocation | None = None
    """Folder or URI (s3://, gs://, …) that contains PEFT adapter folders, or runs. Each is served
    under its name."""
    max_loras: int = Field(default=8, ge=1)
    """Maximum number of LoRA adapters an engine keeps in memory. The least recently used is evicted."""
    max_lora_rank: Annotated[int, Field(ge=1, le=512)] | None = None
    """Maximum LoRA rank. Default: the highest rank among the adapters found at startup, or 64 if there are none. At
    least 64 for a folder of runs."""
    share_prefix_cache: bool = False
    """Share one prefix cache across API keys. This is faster, but lets a client tell what others have sent."""
    engine: dict[str, Any] = {}
    """Extra vLLM engine and server arguments, spelled with underscores, such as `enforce_eager`."""

    @field_validator("adapter", "adapters", mode="before")
    @classmethod
    def read_none(cls, value: ValueT) -> ValueT | None:
        return None if value == "none" else value

    @field_validator("template")
    @classmethod
    def make_template_absolute(cls, template: str) -> str:
        return make_absolute(template) if template.endswith((".yaml", ".yml")) else template

    @model_validator(mode="after")
    def check_model(self) -> Self:
        if self.template != "auto" and "chat_template" in self.engine:
            raise ValueError("template can't be combined with engine.chat_template. Remove one of them")
        if self.tool_call_parser != "auto" and "tool_call_parser" in self.engine:
            raise ValueError("tool_call_parser can't be combined with engine.tool_call_parser. Remove one of them")
        if self.adapter is not None and self.adapters is not None:
            raise ValueError(
                "adapter can't be combined with adapters. Move the adapter into that folder, or remove one of them"
            )
        if self.min_replicas > self.max_replicas:
            raise ValueError(f"num_replicas=[{self.min_replicas}, {self.max_replicas}] must be [min, max]")
        return self

    @property
    def placement(self) -> Placement:
        """Placement of each replica."""
        return replace(super().placement, strategy=self.placement_group_strategy or "PACK")

    @property
    def is_autoscaled(self) -> bool:
        """Whether `num_replicas` is a range."""
        return isinstance(self.num_replicas, tuple)

    @property
    def min_replicas(self) -> int:
        """Minimum number of replicas."""
        return self.num_replicas[0] if isinstance(self.num_replicas, tuple) else self.num_replicas

    @property
    def max_replicas(self) -> int:
        """Maximum number of replicas."""
        return self.num_replicas[1] if isinstance(self.num_replicas, tuple) else self.num_replicas


def _normalize_host(host: str) -> str:
    bracketed = f"[{host}]" if host.count(":") > 1 and not host.startswith("[") else host
    if not re.fullmatch(_HOST_NAME, bracketed, AUTHORITY.flags):
        raise ValueError(f"{host!r} is not a host. Use a name or IP address with no scheme, port or wildcard")
    return host.lower().strip("[]")


HostNames = tuple[Annotated[str, AfterValidator(_normalize_host)], ...]


class ServeArgs(ModelArgs):
    """The Serve application: arguments of `serve run serve.chat:app KEY=VALUE`, and `args` in a Serve YAML file.

    Set either `model` or `models`. With `models`, the other keys of a model are defaults for all of them.
    """

    KIND = "serving settings"

    models: list[ModelArgs] = []
    """Several models behind one URL, each with its own engine."""
    gateway: Literal["auto", "always"] = "auto"
    """Run separate processes that route requests to the engines. `auto` starts them for multiple models, or for limits
    shared across replicas."""
    api_key_file: Literal["none"] | AbsolutePath | None = None
    """File containing the API key, or a YAML list of keys and their limits. Health checks and the chat page need no
    key. Default: the VLLM_API_KEY environment variable, if set. `none` sets no key, even if other machines can reach
    the server, or when upgrading one that had a key. A VLLM_API_KEY in the serving node's environment is still
    enforced, so unset it there too to turn authentication off."""
    allowed_hosts: HostNames = ()
    """Extra names that a server without an API key accepts in the `Host` header on loopback, such as a reverse proxy's
    name. `localhost`, IP addresses and this machine's name always work."""
    limits: LimitsConfig = LimitsConfig()
    """Queue, rate, size and time limits for requests. `none` restores the defaults, even in an upgrade."""
    access_log: bool = True
    """Log one JSON line per request, without prompts, to a file next to the replica's log."""
    log_prompts: bool = False
    """Include request bodies in the access log."""

    @field_validator("limits", mode="before")
    @classmethod
    def read_no_limits(cls, value: ValueT) -> ValueT | dict[str, Any]:
        """Sets every limit for `limits=none`, so that an upgrade can tell it from a missing section."""
        return LimitsConfig().model_dump() if value == "none" else value

    @model_validator(mode="after")
    def check_application(self) -> Self:
        if not self.model and not self.models:
            raise ValueError("model is missing. Pass it first, or add model=MODEL")
        if self.model and self.models:
            raise ValueError("model can't be combined with models. Add the model to models")
        if self.models and (self.name or self.aliases):
            raise ValueError("name and aliases are for a single model. Set them in the entries of models")
        if nameless := [index for index, entry in enumerate(self.models) if not entry.model]:
            raise ValueError(f"models.{nameless[0]}.model is missing")
        if self.log_prompts and not self.access_log:
            raise ValueError("log_prompts=true needs the access log. Set access_log=true")
        return self


class ServeConfig(ServeArgs):
    """Configuration for `raylm serve` and `raylm.serve`.

    Example:
        config = raylm.ServeConfig(model="runs/mine", port=8080, limits=raylm.LimitsConfig(max_concurrent=64))
    """

    HINTS = {
        **{
            name: f"To set a default for requests, write engine.override_generation_config.{name}=…."
            for name in ("temperature", "top_p", "top_k", "min_p", "repetition_penalty")
        },
        **dict.fromkeys(
            ("max_tokens", "max_new_tokens"),
            "To limit all responses, write engine.override_generation_config.max_new_tokens=….",
        ),
        "system": "Clients send that, unless you put it in engine.chat_template (docs/serving.md#request-defaults).",
        **dict.fromkeys(("stop", "end_string"), "Clients send `stop` in each request."),
        **{f"allowed_{kind}": f"Did you mean engine.allowed_{kind}?" for kind in ("origins", "methods", "headers")},
    }

    app_name: str = DEFAULT_APP_NAME
    """Name of the Serve application. Applications with different names and route prefixes run side by side on a
    cluster. `raylm deploy` upgrades the one with this name."""
    route_prefix: str = "/"
    """Path prefix for the application, such as `/support`. OpenAI clients then use `/support/v1`."""
    host: str = Field(default="127.0.0.1", min_length=1)
    """Address to listen on. Unless it's a loopback address, the server needs an API key or `api_key_file=none`."""
    port: int = Field(default=8000, ge=1, le=65535)
    """Port to listen on."""
    proxy: Literal["auto", "haproxy", "python"] = "auto"
    """Process that listens on the port: `haproxy` (sends requests directly to the replicas) or `python` (Ray Serve's
    proxy). `auto` selects HAProxy if it is installed and can reach the replicas: on a single node, or if `host` is not
    a loopback address."""
    chat_affinity: bool = True
    """Send a chat's turns, or an adapter's requests, to the same replica unless it's busy. With `false`, every request
    goes to the least busy replica. Needs HAProxy (docs/serving-scale.md#chat-affinity)."""
    tls_cert_file: AbsolutePath | None = None
    """Certificate chain (PEM) for HTTPS. Needs the Python proxy, because Ray's HAProxy does not support TLS."""
    tls_key_file: AbsolutePath | None = None
    """The certificate's private key (PEM, no passphrase)."""
    cluster_address: str | None = None
    """Address of a running Ray cluster. The default is the same as for `cluster.address`."""
    start_timeout_s: float = Field(default=600.0, gt=0)
    """Seconds to wait for the server to become ready. Restarts whenever downloading or loading weights advances."""
    drop_names: list[str] = []
    """For `raylm deploy`: model names and aliases that the upgrade may remove."""
    drop_settings: list[str] = []
    """For `raylm deploy`: settings that the upgrade may reset to their defaults, such as `speculation` or
    `engine.seed`."""

    @field_validator("app_name")
    @classmethod
    def check_app_name(cls, name: str) -> str:
        if not _APP_NAME.fullmatch(name):
            raise ValueError(f"{name!r} is not a valid name. Use letters and digits, with _ . or - between them")
        return name

    @field_validator("route_prefix")
    @classmethod
    def check_route_prefix(cls, prefix: str) -> str:
        if not _ROUTE_PREFIX.fullmatch(prefix):
            raise ValueError(f"{prefix!r} is not a valid prefix. Use / or a path like /team-a/chat, with no trailing /")
        if prefix.endswith("/v1"):
            raise ValueError("the server adds /v1 to the prefix. Remove it")
        return prefix

    @model_validator(mode="after")
    def check_tls(self) -> Self:
        if (self.tls_cert_file is None) != (self.tls_key_file is None):
            raise ValueError("tls_cert_file needs tls_key_file, and vice versa. Set both")
        if self.tls_cert_file is not None and self.proxy == "haproxy":
            raise ValueError("proxy=haproxy does not support HTTPS. Set proxy=python")
        return self

    @model_validator(mode="after")
    def check_root_path(self) -> Self:
        engines = [self.engine, *(model.engine for model in self.models)]
        if self.route_prefix != "/" and any(engine.get("root_path") for engine in engines):
            raise ValueError("route_prefix can't be combined with engine.root_path. Remove one of them")
        return self
