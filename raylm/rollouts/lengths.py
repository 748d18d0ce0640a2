"""Chooses `rollout.max_tokens` and an online run's `data.max_seq_len` when they're `auto`.

Only the longest rows are tokenized for this, and a large dataset is only sampled. So prompts get twice the room that
the longest one needs, if the context allows. The choice depends only on the settings and the rows.
"""

import heapq
import math
import statistics
from collections.abc import Sequence

from raylm.config.data import AUTO_SEQ_LEN, DataConfig
from raylm.config.rollout import AUTO_MAX_TOKENS, THINKING_MAX_TOKENS
from raylm.config.train import TrainConfig
from raylm.data.dataset import FileDataset
from raylm.data.prompts import PromptOptions, PromptUse
from raylm.data.templates.resolve import template_thinks
from raylm.errors import ConfigError
from raylm.models.rope import get_max_positions

_MIN_PROMPT_TOKENS = 512
_ROUNDING_TOKENS = 128
_NUM_MEASURED_ROWS = 1000


def choose_rollout_lengths(config: TrainConfig, datasets: Sequence[FileDataset], *, context: int) -> TrainConfig:
    """Returns the configuration with numbers for both lengths.

    Args:
        datasets: Where the prompts come from: `data.train`, `data.eval` or both.
        context: The most tokens that the model and its teacher accept.

    Raises:
        ConfigError: `rollout.max_tokens` leaves no room for prompts.
    """
    data = config.data
    rollout = config.rollout
    assert rollout is not None
    limit = context if data.max_seq_len == "auto" else data.max_seq_len
    is_auto = rollout.max_tokens == "auto"
    max_tokens = rollout.completion_tokens
    if not is_auto and max_tokens >= limit:
        problem = f"{max_tokens} leaves no room for prompts, because a whole sequence can have only {limit} tokens."
        raise ConfigError("rollout.max_tokens", problem, "Lower it, or set it to auto.")
    if not is_auto and data.max_seq_len != "auto":
        return config

    max_prompt_tokens = limit * 3 // 4 if is_auto else limit - max_tokens
    longest = max(max(_measure_long_prompts(dataset, data, max_prompt_tokens)) for dataset in datasets)
    needed = _ROUNDING_TOKENS * math.ceil((longest + 1) / _ROUNDING_TOKENS)
    if rollout.is_multi_turn:  # earlier turns become part of the prompt
        needed += AUTO_SEQ_LEN
    if is_auto:
        thinks = template_thinks(data.template, datasets[0].tokenizer, config.model.path, data.chat_template_kwargs)
        wanted = THINKING_MAX_TOKENS if thinks else AUTO_MAX_TOKENS
        max_tokens = min(wanted, limit - min(needed, max_prompt_tokens))
    if data.max_seq_len == "auto":
        prompt_tokens = max(needed, 2 * longest, _MIN_PROMPT_TOKENS)
        config = config.replace({"data.max_seq_len": min(limit, prompt_tokens + max_tokens)})
    return config.replace({"rollout.max_tokens": max_tokens})


def check_reward_context(config: TrainConfig, train: FileDataset) -> None:
    """Raises ConfigError if a full-length answer to a typical prompt doesn't fit a reward model's context. It's an
    estimate, in the policy's tokens. Call it after `choose_rollout_lengths`."""
    from raylm.objectives.load import check_classifier
    from raylm.objectives.roles import MAX_FORWARD_TOKENS, make_reward_model_use

    data = config.data
    rollout = config.rollout
    assert rollout is not None
    for source in (source for source in rollout.rewards if not source.is_function):
        context = get_max_positions(check_classifier(make_reward_model_use(source))) or MAX_FORWARD_TOKENS
        if context >= config.max_seq_len:
            continue
        answer_tokens = rollout.completion_tokens
        prompt_tokens = statistics.median_low(_measure_long_prompts(train, data, config.max_seq_len - answer_tokens))
        if template_thinks(data.template, train.tokenizer, config.model.path, data.chat_template_kwargs):
            answer_tokens = min(answer_tokens, AUTO_MAX_TOKENS)  # reward models don't see the thinking
        if prompt_tokens + answer_tokens <= context:
            continue
        problem = (
            f"{source.path} reads at most {context:,} tokens, but prompts have about {prompt_tokens:,} and answers up "
            f"to {answer_tokens:,}, so it would score only the end of long rollouts."
        )
        shorter = f", or set rollout.max_tokens={context - prompt_tokens}" if prompt_tokens < context else ""
        anyway = f"To train anyway, set max_seq_len={config.max_seq_len}."
        raise ConfigError("rollout.rewards", problem, f"Use a reward model with a longer context{shorter}. {anyway}")


def _measure_long_prompts(dataset: FileDataset, data: DataConfig, max_tokens: int) -> list[int]:
    """Returns the longest usable prompts' lengths, or [0]. Unusable rows are reported when the run reads them."""
    dataset = dataset.copy_with(config=data, prompts=PromptOptions(max_tokens, PromptUse(has_rewards=True)))
    rows = heapq.nlargest(_NUM_MEASURED_ROWS, dataset.read_searched_rows(), lambda pair: len(pair[1].text or ""))
    return dataset.tokenize(rows)["length"].to_pylist() or [0]
