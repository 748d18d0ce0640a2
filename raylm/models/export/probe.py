"""The probe (verify.json) records the trainer's outputs on a few fixed prompts, to verify an exported model or adapter.

The prompts come with raylm, so the file reveals no training data. It is uploaded with the model, so it has no paths.
read_back.py writes it, and comparison.py compares a server with it.
"""

import hashlib
import json
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import accumulate, chain, takewhile
from pathlib import Path
from typing import TYPE_CHECKING

from pydantic import TypeAdapter, ValidationError

from raylm.models.template_defaults import find_default_system, remove_default_system, remove_defaults
from raylm.storage.files import write_atomically
from raylm.storage.remote_path import AnyPath

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

PROBE_FILE = "verify.json"
MIN_KEPT_RATIO = 0.9
"""Fraction of the fine-tuning update below which a model does not count as the trained one."""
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
_CHATS = (
    (("user", " Is 1,024 > 2**9?\n\nÇa va, 世界! "),),
    (("system", "Be brief."), ("user", "Hello")),
    (("user", "Hello"), ("assistant", "Hi."), ("user", "Who are you?")),
)
_DAYS = ("1999-01-01", "2088-12-28")
"""Dates in which all fields differ, for templates that show the date."""
_NUM_SAMPLED_TOKENS = 12

Messages = list[dict[str, str]]
Render = Callable[[Messages, str], str | None]
"""Returns the prompt for messages on a day (2026-12-24), or None if the chat template rejects them."""


@dataclass(frozen=True, slots=True)
class Encoding:
    """The token ids of a text or of messages, as they were tokenized in training.

    Attributes:
        ids: All of them, or those before the date if the chat template shows it.
        ids_after_date: None without a date.
    """

    prompt: str | Messages
    ids: list[int]
    ids_after_date: list[int] | None = None

    def matches(self, ids: list[int]) -> bool:
        """Returns whether these are the token ids of the prompt, on any day."""
        if self.ids_after_date is None:
            return ids == self.ids
        return ids[: len(self.ids)] == self.ids and ids[len(ids) - len(self.ids_after_date) :] == self.ids_after_date


@dataclass(frozen=True, slots=True)
class Probe:
    """The content of verify.json. Log-probabilities are in nats, for each token of `prompts` except the first ones."""

    prompts: list[list[int]]
    """Token ids. Empty if the model has no log-probabilities, like a reward model."""
    trained: list[float]
    """Log-probabilities of the trained weights, before they were merged, rounded or written."""
    base: list[float]
    """Log-probabilities of the base model, without an adapter."""
    start: list[float] = field(default_factory=list)
    """Log-probabilities with the adapter that the run continued from. Empty if it started from the base model."""
    run: str = ""
    """Name of the run directory."""
    started: float = 0.0
    """Unix time of the run's start, which identifies it."""
    step: int = 0
    last_step: int = 0
    """The run's newest checkpoint at the time of the export. It's above `step` if an earlier one was chosen."""
    written: list[float] = field(default_factory=list)
    """Log-probabilities that were read back from the files of this folder."""
    kept_ratio: float | None = None
    """Fraction of the fine-tuning update that these files keep, from 0 to 1. None if it is unknown."""
    dtype_ratios: dict[str, float] = field(default_factory=dict)
    """Fraction that remains if the trained weights are cast to `bf16` or `fp16`, or an adapter is computed in it. 0 if
    the model cannot run in the type."""
    rounding: float = 0.0
    """Root mean square of the change of `written` if the model computes in bf16, in nats."""
    is_quantized: bool = False
    """Whether these files are quantized."""
    is_quick: bool = False
    """Whether the export skipped the log-probabilities (`export.checks`)."""
    encodings: list[Encoding] = field(default_factory=list)
    template: str = ""
    """`digest_template` of the chat template used in training."""
    system: str | None = None
    """The default system prompt that the export added to this template."""

    def write(self, folder: Path) -> None:
        """Writes the file into the folder of a model or adapter."""
        write_atomically(folder / PROBE_FILE, json.dumps(asdict(self)))

    def keep_origin(self) -> "Probe":
        """Returns a probe that only names the run and the step, for a changed copy of the model."""
        return Probe([], [], [], run=self.run, started=self.started, step=self.step, last_step=self.last_step)

    def explain_unusable(self) -> str | None:
        """Returns why no engine can be compared with this probe, or None."""
        if self.is_quick:
            command = f"raylm export RUN --step {self.step} --checks full"
            return f"it was exported with quick checks, which record no log-probabilities (`{command}` does)"
        if not self.written:
            return f"its {PROBE_FILE} is damaged or has no log-probabilities"
        return None

    def shorten(self, max_tokens: int) -> "Probe":
        """Returns the probe for the first `max_tokens` tokens of each prompt."""
        starts = accumulate((len(ids) - 1 for ids in self.prompts), initial=0)
        prompts = [ids[:max_tokens] for ids in self.prompts]
        kept = [start + offset for ids, start in zip(prompts, starts, strict=False) for offset in range(len(ids) - 1)]
        return replace(
            self,
            prompts=prompts,
            trained=[self.trained[index] for index in kept],
            base=[self.base[index] for index in kept],
            start=[self.start[index] for index in kept] if self.start else [],
            written=[self.written[index] for index in kept],
        )

    def drop_default_system_chats(self) -> "Probe":
        """Returns the probe without chats that rely on `system`, which a shared base model doesn't add for adapters."""
        if not self.system:
            return self
        encodings = [
            encoding
            for encoding in self.encodings
            if isinstance(encoding.prompt, str) or encoding.prompt[0]["role"] == "system"
        ]
        return replace(self, encodings=encodings)

    def loses_change_in(self, dtype: str) -> bool:
        """Returns whether an engine that casts the weights to `dtype` (bf16, fp16, fp32) loses too much of a change
        that the files keep."""
        return self.dtype_ratios.get(dtype, 1.0) < MIN_KEPT_RATIO <= (self.kept_ratio or 0.0)


def read_probe(folder: AnyPath) -> Probe | None:
    """Returns the probe in the folder of a model or adapter, or None if it has none."""
    file = folder / PROBE_FILE
    return parse_probe(file.read_bytes()) if file.is_file() else None


def parse_probe(content: bytes) -> Probe:
    """Parses a verify.json. Returns an empty probe if the file is damaged or comes from another program."""
    try:
        return TypeAdapter(Probe).validate_json(content)
    except ValidationError:
        return Probe([], [], [])


def digest_probe(probe: Probe | None) -> str:
    """Returns a digest that changes whenever different weights are exported. Empty for None."""
    if probe is None:
        return ""
    return hashlib.sha256(repr((probe.started, probe.step, probe.base, probe.trained)).encode()).hexdigest()[:16]


def digest_template(template: str | dict[str, str] | None) -> str:
    """Returns a digest of a chat template without an export's defaults. Empty for none, or several named ones."""
    if not isinstance(template, str):
        return ""
    return hashlib.sha256(remove_defaults(template).strip().encode()).hexdigest()[:16]


def make_probe_prompts(tokenizer: "PreTrainedTokenizerBase") -> list[list[int]]:
    """Returns the token ids of the prompts, in the chat template of the model if it has one."""
    if not tokenizer.chat_template:
        return [tokenizer(f"{prompt}\n{completion}")["input_ids"] for prompt, completion in _CONVERSATIONS]
    chats: list[list[dict[str, object]]] = [
        [{"role": "user", "content": prompt}, {"role": "assistant", "content": completion}]
        for prompt, completion in _CONVERSATIONS
    ]
    # The logits of a long system prompt would take gigabytes.
    template = remove_default_system(tokenizer.get_chat_template())
    first_turn = tokenizer.apply_chat_template(chats[0][:1], chat_template=template, tokenize=False)
    if _CONVERSATIONS[0][0] not in first_turn:  # SmolVLM and LLaVA drop content that isn't a list of parts
        for message in chain.from_iterable(chats):
            message["content"] = [{"type": "text", "text": message["content"]}]
    return [tokenizer.apply_chat_template(chat, chat_template=template, return_dict=False) for chat in chats]


def add_tokenizer_encodings(
    probe: Probe, tokenizer: "PreTrainedTokenizerBase", render: Render | None, vocab_size: int
) -> Probe:
    """Returns the probe with what identifies a tokenizer and its chat template.

    Args:
        render: None without a chat template.
        vocab_size: Number of tokens in the model's embedding.
    """
    encodings = _encode(tokenizer, render, vocab_size)
    system = find_default_system(tokenizer.get_chat_template()) if tokenizer.chat_template else None
    return replace(probe, encodings=encodings, template=digest_template(tokenizer.chat_template), system=system)


def _encode(tokenizer: "PreTrainedTokenizerBase", render: Render | None, vocab_size: int) -> list[Encoding]:
    """Returns the token ids of a text and of a few chats.

    The text has tokens from the full range of the vocabulary, and the last ones, which a training may have added.
    """
    size = min(len(tokenizer), vocab_size)  # a token without an embedding, as in Gemma 3 1B, would kill vLLM's engine
    sampled = [*range(0, size, max(1, size // _NUM_SAMPLED_TOKENS)), *range(size)[-_NUM_SAMPLED_TOKENS:]]
    text = " ".join(tokenizer.decode([token]) for token in sampled)
    encodings = [Encoding(text, tokenizer(text)["input_ids"])]
    if render is None:
        return encodings
    for chat in _CHATS:
        messages = [{"role": role, "content": content} for role, content in chat]
        texts = [render(messages, day) for day in _DAYS]
        if None in texts:
            continue
        early, late = tokenizer(texts, add_special_tokens=False)["input_ids"]
        after_date = None
        if early != late:
            after_date = _find_common_prefix(early[::-1], late[::-1])[::-1]
        encodings.append(Encoding(messages, _find_common_prefix(early, late), after_date))
    return encodings


def _find_common_prefix(first: Sequence[int], second: Sequence[int]) -> list[int]:
    pairs = takewhile(lambda pair: pair[0] == pair[1], zip(first, second, strict=False))
    return [token for token, _ in pairs]
