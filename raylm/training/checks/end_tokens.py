"""Detects untrained end tokens, which would keep a model's completions from ending.

Base models have chat control tokens in their vocabulary but have never seen them, and all unseen tokens have nearly
identical output embeddings. The model can't favor one of them unless those embeddings change, and LoRA leaves them
frozen. raylm warns instead of training them automatically, because vLLM can't serve an adapter that contains token
embeddings.
"""

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from raylm.config.shared import ModelConfig
from raylm.config.train import TrainConfig
from raylm.data.dataset import FileDataset
from raylm.data.templates.resolve import applies_to_text2text, collect_end_token_ids, find_end_tokens
from raylm.models.files.download import fetch_model
from raylm.models.files.folder import read_json, resolve_model_folder
from raylm.models.files.generation_config import GENERATION_FILE
from raylm.models.files.weight_files import find_original_files
from raylm.models.load import build_meta_model
from raylm.models.prepare import prepare_model
from raylm.models.structure import unwrap_model
from raylm.storage.filesystem import get_scheme

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PretrainedConfig, PreTrainedTokenizerBase

logger = logging.getLogger(__name__)

_MAX_DISTANCE = 0.1
"""Embeddings count as copies if their distance is at most this fraction of the norm (a cosine of 0.995). For
`<|im_end|>`, the distance is 0.014 in SmolLM2-135M, and 0.136 in its Instruct model."""
_MAX_NEIGHBORS = 512
"""Number of embeddings to compare with the end tokens' embeddings."""
_MAX_FILES = 32
"""Maximum number of files whose first rows are read to find out whether they are plain text."""
_HEADS = ("lm_head.weight", "embed_out.weight", "output.weight")
_EMBEDDINGS = ("embed_tokens.weight", "wte.weight", "word_embeddings.weight", "embeddings.weight", "embed_in.weight")
"""Suffixes of the tensor names in weight files, which can differ from the module names."""


def read_declared_end_ids(
    model: ModelConfig, model_config: "PretrainedConfig", tokenizer: "PreTrainedTokenizerBase"
) -> set[int]:
    """Returns the end tokens declared in a model's config, generation settings and tokenizer."""
    location = resolve_model_folder(model.path, needs_weights=False)
    folder = fetch_model(location, model.revision, weights=False)
    entries = (
        read_json(Path(folder) / GENERATION_FILE).get("eos_token_id"),
        getattr(model_config.get_text_config(), "eos_token_id", None),
        tokenizer.eos_token_id,
    )
    ids: set[int] = set()
    for entry in entries:
        if isinstance(entry, list):
            ids.update(entry)
        elif entry is not None:
            ids.add(entry)
    return ids


def find_learned_end_ids(
    model: ModelConfig, model_config: "PretrainedConfig", tokenizer: "PreTrainedTokenizerBase"
) -> set[int]:
    """Returns the tokens a model already uses to end completions.

    The template's end token counts only if the model declares it, because some base models (Qwen) have a chat template.

    Args:
        tokenizer: Must have the model's own chat template.
    """
    declared = read_declared_end_ids(model, model_config, tokenizer)
    in_template = tokenizer.convert_tokens_to_ids(find_end_tokens(tokenizer, model.path))
    return declared.intersection(in_template) or declared


def warn_about_untrained_end_tokens(
    config: TrainConfig, model_config: "PretrainedConfig", dataset: FileDataset
) -> None:
    """Warns if an end token's output embedding has near duplicates and the run doesn't train it.

    Reads only the embeddings of added and unused tokens, and downloads no weights. If this machine has no weights, it
    warns about any end token that the model doesn't declare.
    """
    if config.objective.spec.scores or not (config.method.merges or config.training.freeze):
        return
    tokenizer = dataset.tokenizer
    vocab_size = model_config.get_text_config().vocab_size
    end_ids = [
        token for token in collect_end_token_ids(tokenizer, config.model.path, config.data) if token < vocab_size
    ]
    if end_ids and not config.rollout and not applies_to_text2text(config.data.template, str(tokenizer.chat_template)):
        end_ids = _select_ends_in_data(end_ids, dataset)
    if not end_ids:
        return
    weight_files = find_original_files(config.model, download=False)
    if weight_files:
        untrained = _select_untrained_tokens(weight_files, model_config, tokenizer, end_ids)
        finding = "has not learned"
        evidence = "other tokens have almost the same output embedding"
    else:
        declared = read_declared_end_ids(config.model, model_config, tokenizer)
        untrained = [token for token in end_ids if token not in declared]
        finding = "has probably not learned"
        evidence = (
            "its configuration names other end tokens, and there are no local weights to check the output embedding"
        )
    if not untrained:
        return
    frozen = _select_frozen_tokens(config, model_config, untrained)
    if frozen:
        logger.warning(
            "%s %s %s, which the template uses to end completions: %s. This run does not train that embedding, so many "
            "completions will not end. %s",
            config.model.path,
            finding,
            " and ".join(tokenizer.convert_ids_to_tokens(frozen)),
            evidence,
            _describe_remedy(config, frozen, tokenizer.eos_token_id),
        )


def _select_untrained_tokens(
    weight_files: Sequence[Path],
    model_config: "PretrainedConfig",
    tokenizer: "PreTrainedTokenizerBase",
    end_ids: list[int],
) -> list[int]:
    """Returns the end tokens whose output embeddings have near copies."""
    vocab_size = model_config.get_text_config().vocab_size
    unused = {*tokenizer.added_tokens_decoder, *range(len(tokenizer), vocab_size)}.difference(end_ids)
    neighbors = sorted((token for token in unused if token < vocab_size), key=lambda token: abs(token - end_ids[0]))
    embeddings = _read_output_embeddings(weight_files, model_config, end_ids + neighbors[:_MAX_NEIGHBORS])
    if embeddings is None:
        return []
    return [token for index, token in enumerate(end_ids) if _has_copy(embeddings, index)]


def _select_ends_in_data(end_ids: list[int], dataset: FileDataset) -> list[int]:
    """Returns the template end tokens that can occur in the training rows.

    Plain text ends with the tokenizer's own end token, unless it's a rendered conversation. If the files are remote or
    too many to inspect, they're assumed to hold conversations.
    """
    files = dataset.files
    tokenizer = dataset.tokenizer
    if len(files) > _MAX_FILES or any(get_scheme(file.path) for file in files):
        return end_ids
    used_ids = {tokenizer.eos_token_id}
    tokens = dict(zip(end_ids, tokenizer.convert_ids_to_tokens(end_ids), strict=True))
    for row in (first.row for file in range(len(files)) for first in dataset.read_first_rows(file) if first.row):
        if row.kind == "tokens":
            used_ids.update(row.tokens[0])
        elif row.kind in ("text", "text2text") and not row.may_be_chat:
            used_ids.update(token_id for token_id, token in tokens.items() if token in str(row.value))
        else:
            return end_ids
    return [token_id for token_id in end_ids if token_id in used_ids]


def _has_copy(embeddings: Tensor, index: int) -> bool:
    """Returns whether row `index` of the embeddings, (tokens, hidden_size), has a near duplicate."""
    distances = (embeddings - embeddings[index]).norm(dim=1)
    limit = _MAX_DISTANCE * embeddings[index].norm() + 1e-6  # weight decay has made some unused embeddings zero
    return int((distances <= limit).sum()) > 1


def _select_frozen_tokens(config: TrainConfig, model_config: "PretrainedConfig", token_ids: list[int]) -> list[int]:
    """Returns the tokens whose output embeddings the run does not train."""
    head = unwrap_model(prepare_model(build_meta_model(config.model, model_config), config)).get_output_embeddings()
    layer = getattr(head, "token_adapter", head)
    if hasattr(layer, "token_indices"):  # PEFT's trainable tokens
        return [token for token in token_ids if token not in layer.token_indices["default"]]
    return [] if head.weight.requires_grad else token_ids


def _describe_remedy(config: TrainConfig, token_ids: list[int], eos_token_id: int | None) -> str:
    remedy = "Train the output layer: set method=full, and do not list the layer in training.freeze."
    if config.method.adapter:
        lora = config.lora
        indices = ",".join(map(str, sorted({*token_ids, *lora.trainable_token_indices})))
        verb = "Merge lora.adapter into the model, then set" if lora.adapter else "Set"
        remedy = f"{verb} 'lora.trainable_token_indices=[{indices}]', and serve the exported model, not the adapter."
    if eos_token_id is None or eos_token_id in token_ids:
        return remedy
    return f"{remedy} Or use a template that ends completions with the model's own end token: template=deepseek."


def _read_output_embeddings(
    files: Sequence[Path], hf_config: "PreTrainedConfig", token_ids: Sequence[int]
) -> Tensor | None:
    """Returns the weights of the output layer for some tokens, (tokens, hidden_size) fp32.

    Returns None if the layer is quantized or has an unknown name.

    Args:
        files: The model's weight files.
    """
    from safetensors import safe_open

    text_config = hf_config.get_text_config()
    is_tied = any(getattr(part, "tie_word_embeddings", False) for part in (hf_config, text_config))
    weight_names = _HEADS + _EMBEDDINGS if is_tied else _HEADS
    endings = tuple(f".{name}" for name in weight_names)
    for path in files:
        with safe_open(path, framework="pt") as file:
            for weight in (file.get_slice(name) for name in file.offset_keys() if f".{name}".endswith(endings)):
                if weight.get_shape()[0] == text_config.vocab_size and weight.get_dtype() in ("F32", "F16", "BF16"):
                    return torch.cat([weight[token : token + 1] for token in token_ids]).float()
    return None
