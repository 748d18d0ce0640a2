"""Checks a speculative decoding draft model against the target model, and builds vLLM's arguments.

The draft proposes token ids from its own vocabulary, so each id must mean the same text in both models. If padding or
added tokens make one vocabulary larger, vLLM 0.32 drafts only the shared tokens.
"""

import logging
from collections.abc import Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from raylm.config.speculative import SpeculationConfig
from raylm.engines.versions import has_vllm_0_36, supports_unequal_vocabularies
from raylm.errors import ConfigError, ModelError
from raylm.models.files.folder import is_adapter
from raylm.models.files.hub_snapshot import is_snapshot, resolve_commit
from raylm.models.files.opened import locate_model, open_model
from raylm.models.mtp import MTP_KEYS
from raylm.models.rope import get_max_positions

logger = logging.getLogger(__name__)

CPU_WORKER_EXTENSION = "raylm.engines.patches.cpu.CpuWorkerExtension"
"""`worker_extension_cls` on a CPU, unless the user sets another. Without it, speculation samples wrong tokens."""
_WHERE = "speculation.model"
_BLOCK_METHODS = ("dflash", "dspark")
_MTP_FAMILIES = ("qwen3_5", "qwen3_next", "qwen4_exp", "deepseek_v3", "glm4_moe", "ernie4_5_moe", "exaone_moe", "mimo")
"""Prefixes of model types that vLLM treats as MTP drafts, even if their config.json counts no MTP layers."""


def check_speculation_conflicts(
    config: SpeculationConfig | None, engine: Mapping[str, Any], *, use_gpu: bool = True
) -> None:
    """Raises ConfigError if speculation is set twice, or if `engine` sets an argument that it needs.

    Args:
        engine: vLLM's arguments as set by the user.
        use_gpu: Also True if the device isn't known yet.
    """
    if config is not None:
        for key in ("speculative_config", "worker_extension_cls"):
            if key in engine:
                raise ConfigError(f"engine.{key}", "can't be combined with speculation.", "Remove one of them.")
    elif not use_gpu and engine.get("speculative_config") and "worker_extension_cls" in engine:
        raise ConfigError(
            "engine.worker_extension_cls",
            "replaces the extension that engine.speculative_config needs on a CPU.",
            "Remove one of them.",
        )


def make_speculation_options(
    config: SpeculationConfig | None,
    target: str,
    *,
    use_gpu: bool,
    max_model_len: int | None = None,
    engine: Mapping[str, Any] | None = None,
) -> dict[str, Any]:
    """Returns vLLM's engine arguments for speculative decoding and the CPU engine fixes.

    Other arguments and errors: see `make_speculative_config`.

    Args:
        engine: vLLM's arguments as set by the user, which are not repeated in the result.

    Raises:
        ConfigError: `check_speculation_conflicts` finds a conflict.
    """
    engine = engine or {}
    check_speculation_conflicts(config, engine, use_gpu=use_gpu)
    options: dict[str, Any] = {}
    if config is not None:
        settings = make_speculative_config(config, target, use_gpu=use_gpu, max_model_len=max_model_len)
        options["speculative_config"] = settings
    if not use_gpu and "worker_extension_cls" not in engine:
        options["worker_extension_cls"] = CPU_WORKER_EXTENSION
    return options


def make_speculative_config(
    config: SpeculationConfig, target: str, *, use_gpu: bool, max_model_len: int | None = None
) -> dict[str, Any]:
    """Returns vLLM's `speculative_config` for a model.

    Downloads the configurations and tokenizers of models on the Hub.

    Args:
        target: Hub ID or folder of the model.
        max_model_len: Maximum number of tokens of a request, by default the model's.

    Raises:
        ConfigError: The method can't run on this device or with these packages.
        ModelError: The draft does not fit the model.
    """
    if config.spec.needs_gpu and not use_gpu:
        raise ConfigError("speculation.method", f"{config.method} needs a GPU.", "On a CPU, use suffix or draft_model.")
    if config.method == "suffix" and not has_vllm_0_36():
        config = _fit_to_arctic_inference(config)
    target_config = open_model(target).config
    if config.method == "mtp" and config.model is None and target_config and not _has_mtp_layers(target_config):
        raise ModelError(
            "speculation.method",
            f"mtp needs a model with multi-token prediction layers, but {target} has none.",
            "If they're published separately, like Gemma 4's assistant, set speculation.model to them. Otherwise, "
            "use eagle3 or suffix.",
        )
    if config.model is None:
        return config.build_speculative_config(use_gpu=use_gpu)
    draft = config.model if is_snapshot(Path(config.model)) else locate_model(config.model)
    if is_adapter(open_model(draft).fetch()):
        raise ModelError(
            _WHERE, f"{config.model} is a LoRA adapter, not a full model.", "Merge it: raylm adapter merge"
        )
    draft_config = open_model(draft).config
    settings = _fit_to_block(config, draft_config).build_speculative_config(draft, use_gpu=use_gpu)
    if not target_config or not draft_config:  # Mistral's own format has no config.json
        return settings
    if config.method == "draft_model":
        _check_draft_is_standalone(config.model, draft_config, target_config)
        if _vocabularies_differ_in_length(config.model, draft, draft_config, target, target_config):
            settings["use_heterogeneous_vocab"] = True
        _warn_if_context_is_short(config.model, draft_config, target_config, max_model_len)
    else:
        _check_hidden_size(config.model, draft_config, target, target_config)
    return settings


def make_draft_path_absolute(config: SpeculationConfig) -> SpeculationConfig:
    """Returns the config with an absolute draft path, for processes in a different working directory."""
    if config.model is None:
        return config
    resolve_commit(config.model)  # updates the cached branch
    return config.replace({"model": locate_model(config.model)})


def fetch_draft(config: SpeculationConfig | None, engine: Mapping[str, Any]) -> SpeculationConfig | None:
    """Returns the config with the draft model's folder on this node. Raises ModelError if it can't be downloaded."""
    from raylm.models.files.weight_files import resolve_engine_folder  # imports PyTorch

    if config is None or config.model is None:
        return config
    return config.replace({"model": resolve_engine_folder(config.model, engine, is_draft=True)})


def _fit_to_arctic_inference(config: SpeculationConfig) -> SpeculationConfig:
    """Returns the config for vLLM 0.32's suffix decoding, whose engine dies if the draft length depends on the load."""
    if isinstance(config.off_above, int):
        problem = "can't be combined with method=suffix, which vLLM 0.32 can't pause."
        raise ConfigError("speculation.off_above", problem, "Remove it.")
    if find_spec("arctic_inference") is None:
        remedy = "In raylm's source folder, run: make suffix-decoding (see docs/installation.md#suffix-decoding)."
        raise ConfigError("speculation.method", "suffix needs the package arctic-inference.", remedy)
    return config.replace({"off_above": None})


def _fit_to_block(config: SpeculationConfig, draft_config: Mapping[str, Any]) -> SpeculationConfig:
    """Returns the config with as many tokens as a DFlash or DSpark head was trained to propose, unless the user set it.

    A block starts with the last accepted token, whose position proposes one too if `sample_from_anchor` is set.
    """
    head = {**draft_config, **draft_config.get("dflash_config", {})}
    block_size = head.get("block_size") or head.get("dspark_block_size")
    if config.method not in _BLOCK_METHODS or config.num_speculative_tokens or not block_size:
        return config
    anchors_by_default = config.method == "dspark" and "speculators_config" not in head
    num_tokens = block_size if head.get("sample_from_anchor", anchors_by_default) else block_size - 1
    return config.replace({"num_speculative_tokens": num_tokens})


def _has_mtp_layers(model_config: Mapping[str, Any]) -> bool:
    text_config = _get_text_config(model_config)
    return any(text_config.get(key) or model_config.get(key) for key in MTP_KEYS)


def _check_draft_is_standalone(name: str, draft_config: Mapping[str, Any], target_config: Mapping[str, Any]) -> None:
    """Raises ModelError if vLLM would silently switch from `draft_model` to `mtp`."""
    if "backbone_hidden_size" in draft_config:
        raise ModelError(_WHERE, f"{name} holds another model's MTP layers.", "Set speculation.method=mtp.")
    if _has_mtp_layers(draft_config) or draft_config.get("model_type", "").startswith(_MTP_FAMILIES):
        method = "mtp" if _has_mtp_layers(target_config) else "ngram"
        raise ModelError(
            _WHERE,
            f"{name} can't be a draft model, because vLLM would load only its multi-token prediction layers.",
            f"Set speculation.method={method}, and remove speculation.model.",
        )


def _vocabularies_differ_in_length(
    name: str, draft: str, draft_config: Mapping[str, Any], target: str, target_config: Mapping[str, Any]
) -> bool:
    """Returns whether the vocabularies differ in length.

    Raises:
        ModelError: An id means one text in the draft's tokenizer and another in the model's, or vLLM needs equal
            lengths.
    """
    target_vocab = _read_vocabulary(target)
    draft_vocab = _read_vocabulary(draft)
    if target_vocab is not None and draft_vocab is not None:
        shared_ids = target_vocab.keys() & draft_vocab.keys()
        conflicts = sorted(token_id for token_id in shared_ids if target_vocab[token_id] != draft_vocab[token_id])
        if conflicts:
            first = conflicts[0]
            raise ModelError(
                _WHERE,
                f"{name} has a different vocabulary than {target}: {len(conflicts)} ids differ, for example {first}, "
                f"which is {draft_vocab[first]!r} in the draft and {target_vocab[first]!r} in the model.",
                "Use a draft with the model's tokenizer, such as a smaller model from the same family.",
            )
    draft_size = _get_text_config(draft_config).get("vocab_size")
    target_size = _get_text_config(target_config).get("vocab_size")
    if draft_size == target_size:
        return False
    if not supports_unequal_vocabularies():
        raise ModelError(
            _WHERE,
            f"{name} has {draft_size} token ids and {target} has {target_size}, which this vLLM version can't combine.",
            "Use a draft with the same vocab_size, speculation.method=ngram, or the packages from `make setup`.",
        )
    if draft_vocab is None or target_vocab is None:
        raise ModelError(
            _WHERE,
            f"{name} has {draft_size} token ids and {target} has {target_size}, but one of them has no tokenizer.json "
            "to compare.",
            "Copy tokenizer.json into the folder where it is missing.",
        )
    logger.info(
        "%s has %s token ids and %s has %s: only shared tokens are drafted",
        name,
        draft_size,
        target,
        target_size,
    )
    return True


def _warn_if_context_is_short(
    name: str, draft_config: Mapping[str, Any], target_config: Mapping[str, Any], max_model_len: int | None
) -> None:
    draft_length = get_max_positions(draft_config)
    request_length = max_model_len or get_max_positions(target_config)
    if draft_length is not None and request_length is not None and draft_length < request_length:
        logger.warning(
            "%s: %s supports %d tokens, but requests can have %d. While a longer request runs, no tokens are drafted. "
            "Set max_model_len=%d, or use a draft that supports more tokens.",
            _WHERE,
            name,
            draft_length,
            request_length,
            draft_length,
        )


def _check_hidden_size(
    name: str, draft_config: Mapping[str, Any], target: str, target_config: Mapping[str, Any]
) -> None:
    layers = draft_config.get("transformer_layer_config") or _get_text_config(draft_config)
    declared = draft_config.get("target_hidden_size") or draft_config.get("backbone_hidden_size")
    expected = declared or layers.get("hidden_size")
    actual = _get_text_config(target_config).get("hidden_size")
    if expected is not None and actual is not None and expected != actual:
        raise ModelError(
            _WHERE,
            f"{name} expects hidden states of size {expected}, but {target} has size {actual}.",
            "Use a head that was trained for this model.",
        )


def _read_vocabulary(model: str) -> dict[int, str] | None:
    """Returns the text of each token id, including added tokens, or None without a tokenizer.json."""
    file = open_model(model).fetch() / "tokenizer.json"
    if not file.is_file():
        return None
    from tokenizers import Tokenizer

    return {token_id: text for text, token_id in Tokenizer.from_file(str(file)).get_vocab().items()}


def _get_text_config(model_config: Mapping[str, Any]) -> Mapping[str, Any]:
    return model_config.get("text_config", model_config)
