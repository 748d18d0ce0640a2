"""Checks whether vLLM can serve an adapter and raylm can train it, without loading its weights.

vLLM reports some errors only during a forward pass, or not at all: it copies undersized matrices into larger ones, and
ignores full embeddings and modules missing from the base. So we check the names and shapes in the safetensors header
against the base model. As a result, adapters on embeddings, output layers and fused experts must be merged, even though
vLLM could serve some of them.
"""

import json
import logging
import math
import re
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any, BinaryIO

from raylm.cluster.ray_jobs import suggest_upload
from raylm.config.trainer import LoraConfig
from raylm.errors import ModelError
from raylm.models.files.download import parse_model_path
from raylm.models.files.opened import open_model
from raylm.models.lora.names import NON_TEXT, get_pattern_value, match_roots, rename, translate_adapter
from raylm.models.sizes import has_experts
from raylm.storage.files import LFS_POINTER, LFS_START, is_lfs_pointer
from raylm.storage.paths import AnyPath, read_file_size, to_location
from raylm.storage.safetensors_header import parse_header
from raylm.utils.patterns import matches_name_parts

logger = logging.getLogger(__name__)

CONFIG_FILE = "adapter_config.json"
WEIGHTS_FILE = "adapter_model.safetensors"
PICKLE_FILES = ("adapter_model.bin", "adapter_model.pt")
SERVABLE_RANKS = (1, 8, 16, 32, 64, 128, 256, 320, 512)
"""Valid values of vLLM's `max_lora_rank`."""
MERGEABLE_TYPES = ("LORA", "ADALORA", "IA3", "LOHA", "LOKR", "TRAINABLE_TOKENS")

Shape = tuple[int, ...]

TRAIN_ON_MERGED = "Merge it (raylm adapter merge ADAPTER --output MODEL) and train a new adapter on the result."
SERVE_MERGED = "Merge it (raylm adapter merge ADAPTER --output MODEL) and serve the result."
_COPY = "Copy the adapter folder again."
_MAX_CONFIG_BYTES = 100 * 2**20
# Initializations that do not change the weights of the base. Others do, such as PiSSA, OLoRA and LoftQ.
_PLAIN_INITS = ("gaussian", "eva", "orthogonal", "mica", "lora_ga")
_FEATURES = {
    "use_dora": "uses DoRA",
    "modules_to_save": "contains full modules (modules_to_save)",
    "trainable_token_indices": "contains embeddings of new tokens (trainable_token_indices)",
    "lora_bias": "has biases (lora_bias)",
    "alora_invocation_tokens": "is an activated LoRA (alora_invocation_tokens)",
    "layer_replication": "replicates layers (layer_replication)",
    "target_parameters": "adapts experts or other parameters (target_parameters)",
    "use_bdlora": "is block-diagonal (use_bdlora)",
    "use_qalora": "uses QALoRA",
}

_TRAINABLE = ("use_dora", "modules_to_save", "trainable_token_indices")
_TRAINABLE_PARAMETER = re.compile(r"(.*\.)?((gate_up|up|down)_proj|(gate|up|down)_proj\.weight)")
"""Matches the entries of `target_parameters` that raylm trains: experts, and the feed-forward layers next to them."""
_UNMERGEABLE = ("alora_invocation_tokens", "layer_replication")


def round_up_lora_rank(rank: int) -> int | None:
    """Returns the smallest value of `max_lora_rank` that is at least `rank`, or None if there is none."""
    return next((allowed for allowed in SERVABLE_RANKS if allowed >= rank), None)


def changes_base_weights(init_lora_weights: object) -> bool:
    """Returns whether loading an adapter with this initialization rewrites the base model's weights."""
    return isinstance(init_lora_weights, str) and init_lora_weights.lower() not in _PLAIN_INITS


def read_adapter_config(stream: BinaryIO, where: str) -> dict[str, Any]:
    """Reads adapter_config.json from a stream. Raises ModelError if it isn't a JSON object."""
    try:
        config = json.loads(stream.read(_MAX_CONFIG_BYTES).decode())
    except ValueError:
        config = None
    if not isinstance(config, dict):
        raise ModelError(where, f"{CONFIG_FILE} is not a JSON object.", _COPY)
    return config


def read_shapes(stream: BinaryIO, where: str, *, num_bytes: int | None = None) -> dict[str, Shape]:
    """Reads the names and shapes of tensors from the header of a safetensors file.

    Args:
        num_bytes: Size of the file, if it is known, to detect incomplete files.

    Raises:
        ModelError: The file is damaged or incomplete.
    """
    try:
        return {name: entry.shape for name, entry in parse_header(stream, file_bytes=num_bytes).items()}
    except ValueError:
        stream.seek(0)
        if is_lfs_pointer(stream.read(len(LFS_START))):
            raise ModelError(f"{where}: {WEIGHTS_FILE}", *LFS_POINTER) from None
        raise ModelError(where, f"{WEIGHTS_FILE} is not a complete safetensors file.", _COPY) from None


def read_adapter(folder: AnyPath, where: str) -> tuple[dict[str, Any], dict[str, Shape]]:
    """Returns an adapter's configuration and tensor shapes.

    Raises:
        ModelError: The folder's configuration or safetensors file is missing or damaged.
    """
    config = folder / CONFIG_FILE
    weights = folder / WEIGHTS_FILE
    if not config.is_file():
        remedy = "Use a PEFT adapter folder, such as RUN/adapter."
        if not folder.is_dir():
            remedy = suggest_upload(str(folder)) or remedy
        raise ModelError(where, f"has no {CONFIG_FILE}, so it is not an adapter folder.", remedy)
    if not weights.is_file():
        check_not_pickled(folder, where)
        raise ModelError(where, f"has no {WEIGHTS_FILE}.", _COPY)
    with config.open("rb") as config_stream, weights.open("rb") as weights_stream:
        shapes = read_shapes(weights_stream, where, num_bytes=read_file_size(weights))
        return read_adapter_config(config_stream, where), shapes


def check_adapter_folder(folder: str, model: str) -> int:
    """Checks that vLLM can serve an adapter with `model`, a folder or Hub ID.

    Returns:
        Its rank.

    Raises:
        ModelError: vLLM can't serve it.
    """
    config, shapes = read_adapter(parse_model_path(folder), folder)
    return check_servable(config, shapes, folder, linear=read_linear_shapes(model))


def adopt_adapter_settings(config: LoraConfig) -> LoraConfig:
    """Takes the `lora` settings from the adapter that training continues from.

    Raises:
        ModelError: raylm cannot train the adapter, or a setting contradicts it.
    """
    assert config.adapter is not None
    folder = parse_model_path(config.adapter)
    where = f"lora.adapter={config.adapter}"
    adapter_config, shapes = read_adapter(folder, where)
    _check_trainable(adapter_config, shapes, where)
    settings = {
        "rank": adapter_config["r"],
        "alpha": adapter_config["lora_alpha"],
        "target_modules": _read_targets(shapes, config),
        **{key: adapter_config.get(key) or False for key in ("use_rslora", "use_dora")},
        **_read_rank_settings(adapter_config),
        # For reward models, PEFT always trains the score head and lists its possible names.
        "modules_to_save": tuple(sorted({*(adapter_config.get("modules_to_save") or ())} - {"score", "classifier"})),
    }
    if adapter_config.get("trainable_token_indices"):
        settings["trainable_tokens"] = True
    listed = adapter_config.get("trainable_token_indices") or {}  # a list for the embedding, or a list for each layer
    trained_token_ids = set(listed) if isinstance(listed, list) else set().union(*listed.values())
    if not trained_token_ids.issuperset(config.trainable_token_indices):
        problem = f"{where} does not contain these tokens."
        remedy = "Merge the adapter with raylm adapter merge, set model.path to the result, and remove lora.adapter."
        raise ModelError("lora.trainable_token_indices", problem, remedy)
    for key in sorted(config.model_fields_set & settings.keys()):
        value = getattr(config, key)
        comparable = tuple(sorted(value)) if isinstance(value, tuple) else value
        if key == "modules_to_save" and adapter_config.get("ensure_weight_tying") and {*value} < {*settings[key]}:
            continue  # either tied name stands for both
        if comparable != settings[key] and not (value == "auto" and settings[key]):
            shown = list(settings[key]) if isinstance(settings[key], tuple) else settings[key]
            raise ModelError(
                f"lora.{key}", f"{value} conflicts with {where}, which has {shown}.", "Remove the setting."
            )
    if config.dropout and adapter_config.get("target_parameters"):
        raise ModelError("lora.dropout", f"PEFT does not support it for the experts of {where}.", "Set lora.dropout=0.")
    if "dropout" not in config.model_fields_set:
        settings["dropout"] = adapter_config.get("lora_dropout") or 0.0
    return config.replace({**settings, "adapter": to_location(folder)})


def _read_targets(tensors: Iterable[str], config: LoraConfig) -> tuple[str, ...]:
    """Returns `config`'s patterns if they describe the adapted modules, or else the last parts of their names."""
    matches = (re.fullmatch(r"(.+)\.lora_(?:embedding_)?A(?:\.weight)?", name) for name in tensors)
    modules = {match[1] for match in matches if match and not match[1].endswith((".experts", ".base_layer"))}
    if config.target_modules != "all-linear":
        groups = [{name for name in modules if matches_name_parts(name, pattern)} for pattern in config.target_modules]
        if all(groups) and not modules.difference(*groups):
            return tuple(sorted(config.target_modules))
    return tuple(sorted({name.rpartition(".")[2] for name in modules}))


def _read_rank_settings(config: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the patterns and the settings of experts for an adapter_config.json, in which experts have patterns."""
    experts = [entry for entry in config.get("target_parameters") or () if not entry.endswith(".weight")]
    settings: dict[str, Any] = {"expert_rank": 0, "expert_alpha": None}
    for key in ("rank_pattern", "alpha_pattern"):
        settings[key] = {pattern: value for pattern, value in (config.get(key) or {}).items() if pattern not in experts}
    if experts:
        settings["expert_rank"] = _get_module_rank(config, experts[0])
        settings["expert_alpha"] = (config.get("alpha_pattern") or {}).get(experts[0], config["lora_alpha"])
    return settings


def _check_trainable(config: Mapping[str, Any], names: Iterable[str], where: str) -> None:
    saved = [*(config.get("modules_to_save") or ()), *(config.get("modules_to_tie") or ())]
    if saved and config.get("ensure_weight_tying"):  # PEFT then only lists the embedding
        saved.append("lm_head")
    parts = ("lora_", "trainable_tokens", *saved)
    base = next((name for name in names if not any(part in name for part in parts)), None)
    ignored: tuple[str, ...] = _TRAINABLE
    if all(map(_TRAINABLE_PARAMETER.fullmatch, config.get("target_parameters") or ())):
        ignored += ("target_parameters",)
    problem = _describe_extra_feature(config, ignored=ignored)
    if base and not problem:
        problem = f"contains a base model weight ({base})"
    if problem:
        raise ModelError(where, f"{problem}, which raylm does not train.", _advise_merging(config, TRAIN_ON_MERGED))


def check_not_pickled(folder: AnyPath, where: str) -> None:
    """Raises ModelError if an adapter folder has its weights in pickle format only."""
    for file in PICKLE_FILES:
        if (folder / file).is_file() and not (folder / WEIGHTS_FILE).is_file():
            weights = f"torch.load('{file}', 'cpu', weights_only=True)"
            code = f"import torch, safetensors.torch as st; st.save_file({weights}, '{WEIGHTS_FILE}')"
            problem = "has weights in pickle format only, which can run code when loaded."
            raise ModelError(where, problem, f'If you trust it, convert it in its folder: python -c "{code}"')


def check_servable(
    config: Mapping[str, Any],
    tensors: Mapping[str, Shape],
    where: str,
    *,
    linear: Mapping[str, Shape] | None,
    max_rank: int | None = None,
) -> int:
    """Checks that vLLM can serve an adapter.

    Args:
        linear: Result of `read_linear_shapes` for the base model. None: names and shapes are not checked, with a
            warning.
        max_rank: `max_lora_rank` of the running server, or None.

    Returns:
        Its rank.

    Raises:
        ModelError: vLLM can't serve it.
    """
    _check_features(config, where)
    all_pairs = _pair_matrices(tensors, where)
    pairs = {name: pair for name, pair in all_pairs.items() if not NON_TEXT.search(name)} or all_pairs
    if len(pairs) < len(all_pairs):  # text-only training with PEFT also adds them, and does not change them
        logger.warning("%s: vLLM ignores its vision tower weights. If it was trained on images, merge it.", where)
    roots = match_roots(pairs, linear or ())
    rank = max(_check_rank(config, name, pair, where) for name, pair in pairs.items())
    pairs = {rename(name, roots): pair for name, pair in pairs.items()}
    for name, pair in pairs.items():
        _check_module(config, name, pair, where, linear)
    if linear is None:
        logger.warning(
            "%s: its names and shapes are not checked, because the base model's linear modules are unknown, as for a "
            "model with its own code. vLLM ignores modules that the base lacks, so test this adapter's output.",
            where,
        )
    warn_about_layers(pairs, linear or (), where)
    if round_up_lora_rank(rank) is None:
        raise ModelError(where, f"its rank {rank} exceeds vLLM's maximum of {SERVABLE_RANKS[-1]}.", SERVE_MERGED)
    if max_rank is not None and rank > max_rank:
        raise ModelError(
            where,
            f"its rank {rank} exceeds the server's limit of {max_rank}.",
            f"Restart it with max_lora_rank={rank}, or merge the adapter.",
        )
    return rank


def translate_for_vllm(source: Path, target: Path, linear: Collection[str] | None) -> Path:
    """Returns a folder that has a servable adapter under the base model's names, since vLLM ignores other names.

    Args:
        target: Gets the translated files, if `source` has other names. It may be `source` itself.
        linear: See `check_servable`.
    """
    config, shapes = read_adapter(source, str(source))
    translation = translate_adapter(config, shapes, linear or ())
    if not translation.roots:
        return source
    from safetensors.torch import load, save_file

    tensors = load((source / WEIGHTS_FILE).read_bytes())  # not memory-mapped, since the file may be overwritten
    save_file({new: tensors[old] for old, new in translation.tensors.items()}, target / WEIGHTS_FILE)
    (target / CONFIG_FILE).write_text(json.dumps(config | translation.settings))
    return target


def warn_about_layers(adapted: Collection[str], linear: Iterable[str], where: str) -> None:
    """Warns if an adapter covers a module in only some decoder blocks, which suggests it's for a smaller model.

    Args:
        adapted: Names of the modules with an adapter.
        linear: Names of all linear modules.
    """
    kinds = {re.sub(r"\.\d+\.", ".", name) for name in adapted}
    missing = [name for name in linear if name not in adapted and re.sub(r"\.\d+\.", ".", name) in kinds]
    if missing:
        logger.warning("%s has no weights for %s. Was it trained on a smaller model?", where, missing[0])


def check_cpu_lora_support(model: str, revision: str | None = None) -> None:
    """Raises ModelError if vLLM doesn't support LoRA on CPUs for a model (folder or Hub ID). With experts, it would
    call a GPU kernel, even for an attention-only adapter."""
    if has_experts(open_model(model, revision).config):
        raise ModelError(model, "has experts, so vLLM cannot run it with an adapter on CPUs.", SERVE_MERGED)


def read_linear_shapes(model: str, revision: str | None = None) -> dict[str, Shape] | None:
    """Returns (out_features, in_features) of the linear modules of a text decoder by name, without the output layer.

    Modules whose weights have another name in the model's files have both names: adapters from older versions of
    Transformers use the second one, and vLLM knows both. Experts are included if the files have a matrix for each.
    Returns None if Transformers cannot build the model from the configuration.

    Args:
        model: Folder or Hub ID.
    """
    import torch
    from transformers.core_model_loading import revert_weight_conversion

    from raylm.config.shared import ModelConfig
    from raylm.models.load import build_meta_model
    from raylm.models.vision import build_non_decoder_pattern

    try:
        meta_model = build_meta_model(ModelConfig(path=model, revision=revision))
    except (ModelError, OSError, ValueError, ImportError, RuntimeError, KeyError, TypeError, AttributeError):
        return None
    head = meta_model.get_output_embeddings()
    outside = build_non_decoder_pattern(meta_model)
    weights = {
        f"{name}.weight": module.weight
        for name, module in meta_model.named_modules()
        if isinstance(module, torch.nn.Linear) and module is not head and not (outside and re.match(outside, name))
    }
    if outside:
        weights |= revert_weight_conversion(meta_model, weights)
    fused_experts = {name: weight for name, weight in meta_model.named_parameters() if ".experts." in name}
    for name, weight in revert_weight_conversion(meta_model, fused_experts).items():
        if name.endswith(".weight") and weight.ndim == 2:
            weights[name] = weight
    return {name.removesuffix(".weight"): tuple(weight.shape) for name, weight in weights.items()} or None


def _check_features(config: Mapping[str, Any], where: str) -> None:
    if problem := _describe_extra_feature(config):
        raise ModelError(where, f"{problem}, which vLLM does not serve.", _advise_merging(config, SERVE_MERGED))


def _advise_merging(config: Mapping[str, Any], advice: str) -> str:
    """Returns the advice to merge an adapter, as far as that can work."""
    if config.get("peft_type") not in MERGEABLE_TYPES or any(map(config.get, _UNMERGEABLE)):
        return "It cannot be merged either: run it with PEFT."
    if config.get("lora_bias"):
        return f"{advice} That only works if the base's layers have biases too. Otherwise, run it with PEFT."
    return advice


def _describe_extra_feature(config: Mapping[str, Any], *, ignored: tuple[str, ...] = ()) -> str:
    """Describes a feature that plain LoRA does not have, such as `uses DoRA`. Returns an empty string for plain
    LoRA."""
    init = config.get("init_lora_weights", True)
    if config.get("peft_type") != "LORA":
        return f"is of PEFT type {config.get('peft_type')}"
    if config.get("bias", "none") != "none":
        return f"has biases (bias={config['bias']})"
    if changes_base_weights(init):
        return f"changed the base's weights as well (init_lora_weights={init})"
    return next((text for key, text in _FEATURES.items() if config.get(key) and key not in ignored), "")


def _pair_matrices(tensors: Mapping[str, Shape], where: str) -> dict[str, dict[str, Shape]]:
    """Returns the shapes of the two matrices of each module: name -> {"A": shape, "B": shape}."""
    pairs: dict[str, dict[str, Shape]] = {}
    for name, shape in tensors.items():
        match = re.fullmatch(r"(?:base_model\.model\.)?(.+)\.lora_([AB])\.weight", name)
        if not match:
            raise ModelError(
                where, f"contains {name}, which is not a low-rank matrix of a linear module.", SERVE_MERGED
            )
        pairs.setdefault(match[1], {})[match[2]] = shape
    for name, pair in pairs.items():
        if len(pair) < 2:
            raise ModelError(where, f"has only one of the two matrices of {name}.", _COPY)
    if not pairs:
        raise ModelError(where, "contains no weights.", _COPY)
    return pairs


def _check_rank(config: Mapping[str, Any], name: str, pair: Mapping[str, Shape], where: str) -> int:
    """Returns the rank of a module's two matrices, which must agree with each other and with the configuration."""
    a_shape = pair["A"]
    b_shape = pair["B"]
    rank = _get_module_rank(config, name)
    if len(a_shape) != 2 or len(b_shape) != 2 or math.prod((*a_shape, *b_shape)) == 0:
        raise ModelError(where, f"the matrices of {name} have shapes {a_shape} and {b_shape}.", _COPY)
    if rank is None or a_shape[0] != b_shape[1] or a_shape[0] != rank:
        raise ModelError(
            where,
            f"the matrices of {name} have ranks {a_shape[0]} and {b_shape[1]}, but {CONFIG_FILE} says {rank}.",
            _COPY,
        )
    return rank


def _check_module(
    config: Mapping[str, Any], name: str, pair: Mapping[str, Shape], where: str, linear: Mapping[str, Shape] | None
) -> None:
    """Raises ModelError if the base has no linear module that a pair of matrices fits."""
    if name.endswith("lm_head"):
        raise ModelError(where, f"adapts the output layer ({name}), which raylm only serves merged.", SERVE_MERGED)
    if linear is None:
        return
    use_own_base = f"Serve it with the model it was trained on ({config.get('base_model_name_or_path')})."
    if name not in linear:
        remedy = f"{use_own_base} If this is that model: {SERVE_MERGED}"
        raise ModelError(where, f"adapts {name}, which is not a linear module of the base.", remedy)
    num_rows = pair["B"][0]
    num_columns = pair["A"][1]
    if linear[name] != (num_rows, num_columns):
        problem = f"is for a {name} of {num_rows} x {num_columns}"
        raise ModelError(where, f"{problem}, but the base has {linear[name][0]} x {linear[name][1]}.", use_own_base)


def _get_module_rank(config: Mapping[str, Any], name: str) -> int | None:
    return get_pattern_value(config.get("rank_pattern"), name, config.get("r"))
