"""Keeps config files written by Transformers 5 readable by Transformers 4, and by tools such as llama.cpp's converter.

Without the old keys, Transformers 4 silently uses defaults, such as a RoPE base of 10,000 or 128 experts. Renamed keys
are found by comparing against the base model's file, so no per-family list is needed. This can go once exports no
longer need to load in Transformers 4.
"""

import dataclasses
import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import JsonValue

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

JsonObject = dict[str, Any]
"""Content of a JSON file, or of a part of it."""

_STALE_TOKENIZER_KEYS = re.compile(r"chat_template|auto_map|device_map|slow_tokenizer_class|.*name_or_path|.*_file")
"""A base's keys that training may have changed, or that refer to its own files and machine."""


def add_tokenizer_keys(written: JsonObject, base: Mapping[str, Any], tokenizer_file: Path) -> None:
    """Changes the content of tokenizer_config.json, so that Transformers 4 and other tools read the same tokenizer.

    Args:
        base: Content of the base model's tokenizer_config.json; may be empty.
        tokenizer_file: The tokenizer.json that was written.
    """
    if isinstance(written.get("extra_special_tokens"), list):
        written["additional_special_tokens"] = written.pop("extra_special_tokens")
    if written.get("tokenizer_class") == "TokenizersBackend":
        written["tokenizer_class"] = "PreTrainedTokenizerFast"
    for key, value in base.items():
        is_list = key == "extra_special_tokens" and isinstance(value, list)  # renamed above
        if not (is_list or _STALE_TOKENIZER_KEYS.fullmatch(key)):
            written.setdefault(key, value)
    for key in ("backend", "is_local", "local_files_only"):
        written.pop(key, None)
    if tokenizer_file.is_file():
        _describe_tokenizer_file(written, tokenizer_file)


def _describe_tokenizer_file(written: JsonObject, file: Path) -> None:
    """Sets the keys that Transformers 5 leaves to tokenizer.json. A base's values may differ from what was trained."""
    from tokenizers import Tokenizer

    tokenizer = Tokenizer.from_file(str(file))
    written["added_tokens_decoder"] = {
        str(index): token.__getstate__() for index, token in sorted(tokenizer.get_added_tokens_decoder().items())
    }
    tokenizer.no_padding()
    encoded = tokenizer.encode("a")
    for key, position in (("add_bos_token", 0), ("add_eos_token", -1)):
        if key in written and encoded.ids:
            written[key] = bool(encoded.special_tokens_mask[position])


def add_config_keys(written: JsonObject, base: Mapping[str, Any], hf_config: "PreTrainedConfig | None") -> None:
    """Adds older keys to the content of config.json, with the values of the written model.

    Args:
        base: Content of config.json of the model that was loaded; may be empty.
        hf_config: The Transformers configuration that was written, or None if the file is a copy.
    """
    _add_rope(written)
    if hf_config is not None:
        _add_renamed(written, base, hf_config)
    if "dtype" in written and ("torch_dtype" in base or "torch_dtype" in written):
        written["torch_dtype"] = written["dtype"]


def _add_renamed(written: JsonObject, base: Mapping[str, Any], hf_config: "PreTrainedConfig") -> None:
    from transformers import GenerationConfig, PreTrainedConfig

    for key, sub_config in vars(hf_config).items():
        if isinstance(sub_config, PreTrainedConfig) and key in written:
            _add_renamed(written[key], base.get(key) or {}, sub_config)
    config_class = type(hf_config)
    fields = {field.name for field in dataclasses.fields(config_class)}
    for alias, key in config_class.attribute_map.items():
        if key in written and (alias in base or alias in fields):
            written.setdefault(alias, written[key])
    _copy_from_text_config(written, base)
    loaded = _try_load_config(config_class, base) if base else None
    if loaded is None:
        return
    # A key such as a pattern of layers does not hold for a model with fewer layers.
    has_same_layers = getattr(loaded, "num_hidden_layers", None) == getattr(hf_config, "num_hidden_layers", None)
    generation_keys = vars(GenerationConfig())
    for key, value in base.items():
        if key.startswith("_") or key in generation_keys or key == "torch_dtype" or hasattr(hf_config, f"_{key}"):
            continue  # not about the architecture
        if key in written:
            if isinstance(value, list) and value != written[key]:  # entries that are renamed, as in layer_types
                _set_if_equivalent(written, key, value, config_class)
        elif isinstance(getattr(config_class, key, None), property) and key != "rope_scaling":
            _set_if_equivalent(written, key, getattr(hf_config, key), config_class)
        elif has_same_layers and key not in vars(loaded):  # loading has converted it to other keys
            _set_if_equivalent(written, key, value, config_class)


def _copy_from_text_config(written: JsonObject, base: Mapping[str, Any]) -> None:
    """Restores the keys that Transformers 5 moves into `text_config`, and updates copies that the base has of them."""
    base_text = base.get("text_config") or {}
    for key, value in (written.get("text_config") or {}).items():
        if key not in base or key.startswith("_") or key in ("model_type", "dtype"):
            continue
        is_copy = key in base_text and written.get(key) == base[key] == base_text[key]
        if is_copy or key not in written:
            written[key] = value


def _set_if_equivalent(written: JsonObject, key: str, value: JsonValue, config_class: "type[PreTrainedConfig]") -> None:
    """Sets a key unless Transformers 5 would then load another configuration, which shows that the value is stale."""
    before = _try_load_config(config_class, written)
    after = _try_load_config(config_class, {**written, key: value})
    if before is None or after is None:
        return
    expected = before.to_dict()
    if after.to_dict() in (expected, {key: value, **expected}):  # an unused key becomes an attribute
        written[key] = value


def _try_load_config(config_class: "type[PreTrainedConfig]", content: Mapping[str, Any]) -> "PreTrainedConfig | None":
    """Returns the configuration of this class that a file would give, or None if the class refuses it."""
    try:
        return config_class(**json.loads(json.dumps(content), object_hook=_decode_float))
    except Exception:  # each class validates its own keys
        return None


def _decode_float(content: JsonObject) -> JsonObject | float:
    """Decodes special floats: Transformers 5 writes infinity as {"__float__": "Infinity"}."""
    return float(content["__float__"]) if "__float__" in content else content


def _add_rope(config: JsonObject) -> None:
    for part in config.values():
        if isinstance(part, dict):  # such as text_config
            _add_rope(part)
    rope = dict(config.get("rope_parameters") or {})
    if config.get("model_type") in ("gemma3_text", "gemma3n_text", "olmo3"):  # layers with a window have another base
        config["rope_local_base_freq"] = rope["sliding_attention"]["rope_theta"]
        rope = dict(rope["full_attention"])
    if "rope_theta" not in rope:
        return
    is_neox = config.get("model_type", "").startswith("gpt_neox")
    config["rotary_emb_base" if is_neox else "rope_theta"] = rope.pop("rope_theta")
    if "partial_rotary_factor" in rope:
        config["rotary_pct" if is_neox else "partial_rotary_factor"] = rope.pop("partial_rotary_factor")
    if rope.get("rope_type") == "longrope":  # Phi-3 requires this form
        rope = {"type": rope.pop("rope_type"), **{key: rope[key] for key in rope if key not in config}}
    if rope != {"rope_type": "default"}:
        config["rope_scaling"] = rope
