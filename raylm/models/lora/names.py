"""Translates an adapter's names for the class that raylm loads its base model with.

A multimodal checkpoint has several classes, which nest the same text decoder differently: its blocks are `model.layers`
in the text-only class, and `model.language_model.layers` or `language_model.model.layers` in the others. PEFT saves the
names of whichever class was trained. Below these wrappers the names agree, so no family needs a rule of its own.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

PEFT_PREFIX = "base_model.model."
NON_TEXT = re.compile(r"\b(\w*(vision|audio|projector)\w*|visual|image_tower|connector)\.")
"""Matches the names of modules outside the text decoder, which differ between versions of Transformers."""

_ROOT = re.compile(r"(?:(?:model|language_model|text_model)\.)*[^.]*")
"""Matches a name up to its first part that isn't a wrapper, such as `model.language_model.layers`."""
_NAME_LISTS = ("modules_to_save", "modules_to_tie", "target_parameters", "feedforward_modules")


@dataclass(frozen=True, slots=True)
class Translation:
    """How an adapter reads in a model's names.

    Attributes:
        roots: The start of a module's name in the adapter -> in the model, for those that differ.
        tensors: A tensor's name in the file -> in the model, for all tensors that the model needs.
        ignored: The tensors for a vision or audio tower that the model lacks.
        settings: The entries of adapter_config.json to replace.
    """

    roots: dict[str, str]
    tensors: dict[str, str]
    ignored: set[str]
    settings: dict[str, Any]


def translate_adapter(config: Mapping[str, Any], tensors: Collection[str], modules: Collection[str]) -> Translation:
    """Returns an adapter's names for a model. Names that the model has no counterpart for stay as they are.

    Args:
        config: The content of adapter_config.json.
        tensors: The names in its safetensors file.
        modules: The names of the model's modules.
    """
    names = [name.removeprefix(PEFT_PREFIX) for name in tensors]
    roots = match_roots(names, modules)
    known_roots = {_get_root(module) for module in modules}
    needed = {}
    ignored = set()
    for tensor, name in zip(tensors, names, strict=True):
        new_name = rename(name, roots)
        if roots and NON_TEXT.search(name) and _get_root(new_name) not in known_roots:
            ignored.add(tensor)
        else:
            needed[tensor] = tensor.removesuffix(name) + new_name
    return Translation(roots, needed, ignored, _translate_settings(config, names, modules, roots) if roots else {})


def match_roots(names: Iterable[str], modules: Iterable[str]) -> dict[str, str]:
    """Returns `Translation.roots` for an adapter's names, which come without PEFT's prefix."""
    known = list(dict.fromkeys(map(_get_root, modules)))
    by_part = {root.rpartition(".")[2]: root for root in reversed(known)}
    unknown = set(map(_get_root, names)).difference(known)
    return {root: by_part[part] for root in sorted(unknown) if (part := root.rpartition(".")[2]) in by_part}


def rename(name: str, roots: Mapping[str, str]) -> str:
    """Returns the model's name for one of an adapter's, which comes without PEFT's prefix."""
    root = _get_root(name)
    return roots.get(root, root) + name.removeprefix(root)


def get_pattern_value(patterns: Mapping[str, Any] | None, module: str, default: Any = None) -> Any:
    """Returns a module's entry in `rank_pattern` or `alpha_pattern`: the first one that matches the end of its name."""
    for pattern, value in (patterns or {}).items():
        with suppress(re.error):
            if re.match(rf"(.*\.)?({pattern})$", module):
                return value
    return default


def _get_root(name: str) -> str:
    match = _ROOT.match(name)
    assert match is not None
    return match[0]


def _translate_settings(
    config: Mapping[str, Any], names: Iterable[str], modules: Collection[str], roots: Mapping[str, str]
) -> dict[str, Any]:
    """Lists the adapted modules by full name. A regular expression can't be translated, and a short name such as
    `q_proj` would also match a vision tower that the adapter never saw."""
    parents = {name[: dot.start()] for name in names for dot in re.finditer(r"\.", name)}
    targeted = (name for name in sorted(parents) if _is_targeted(name, config.get("target_modules") or ()))
    adapted = {name: rename(name, roots) for name in targeted if rename(name, roots) in modules}
    settings: dict[str, Any] = {"target_modules": list(adapted.values()), "exclude_modules": None}
    for key in _NAME_LISTS:
        if isinstance(config.get(key), list):
            settings[key] = [rename(name, roots) for name in config[key]]
    if isinstance(tokens := config.get("trainable_token_indices"), dict):
        settings["trainable_token_indices"] = {rename(name, roots): ids for name, ids in tokens.items()}
    for key, default in (("rank_pattern", config.get("r")), ("alpha_pattern", config.get("lora_alpha"))):
        if patterns := config.get(key):
            values = {new: get_pattern_value(patterns, old, default) for old, new in adapted.items()}
            lost = {new: value for new, value in values.items() if value != get_pattern_value(patterns, new, default)}
            stale = {one for one in patterns if _matches_any(one, adapted) and not _matches_any(one, values)}
            settings[key] = lost | {one: value for one, value in patterns.items() if one not in {*stale, *lost}}
    return settings


def _matches_any(pattern: str, modules: Iterable[str]) -> bool:
    return any(get_pattern_value({pattern: True}, module) for module in modules)


def _is_targeted(name: str, targets: str | Collection[str]) -> bool:
    if isinstance(targets, str):
        with suppress(re.error):
            return targets == "all-linear" or re.fullmatch(targets, name) is not None
        return False
    return any(f".{name}".endswith(f".{target}") for target in targets)
