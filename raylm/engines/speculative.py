"""Checks the draft for speculative decoding against the model, and returns vLLM's settings for it.

A draft model proposes token ids of its own vocabulary, so an id must mean the same text in both models. If one
vocabulary is longer, because of padding or additional tokens, vLLM drafts only tokens that both have.
"""

import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from raylm.config.speculative import SpeculationConfig
from raylm.errors import ConfigError, ModelError
from raylm.models.folder import fetch_model_files, is_adapter, locate_model, read_config_json, resolve_model_folder
from raylm.models.rope import get_max_positions

logger = logging.getLogger(__name__)

CPU_WORKER_EXTENSION = "raylm.engines.patches.cpu.CpuWorkerExtension"
"""`worker_extension_cls` on a CPU, unless the user sets another. Without it, speculation samples wrong tokens."""
_WHERE = "speculation.model"
# Keys under which a configuration stores the number of layers for multi-token prediction.
_MTP_KEYS = ("num_nextn_predict_layers", "mtp_num_hidden_layers", "num_mtp_modules", "mtp_config")


def check_speculation_conflicts(
    section: SpeculationConfig | None, engine: Mapping[str, Any], *, use_gpu: bool = True
) -> None:
    """Raises ConfigError if speculation is set twice, or if `engine` sets an argument that it needs.

    engine: vLLM's arguments as set by the user. use_gpu: True if it is not known yet.
    """
    if section is not None:
        for key in ("speculative_config", "worker_extension_cls"):
            if key in engine:
                raise ConfigError(f"engine.{key}", "excludes speculation.", "Remove one of them.")
    elif not use_gpu and engine.get("speculative_config") and "worker_extension_cls" in engine:
        raise ConfigError(
            "engine.worker_extension_cls",
            "replaces the extension that engine.speculative_config needs on a CPU.",
            "Remove one of them.",
        )


def make_speculation_options(
    section: SpeculationConfig | None,
    target: str,
    *,
    use_gpu: bool,
    max_model_len: int | None = None,
    engine: Mapping[str, Any] | None = None,
) -> dict[str, Any]:
    """Returns vLLM's engine arguments for speculation, and for the fixes of its CPU engine.

    engine: vLLM's arguments as set by the user, which are not repeated in the result. Raises ConfigError as
    `check_speculation_conflicts` does. Other arguments and errors: see `make_speculative_config`.
    """
    engine = engine or {}
    check_speculation_conflicts(section, engine, use_gpu=use_gpu)
    options: dict[str, Any] = {}
    if section is not None:
        settings = make_speculative_config(section, target, use_gpu=use_gpu, max_model_len=max_model_len)
        options["speculative_config"] = settings
    if not use_gpu and "worker_extension_cls" not in engine:
        options["worker_extension_cls"] = CPU_WORKER_EXTENSION
    return options


def make_speculative_config(
    section: SpeculationConfig, target: str, *, use_gpu: bool, max_model_len: int | None = None
) -> dict[str, Any]:
    """Returns vLLM's `make_speculative_config` for a model.

    target: hub id or folder of the model, as returned by `resolve_model_folder`. max_model_len: maximum number of
    tokens of a request, by default the model's. Downloads the configurations and tokenizers of models on the hub.
    Raises ModelError if the draft does not fit the model.
    """
    config = read_config_json(target)
    if section.method == "mtp" and config and not any(_text(config).get(key) or config.get(key) for key in _MTP_KEYS):
        raise ModelError(
            "speculation.method",
            f"mtp needs a model with layers for multi-token prediction, and {target} has none.",
            "Set speculation.method=ngram, or draft_model with a draft.",
        )
    if section.model is None:
        return section.engine_settings(use_gpu=use_gpu)
    draft = resolve_model_folder(section.model)
    settings = section.engine_settings(draft, use_gpu=use_gpu)
    if is_adapter(fetch_model_files(["adapter_config.json"], draft)):
        raise ModelError(
            _WHERE, f"{section.model} is a LoRA adapter, not a full model.", "Merge it: raylm adapter merge"
        )
    drafter = read_config_json(draft)
    if not config or not drafter:  # vLLM reports why they cannot be downloaded
        return settings
    if section.method == "draft_model":
        if _vocabularies_differ_in_length(section.model, draft, drafter, target, config):
            settings["use_heterogeneous_vocab"] = True
        _warn_of_few_positions(section.model, drafter, config, max_model_len)
    else:
        _check_hidden_size(section.model, drafter, target, config)
    return settings


def make_draft_path_absolute(section: SpeculationConfig) -> SpeculationConfig:
    """Returns the section with an absolute path of the draft, for processes with another working directory."""
    if section.model is None:
        return section
    return section.model_copy(update={"model": locate_model(section.model).path})


def _vocabularies_differ_in_length(
    name: str, draft: str, drafter: Mapping[str, Any], target: str, config: Mapping[str, Any]
) -> bool:
    """Returns whether the vocabularies differ in length.

    Raises ModelError if an id means one text in the draft's tokenizer and another in the model's.
    """
    ours = _texts(target)
    theirs = _texts(draft)
    if ours is not None and theirs is not None:
        conflicts = sorted(number for number in ours.keys() & theirs.keys() if ours[number] != theirs[number])
        if conflicts:
            first = conflicts[0]
            raise ModelError(
                _WHERE,
                f"{name} has a different vocabulary than {target}: {len(conflicts)} ids differ, for example {first}, "
                f"which is {theirs[first]!r} in the draft and {ours[first]!r} in the model.",
                "Use a draft with the model's tokenizer. raylm distill-draft makes one.",
            )
    rows = _text(drafter).get("vocab_size")
    wanted = _text(config).get("vocab_size")
    if rows == wanted:
        return False
    if theirs is None or ours is None:
        raise ModelError(
            _WHERE,
            f"{name} has {rows} token ids and {target} has {wanted}, but one of them has no tokenizer.json to compare.",
            "Copy tokenizer.json into the folder where it is missing.",
        )
    logger.info("%s has %s token ids and %s has %s: only tokens that both have are drafted", name, rows, target, wanted)
    return True


def _warn_of_few_positions(
    name: str, drafter: Mapping[str, Any], config: Mapping[str, Any], max_model_len: int | None
) -> None:
    supported = get_max_positions(drafter)
    longest = max_model_len or get_max_positions(config)
    if supported is not None and longest is not None and supported < longest:
        logger.warning(
            "%s: %s supports %d tokens, but requests can have %d. While a longer request runs, no tokens are drafted. "
            "Set max_model_len=%d, or use a draft that supports more tokens.",
            *(_WHERE, name, supported, longest, supported),
        )


def _check_hidden_size(name: str, drafter: Mapping[str, Any], target: str, config: Mapping[str, Any]) -> None:
    expected = drafter.get("target_hidden_size", drafter.get("hidden_size"))
    actual = _text(config).get("hidden_size")
    if expected is not None and actual is not None and expected != actual:
        raise ModelError(
            _WHERE,
            f"{name} expects hidden states of size {expected}, but {target} has size {actual}.",
            "Use a head that was trained for this model.",
        )


def _texts(model: str) -> dict[int, str] | None:
    """Returns the text of each token id, including added tokens, or None without a tokenizer.json."""
    file = Path(fetch_model_files(["tokenizer.json"], model)) / "tokenizer.json"
    if not file.is_file():
        return None
    from tokenizers import Tokenizer

    return {number: text for text, number in Tokenizer.from_file(str(file)).get_vocab().items()}


def _text(config: Mapping[str, Any]) -> Mapping[str, Any]:
    return config.get("text_config", config)
