"""Chooses `rollout.max_tokens` and an online run's `data.max_seq_len` when they're `auto`.

Only the longest rows are tokenized for this, and a large dataset is only sampled. So prompts get twice the room that
the longest one needs, if the context allows. The choice depends only on the settings and the rows.
"""

import heapq
import math
from collections.abc import Sequence

from raylm.config.data import AUTO_SEQ_LEN, DataConfig
from raylm.config.rollout import AUTO_MAX_TOKENS, THINKING_MAX_TOKENS
from raylm.config.train import TrainConfig
from raylm.data.dataset import FileDataset
from raylm.data.prompts import PromptOptions, PromptUse
from raylm.data.templates.resolve import template_thinks
from raylm.errors import ConfigError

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
    longest = max(_measure_longest_prompt(dataset, data, max_prompt_tokens) for dataset in datasets)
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


def _measure_longest_prompt(dataset: FileDataset, data: DataConfig, max_tokens: int) -> int:
    """Returns the longest usable prompt's tokens. Unusable rows are reported later, when the run reads them."""
    dataset = dataset.copy_with(config=data, prompts=PromptOptions(max_tokens, PromptUse(has_rewards=True)))
    rows = heapq.nlargest(_NUM_MEASURED_ROWS, dataset.read_searched_rows(), lambda pair: len(pair[1].text or ""))
    return max(dataset.tokenize(rows)["length"].to_pylist(), default=0)
