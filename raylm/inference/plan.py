"""Decides how a command runs its models: which files, on which backend, and where. Nothing is loaded yet."""

import logging
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace

from raylm.cluster.connection import connect_to_ray, uses_cluster
from raylm.cluster.hardware import Hardware, find_hardware
from raylm.cluster.node_calls import list_other_nodes
from raylm.cluster.nodes import find_nodes
from raylm.cluster.placement import should_use_gpus
from raylm.config.engine import check_engine_keys, make_engine_paths_absolute, spans_nodes
from raylm.config.inference import InferenceConfig
from raylm.config.rollout import AUTO_MAX_TOKENS
from raylm.config.score import ScoreConfig
from raylm.data.templates.resolve import PLAIN
from raylm.engines.footprint import ModelFootprint, read_footprint
from raylm.engines.installation import explain_missing_vllm
from raylm.engines.speculative import make_draft_path_absolute
from raylm.errors import ConfigError, EngineStartError, ModelError
from raylm.inference.backends.server_backend import select_body_options
from raylm.inference.checks import check_engine, check_vllm_support
from raylm.inference.fit import explain_need_for_transformers, explain_need_for_vllm, fit_models, fit_to_vllm
from raylm.models.files.download import parse_model_path
from raylm.models.files.export_record import ExportRecord, find_record
from raylm.models.files.hub_snapshot import resolve_commit
from raylm.models.files.opened import hold_models, locate_model, open_model
from raylm.models.image_options import check_image_options
from raylm.models.lora.base_model import check_named_base
from raylm.models.resolved import ResolvedModel
from raylm.models.rope import get_max_positions
from raylm.runs.resolve import resolve_model, resolve_models
from raylm.storage.absolute_paths import make_yaml_absolute
from raylm.storage.paths import to_location
from raylm.utils.formatting import quote_argument

logger = logging.getLogger(__name__)

MAX_SMALL_REQUESTS = 64
"""Transformers runs this many in one batch."""
_MAX_SMALL_GPU_TOKENS = MAX_SMALL_REQUESTS * AUTO_MAX_TOKENS
"""On a GPU, one batch takes about as long as one request, and less than vLLM's start."""
_MAX_SMALL_CPU_TOKENS = 4096
_CPU_REFERENCE_BYTES = 2**29
"""On a CPU, vLLM saves time on every token. With a smaller model, it takes more tokens to repay its start."""
_IS_LARGE = "the job is large"
_SERVER_ONLY = ("api_key_env", "concurrency", "request_options")
_FOR_SERVERS = (*_SERVER_ONLY, "model", "system", "chat_template_kwargs", "cluster_address")
_RESERVED = ("model", "max_model_len", "dtype", "seed", "revision", "trust_remote_code")


@dataclass(frozen=True, slots=True)
class GenerationLoad:
    """What a command will ask of each model.

    Attributes:
        num_requests: 0 if the model is only scored. A large job may have more than were counted.
        num_tokens: The sum of the requests' `max_tokens`.
        vllm_setting: A setting of the command that Transformers doesn't support, such as `logprobs`.
        is_scored: Whether the likelihood scorer loads it too, which needs it to fit on one device.
        is_interactive: Whether someone is waiting, so it shouldn't queue behind other Ray jobs on this machine.
    """

    num_requests: int = 1
    num_tokens: int = 0
    vllm_setting: str = ""
    is_scored: bool = False
    is_interactive: bool = False

    def is_small(self, model: InferenceConfig) -> bool:
        """Returns whether Transformers would likely finish the job sooner than vLLM, which starts more slowly."""
        if self.num_requests > MAX_SMALL_REQUESTS or self.num_tokens > _MAX_SMALL_GPU_TOKENS:
            return False
        if model.use_gpu or self.num_tokens <= _MAX_SMALL_CPU_TOKENS:
            return True
        footprint = _read_full_footprint(model)
        if footprint is None or footprint.count_cache_bytes(1) > model.kv_cache_gib * 2**30:
            return True  # vLLM would shorten the context, and have room for few rows at a time
        return self.num_tokens * footprint.weight_bytes <= _MAX_SMALL_CPU_TOKENS * _CPU_REFERENCE_BYTES


@dataclass(frozen=True, slots=True)
class EnginePlan:
    """How one model will run.

    Attributes:
        model: What the user's name stands for, with `adapter` if that's set. None for a server.
        config: The settings as any node can use them. `model` and `adapter` name the files to load, `revision` is a
            commit, and `backend`, `use_gpu` and `load_in_4bit` are no longer `auto`. A server's are unchanged.
        uses_ray: Whether it runs in Ray actors. Otherwise, Transformers runs in this process, and vLLM in a child.
        backend_reason: Why `backend=auto` chose as it did.
    """

    model: ResolvedModel | None
    config: InferenceConfig
    uses_ray: bool = False
    backend_reason: str = ""

    @property
    def record(self) -> ExportRecord:
        """The adapter's record, or else the model's. It's empty for a server."""
        files = self.config.adapter or self.config.model
        return find_record(files, self.config.revision) if self.model else ExportRecord()

    def use_prompt(self, config: InferenceConfig) -> "EnginePlan":
        """Returns the plan with another config's system prompt, template and variables."""
        settings = config.model_dump(include={"system", "fallback_template", "chat_template_kwargs"})
        settings["template"] = make_yaml_absolute(config.template)
        return replace(self, config=self.config.replace(settings))


def plan_engines(configs: Sequence[InferenceConfig], load: GenerationLoad) -> list[EnginePlan]:
    """Returns a plan for each model. Models that aren't served get the same backend, so they can be compared.

    Args:
        configs: One per model, with the same placement. In a comparison, the new model is last.

    Raises:
        RaylmError: A model or a setting can't be used.
    """
    return complete_plans([locate_engine(config) for config in configs], load)


def complete_plans(located: Sequence[EnginePlan], load: GenerationLoad) -> list[EnginePlan]:
    """Like `plan_engines`, for a command that needs the results of `locate_engine` to know its load."""
    local = [plan for plan in located if plan.model]
    with hold_models(open_model(plan.config.model) for plan in local):
        plans = iter(_plan_local_models(local, load) if local else ())
    return [next(plans) if plan.model else plan for plan in located]


def fall_back(plans: Sequence[EnginePlan], error: EngineStartError) -> list[EnginePlan]:
    """Moves all of a command's local models to Transformers. Raises `error` unless vLLM was only chosen for speed."""
    if any(plan.backend_reason != _IS_LARGE or plan.config.engine for plan in plans if plan.model):  # a split needs it
        raise error
    logger.warning("%s: %s Using backend=transformers, which is slower.", error.where, error.problem)
    change = {"backend": "transformers"}
    return [
        replace(plan, config=plan.config.replace(change), backend_reason="") if plan.model else plan for plan in plans
    ]


def check_settings_apply(config: InferenceConfig, allowed: Sequence[str] = ()) -> None:
    """Raises ConfigError for a setting that a server would ignore, or one that only a server uses.

    Args:
        allowed: Settings that the command itself uses in both cases.
    """
    select_body_options(config.request_options)  # refuses secrets before a fingerprint stores them
    changed = config.model_dump(include=InferenceConfig.model_fields.keys() - allowed, exclude_defaults=True)
    if config.template == PLAIN:
        changed.pop("template", None)
    for name in changed:
        if config.is_server and name not in _FOR_SERVERS:
            remedy = "Add its name to the URL instead: URL#NAME." if name == "adapter" else "Remove it."
            raise ConfigError(name, "can't be changed on a server that's already running.", remedy)
        if not config.is_server and name in _SERVER_ONLY:
            raise ConfigError(name, "applies only to a server's URL.", "Remove it.")


def needs_actors(config: InferenceConfig | ScoreConfig) -> bool:
    """Returns whether a model's copies need Ray even without a cluster."""
    return config.num_replicas > 1 or config.placement.selects_nodes


def _plan_local_models(located: Sequence[EnginePlan], load: GenerationLoad) -> list[EnginePlan]:
    models = [plan.model for plan in located if plan.model]
    last = located[-1].config
    address = last.cluster_address
    is_on_cluster = uses_cluster(address)
    with connect_to_ray(address) if is_on_cluster else nullcontext():
        use_gpu = last.use_gpu
        if use_gpu == "auto":
            use_gpu = should_use_gpus(last.placement, find_nodes(address), noun="engine", setting="use_gpu")
        hardware = find_hardware(last.placement, use_gpu=use_gpu)
        is_here = not (is_on_cluster and (hardware.can_grow or list_other_nodes()))
    placed = [plan.config.replace({"use_gpu": use_gpu}) for plan in located]
    fitted, backend, reason = _fit_to_backend(models, placed, hardware, load, is_here=is_here)
    may_skip_queue = is_here and load.is_interactive and backend == "transformers"
    uses_ray = (is_on_cluster and not may_skip_queue) or needs_actors(last) or spans_nodes(last.engine)
    plans = []
    for model, config in zip(models, fitted, strict=True):
        planned = config.replace({"backend": backend})
        if config.template != PLAIN:  # a replaced template wouldn't know the trained prompt
            planned = EnginePlan(model, config).record.configure_prompt(planned)
        check_image_options(planned.source, "image_processor")
        check_engine(planned, generates=load.num_requests > 0, is_here=is_here)
        plans.append(EnginePlan(model, planned, uses_ray, reason))
    return plans


def _fit_to_backend(
    models: Sequence[ResolvedModel],
    configs: Sequence[InferenceConfig],
    hardware: Hardware,
    load: GenerationLoad,
    *,
    is_here: bool,
) -> tuple[list[InferenceConfig], str, str]:
    """Returns the models' fitted settings, their backend, and the reason for it."""
    can_split = load.num_requests > 0 and not load.is_scored
    fitted = fit_models(models, configs, hardware, is_here=is_here, can_split=can_split)
    if not load.num_requests:
        return fitted, "transformers", ""
    last = configs[-1]
    is_free = last.dtype == last.backend == "auto" and not _find_vllm_setting(configs, load)
    if is_free and explain_need_for_transformers(fitted):
        fitted = fit_models(models, configs, hardware, is_here=is_here, can_split=False)  # only vLLM splits a model
        if reason := explain_need_for_transformers(fitted):
            return fitted, "transformers", reason
    backend, reason = _choose_backend(fitted, load, is_here=is_here)
    if backend == "vllm":
        fitted = fit_to_vllm(fitted, hardware, may_change_dtype=last.dtype == "auto")
    return fitted, backend, reason


def _read_full_footprint(config: InferenceConfig) -> ModelFootprint | None:
    """Returns what vLLM needs for the context that Transformers would offer."""
    context = config.max_model_len or get_max_positions(open_model(config.model, config.revision).config)
    return read_footprint(config.model, {**config.engine_arguments, "dtype": config.dtype, "max_model_len": context})


def _select_settings(config: InferenceConfig) -> InferenceConfig:
    """Returns the settings without the command's own, which workers don't need and which may hold secrets."""
    return InferenceConfig.model_construct(**{name: getattr(config, name) for name in InferenceConfig.model_fields})


def locate_engine(config: InferenceConfig) -> EnginePlan:
    """Resolves the names in a model's settings. An adapter that's given as the model gets its base."""
    config = _select_settings(config)
    if config.is_server:
        return EnginePlan(None, config)
    check_engine_keys(config.engine, {name: name for name in _RESERVED})
    model = resolve_model(config.model)
    if config.adapter:
        added = resolve_model(config.adapter)
        model = replace(
            added,
            weights=None,
            adapter=added.adapter or config.adapter,
            base=model.require_weights(),
            base_revision=config.revision,
            ancestors=tuple(dict.fromkeys((*added.ancestors, *model.ancestors))),
        )
    path = model.weights or model.base
    remedy = f"Pass its base as the model, with adapter={quote_argument(model.adapter)}."
    if path is None:
        raise ModelError(str(model.adapter), "is an adapter whose base model is unknown or has changed.", remedy)
    if not (model.weights or config.adapter):
        check_named_base(model.name, path, remedy)
    revision = config.revision if model.weights else config.revision or model.base_revision
    changes = {
        "model": locate_model(path),
        "adapter": None if model.weights else to_location(parse_model_path(str(model.adapter))),
        "revision": resolve_commit(path, revision),
        "template": make_yaml_absolute(config.template),
        "engine": make_engine_paths_absolute(config.engine),
        "speculation": config.speculation and make_draft_path_absolute(resolve_models(config.speculation)),
    }
    config = config.replace(changes)
    return EnginePlan(model, find_record(config.adapter).configure_base(config) if config.adapter else config)


def _find_vllm_setting(configs: Sequence[InferenceConfig], load: GenerationLoad) -> str:
    """Returns a setting that Transformers doesn't support, or an empty string."""
    settings = [f"engine.{key}" for config in configs for key in config.engine]
    settings += ["speculation" for config in configs if config.speculation]
    return load.vllm_setting or next(iter(settings), "")


def _choose_backend(configs: Sequence[InferenceConfig], load: GenerationLoad, *, is_here: bool) -> tuple[str, str]:
    """Returns the backend for all models, and why. Raises ConfigError if it couldn't apply a setting."""
    vllm_setting = _find_vllm_setting(configs, load)
    chosen = configs[-1].backend
    if any(config.load_in_4bit for config in configs):
        if vllm_setting or chosen == "vllm":
            problem = "needs vLLM, but the model is loaded in 4 bits with Transformers."
            raise ConfigError(vllm_setting or "backend", problem, "Remove it, or set load_in_4bit=false.")
        return "transformers", "the model is loaded in 4 bits"
    if chosen == "transformers" and vllm_setting:
        raise ConfigError(vllm_setting, "needs vLLM.", "Remove it, or remove backend=transformers.")
    if chosen != "auto":
        return chosen, ""
    if vllm_setting:
        return "vllm", f"{vllm_setting} needs it"
    if is_here and explain_missing_vllm():  # a cluster's head may lack what its workers have
        return "transformers", "vLLM isn't installed"
    for config in configs:
        config_json = open_model(config.model, config.revision).config
        if reason := explain_need_for_vllm(config_json, use_gpu=bool(config.use_gpu)):
            return "vllm", reason
    if load.is_small(configs[-1]):
        return "transformers", "the job is small"
    try:
        for config in configs:
            check_vllm_support(config, is_here=is_here)
    except ModelError as error:
        return "transformers", f"vLLM can't run it: {error.where} {error.problem.rstrip('.')}"
    return "vllm", _IS_LARGE
