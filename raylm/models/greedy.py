"""Generates short greedy completions for dataset examples, to show next to the expected responses."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

import numpy as np
import torch

from raylm.models.attention.switch import use_attention
from raylm.models.structure import unwrap_model

if TYPE_CHECKING:
    from peft import PeftModel
    from transformers import PreTrainedModel, PreTrainedTokenizerBase

MAX_TOKENS = 48
"""Maximum length of a completion."""


def split_last_turn(ids: np.ndarray, mask: np.ndarray) -> tuple[np.ndarray, np.ndarray] | None:
    """Splits tokens into the prompt and the last assistant turn. Returns None if there's no prompt, as in plain text.

    Args:
        ids: (n,) tokens.
        mask: (n,) whether each counts toward the loss.
    """
    starts = np.flatnonzero(mask & ~np.append(False, mask[:-1]))
    if not len(starts) or not starts[-1]:
        return None
    turn = ids[starts[-1] :][mask[starts[-1] :]]
    return ids[: starts[-1]], turn


def build_samples(
    generate: Callable[[Sequence[np.ndarray], set[int]], Sequence[np.ndarray]],
    tokenizer: "PreTrainedTokenizerBase",
    rows: Iterable[tuple[np.ndarray, np.ndarray]],
    show: Callable[[list[int], list[int]], str],
) -> list[dict[str, str]]:
    """Returns the prompt, the expected completion and the generated completion for each row.

    Args:
        generate: Gets the prompts and the end tokens, like `generate_greedy_tokens`.
        rows: Results of `split_last_turn`.
        show: Returns the text for the tokens of a prompt and of its completion.
    """
    pairs = list(rows)
    if not pairs:
        return []
    special_ids = set(tokenizer.all_special_ids)
    ends = {int(completion[-1]) for _, completion in pairs} & special_ids | {tokenizer.eos_token_id} - {None}
    prompts = [prompt for prompt, _ in pairs]
    completions = generate(prompts, ends)
    return [
        {
            "prompt": prompt_text,
            "expected": show(prompt.tolist(), expected.tolist()),
            "completion": _show_completion(prompt, completion, ends, show),
        }
        for prompt_text, (prompt, expected), completion in zip(
            decode_prompts(prompts, tokenizer), pairs, completions, strict=True
        )
    ]


@torch.no_grad()
def generate_greedy_tokens(
    model: "PreTrainedModel | PeftModel", prompts: Sequence[np.ndarray], ends: set[int]
) -> list[np.ndarray]:
    """Returns up to MAX_TOKENS token ids for each prompt. Padding may follow the first of the end tokens `ends`."""
    from transformers import GenerationConfig

    longest = max(map(len, prompts))
    device = next(model.parameters()).device
    ids = np.zeros((len(prompts), longest), np.int64)
    mask = np.zeros_like(ids)
    for index, prompt in enumerate(prompts):  # padded on the left, so that all completions start together
        ids[index, longest - len(prompt) :] = prompt
        mask[index, longest - len(prompt) :] = 1
    generation_config = GenerationConfig(
        do_sample=False, max_new_tokens=MAX_TOKENS, use_cache=True, eos_token_id=sorted(ends) or None, pad_token_id=0
    )
    with _prepare_for_generation(unwrap_model(model)):
        output = model.generate(
            input_ids=torch.from_numpy(ids).to(device),
            attention_mask=torch.from_numpy(mask).to(device),
            generation_config=generation_config,
        )
    return list(output[:, longest:].cpu().numpy())


def decode_prompts(prompts: Sequence[np.ndarray], tokenizer: "PreTrainedTokenizerBase") -> list[str]:
    """Returns the texts of prompts without special tokens, and without the first and last lines that all prompts share,
    such as a system prompt."""
    special_ids = set(tokenizer.all_special_ids)
    texts = []
    for prompt in prompts:
        parts = np.split(prompt, np.flatnonzero(np.isin(prompt, list(special_ids))))
        text = "\n".join(tokenizer.decode(part, skip_special_tokens=True) for part in parts)
        texts.append([line for line in text.splitlines() if line.strip()])
    for end in (0, -1):
        while all(len(lines) > 1 for lines in texts) and len({lines[end] for lines in texts}) == 1 < len(texts):
            for lines in texts:
                del lines[end]
    return ["\n".join(lines) for lines in texts]


def _show_completion(
    prompt: np.ndarray, completion: np.ndarray, ends: set[int], show: Callable[[list[int], list[int]], str]
) -> str:
    """Returns a completion's text without its padding. An ellipsis marks one that was cut off."""
    ended = np.flatnonzero(np.isin(completion, list(ends)))
    ids = completion[: ended[0]] if len(ended) else completion
    return show(prompt.tolist(), ids.tolist()) + (" …" if len(ids) >= MAX_TOKENS else "")


@contextmanager
def _prepare_for_generation(model: "PreTrainedModel") -> Iterator[None]:
    """Lets a model accept a padded batch, and ignore the sampling parameters of its generation_config.json."""
    from transformers import GenerationConfig

    defaults = model.generation_config
    model.generation_config = GenerationConfig()
    try:
        with use_attention(model, "sdpa" if model._supports_sdpa else "eager"):
            yield
    finally:
        model.generation_config = defaults
