"""A small Qwen 3.5 with random weights, its tokenizer, and generated conversations to train it on.

The text is random, but the lengths and shared prefixes follow real datasets. Each word is about one token.
"""

import json
from collections.abc import Sequence
from itertools import product
from pathlib import Path
from random import Random

from raylm.data.schema import IGNORE_INDEX

VOCAB_SIZE = 2048
_WORDS = ["".join(letters) for letters in product("bdfghklmnprst", "aeiou", "bdgklmnprst")]
_MESSAGE_MARKUP_TOKENS = 5
_CALL_MARKUP_TOKENS = 8

JsonObject = dict[str, object]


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


def generate_agent_conversation(rng: Random) -> JsonObject:
    """Returns 4 to 20 assistant turns: about 1,000 tokens, a little over half of them the shared policy and tool list.

    Modeled on tau-bench's airline trajectories (arXiv:2406.12045). It has their number of turns, but
    its messages and tool list are an eighth as long.
    """
    scale = 1 / 8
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


def save_hybrid(folder: Path) -> None:
    """Saves the model and its tokenizer. Three of its four blocks have linear attention, with Qwen3.5-9B's head size.

    The vocabulary is small, because a real one would make the output layer most of the model.
    """
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    config = AutoConfig.for_model(
        "qwen3_5_text",
        vocab_size=VOCAB_SIZE,
        hidden_size=512,
        intermediate_size=1408,
        num_hidden_layers=4,
        num_attention_heads=8,
        num_key_value_heads=2,
        head_dim=64,
        linear_key_head_dim=128,
        linear_value_head_dim=128,
        linear_num_key_heads=2,
        linear_num_value_heads=4,
        max_position_embeddings=16384,
        tie_word_embeddings=True,
    )
    torch.manual_seed(0)
    AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    _save_tokenizer(folder)


def render_whole(model: str, conversations: Sequence[JsonObject]) -> list[dict[str, list[int]]]:
    """Returns one sequence per conversation, with a loss on every assistant turn, as TRL's `assistant_only_loss` does.

    The template rewrites earlier turns, so raylm trains each turn as its own sequence, and shares their history.
    Without sharing, those sequences would be ten times the work.
    """
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(model)
    sequences = []
    for row in conversations:
        tools = json.loads(row["tools"])
        tokens = tokenizer.apply_chat_template(row["messages"], tools=tools, return_assistant_tokens_mask=True)
        pairs = zip(tokens["input_ids"], tokens["assistant_masks"], strict=True)
        labels = [token if has_loss else IGNORE_INDEX for token, has_loss in pairs]
        sequences.append({"input_ids": tokens["input_ids"], "labels": labels})
    return sequences


def _save_tokenizer(folder: Path) -> None:
    """Trains a byte-level BPE tokenizer on the generated text, and saves it with template.jinja."""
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
    tokenizer.chat_template = Path(__file__).with_name("template.jinja").read_text()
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
