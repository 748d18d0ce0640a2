"""Writes a tokenizer into a GGUF file.

The file can't describe how text is split into words. It can only name one of llama.cpp's built-in pre-tokenizers.
"""

import datetime
import json
import re
from typing import TYPE_CHECKING, Any, NamedTuple

from raylm.data.problems import RowProblem
from raylm.data.templates.chat import ChatTemplate
from raylm.data.templates.thinking_switch import render_trial_prompt
from raylm.errors import ModelError
from raylm.models.template_defaults import freeze_date, ignore_variable
from raylm.models.tokenizer_repair import drop_offsets

if TYPE_CHECKING:
    from gguf import GGUFWriter
    from transformers import PreTrainedTokenizerFast

_KEY = "tokenizer.ggml."
_SPECIAL_TOKENS = {
    "bos_token": "bos_token_id",
    "eos_token": "eos_token_id",
    "unk_token": "unknown_token_id",
    "pad_token": "padding_token_id",
}


class NeedsConverterError(ModelError):
    """A model that raylm can't write as GGUF, but llama.cpp's converter may. `where` is its folder or Hub ID."""


class PreTokenizer(NamedTuple):
    """Parts of tokenizer.json for a name in `tokenizer.ggml.pre`."""

    tree: dict[str, Any]
    """`pre_tokenizer` of tokenizer.json."""
    ignore_merges: bool = False
    """True if each word in the vocabulary becomes one token, even if no merges produce it."""


def _make_byte_level(use_regex: bool) -> dict[str, Any]:
    return {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True, "use_regex": use_regex}


def _make_sequence(*steps: dict[str, Any]) -> dict[str, Any]:
    return {"type": "Sequence", "pretokenizers": list(steps)}


def _isolate(regex: str) -> dict[str, Any]:
    return {"type": "Split", "pattern": {"Regex": regex}, "behavior": "Isolated", "invert": False}


def _make_split(regex: str) -> dict[str, Any]:
    return _make_sequence(_isolate(regex), _make_byte_level(use_regex=False))


_EACH_DIGIT = {"type": "Digits", "individual_digits": True}
_DIGITS = _make_sequence(_EACH_DIGIT, _make_byte_level(use_regex=True))
_DEEPSEEK_CODER = _make_sequence(
    *map(_isolate, ("[\r\n]", r"\s?\p{L}+", r"\s?\p{P}+", "[\u4e00-\u9fa5\u0800-\u4e00\uac00-\ud7ff]+")),
    _EACH_DIGIT,
    _make_byte_level(use_regex=False),
)
_CONTRACTION = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)"
_SIGNS_AND_SPACES = r" ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
_LLAMA_3 = _make_split(rf"{_CONTRACTION}|[^\r\n\p{{L}}\p{{N}}]?\p{{L}}+|\p{{N}}{{1,3}}|{_SIGNS_AND_SPACES}")
_QWEN_2 = _make_split(rf"{_CONTRACTION}|[^\r\n\p{{L}}\p{{N}}]?\p{{L}}+|\p{{N}}|{_SIGNS_AND_SPACES}")
_QWEN_35 = _make_split(
    rf"{_CONTRACTION}|[^\r\n\p{{L}}\p{{N}}]?[\p{{L}}\p{{M}}]+|\p{{N}}"
    r"| ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)


def _make_case_split(ending: str, digits: str) -> dict[str, Any]:
    """Returns the pre-tokenizer of OpenAI's o200k and Mistral's Tekken, which also split words before capital
    letters."""
    upper = r"[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]"
    lower = r"[\p{Ll}\p{Lm}\p{Lo}\p{M}]"
    start = r"[^\r\n\p{L}\p{N}]?"
    return _make_split(
        f"{start}{upper}*{lower}+{ending}|{start}{upper}+{lower}*{ending}|{digits}"
        r"| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+"
    )


_GPT_4O = _make_case_split(f"{_CONTRACTION}?", r"\p{N}{1,3}")
_TEKKEN = _make_case_split("", r"\p{N}")

PRE_TOKENIZERS = {
    "gpt-2": PreTokenizer(_make_byte_level(use_regex=True)),
    "smollm": PreTokenizer(_DIGITS),
    "deepseek-coder": PreTokenizer(_DEEPSEEK_CODER),
    "llama-bpe": PreTokenizer(_LLAMA_3, ignore_merges=True),
    "smaug-bpe": PreTokenizer(_LLAMA_3),
    "qwen2": PreTokenizer(_QWEN_2),
    "qwen35": PreTokenizer(_QWEN_35),
    "gpt-4o": PreTokenizer(_GPT_4O),
    "tekken": PreTokenizer(_TEKKEN, ignore_merges=True),
}
"""Byte-level pre-tokenizers, by their names in llama.cpp (src/llama-vocab.cpp)."""


def write_gguf_tokenizer(
    writer: "GGUFWriter",
    tokenizer: "PreTrainedTokenizerFast",
    name: str,
    *,
    vocab_size: int,
    ends: list[int],
    date: datetime.date | None,
) -> None:
    """Writes a tokenizer and its chat template to a gguf.GGUFWriter.

    Args:
        name: The model, for messages.
        vocab_size: Number of tokens in the embedding.
        ends: Ids of the tokens that end completions.
        date: The day that the chat template showed in training.

    Raises:
        NeedsConverterError: llama.cpp would split text differently.
    """
    tree = json.loads(tokenizer.backend_tokenizer.to_str())
    model = tree["model"]
    added = {token["id"]: token for token in tree["added_tokens"]}
    tokens = {token_id: token for token, token_id in tokenizer.get_vocab().items()}
    is_byte_level = not model.get("byte_fallback")
    if model["type"] != "BPE":
        raise NeedsConverterError(name, f"has a {model['type']} tokenizer, which raylm can't write as GGUF.")
    merges = [merge if isinstance(merge, list) else merge.split(" ") for merge in model["merges"]]
    if is_byte_level:
        writer.add_tokenizer_model("gpt2")
        writer.add_tokenizer_pre(_find_pre_tokenizer_name(tree, name))
        writer.add_token_merges([" ".join(merge) for merge in merges])
    else:  # llama.cpp joins the pair whose result has the highest score
        writer.add_tokenizer_model("llama")
        writer.add_tokenizer_pre("default")
        scores = {"".join(merge): -float(rank) for rank, merge in reversed(list(enumerate(merges)))}
        writer.add_token_scores([scores.get(tokens.get(token_id, ""), -1e9) for token_id in range(vocab_size)])
        writer.add_add_space_prefix(tokenizer.tokenize("a")[0] != "a")
    writer.add_token_list([tokens.get(token_id, f"[unused {token_id}]") for token_id in range(vocab_size)])
    writer.add_token_types(
        [_get_token_type(tokens.get(token_id), added.get(token_id), model) for token_id in range(vocab_size)]
    )
    for role, key in _SPECIAL_TOKENS.items():
        token_id = getattr(tokenizer, f"{role}_id")
        if token_id is not None:
            writer.add_uint32(f"{_KEY}{key}", token_id)
    others = [token_id for token_id in ends if token_id != tokenizer.eos_token_id]
    for token_id, key in zip(others, ("eot_token_id", "eom_token_id"), strict=False):
        writer.add_uint32(f"{_KEY}{key}", token_id)
    writer.add_add_bos_token(adds_bos(tokenizer))
    if tokenizer.chat_template:
        writer.add_chat_template(_keep_trained_prompt(tokenizer.get_chat_template(), date))


def _keep_trained_prompt(template: str, date: datetime.date | None) -> str:
    """Returns a chat template that gives the trained prompt in Ollama and llama.cpp's server.

    Both pass `enable_thinking=true` unless a request says otherwise, so a template can't tell whether that was asked
    for. If it isn't the template's default, it's ignored. A model that thinks by default keeps its switch.
    """
    if render_trial_prompt(template, {"enable_thinking": True}) != render_trial_prompt(template, {}):
        template = ignore_variable(template, "enable_thinking")
    return freeze_date(template, date) if date else template


def adds_bos(tokenizer: "PreTrainedTokenizerFast") -> bool:
    """Returns whether the GGUF file asks for a start token (BOS) before every prompt. A chat is only trained with one
    if its template writes it, whatever the tokenizer does with plain text."""
    if tokenizer("a")["input_ids"][0] != tokenizer.bos_token_id:
        return False
    if not tokenizer.chat_template:
        return True
    chat = {"messages": [{"role": "user", "content": "Hi"}]}
    try:
        return ChatTemplate(tokenizer, "the chat template").render_prompt(chat).startswith(tokenizer.bos_token)
    except (RowProblem, ModelError):
        return True


def _get_token_type(token: str | None, added: dict[str, Any] | None, model: dict[str, Any]) -> int:
    from gguf import TokenType

    if token is None:
        return TokenType.UNUSED
    if token == model.get("unk_token"):
        return TokenType.UNKNOWN
    if added:
        return TokenType.CONTROL if added["special"] else TokenType.USER_DEFINED
    return TokenType.BYTE if model.get("byte_fallback") and re.fullmatch("<0x..>", token) else TokenType.NORMAL


def _find_pre_tokenizer_name(tree: dict[str, Any], name: str) -> str:
    """Returns the name of the pre-tokenizer in `tokenizer.ggml.pre`. llama.cpp's own script derives it from a hash,
    which does not work for extended vocabularies."""
    splits = drop_offsets(tree["pre_tokenizer"])
    same = [known for known, spec in PRE_TOKENIZERS.items() if drop_offsets(spec.tree) == splits]
    if not same:
        raise NeedsConverterError(name, "has a pre-tokenizer that raylm can't write as GGUF.")
    merges = tree["model"].get("ignore_merges", False)
    return next((known for known in same if PRE_TOKENIZERS[known].ignore_merges == merges), same[0])
