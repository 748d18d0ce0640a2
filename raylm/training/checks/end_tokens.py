"""Makes sure that a trained model's answers end.

Base models have chat control tokens in their vocabulary but have never seen them, and all unseen tokens have nearly
identical output embeddings. The model can't favor one of them unless those embeddings change, and LoRA leaves them
frozen. Training them is the second choice, because vLLM can't serve an adapter that contains token embeddings.

A token that the model's config declares counts as learned. Any other is judged by its weights, which are read from
wherever they're stored. So the choice is the same on every machine, and instruct models need no weights for it.
"""

import logging
from typing import TYPE_CHECKING

from raylm.config.shared import ModelConfig
from raylm.config.train import TrainConfig
from raylm.data.dataset import FileDataset
from raylm.data.detection.rows import parse_raw_row
from raylm.data.formats.parsed_row import ParsedRow
from raylm.data.formats.preference_pairs import RowConversations, build_row_conversations
from raylm.data.templates.resolve import (
    AUTO,
    PLAIN_PRESET,
    applies_to_text2text,
    collect_end_token_ids,
    find_end_tokens,
    find_reasoning_markers,
)
from raylm.errors import ConfigError, ModelError
from raylm.models.files.generation_config import read_declared_end_ids
from raylm.models.files.weight_sample import read_matrix_rows

if TYPE_CHECKING:
    from torch import Tensor
    from transformers import PretrainedConfig, PreTrainedTokenizerBase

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
_OPT_OUT = "To train anyway, set ensure_end_token=false."


def resolve_end_token(config: TrainConfig, dataset: FileDataset) -> TrainConfig:
    """Returns the configuration with the plain template or a trainable end token, if answers wouldn't end otherwise.

    Online runs are left alone: they train on whichever end token the model samples.

    Args:
        dataset: `data.train`, whose tokenizer has the model's own chat template.

    Raises:
        ConfigError: The run can neither change the template nor train the token.
        ModelError: The weights are needed, but can't be reached.
    """
    objective = config.objective
    may_freeze = config.method.merges or config.training.freeze
    if not (config.data.ensure_end_token and may_freeze) or objective.spec.scores or objective.is_online:
        return config
    token_ids = _find_unlearned_ends(config, dataset)
    if not token_ids:
        return config
    names = " and ".join(dataset.tokenizer.convert_ids_to_tokens(token_ids))
    finding = f"{config.model.path} has not learned {names}, which ends answers in the chat template"
    if _may_use_plain_preset(config, dataset, token_ids):
        plain = config.replace({"data.template": PLAIN_PRESET})
        if not _find_unlearned_ends(plain, dataset):
            logger.info("%s, so the run uses template=%s and %s", finding, PLAIN_PRESET, dataset.tokenizer.eos_token)
            return plain
    if not config.method.adapter:
        remedy = f"Don't freeze the output layer, or set template={PLAIN_PRESET}. {_OPT_OUT}"
        raise ConfigError("training.freeze", f"{finding}, so many answers wouldn't end.", remedy)
    if config.lora.adapter:
        remedy = f"Merge it with `raylm adapter merge`, and train the result. {_OPT_OUT}"
        raise ConfigError("lora.adapter", f"{finding}, and the adapter doesn't train it.", remedy)
    logger.warning(
        "%s, so the run trains that token too. Only the merged model can be served, not the adapter.", finding
    )
    indices = tuple(sorted({*token_ids, *config.lora.trainable_token_indices}))
    return config.replace({"lora.trainable_token_indices": indices})


def find_learned_end_ids(model: ModelConfig, tokenizer: "PreTrainedTokenizerBase") -> set[int]:
    """Returns the tokens a model already uses to end completions.

    The template's end token counts only if the model declares it, because some base models (Qwen) have a chat template.

    Args:
        tokenizer: Must have the model's own chat template.
    """
    declared = read_declared_end_ids(model.path, model.revision)
    if tokenizer.eos_token_id is not None:
        declared.add(tokenizer.eos_token_id)
    in_template = tokenizer.convert_tokens_to_ids(find_end_tokens(tokenizer, model.path))
    return declared.intersection(in_template) or declared


def _find_unlearned_ends(config: TrainConfig, dataset: FileDataset) -> list[int]:
    """Returns the end tokens in the training rows that the model hasn't learned, and that the run doesn't train."""
    tokenizer = dataset.tokenizer
    declared = read_declared_end_ids(config.model.path, config.model.revision)
    in_template = collect_end_token_ids(tokenizer, config.model.path, config.data)
    token_ids = [token for token in in_template if token not in declared]
    if token_ids and not applies_to_text2text(config.data.template, str(tokenizer.chat_template)):
        token_ids = _select_ends_in_data(token_ids, dataset)
    if not token_ids:
        return []
    from raylm.models.load import load_model_config

    model_config = load_model_config(config.model)
    token_ids = [token for token in token_ids if token < model_config.get_text_config().vocab_size]
    if not token_ids:
        return []
    try:
        untrained = _select_untrained_tokens(config.model, model_config, tokenizer, token_ids)
    except FileNotFoundError:  # only `plan` and previews accept such a folder
        logger.info("%s has no weights, so its end token is assumed to be learned", config.model.path)
        return []
    except ConnectionError as error:
        frozen = _select_frozen_tokens(config, model_config, token_ids)
        if not frozen:
            return []
        names = " and ".join(tokenizer.convert_ids_to_tokens(frozen))
        problem = f"may not have learned {names}, which ends answers, and its weights can't be read to check: {error}"
        choices = [f"template={PLAIN_PRESET}"] if tokenizer.eos_token_id in declared else []
        if config.method.adapter and not config.lora.adapter:
            indices = ",".join(map(str, sorted({*frozen, *config.lora.trainable_token_indices})))
            choices.append(f"'lora.trainable_token_indices=[{indices}]'")
        choices.append("data.ensure_end_token=false if it has learned it")
        raise ModelError(config.model.path, problem, f"Download them, or set {', or '.join(choices)}.") from None
    return untrained and _select_frozen_tokens(config, model_config, untrained)


def _may_use_plain_preset(config: TrainConfig, dataset: FileDataset, end_ids: list[int]) -> bool:
    """Returns whether nothing in the settings or the rows depends on the model's own chat template."""
    data = config.data
    tokenizer = dataset.tokenizer
    if data.template != AUTO or data.chat_template_kwargs or config.lora.adapter or config.objective.teacher:
        return False
    if not tokenizer.eos_token or dataset.tokenizer_source.accepts_images():
        return False
    markers = find_reasoning_markers(AUTO, tokenizer, config.model.path)
    markup = [*tokenizer.convert_ids_to_tokens(end_ids), *(each.closing for each in markers)]
    for index, raw in dataset.read_searched_rows():
        row = parse_raw_row(raw, dataset.files[index], data.role_map).row
        if row and (any(text in (raw.text or "") for text in markup) or _needs_own_template(row)):
            return False
    return True


def _needs_own_template(row: ParsedRow) -> bool:
    """Returns whether a row is already tokenized, or has tools, reasoning or template variables."""
    [sides] = build_row_conversations([row])
    for side in sides.rows if isinstance(sides, RowConversations) else ():
        if side.kind == "tokens":
            return True
        fields = side.fields if side.kind == "conversation" else {}
        if fields.get("tools") or fields.get("chat_template_kwargs"):
            return True
        for message in fields.get("messages", ()):
            if message["role"] == "tool" or message.get("tool_calls") or message.get("reasoning"):
                return True
    return False


def _select_untrained_tokens(
    model: ModelConfig, model_config: "PretrainedConfig", tokenizer: "PreTrainedTokenizerBase", end_ids: list[int]
) -> list[int]:
    """Returns the end tokens whose output embeddings have near copies among the added and unused tokens. A layer that's
    quantized or has an unknown name is no evidence."""
    text_config = model_config.get_text_config()
    vocab_size = text_config.vocab_size
    unused = {*tokenizer.added_tokens_decoder, *range(len(tokenizer), vocab_size)}.difference(end_ids)
    neighbors = sorted((token for token in unused if token < vocab_size), key=lambda token: abs(token - end_ids[0]))
    is_tied = any(getattr(part, "tie_word_embeddings", False) for part in (model_config, text_config))
    names = _HEADS + _EMBEDDINGS if is_tied else _HEADS
    embeddings = read_matrix_rows(model.path, model.revision, names, vocab_size, end_ids + neighbors[:_MAX_NEIGHBORS])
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
    if len(files) > _MAX_FILES or not all(file.location.is_on_disk for file in files):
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


def _has_copy(embeddings: "Tensor", index: int) -> bool:
    """Returns whether row `index` of the embeddings, (tokens, hidden_size), has a near duplicate."""
    distances = (embeddings - embeddings[index]).norm(dim=1)
    limit = _MAX_DISTANCE * embeddings[index].norm() + 1e-6  # weight decay has made some unused embeddings zero
    return int((distances <= limit).sum()) > 1


def _select_frozen_tokens(config: TrainConfig, model_config: "PretrainedConfig", token_ids: list[int]) -> list[int]:
    """Returns the tokens whose output embeddings the run does not train."""
    from raylm.models.load import build_meta_model
    from raylm.models.prepare import prepare_model
    from raylm.models.structure import unwrap_model

    head = unwrap_model(prepare_model(build_meta_model(config.model, model_config), config)).get_output_embeddings()
    layer = getattr(head, "token_adapter", head)
    if hasattr(layer, "token_indices"):  # PEFT's trainable tokens
        return [token for token in token_ids if token not in layer.token_indices["default"]]
    return [] if head.weight.requires_grad else token_ids
