"""Plans a server: its models (files, GPUs and names), gateway and admission control.

`plan_server` reports all errors that can be found before an engine starts. Everything after it uses the plan: `raylm
serve` and `raylm deploy` build the application from it, `--dry-run` prints it, and the cluster stores it, so that the
previous version can be restored if an upgrade fails. Each model also carries the version before it, for rollback.py.
"""

import hashlib
import logging
import math
import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Annotated, Any

from pydantic import ConfigDict, PlainSerializer, field_validator

from raylm.cluster.connection import connect_to_ray, would_start_ray
from raylm.cluster.hardware import find_hardware
from raylm.cluster.nodes import find_nodes
from raylm.cluster.placement import Demand, Node, should_use_gpus
from raylm.cluster.waiting import hold_gpu_node
from raylm.config.base import BaseConfig, ValueT
from raylm.config.engine import check_engine_keys, count_engine_gpus, make_engine_paths_absolute, spans_nodes
from raylm.config.load import load_config
from raylm.config.serving import ModelArgs, ServeArgs, ServeConfig
from raylm.engines.precision import warn_if_harmful
from raylm.engines.speculative import check_speculation_conflicts, make_draft_path_absolute, make_speculative_config
from raylm.engines.tensor_parallel import Split, has_own_layout, plan_split
from raylm.engines.tool_parsers import find_tokenizer_folder
from raylm.engines.vllm_engine import add_hf_overrides, check_hub_weights, load_rope_overrides
from raylm.errors import ConfigError, RaylmError, ServingError
from raylm.models.files.export_record import find_record
from raylm.models.files.hub_snapshot import resolve_commit
from raylm.models.files.opened import hold_models, locate_model, open_model
from raylm.models.lora.files import check_cpu_lora_support
from raylm.models.rope import check_lengths, get_max_positions
from raylm.runs.resolve import resolve_models
from raylm.serving.checks import (
    check_4bit_support,
    check_cluster,
    check_placement_group,
    check_quantization,
    check_tls,
    check_weights_fit,
    warn_about_model,
)
from raylm.serving.engine_args import (
    RESERVED,
    add_adapter_settings,
    build_vllm_argv,
    choose_replica_dtype,
    get_served_name,
    resolve_template,
)
from raylm.serving.lora.checks import resolve_adapters
from raylm.serving.middleware.admission import AdmissionSettings, load_admission_settings
from raylm.serving.middleware.api_keys import KEY_VARIABLE, NO_KEY
from raylm.serving.versions import (
    SCALING_SETTINGS,
    add_adapter_fingerprint,
    drop_server_options,
    fingerprint_files,
    has_same_settings,
    list_models,
    list_objects,
)
from raylm.storage.urls import LOOPBACK
from raylm.utils.formatting import format_command
from raylm.utils.metric_labels import escape_label
from raylm.version import __version__

logger = logging.getLogger(__name__)

DIRECT_DEPLOYMENT = "engine"
"""Name of the deployment that clients reach without a gateway."""
_MODEL_KEYS = set(ModelArgs.model_fields)
_UNINHERITED_KEYS = {"model", "name", "aliases"}
_ADAPTER_KEYS = {"adapter", "adapters"}
_GIVEN_ONLY = PlainSerializer(lambda config: config.model_dump(mode="json", exclude_unset=True), when_used="json")
"""Stores what the user asked for without its defaults, so that an upgrade follows a new release's."""


class _Planned(BaseConfig):
    model_config = ConfigDict(ser_json_bytes="hex", val_json_bytes="hex")

    @field_validator("*", mode="before")
    @classmethod
    def read_value(cls, value: ValueT, info: object) -> ValueT:
        """A plan's values never come from YAML, so they already have their types."""
        return value


class ModelVersion(_Planned):
    """One version of a model, with everything that it takes to serve it again."""

    args: ModelArgs
    """Replica arguments, with absolute paths and `name` and `max_lora_rank` set. `engine` includes vLLM's arguments for
    `rope` and `template`, so replicas need no template file."""
    requested: Annotated[ModelArgs, _GIVEN_ONLY]
    """`args` without the values derived from the adapters, `rope`, `template` and `split`. Upgrades compare these."""
    num_gpus: float
    """Number of GPUs per replica."""
    split: Split | None = None
    """The tensor parallelism, if raylm chose it."""
    adapters: dict[str, str]
    """Name -> `identify_export` of the adapters that can be served when the server starts."""
    files: dict[str, str] = {}
    """See `fingerprint_files`. Empty if raylm 0.9.0 planned it."""
    objects: dict[str, dict[str, str]] = {}
    """See `list_objects`. With it, a replica finds its node's copy without asking the bucket."""
    step: int | None = None
    """The training step that was exported. None unless raylm trained the model."""
    deployed_at: float | None = None
    """Unix time of the deployment or rollback that brought this version in."""


class PlannedModel(ModelVersion):
    """One model, ready for deployment."""

    deployment: str
    """Name of its Serve deployment."""
    uses_all_cores: bool
    """Whether this is the application's only replica and has no GPU, so its engine can use all of its node's cores."""
    version: str = ""
    """A hash of the replica's settings and files. Serve replaces replicas whose version differs."""
    previous: ModelVersion | None = None
    """The version that this one replaced."""
    is_restored: bool = False
    """Whether a rollback brought this version in. If so, `previous` is the version that the user rejected."""

    @property
    def names(self) -> tuple[str, ...]:
        """Names that clients can send as `model`, without adapters. `name` is first."""
        return (str(self.args.name), *self.args.aliases)

    @property
    def adapter_names(self) -> list[str]:
        """Names that clients can send as `model` for the adapters that exist when the server starts."""
        return [f"{self.args.name}:{adapter}" for adapter in self.adapters]

    def retire(self) -> ModelVersion:
        """Returns this version as its successor's `previous`."""
        values = {name: getattr(self, name) for name in ModelVersion.model_fields}
        values["args"] = drop_server_options(self.args)
        values["requested"] = drop_server_options(self.requested)
        values["files"] = add_adapter_fingerprint(self.files, self.args) if self.files else {}
        return ModelVersion(**values)


class ServePlan(_Planned):
    """A server plan. It holds digests of the API keys, never the keys."""

    config: Annotated[ServeConfig, _GIVEN_ONLY]
    """The server's settings. Each model's resolved settings are in `models`."""
    models: tuple[PlannedModel, ...]
    admission: AdmissionSettings
    has_gateway: bool

    @property
    def names(self) -> list[str]:
        """All names that clients can send as `model` when the server starts."""
        return [name for model in self.models for name in (*model.names, *model.adapter_names)]

    def get_model(self, deployment: str) -> PlannedModel:
        """Returns the model that a Serve deployment runs."""
        [model] = (model for model in self.models if model.deployment == deployment)
        return model

    def summarize(self) -> dict[str, Any]:
        """Returns the summary that `--dry-run` prints."""
        models = [
            {
                "model": model.args.model,
                "names": [*model.names, *model.adapter_names],
                "replicas": model.args.model_dump(mode="json")["num_replicas"],
                "num_cpus": model.args.num_cpus,
                "num_gpus": model.num_gpus,
                "vllm": format_command(_build_local_argv(model)),
            }
            for model in self.models
        ]
        address = {key: getattr(self.config, key) for key in ("app_name", "route_prefix", "host", "port")}
        return {**address, "gateway": self.has_gateway, "models": models}


def plan_server(
    config: ServeConfig,
    nodes: Sequence[Node] | None = None,
    *,
    may_grow: bool = False,
    running: Sequence[PlannedModel] = (),
    check: Callable[[ServePlan], None] = lambda plan: None,
    waits: bool = False,
) -> ServePlan:
    """Resolves and checks a configuration.

    Error messages say which entry in `models` is at fault.

    Args:
        nodes: Defaults to the cluster's nodes, or this machine if there's no cluster.
        may_grow: Whether the cluster may get more nodes, so that the replicas do not have to fit yet.
        running: The models of the version that this one replaces.
        check: The caller's own checks. They come before any wait, so their plan has no splits or versions yet.
        waits: Whether to ask an autoscaler for a GPU node to plan from, if none is running.

    Raises:
        ConfigError: A setting is invalid.
        ModelError: A model can't be served.
        ServingError: The server can't be set up as configured.
        ClusterError: The replicas don't fit the cluster.
    """
    if nodes is None:
        nodes = find_nodes(config.cluster_address)
    admission = load_admission_settings(config)
    if config.tls_cert_file and config.tls_key_file:
        check_tls(config.tls_cert_file, config.tls_key_file)
    entries = split_models(config)
    has_gateway = _needs_gateway(config, entries, admission)
    replica_admission = None if has_gateway else admission
    models = []
    for index, entry in enumerate(entries):
        with _name_entry_in_errors(config, index, entry), hold_models([open_model(entry.model)]):
            model = _plan_model(entry, replica_admission, nodes, config.cluster_address, is_alone=len(entries) == 1)
        models.append(model)
    plan = ServePlan(config=config, models=tuple(models), admission=admission, has_gateway=has_gateway)
    check(plan)
    check_open_access(plan, config.host)  # after `check`, which can name the keys that an upgrade would lose
    now = time.time()
    for index, model in enumerate(plan.models):
        with _name_entry_in_errors(config, index, model.requested):
            sized = _split_replica(model, config, running, waits=waits)
            planned = _add_version(sized, replica_admission).replace({"deployed_at": now})
        models[index] = _add_history(planned, running, is_alone=len(entries) == 1)
    if not may_grow:
        nodes = find_nodes(config.cluster_address) if waits else nodes
        check_cluster([(model.args, model.num_gpus) for model in models], nodes)
    return plan.replace({"models": tuple(models)})


def check_open_access(plan: ServePlan, host: str) -> None:
    """Raises ServingError if other machines could use a server on `host` without a key, unless the user chose that."""
    if not (plan.admission.keys or host in LOOPBACK or plan.config.api_key_file == NO_KEY):
        remedy = (
            f"Set api_key_file=FILE with a key on its first line, or {KEY_VARIABLE}. "
            f"To let anyone use the server, set api_key_file={NO_KEY}."
        )
        raise ServingError(f"host {host}", "is reachable from other machines, but the server has no API key.", remedy)


def split_models(config: ServeArgs) -> list[ModelArgs]:
    """Returns the arguments of each model, with its name and absolute paths.

    Top-level settings are the defaults for each entry in `models`, and their `engine` mappings are merged. An entry
    that sets `adapter` or `adapters` inherits neither.

    Raises:
        ConfigError: An entry contradicts its defaults or a name is not unique.
        ModelError: A path contains no model.
    """
    defaults = config.model_dump(include=_MODEL_KEYS - _UNINHERITED_KEYS, exclude_unset=True)
    models: list[ModelArgs] = []
    index_by_name: dict[str, int] = {}
    for index, entry in enumerate(config.models or [config]):
        explicit = entry.model_dump(include=_MODEL_KEYS, exclude_unset=True)
        replaced_keys = _ADAPTER_KEYS if _ADAPTER_KEYS & explicit.keys() else set()
        settings = {key: value for key, value in defaults.items() if key not in replaced_keys} | explicit
        settings |= {
            "engine": make_engine_paths_absolute({**defaults.get("engine", {}), **explicit.get("engine", {})}),
            "name": get_served_name(entry),
        }
        with _name_entry_in_errors(config, index, entry):
            model = resolve_models(load_config(ModelArgs, {**settings, "model": entry.model}))
            model = model.replace({"model": locate_model(model.model)})
            if model.speculation:
                model = model.replace({"speculation": make_draft_path_absolute(model.speculation)})
            for name in (get_served_name(model), *model.aliases):
                first_index = index_by_name.setdefault(_replace_punctuation(name), index)
                if first_index != index or [model.name, *model.aliases].count(name) > 1:
                    problem = f"is also the name of models.{first_index}, or too similar to it."
                    raise ConfigError(repr(name), problem, "Choose another name.")
        models.append(model)
    return models


def make_deployment_name(model: ModelArgs) -> str:
    """Returns the name of a model's Serve deployment behind a gateway."""
    return f"engine-{_replace_punctuation(get_served_name(model))}"


def _replace_punctuation(name: str) -> str:
    return re.sub(r"[^\w.-]", "-", escape_label(name))  # Serve labels its metrics with deployments' names


def compute_version(*parts: object) -> str:
    """Returns a 16-digit hex hash of the parts and the raylm version."""
    return hashlib.sha256(repr([__version__, *parts]).encode()).hexdigest()[:16]


def compute_replica_version(
    args: ModelArgs, admission: AdmissionSettings | None = None, *, uses_all_cores: bool = False
) -> str:
    """Returns a model's replica version, which changes with its settings and the files they refer to.

    If deployments had no explicit version, Serve would restart every model at each upgrade. Adapters do not count,
    because a replica loads their new versions while it runs.
    """
    settings = args.model_dump_json(exclude=SCALING_SETTINGS)
    return compute_version(settings, fingerprint_files(args), admission, uses_all_cores)


def may_use_all_cores(args: ModelArgs, num_gpus: float, *, is_alone: bool) -> bool:
    """Returns `PlannedModel.uses_all_cores`. `is_alone` says that the application has no other model."""
    return is_alone and args.max_replicas == 1 and not num_gpus


def _add_version(model: PlannedModel, admission: AdmissionSettings | None) -> PlannedModel:
    """Returns the model with what identifies its files, all from one listing of them."""
    args = model.args
    with hold_models(map(open_model, list_models(args).values())):
        version = compute_replica_version(args, admission, uses_all_cores=model.uses_all_cores)
        files = fingerprint_files(drop_server_options(args))
        return model.replace({"version": version, "files": files, "objects": list_objects(args)})


def _add_history(model: PlannedModel, running: Sequence[PlannedModel], *, is_alone: bool) -> PlannedModel:
    """Returns the model with the version before it. If that's already running, it keeps its time and its history."""
    if is_alone and len(running) == 1:
        old = running[0]
    elif namesakes := [old for name in model.names for old in running if name in old.names]:
        old = namesakes[0]
    else:
        return model
    if old.files == model.files and has_same_settings(old.args, model.args):
        return model.replace({"deployed_at": old.deployed_at, "previous": old.previous, "is_restored": old.is_restored})
    return model.replace({"previous": old.retire()})


def _pin_commits(args: ModelArgs) -> ModelArgs:
    """Pins a Hub model and tokenizer, so that replicas that start later load the same files."""
    revision = args.engine.get("revision")
    commits = {"revision": resolve_commit(args.model, revision)}
    if tokenizer := args.engine.get("tokenizer"):
        commits["tokenizer_revision"] = resolve_commit(tokenizer, args.engine.get("tokenizer_revision") or revision)
    return args.replace({"engine": args.engine | {key: value for key, value in commits.items() if value}})


def _plan_model(
    entry: ModelArgs, admission: AdmissionSettings | None, nodes: Sequence[Node], address: str | None, *, is_alone: bool
) -> PlannedModel:
    """Checks and plans one model. Its replicas enforce `admission`, which is None if they're behind a gateway."""
    check_engine_keys(entry.engine, RESERVED)
    folder = entry.model
    args = add_adapter_settings(_pin_commits(entry))
    revision = args.engine.get("revision")
    model = open_model(folder, revision)
    files = str(model.fetch())
    check_hub_weights(folder, args.engine)
    rope_overrides = load_rope_overrides(folder, args.rope, args.engine)
    check_lengths(files, entry.max_model_len, entry.engine, rope_overrides)
    args = resolve_template(args)
    args = args.replace({"engine": add_hf_overrides(args.engine, rope_overrides)})
    warn_about_model(args)
    engine_gpus = count_engine_gpus(entry.engine)
    if entry.num_gpus != "auto":
        num_gpus = float(entry.num_gpus)
    elif should_use_gpus(entry.placement, nodes, noun="replica", setting="num_gpus", values=(str(engine_gpus), "0")):
        num_gpus = float(engine_gpus)
    else:
        num_gpus = 0.0
    check_placement_group(entry, num_gpus)
    if would_start_ray(address):
        check_4bit_support(entry)
    check_quantization(model, use_gpu=num_gpus > 0)
    warn_if_harmful(folder, entry.dtype, revision=revision)
    if entry.dtype != "auto" or num_gpus:  # just validates; on a CPU, `auto` depends on the replica's node
        choose_replica_dtype(args, folder, on_gpu=num_gpus > 0, has_bf16=True, may_measure=False)
    if num_gpus == 0 and (entry.adapter or entry.adapters):
        check_cpu_lora_support(folder, revision)
    check_speculation_conflicts(entry.speculation, entry.engine, use_gpu=num_gpus > 0)
    if entry.speculation:
        max_model_len = entry.max_model_len or get_max_positions(rope_overrides)
        make_speculative_config(entry.speculation, files, use_gpu=num_gpus > 0, max_model_len=max_model_len)
    adapters = resolve_adapters(args)
    args = args.replace(adapters.settings)
    return PlannedModel(
        args=args,
        requested=entry,
        deployment=DIRECT_DEPLOYMENT if admission else make_deployment_name(args),
        num_gpus=num_gpus,
        adapters=adapters.accepted,
        step=find_record(folder, revision).step or None,
        uses_all_cores=may_use_all_cores(args, num_gpus, is_alone=is_alone),
    )


def _split_replica(
    model: PlannedModel, config: ServeConfig, running: Sequence[PlannedModel], *, waits: bool
) -> PlannedModel:
    """Returns the model with the tensor parallelism that suits its GPUs, unless the user has chosen its layout."""
    args = model.args
    if not model.num_gpus or has_own_layout(args.engine):
        return model
    resources = {"CPU": args.num_cpus, "GPU": 1 if spans_nodes(args.engine) else model.num_gpus}
    replica = Demand("replica", 1, resources, args.placement, "num_gpus", "")
    needs_node = waits and all(old.requested != model.requested for old in running)  # else it keeps its split
    with (
        nullcontext() if would_start_ray(config.cluster_address) else connect_to_ray(config.cluster_address),
        hold_gpu_node(replica, config.start_timeout_s) if needs_node else nullcontext(),
    ):
        hardware = find_hardware(args.placement, use_gpu=True)
    has_bf16 = hardware.gpu is None or hardware.gpu.capability >= (8, 0)
    dtype = choose_replica_dtype(args, args.model, on_gpu=True, has_bf16=has_bf16, may_measure=False)
    arguments = {**args.engine, "dtype": dtype, "max_model_len": args.max_model_len}
    if args.speculation and args.speculation.model:
        arguments["speculative_config"] = {"model": locate_model(args.speculation.model)}
    predecessors = (
        old.split
        for old in running
        if args.name in old.names and old.args.placement == args.placement and old.args.num_gpus == args.num_gpus
    )
    split = plan_split(
        args.model,
        arguments,
        hardware,
        num_replicas=max(args.min_replicas, 1),
        max_gpus=math.inf if args.num_gpus == "auto" else args.num_gpus,
        running=next(predecessors, None),
    )
    check_weights_fit(args, split, hardware)
    num_gpus = float(split.size) if args.num_gpus == "auto" else model.num_gpus
    return model.replace({"args.engine": args.engine | split.arguments, "num_gpus": num_gpus, "split": split})


def _build_local_argv(model: PlannedModel) -> list[str]:
    """Returns vLLM's arguments for a machine like this one. Each replica computes them for its own machine."""
    import torch

    from raylm.utils.dtypes import has_native_bf16

    args = model.args
    native_bf16 = model.num_gpus > 0 or has_native_bf16(torch.device("cpu"))
    tokenizer = find_tokenizer_folder(args.model, args.engine)
    return build_vllm_argv(
        args, args.model, on_cpu=model.num_gpus == 0, native_bf16=native_bf16, tokenizer=tokenizer, may_measure=False
    )


def _needs_gateway(config: ServeArgs, models: Sequence[ModelArgs], admission: AdmissionSettings) -> bool:
    """Returns whether the server needs a gateway to route or count requests. Warns if limits are the only reason."""
    if config.gateway == "always" or len(models) > 1:
        return True
    shares_limits = admission.has_shared_limits and any(model.max_replicas > 1 for model in models)
    if shares_limits:
        logger.warning(
            "limits across several replicas need a gateway, which caps their total throughput and turns off chat "
            "affinity (docs/serving-scale.md#throughput). Set gateway=always to accept this, or remove the limits"
        )
    return shares_limits


@contextmanager
def _name_entry_in_errors(config: ServeArgs, index: int, entry: ModelArgs) -> Iterator[None]:
    """Prefixes errors raised in the block with the index and name of their `models` entry."""
    try:
        yield
    except RaylmError as error:
        where = f"models.{index} ({get_served_name(entry)}): {error.where}" if config.models else error.where
        raise type(error)(where, error.problem, error.remedy) from None
