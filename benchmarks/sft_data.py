"""Generated conversations and their tokenizer. Not a benchmark: sft_throughput.py trains on them.

The text is random, but the lengths and shared prefixes follow real datasets. Each word is about one token.
"""

import json
from collections.abc import Callable
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from random import Random

VOCAB_SIZE = 2048
_WORDS = ["".join(letters) for letters in product("bdfghklmnprst", "aeiou", "bdgklmnprst")]
_MESSAGE_MARKUP_TOKENS = 5
_CALL_MARKUP_TOKENS = 8

JsonObject = dict[str, object]


@dataclass(frozen=True, kw_only=True)
class Workload:
    """A dataset of `num_rows` conversations, packed into forward passes of `max_seq_len` tokens."""

    generate_row: Callable[[Random], JsonObject]
    num_rows: int
    max_seq_len: int

    def generate_rows(self) -> list[JsonObject]:
        """Returns the same rows on every call."""
        rng = Random(0)
        return [self.generate_row(rng) for _ in range(self.num_rows)]


def generate_tool_call(rng: Random) -> JsonObject:
    """Returns a question and a tool call: about 400 tokens, 85% of them the shared system prompt and tool list.

    Modeled on the stock price sample in github.com/microsoft-foundry/fine-tuning.
    """
    shared = Random(1)
    messages = [
        _write_message(shared, "system", 85),
        _write_message(rng, "user", rng.randint(15, 35)),
        _write_call(rng, rng.randint(24, 40), num_tools=2),
    ]
    return {"messages": messages, "tools": _write_tools(shared, num_tools=2, num_words=80)}


def generate_agent_conversation(rng: Random, scale: float = 1.0) -> JsonObject:
    """Returns 4 to 20 assistant turns: about 7,500 tokens, a little over half of them the shared policy and tool list.

    Modeled on tau-bench's airline trajectories (arXiv:2406.12045). `scale` shrinks the messages and the tool list, but
    keeps the number of turns.
    """
    shared = Random(1)
    num_tools = round(16 * scale)
    messages = [
        _write_message(shared, "system", 1400 * scale),
        _write_message(rng, "user", rng.randint(20, 60) * scale),
    ]
    for _ in range(rng.randint(3, 19)):
        if rng.random() < 0.5:
            messages.append(_write_call(rng, rng.randint(30, 90) * scale, num_tools=num_tools))
            messages.append(_write_message(rng, "tool", rng.randint(50, 650) * scale))
        else:
            messages.append(_write_message(rng, "assistant", rng.randint(40, 180) * scale))
            messages.append(_write_message(rng, "user", rng.randint(20, 60) * scale))
    messages.append(_write_message(rng, "assistant", rng.randint(40, 180) * scale))
    return {"messages": messages, "tools": _write_tools(shared, num_tools=num_tools, num_words=135)}


def generate_question(rng: Random) -> JsonObject:
    """Returns a question and its answer, with no system prompt: about 140 tokens, as in GSM8K."""
    question = _write_message(rng, "user", rng.randint(35, 75))
    answer = _write_message(rng, "assistant", rng.randint(50, 110))
    return {"messages": [question, answer]}


def save_tokenizer(folder: Path) -> None:
    """Trains a byte-level BPE tokenizer on the generated text, and saves it with sft_template.jinja."""
    from tokenizers import ByteLevelBPETokenizer, Tokenizer
    from transformers import PreTrainedTokenizerFast

    tags = ["<think>", "</think>", "<tool_call>", "</tool_call>"]
    bpe = ByteLevelBPETokenizer()
    bpe.train_from_iterator(
        [*_WORDS, " ".join(_WORDS), "system\nuser\nassistant\ntool\n\n", _write_tools(Random(0), 1, 1)],
        vocab_size=VOCAB_SIZE - len(tags),
        min_frequency=1,
        special_tokens=["<|im_start|>", "<|im_end|>"],
        show_progress=False,
    )
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=Tokenizer.from_str(bpe.to_str()), eos_token="<|im_end|>")
    tokenizer.add_tokens(tags)
    tokenizer.chat_template = Path(__file__).with_name("sft_template.jinja").read_text()
    tokenizer.save_pretrained(folder)


def _write_message(rng: Random, role: str, num_tokens: float) -> JsonObject:
    return {"role": role, "content": _write_text(rng, num_tokens - _MESSAGE_MARKUP_TOKENS)}


def _write_call(rng: Random, num_tokens: float, num_tools: int) -> JsonObject:
    query = _write_text(rng, num_tokens - _MESSAGE_MARKUP_TOKENS - _CALL_MARKUP_TOKENS)
    function = {"name": rng.choice(_WORDS[:num_tools]), "arguments": {"query": query}}
    return {"role": "assistant", "content": "", "tool_calls": [{"type": "function", "function": function}]}


def _write_tools(rng: Random, num_tools: int, num_words: int) -> str:
    parameters = {"type": "object", "properties": {"query": {"type": "string"}}, "required": ["query"]}
    functions = [
        {"name": name, "description": _write_text(rng, num_words), "parameters": parameters}
        for name in _WORDS[:num_tools]
    ]
    return json.dumps([{"type": "function", "function": function} for function in functions])


def _write_text(rng: Random, num_words: float) -> str:
    return " ".join(rng.choices(_WORDS, k=max(1, round(num_words))))
