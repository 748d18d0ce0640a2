"""Says whether an engine or a server has the weights of an exported model, from the log-probabilities of eight prompts.

An export has a file with the log-probabilities of the trained model and of its base. The prompts come with raylm, so
they are no rows of a dataset.
"""

import json
import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from raylm.config.sections import ModelSection
from raylm.files import write_whole

PROBE_FILE = "verify.json"
_CONVERSATIONS = (
    ("What is the capital of France?", "The capital of France is Paris."),
    (
        "Write a haiku about the sea.",
        "Grey waves fold and rise,\na gull leans into the wind.\nThe shore keeps no trace.",
    ),
    ("How do I reverse a list in Python?", "Use `items.reverse()`, or `items[::-1]` for a copy."),
    ("What is 17 + 25?", "17 + 25 = 42."),
    ("Who are you?", "I am an assistant that answers questions."),
    ("Translate 'good morning' into Spanish.", "Buenos días."),
    ("My order has not arrived. What can I do?", "I am sorry. Please send me the number of the order."),
    ("Summarize: The meeting was moved to Wednesday because two people were ill.", "The meeting is on Wednesday."),
)
_SAME, _SMALL, _SHARE, _NOISE = 0.02, 0.2, 0.15, 0.4


@dataclass(frozen=True, slots=True)
class Probe:
    """prompts: token ids. trained, base: log-probability of each token except the first ones, in nats, for the trained
    model and the model before training. run: run directory. started: Unix time of the run's start, which identifies it.
    """

    prompts: list[list[int]]
    trained: list[float]
    base: list[float]
    run: str = ""
    started: float = 0.0
    step: int = 0
    written: list[float] | None = None
    kept_share: float | None = None
    rounding: float = 0.0

    def write(self, folder: Path) -> None:
        """Writes the file into the folder of a model or adapter."""
        content = {name: getattr(self, name) for name in self.__slots__}
        write_whole(folder / PROBE_FILE, json.dumps(content))


def read_probe(folder: Path) -> Probe | None:
    """Returns the probe in the folder of a model or adapter, or None."""
    file = folder / PROBE_FILE
    return Probe(**json.loads(file.read_text())) if file.is_file() else None


def make_prompts(tokenizer: Any) -> list[list[int]]:
    """Returns the token ids of the prompts, in the chat template of the model if it has one."""
    if not tokenizer.chat_template:
        return [tokenizer(f"{question}\n{answer}")["input_ids"] for question, answer in _CONVERSATIONS]
    chats = [
        [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
        for question, answer in _CONVERSATIONS
    ]
    return [tokenizer.apply_chat_template(chat, return_dict=False) for chat in chats]


def log_probs_in_folder(section: ModelSection, prompts: Sequence[Sequence[int]]) -> list[float]:
    """Returns the log-probabilities of a model that is not in memory. Its files are memory-mapped."""
    import torch

    from raylm.models.load import load_for_sharding

    section = section.model_copy(update={"attention": "auto"})
    return log_probs_of(load_for_sharding(section, torch.device("cpu"), precision="fp32"), prompts)


def log_probs_of(model: Any, prompts: Sequence[Sequence[int]]) -> list[float]:
    """Returns the log-probability of each token of the prompts except the first ones, in nats, computed in fp32."""
    import torch

    from raylm.models.running import pad, running_in_fp32

    ids, mask = pad(prompts)
    with torch.no_grad(), running_in_fp32(model):
        logits = model(input_ids=ids, attention_mask=mask.long(), use_cache=False).logits[:, :-1].float()
    found = logits.log_softmax(-1).gather(2, ids[:, 1:, None])[..., 0][mask[:, 1:]]
    return [round(value, 4) for value in found.tolist()]


@dataclass(frozen=True, slots=True)
class Comparison:
    """is_same: whether log-probabilities are those of the trained model. difference: mean absolute difference in nats.
    text: for users."""

    is_same: bool
    difference: float
    text: str


def compare(probe: Probe, found: Sequence[float]) -> Comparison:
    """Compares log-probabilities with those of the trained model.

    Rounded weights (bf16, 8 bits) change them in random directions, and another model in the direction of its own
    training. So the part of the change since the base model that `found` has must be about 1. Measured with
    SmolLM2-135M: 0.97 to 1.1 for rounded weights, at most 0.7 for checkpoints of the first half of a run.
    """
    trained, base, other = (np.array(one) for one in (probe.trained, probe.base, found))
    change, moved = trained - base, other - base
    difference = float(np.abs(other - trained).mean())
    if math.sqrt(((other - trained) ** 2).mean()) < _SAME:
        return Comparison(True, difference, "the probabilities are those of the trained model")
    size = math.sqrt((change**2).mean())
    share = float(moved @ change / (change @ change)) if size else 0.0
    noise = math.sqrt(((moved - share * change) ** 2).mean())
    text = f"the probabilities differ by {difference:.2g} nats per token"
    if size < _SMALL:
        is_same = math.sqrt(((other - trained) ** 2).mean()) < _SMALL
        return Comparison(is_same, difference, f"{text}; the training has changed too little to tell it from its base")
    if abs(share - 1) <= _SHARE and noise <= _NOISE * size:
        return Comparison(True, difference, f"{text}, as for weights that are rounded to fewer bits")
    return Comparison(False, difference, f"{text}, and have {share:.0%} of the change by the training")
