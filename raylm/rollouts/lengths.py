"""Chooses `rollout.max_tokens` and an online run's `data.max_seq_len` when they're `auto`.

Only the longest rows are tokenized for this, and a large dataset is only sampled. So prompts get twice the room that
the longest one needs, if the context allows. The choice depends only on the settings and the rows.
"""

import heapq
import math
from collections.abc import Sequence
from typing import TYPE_CHECKING

from raylm.config.data import AUTO_SEQ_LEN, DataConfig
from raylm.config.rollout import AUTO_MAX_TOKENS, THINKING_MAX_TOKENS
from raylm.config.train import TrainConfig
from raylm.data.prompts import PromptUse
from raylm.data.sources.raw_tables import build_raw_table
from raylm.data.sources.resolve import SourceFile
from raylm.data.thinking import read_searched_rows, template_thinks
from raylm.data.tokenization.prompts import PromptReader
from raylm.data.tokenization.source import TokenizerSource
from raylm.errors import ConfigError

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_MIN_PROMPT_TOKENS = 512
_ROUNDING_TOKENS = 128
_NUM_MEASURED_ROWS = 1000


def choose_rollout_lengths(
    config: TrainConfig,
    splits: Sequence[Sequence[SourceFile]],
    source: TokenizerSource,
    tokenizer: "PreTrainedTokenizerBase",
    *,
    context: int,
) -> TrainConfig:
    """Returns the configuration with numbers for both lengths.

    Args:
        splits: The files whose rows are prompts: `data.train`'s, `data.eval`'s or both.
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
    longest = max(_measure_longest_prompt(data, files, source, tokenizer, max_prompt_tokens) for files in splits)
    needed = _ROUNDING_TOKENS * math.ceil((longest + 1) / _ROUNDING_TOKENS)
    if rollout.is_multi_turn:  # earlier turns become part of the prompt
        needed += AUTO_SEQ_LEN
    if is_auto:
        thinks = template_thinks(data.template, tokenizer, source.name, data.chat_template_kwargs)
        wanted = THINKING_MAX_TOKENS if thinks else AUTO_MAX_TOKENS
        max_tokens = min(wanted, limit - min(needed, max_prompt_tokens))
    if data.max_seq_len == "auto":
        prompt_tokens = max(needed, 2 * longest, _MIN_PROMPT_TOKENS)
        data = data.model_copy(update={"max_seq_len": min(limit, prompt_tokens + max_tokens)})
    return config.model_copy(update={"data": data, "rollout": rollout.model_copy(update={"max_tokens": max_tokens})})


def _measure_longest_prompt(
    data: DataConfig,
    files: Sequence[SourceFile],
    source: TokenizerSource,
    tokenizer: "PreTrainedTokenizerBase",
    max_tokens: int,
) -> int:
    """Returns the longest usable prompt's tokens. Unusable rows are reported later, when the run reads them."""
    reader = PromptReader(files, data, source, tokenizer, max_tokens=max_tokens, use=PromptUse(has_rewards=True))
    rows = heapq.nlargest(_NUM_MEASURED_ROWS, read_searched_rows(data, files), lambda pair: len(pair[1].text or ""))
    tables = (reader.tokenize(build_raw_table(index, [raw])) for index, raw in rows)
    return max((table["length"][0].as_py() for table in tables), default=0)
