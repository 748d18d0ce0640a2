"""Greedy completions of a model for rows of a dataset."""

from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from raylm.config.shared import ModelConfig
from raylm.data.formats.reasoning import CompletionReader
from raylm.models.greedy import MAX_TOKENS, build_samples, generate_greedy_tokens, split_last_turn
from raylm.models.load import load_model
from raylm.models.tokenizer import load_tokenizer


def _row(tokenizer: Any, question: str, answer: str = "yes") -> tuple[np.ndarray, np.ndarray]:
    messages = [{"role": "user", "content": question}]
    prompt = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=False)
    return np.array(prompt), np.array(tokenizer(answer)["input_ids"])


def test_the_last_assistant_turn_of_a_conversation_is_split_off() -> None:
    ids = np.arange(8)
    before, answer = split_last_turn(ids, np.array([0, 0, 1, 0, 0, 1, 1, 0], bool)) or ([], [])
    assert (list(before), list(answer)) == ([0, 1, 2, 3, 4], [5, 6])
    assert split_last_turn(ids, np.ones(8, bool)) is None, "plain text has no question"
    assert split_last_turn(ids, np.zeros(8, bool)) is None


@pytest.mark.parametrize("attention", ["segments", "sdpa", "eager"])
def test_completions_are_the_most_likely_ones_for_prompts_of_different_lengths(
    tiny_model_dir: Path, attention: Any
) -> None:
    model = load_model(ModelConfig(path=str(tiny_model_dir), attention=attention), torch.device("cpu")).eval()
    tokenizer = load_tokenizer(str(tiny_model_dir))
    rows = [_row(tokenizer, "Hi"), _row(tokenizer, "How many words does this longer question have?")]
    found = build_samples(partial(generate_greedy_tokens, model), tokenizer, rows, CompletionReader(tokenizer).show)
    assert [one["prompt"] for one in found] == ["Hi", "How many words does this longer question have?"]
    assert [one["expected"] for one in found] == ["yes", "yes"]
    for (prompt, _), one in zip(rows, found, strict=True):  # one token after the other, without padding or a cache
        ids = prompt.tolist()
        for _ in range(MAX_TOKENS):
            with torch.no_grad():
                ids.append(int(model(torch.tensor([ids])).logits[0, -1].argmax()))
            if ids[-1] == tokenizer.eos_token_id:
                break
        mark = "" if ids[-1] == tokenizer.eos_token_id else " …"
        assert one["completion"] == tokenizer.decode(ids[len(prompt) :], skip_special_tokens=True).strip() + mark
