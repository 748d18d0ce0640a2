"""Checks that the policy, teacher and reward models are compatible with the run and with each other."""

import logging
from typing import TYPE_CHECKING

from raylm.config.train import TrainConfig
from raylm.data.templates.resolve import collect_end_token_ids
from raylm.data.tokenization.source import locate_tokenizer
from raylm.errors import ModelError
from raylm.models.attention.ulysses import check_heads
from raylm.models.image_options import check_image_options
from raylm.models.load import build_meta_model
from raylm.models.remote_code import USE_BUILT_IN, uses_own_model_class
from raylm.models.rope import build_rope_overrides
from raylm.models.template_defaults import find_default_system, remove_defaults
from raylm.objectives.balancing import check_balancing
from raylm.objectives.load import check_model_use
from raylm.objectives.roles import make_policy_use, make_teacher_use
from raylm.training.checks.end_tokens import find_learned_end_ids
from raylm.training.checks.method import check_method
from raylm.utils.formatting import format_command

if TYPE_CHECKING:
    from transformers import PretrainedConfig, PreTrainedTokenizerBase

logger = logging.getLogger(__name__)


def check_models(config: TrainConfig) -> "PretrainedConfig":
    """Returns the policy's Transformers config.

    Doesn't read weights.

    Raises:
        RaylmError: The policy is incompatible with the run.
    """
    model_config = check_model_use(make_policy_use(config))
    if config.training.sequence_parallel_size > 1:
        check_heads(build_meta_model(config.model, model_config), config.training.sequence_parallel_size)
    if config.loss.router_aux_loss_coef:
        check_balancing(build_meta_model(config.model, model_config), config.model.path)
    check_method(config, model_config)
    check_image_options(config.model)
    if config.rollout and config.model.rope:
        build_rope_overrides(model_config)  # raises ConfigError if the engines can't use the same RoPE scaling
    return model_config


def check_embedding(
    config: TrainConfig, tokenizer: "PreTrainedTokenizerBase", model_config: "PretrainedConfig", name: str
) -> None:
    """Raises ModelError if the data can contain a token that's missing from model `name`'s embedding.

    Control tokens count only if the data can contain them: Gemma 3 1B has an image token that it never uses.
    """
    vocab_size = model_config.get_text_config().vocab_size
    control = {str(token) for token in tokenizer.added_tokens_decoder.values() if token.special}
    unused: set[str] = set()
    if not config.data.allow_special_tokens:
        unused = control - {tokenizer.bos_token, tokenizer.eos_token}
    for token_id, token in sorted((token_id, token) for token, token_id in tokenizer.get_vocab().items()):
        if token_id >= vocab_size and (token not in unused or token in str(tokenizer.chat_template)):
            problem = f"its tokenizer has {token!r} with id {token_id}, but its embedding has only {vocab_size} rows."
            remedy = "Use the original model's tokenizer, and add tokens with `raylm vocab extend`."
            if uses_own_model_class(config.model):  # Transformers 5 gives InternLM2's own tokenizer the wrong IDs
                remedy += f" If it is the original, its code may be outdated. {USE_BUILT_IN}"
            raise ModelError(name, problem, remedy)


def check_teacher(config: TrainConfig, tokenizer: "PreTrainedTokenizerBase") -> None:
    """Raises ModelError if the teacher does not fit the run, given the policy's tokenizer with its own template."""
    use = make_teacher_use(config)
    path = use.config.path
    teacher_config = check_model_use(use)
    teacher_tokenizer = locate_tokenizer(use.config).load()
    _check_vocabulary(path, tokenizer.get_vocab(), teacher_tokenizer.get_vocab())
    check_embedding(config, tokenizer, teacher_config, path)
    teacher_template = str(teacher_tokenizer.chat_template)
    template = str(tokenizer.chat_template)
    if find_default_system(teacher_template) not in (None, config.data.system or find_default_system(template)):
        logger.warning("objective.teacher: %s runs without its own system prompt. Set data.system to use it.", path)
    if remove_defaults(teacher_template) != remove_defaults(template):
        logger.warning("objective.teacher: %s has a different chat template; using the student's template", path)
    teacher_ends = find_learned_end_ids(use.config, teacher_tokenizer)
    template_ends = set(collect_end_token_ids(tokenizer, config.model.path, config.data))
    model_ends = template_ends
    if config.objective.is_online:
        model_ends = find_learned_end_ids(config.model, tokenizer)
    if not teacher_ends or not model_ends or teacher_ends & model_ends:
        return
    remedy = "Use a chat template that ends completions like the teacher, or another teacher."
    if teacher_ends & template_ends:
        remedy = "First train the model with objective=sft or distill and this template, then use its export."
    logger.warning(
        "objective.teacher: %s ends completions with %s, but the model with %s. The teacher makes the model's end "
        "token less likely, so completions may not end. %s",
        path,
        _format_tokens(teacher_tokenizer, teacher_ends),
        _format_tokens(tokenizer, model_ends),
        remedy,
    )


def _check_vocabulary(path: str, vocabulary: dict[str, int], teacher_vocabulary: dict[str, int]) -> None:
    """Raises ModelError unless each token of the model has the same id in the teacher."""
    different = [token for token, token_id in vocabulary.items() if teacher_vocabulary.get(token) != token_id]
    if different:
        token = min(different, key=vocabulary.__getitem__)
        command = format_command(["raylm", "generate", path, "data=PROMPTS", "output=completions.jsonl"])
        raise ModelError(
            path,
            f"has a different vocabulary from the model, whose token {vocabulary[token]} is {token!r}, so their "
            "probabilities cannot be compared.",
            f"Train on its completions instead: `{command}`, then `raylm train` with data=completions.jsonl and "
            "without the objective section.",
        )
    additional = sorted(teacher_vocabulary.keys() - vocabulary.keys(), key=teacher_vocabulary.__getitem__)
    if additional:
        message = "objective.teacher: the model cannot learn the tokens that only %s has (%d, such as %s)"
        logger.warning(message, path, len(additional), additional[0])


def _format_tokens(tokenizer: "PreTrainedTokenizerBase", token_ids: set[int]) -> str:
    return " or ".join(map(str, tokenizer.convert_ids_to_tokens(sorted(token_ids))))
