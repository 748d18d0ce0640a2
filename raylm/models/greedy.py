"""Sample answers: what a loaded model says to tokenized rows of a dataset, next to the answers in the rows."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from raylm.models.structure import unwrap_model

MAX_TOKENS = 48
"""Maximum length of a sample answer."""


def split_last_turn(ids: np.ndarray, mask: np.ndarray) -> tuple[np.ndarray, np.ndarray] | None:
    """Returns the tokens before the last answer of a sequence, and those of the answer. None if there is no prompt, as
    in plain text. ids, mask: (n,) tokens, and whether they carry loss."""
    starts = np.flatnonzero(mask & ~np.append(False, mask[:-1]))
    if not len(starts) or not starts[-1]:
        return None
    answer = ids[starts[-1] :][mask[starts[-1] :]]
    return ids[: starts[-1]], answer


@torch.no_grad()
def generate_greedy_completions(
    model: Any,
    tokenizer: Any,
    rows: Iterable[tuple[np.ndarray, np.ndarray]],
    show: Callable[[list[int], list[int]], str],
) -> list[dict[str, str]]:
    """Returns the question, the expected answer and the most likely answer of the model for each row.

    model: a transformers or PEFT model with all weights. rows: results of split_answer. show: returns the text for
    the tokens of a prompt and of its completion.
    """
    from transformers import GenerationConfig

    pairs = list(rows)
    if not pairs:
        return []
    longest = max(len(prompt) for prompt, _ in pairs)
    device = next(model.parameters()).device
    ids = np.zeros((len(pairs), longest), np.int64)
    mask = np.zeros_like(ids)
    for row, (prompt, _) in enumerate(pairs):  # padded on the left, so that all answers begin at the same position
        ids[row, longest - len(prompt) :] = prompt
        mask[row, longest - len(prompt) :] = 1
    control = set(tokenizer.all_special_ids)
    ends = {int(answer[-1]) for _, answer in pairs} & control | {tokenizer.eos_token_id} - {None}
    settings = GenerationConfig(
        do_sample=False, max_new_tokens=MAX_TOKENS, use_cache=True, eos_token_id=sorted(ends) or None, pad_token_id=0
    )
    with _ready_to_answer(unwrap_model(model)):
        output = model.generate(
            input_ids=torch.from_numpy(ids).to(device),
            attention_mask=torch.from_numpy(mask).to(device),
            generation_config=settings,
        )
    answers = output[:, longest:].cpu().numpy()
    return [
        {
            "question": question,
            "expected": show(prompt.tolist(), expected.tolist()),
            "answer": show(prompt.tolist(), _until(answer, ends).tolist()),
        }
        for question, (prompt, expected), answer in zip(_questions(pairs, tokenizer), pairs, answers, strict=True)
    ]


def _questions(pairs: Sequence[tuple[np.ndarray, np.ndarray]], tokenizer: Any) -> list[str]:
    """Returns the texts of prompts without control tokens, and without the first and last lines that all prompts share,
    such as a system text."""
    control = set(tokenizer.all_special_ids)
    texts = []
    for prompt, _ in pairs:
        parts = np.split(prompt, np.flatnonzero(np.isin(prompt, list(control))))
        text = "\n".join(tokenizer.decode(part, skip_special_tokens=True) for part in parts)
        texts.append([line for line in text.splitlines() if line.strip()])
    for end in (0, -1):
        while all(len(lines) > 1 for lines in texts) and len({lines[end] for lines in texts}) == 1 < len(texts):
            for lines in texts:
                del lines[end]
    return ["\n".join(lines) for lines in texts]


def _until(answer: np.ndarray, ends: set[int]) -> np.ndarray:
    """Removes the padding after the end of an answer."""
    ended = np.flatnonzero(np.isin(answer, list(ends)))
    return answer[: ended[0]] if len(ended) else answer


@contextmanager
def _ready_to_answer(model: Any) -> Iterator[None]:
    """Lets a model accept padded rows, and ignore the sampling parameters of its generation_config.json."""
    from transformers import GenerationConfig

    config = model.config.get_text_config()
    attention = config._attn_implementation
    defaults = model.generation_config
    config._attn_implementation = "sdpa" if model._supports_sdpa else "eager"
    model.generation_config = GenerationConfig()
    try:
        yield
    finally:
        config._attn_implementation = attention
        model.generation_config = defaults
