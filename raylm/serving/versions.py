"""What belongs to a version of a served model, and what belongs to the server around it.

A version is the model's files and the settings that it runs with. Names, replica counts and access rules are the
server's, so changing them makes no new version, and a rollback leaves them as they are. Any setting that isn't listed
here is the version's.
"""

import re
from collections.abc import Mapping

from raylm.config.placement import ActorPlacementConfig
from raylm.config.serving import ModelArgs
from raylm.errors import RaylmError
from raylm.models.files.opened import BucketFiles, open_model
from raylm.runs.fingerprint import UNKNOWN, Model, fingerprint_content, fingerprint_engine_files

SCALING_SETTINGS = {"num_replicas", "target_ongoing_requests", "downscale_delay_s", "graceful_shutdown_timeout_s"}
"""Settings that Serve changes without restarting replicas, unless `uses_all_cores` changes with them."""
_SERVER_SETTINGS = {"name", "aliases", "share_prefix_cache", *SCALING_SETTINGS}
_SERVER_ENGINE_KEY = re.compile(
    r"allowed_\w+|allow_credentials|trust_request_\w+|limit_mm_per_prompt|enable_scale_out|middleware|root_path"
    r"|ssl_\w+|otlp_traces_endpoint|enable_log_\w+|max_log_len"
)
"""vLLM's arguments for what clients may do, and for where prompts and traces end up."""
_SIZE_SETTINGS = {
    *("num_cpus", "num_gpus", "kv_cache_gib", "max_loras", "max_lora_rank", "placement_group_strategy"),
    *ActorPlacementConfig.model_fields,
}
"""These change no answer, so they make no new version. A rollback restores them, since a model needs its own room."""


def has_same_settings(old: ModelArgs, new: ModelArgs) -> bool:
    """Returns whether two models' settings differ only in ways that make no new version."""
    ignored = _SERVER_SETTINGS | _SIZE_SETTINGS
    old_settings = drop_server_options(old).model_dump(mode="json", exclude=ignored)
    new_settings = drop_server_options(new).model_dump(mode="json", exclude=ignored)
    return old_settings == new_settings


def drop_server_options(args: ModelArgs) -> ModelArgs:
    """Returns the settings without the server's `engine` options."""
    engine = {key: value for key, value in args.engine.items() if not _SERVER_ENGINE_KEY.fullmatch(key)}
    return args.replace({"engine": engine})


def keep_server_settings(version: ModelArgs, running: ModelArgs) -> ModelArgs:
    """Returns a version's settings, with the running server's names, replica counts and access rules."""
    settings = {name: getattr(running, name) for name in _SERVER_SETTINGS}
    options = {key: value for key, value in running.engine.items() if _SERVER_ENGINE_KEY.fullmatch(key)}
    return version.replace({**settings, "engine": drop_server_options(version).engine | options})


def fingerprint_files(args: ModelArgs) -> dict[str, str]:
    """Returns setting -> fingerprint, for the files that a replica loads once, when it starts.

    Raises:
        RaylmError: A model or a code file can't be read.
    """
    revisions = {"model": args.engine.get("revision")}
    files = {key: fingerprint_content(Model(path, revisions.get(key))) for key, path in list_models(args).items()}
    return files | {f"engine.{key}": value for key, value in fingerprint_engine_files(args.engine).items()}


def list_models(args: ModelArgs) -> dict[str, str]:
    """Returns setting -> folder, URI or Hub ID, for the model and its draft model."""
    draft = args.speculation and args.speculation.model
    return {"model": args.model} | ({"speculation.model": draft} if draft else {})


def list_objects(args: ModelArgs) -> dict[str, dict[str, str]]:
    """Returns URI -> its objects' versions, for the models that are in a bucket."""
    models = map(open_model, list_models(args).values())
    return {model.location: model.versions for model in models if isinstance(model, BucketFiles)}


def add_adapter_fingerprint(files: Mapping[str, str], args: ModelArgs) -> dict[str, str]:
    """Adds the single `adapter` as it is now. Replicas follow its changes, so it's only final once it's replaced."""
    if args.adapter is None:
        return dict(files)
    try:
        fingerprint = fingerprint_content(Model(args.adapter))
    except (RaylmError, OSError):  # losing the old adapter must not block an upgrade
        fingerprint = UNKNOWN
    return {**files, "adapter": fingerprint}
