"""Converts our configuration to `vllm serve` arguments, so that vLLM's own parser validates them."""

import json
import logging
from collections.abc import Mapping
from typing import Any

from pydantic import JsonValue

from raylm.config.serving import ModelArgs
from raylm.config.shared import ModelConfig
from raylm.data.templates.final_space import trim_generation_prompt
from raylm.data.templates.resolve import AUTO, load_chat_template
from raylm.engines.speculative import make_speculation_options
from raylm.engines.tool_parsers import find_tokenizer_folder, make_tool_options, read_chat_template
from raylm.engines.vllm_engine import add_image_options, choose_engine_dtype, load_engine_tokenizer
from raylm.models.files.export_record import ExportRecord, find_record
from raylm.models.files.folder import derive_model_name, is_embedding_model
from raylm.models.files.generation_config import list_eos_token_ids
from raylm.models.files.opened import open_model
from raylm.models.image_options import check_image_options
from raylm.serving.lora.checks import make_lora_options
from raylm.serving.thinking import make_thinking_options
from raylm.storage.paths import parse_path

logger = logging.getLogger(__name__)

RESERVED = {
    "model": "model",
    "served_model_name": "name",
    "max_model_len": "max_model_len",
    "dtype": "dtype",
    "api_key": "api_key_file",
    "host": "host",
    "port": "port",
    "ssl_certfile": "tls_cert_file",
    "ssl_keyfile": "tls_key_file",
}
"""Arguments that users cannot set in `engine`, and the options that set them instead."""
JSON_LISTS = ("allowed_origins", "allowed_methods", "allowed_headers")
"""Arguments for which vLLM's parser expects a list as one JSON string."""
NO_DOMAIN = "none (the server's engine.allowed_media_domains is not set)"
"""An `allowed_media_domains` entry that matches no host, since vLLM treats an empty list as allowing every host. It's
worded as an explanation because vLLM's error message shows the list."""


def is_pooling(args: ModelArgs) -> bool:
    """Returns whether the settings or the model call for embeddings or scores instead of text."""
    if args.engine.get("runner", "auto") != "auto":
        return bool(args.engine["runner"] == "pooling")
    model = open_model(args.model, args.engine.get("revision"))
    return is_embedding_model(model.fetch()) or model.has_score_head


def get_served_name(args: ModelArgs) -> str:
    """Returns the name that clients send as `model`: `name` if set, otherwise the folder, file or run name."""
    return args.name or derive_model_name(args.model)


def add_adapter_settings(args: ModelArgs) -> ModelArgs:
    """Applies the adapter's RoPE scaling, template and image options. Raises ConfigError if they're incompatible."""
    record = find_record(parse_path(args.adapter)) if args.adapter else ExportRecord()
    if record.rope and not args.rope:
        logger.info("%s gets its adapter's RoPE scaling, even for requests without the adapter", args.model)
    has_template = "template" in args.model_fields_set or "chat_template" in args.engine
    if not has_template and record.template_setting not in (None, AUTO):
        logger.info("%s gets its adapter's chat template, even for requests without the adapter", args.model)
        args = args.replace({"template": record.template_setting})
    options = record.image_processor
    source = {name: args.engine[name] for name in ("revision", "trust_remote_code") if name in args.engine}
    if options:
        check_image_options(
            ModelConfig(path=args.model, image_processor=options, **source), "adapter's image_processor"
        )
    return args.replace({"engine": add_image_options(args.engine, options), "rope": args.rope or record.rope})


def resolve_template(args: ModelArgs) -> ModelArgs:
    """Converts `template` to vLLM arguments: the same Jinja template and end tokens that an export would have.

    Raises:
        RaylmError: The template is invalid or doesn't fit the tokenizer.
    """
    if args.template == AUTO:
        return _trim_own_template(args)
    tokenizer = load_engine_tokenizer(args.model, args.engine)
    template = load_chat_template(args.template, tokenizer, args.model)
    config = open_model(args.model, args.engine.get("revision")).text_config
    generation = dict(args.engine.get("override_generation_config") or {})
    end_ids = [
        *map(tokenizer.convert_tokens_to_ids, template.get_end_tokens()),
        *list_eos_token_ids(config.get("eos_token_id")),
        *list_eos_token_ids(generation.get("eos_token_id")),
    ]
    generation["eos_token_id"] = list(dict.fromkeys(end_ids))  # see `add_overridden_end_tokens`
    engine = {**args.engine, "chat_template": template.to_jinja(), "override_generation_config": generation}
    return args.replace({"template": AUTO, "engine": engine})


def _trim_own_template(args: ModelArgs) -> ModelArgs:
    """Ends a model's prompts where training does, if its own template would end them with a space."""
    if "chat_template" in args.engine:
        return args
    own = read_chat_template({}, find_tokenizer_folder(args.model, args.engine))
    trimmed = trim_generation_prompt(own)
    return args if trimmed == own else args.replace({"engine": {**args.engine, "chat_template": trimmed}})


def build_vllm_argv(
    args: ModelArgs,
    folder: str,
    *,
    on_cpu: bool,
    native_bf16: bool,
    tokenizer: str | None = None,
    may_measure: bool = True,
) -> list[str]:
    """Returns the command-line arguments of `vllm serve`. Values in `engine` override our defaults.

    Args:
        folder: The model's folder, URI or Hub ID.
        on_cpu: Whether the replica runs on a CPU.
        native_bf16: Whether its device supports bf16 natively.
        tokenizer: Folder of the tokenizer, if it is not `folder`.
        may_measure: See `choose_inference_precision`.

    Raises:
        ModelError: The draft model is incompatible with the target.
        ConfigError: `engine` sets an argument that speculation needs.
    """
    names = [get_served_name(args), *args.aliases]
    files = str(open_model(folder, args.engine.get("revision")).fetch())
    dtype = choose_replica_dtype(args, folder, on_gpu=not on_cpu, has_bf16=native_bf16, may_measure=may_measure)
    settings: dict[str, Any] = {"model": folder, "served_model_name": names, "dtype": dtype}
    if args.max_model_len is not None:
        settings["max_model_len"] = args.max_model_len
    if on_cpu:
        settings["enforce_eager"] = True
        settings["kv_cache_memory_bytes"] = int(args.kv_cache_gib * 2**30)
    settings |= make_speculation_options(
        args.speculation, files, use_gpu=not on_cpu, max_model_len=args.max_model_len, engine=args.engine
    )
    settings |= make_lora_options(args, on_cpu=on_cpu)  # its worker extension includes speculation's
    settings |= make_tool_options(args.tool_call_parser, args.engine, tokenizer or folder) | args.engine
    settings |= make_thinking_options(args, tokenizer or folder)
    settings["allowed_media_domains"] = settings.get("allowed_media_domains") or [NO_DOMAIN]
    return [word for key, value in settings.items() for word in _format_argument(key, value)]


def choose_replica_dtype(args: ModelArgs, folder: str, *, on_gpu: bool, has_bf16: bool, may_measure: bool) -> str:
    """Returns `choose_engine_dtype` for a replica, with its adapters."""
    options = {"enable_lora": bool(args.adapter or args.adapters), **args.engine}
    return choose_engine_dtype(
        args.dtype, folder, options, on_gpu=on_gpu, has_bf16=has_bf16, adapter=args.adapter, may_measure=may_measure
    )


def _format_argument(key: str, value: JsonValue | tuple[JsonValue, ...]) -> list[str]:
    """Converts one argument to command-line words. A value of None omits the argument."""
    flag = f"--{key.replace('_', '-')}"
    if value is None:
        return []
    if isinstance(value, bool):
        return [flag if value else f"--no-{flag[2:]}"]
    if isinstance(value, Mapping):
        return [flag, json.dumps(dict(value))]
    if key in JSON_LISTS:
        return [flag, json.dumps(value if isinstance(value, list | tuple) else [value])]
    if isinstance(value, list | tuple):
        return [flag, *map(str, value)]
    return [flag, str(value)]
