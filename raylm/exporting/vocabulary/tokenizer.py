"""Extends a tokenizer with explicitly listed tokens or tokens learned from a corpus.

The tokenizers library trains byte-pair merges on the output of the old tokenizer, with each old token as a letter of
the alphabet. So new merges only join tokens of the old tokenizer, and the ids of texts without new tokens do not
change. Learned tokens become part of the tokenizer's BPE model, and their merges follow all old ones.

A learned token never crosses the boundary of a unit. Units are the parts that the tokenizer's own pre-tokenizer
produces. Tokenizers without such parts (SentencePiece) work on complete sentences; there, a unit is a word, a run of
punctuation, or a digit. Special tokens are boundaries too.

When a fast tokenizer is loaded, added tokens that its model does not know get new ids, counted from the size of the
model's vocabulary. Every added token is therefore written to that vocabulary with its id, and new ids follow the
highest one.
"""

import json
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby, islice
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from raylm.errors import DataError, ModelError
from raylm.models.tokenizer import load_tokenizer

if TYPE_CHECKING:
    from tokenizers import Encoding, Tokenizer
    from transformers import PreTrainedTokenizerFast

_BATCH_TEXTS = 512
_SAMPLE_TEXTS = 200
_REPEATED = 10_000
"""Maximum number of copies of a word in one text for the trainer, which does not accept counts."""
_FIRST_LETTER = 0x20000
"""Start of 900,000 code points without white space."""


@dataclass(frozen=True, slots=True)
class NewToken:
    """An added token. `parts` holds the IDs of the existing tokens that spell its text."""

    id: int
    text: str
    parts: tuple[int, ...]


class VocabularyExtension:
    """A tokenizer with added tokens."""

    def __init__(self, tokenizer: "PreTrainedTokenizerFast", name: str) -> None:
        """Wraps a fast tokenizer and modifies it in place. `name` identifies the model in messages."""
        self.tokenizer = tokenizer
        self._name = name
        self.backend = tokenizer.backend_tokenizer
        self.backend.no_padding()
        self.backend.no_truncation()
        self._old = _parse_tokenizer(self.backend.to_str())
        self.first_id = max(self.backend.get_vocab(with_added_tokens=True).values()) + 1
        self.added: list[NewToken] = []
        self.num_learned = 0
        """Number of learned tokens in `added`."""
        self._merges: list[tuple[str, str]] = []
        self._sample: list[str] = []

    @property
    def num_tokens(self) -> int:
        """Highest id plus 1, including added tokens."""
        return self.first_id + len(self.added)

    def add_tokens(self, tokens: Sequence[str], *, special: bool) -> None:
        """Adds texts that become one token wherever they occur.

        Args:
            special: Whether they are special tokens.

        Raises:
            DataError: A text is already a token.
            ModelError: The tokenizer would insert spaces around new tokens. This does not matter for special tokens,
                which are not part of a text.
        """
        from tokenizers import AddedToken

        for token in tokens:
            if self.backend.token_to_id(token) is not None:
                raise DataError(f"token {token!r}", f"is already in the vocabulary of {self._name}.", "Remove it.")
            parts = tuple(self._old.encode(token, add_special_tokens=False).ids)
            new = AddedToken(token, special=special, normalized=False)
            self.tokenizer.add_tokens([new], special_tokens=special)
            token_id = self.backend.token_to_id(token)
            if token_id != self.num_tokens:
                raise ModelError(self._name, f"its tokenizer gives {token!r} the id {token_id}, not {self.num_tokens}.")
            if not special:
                self._check_spaces(token)
            self.added.append(NewToken(token_id, token, parts))

    def _check_spaces(self, token: str) -> None:
        """Raises ModelError if the tokenizer inserts a space after each added token, as Phi-3's and Mistral's
        do."""
        text = f"{token}a {token}b{token}"
        decoded = self.backend.decode(
            self.backend.encode(text, add_special_tokens=False).ids, skip_special_tokens=False
        )
        if decoded != text:
            raise ModelError(
                self._name,
                f"its tokenizer does not keep the spaces around added tokens: {text!r} would become {decoded!r}.",
                "Learn tokens from text containing these words instead (--corpus and --size).",
            )

    def learn(self, texts: Iterable[str], *, min_frequency: int, limit: int) -> None:
        """Learns up to `limit` tokens from texts, biggest savings first. Each must save at least `min_frequency`
        tokens, so there may be fewer.

        A character that the tokenizer encodes as several bytes comes before the tokens that contain it. Call
        `add_tokens` first.

        Raises:
            ModelError: The tokenizer does not support merges.
        """
        check_supports_merges(self.backend, self._name)
        vocabulary = self.backend.get_vocab(with_added_tokens=True)
        parts: dict[str, tuple[int, ...]] = {token: (token_id,) for token, token_id in vocabulary.items()}
        splitter = _UnitSplitter(self.backend)
        units: Counter[tuple[str, ...]] = Counter()
        iterator = iter(texts)
        while batch := list(islice(iterator, _BATCH_TEXTS)):
            self._sample += batch[: _SAMPLE_TEXTS - len(self._sample)]
            for encoding in self.backend.encode_batch(batch, add_special_tokens=False):
                units.update(splitter.split(encoding))
        saved: Counter[str] = Counter()
        for unit, count in units.items():
            for character in unit:
                if character not in vocabulary:
                    saved[character] += count * (len(character.encode()) - 1)
        # (saved tokens, texts to join). For a character, the second text is empty.
        candidates = [(tokens, character, "") for character, tokens in saved.items() if tokens >= min_frequency]
        candidates += _train_merges(units, min_frequency=min_frequency, num_merges=2 * limit)
        for _, left, right in sorted(candidates, key=itemgetter(0), reverse=True):
            text = left + right
            if not right:
                joined = tuple(vocabulary[f"<0x{byte:02X}>"] for byte in text.encode())
            elif (
                left in parts
                and right in parts
                and not any(added_token in text for added_token in splitter.added_tokens)
            ):
                joined = parts[left] + parts[right]
            else:
                continue
            if text not in parts and self.num_learned < limit:
                parts[text] = joined
                self.added.append(NewToken(self.num_tokens, text, joined))
                self.num_learned += 1
            # Otherwise the text is an old token, or was learned from other old tokens.
            if right and parts.get(text) == joined:
                self._merges.append((left, right))

    def save(self, folder: Path) -> None:
        """Writes all files of the tokenizer, then loads and checks it.

        Raises:
            ModelError: The loaded tokenizer has different ids or encodes the corpus differently.
        """
        self.tokenizer.save_pretrained(folder)
        if self.num_learned:
            tree = json.loads(self.backend.to_str())
            vocabulary = tree["model"]["vocab"]
            for entry in tree["added_tokens"]:
                vocabulary.setdefault(entry["content"], entry["id"])
            vocabulary |= {token.text: token.id for token in self._get_learned()}
            tree["model"]["merges"] += self._merges
            _parse_tokenizer(json.dumps(tree)).save(str(folder / "tokenizer.json"))
        self._check_saved(folder)

    def _get_learned(self) -> list[NewToken]:
        return self.added[len(self.added) - self.num_learned :]

    def _check_saved(self, folder: Path) -> None:
        """Checks the saved tokenizer, because some tokenizer classes rebuild themselves from a part of the files."""
        loaded = load_tokenizer(str(folder))
        backend = loaded.backend_tokenizer
        before = self._old.get_vocab(with_added_tokens=True)
        if loaded.get_vocab() != {**before, **{token.text: token.id for token in self.added}}:
            raise ModelError(self._name, f"its tokenizer class {type(loaded).__name__} does not keep the new ids.")
        parts = {token.id: token.parts for token in self._get_learned()}
        for text in self._sample:
            old = self._old.encode(text, add_special_tokens=False).ids
            new = backend.encode(text, add_special_tokens=False).ids
            if any(token_id >= self.first_id and token_id not in parts for token_id in new):
                continue  # text around added tokens may be split differently
            if [part for token_id in new for part in parts.get(token_id, (token_id,))] != old:
                raise ModelError(self._name, f"its extended tokenizer would encode {text[:60]!r} differently.")
            if self._old.decode(old) != backend.decode(new):
                raise ModelError(self._name, f"its extended tokenizer would not decode {text[:60]!r} correctly.")


def check_supports_merges(backend: "Tokenizer", name: str) -> None:
    """Raises ModelError unless the tokenizer can learn new tokens, which takes BPE without word-boundary markers."""
    model = json.loads(backend.to_str())["model"]
    advice = "Add whole words as tokens instead (--tokens-file)."
    if model["type"] != "BPE":
        raise ModelError(name, f"has a {model['type']} tokenizer; only BPE is supported.", advice)
    if model.get("continuing_subword_prefix") or model.get("end_of_word_suffix"):
        raise ModelError(
            name, "its tokenizer uses subword prefixes or end-of-word suffixes, which are not supported.", advice
        )


class _UnitSplitter:
    """Splits the tokens of a text into units. Learned tokens never cross the boundary of a unit."""

    def __init__(self, backend: "Tokenizer") -> None:
        from tokenizers import Regex, pre_tokenizers

        tree = json.loads(backend.to_str())
        self._has_words = _uses_byte_level(tree["pre_tokenizer"])
        tokens = [entry["content"] for entry in tree["added_tokens"]]
        if self._has_words:  # the vocabulary represents every byte by a character
            spelling = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
            tokens += ["".join(part for part, _ in spelling.pre_tokenize_str(token)) for token in tokens]
        self.added_tokens = frozenset(tokens)
        self._bytes = {f"<0x{byte:02X}>": bytes([byte]) for byte in range(256) if tree["model"].get("byte_fallback")}
        pattern = r"▁*[\p{L}\p{M}]+|\p{N}|▁*[^▁\p{L}\p{M}\p{N}]+|▁+"
        self._words = pre_tokenizers.Split(Regex(pattern), "isolated")

    def split(self, encoding: "Encoding") -> Iterator[tuple[str, ...]]:
        """Yields the units of a text. Tokens are written as in the vocabulary."""
        symbols = encoding.tokens
        words: Sequence[int | None] = encoding.word_ids
        if not self._has_words:
            symbols = list(self._join_byte_tokens(symbols))
            words = self._find_word_indices(symbols)
        for _, group in groupby(zip(words, symbols, strict=True), itemgetter(0)):
            unit = tuple([symbol for _, symbol in group])
            if not self.added_tokens.intersection(unit):
                yield unit

    def _join_byte_tokens(self, tokens: Sequence[str]) -> Iterator[str]:
        """Replaces the byte tokens of a character with the character."""
        pending = b""
        for token in tokens:
            if token not in self._bytes:
                yield token
                continue
            pending += self._bytes[token]
            try:
                character = pending.decode()
            except UnicodeDecodeError:
                continue
            yield character if len(pending) > 1 else token
            pending = b""

    def _find_word_indices(self, symbols: Sequence[str]) -> list[int]:
        """Returns the index of the word that contains each symbol. A symbol that spans several words gets a unique
        number."""
        sizes = np.array([len(symbol) for symbol in symbols], np.int64)
        ends = np.cumsum(sizes)
        words = self._words.pre_tokenize_str("".join(symbols))
        word_of_character = np.repeat(np.arange(len(words)), [end - start for _, (start, end) in words])
        first = word_of_character[ends - sizes]
        last = word_of_character[ends - 1]
        return np.where(first == last, first, -1 - np.arange(len(symbols))).tolist()


def _train_merges(
    units: Counter[tuple[str, ...]], *, min_frequency: int, num_merges: int
) -> list[tuple[int, str, str]]:
    """Trains merges with the library's trainer. Returns (number of saved tokens, left text, right text) in order.

    For the trainer, each symbol is a letter and each unit is a word.
    """
    from tokenizers import Tokenizer, models, pre_tokenizers, trainers

    symbols = sorted({symbol for unit in units for symbol in unit})
    letters = {symbol: chr(_FIRST_LETTER + index) for index, symbol in enumerate(symbols)}
    words = {"".join([letters[symbol] for symbol in unit]): count for unit, count in units.items() if len(unit) > 1}
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    size = len(letters) + num_merges
    trainer = trainers.BpeTrainer(vocab_size=size, min_frequency=min_frequency, show_progress=False)
    texts = (
        " ".join([word] * min(_REPEATED, count - done))
        for word, count in words.items()
        for done in range(0, count, _REPEATED)
    )
    tokenizer.train_from_iterator(texts, trainer)
    merges = json.loads(tokenizer.to_str())["model"]["merges"]
    # Number of times a pair was joined: occurrences of the result in the words and in results of later merges.
    counts: Counter[str] = Counter()
    for encoding, count in zip(tokenizer.encode_batch(list(words)), words.values(), strict=True):
        for token in encoding.tokens:
            counts[token] += count
    for left, right in reversed(merges):
        counts[left] += counts[left + right]
        counts[right] += counts[left + right]

    def decode(part: str) -> str:
        return "".join([symbols[ord(letter) - _FIRST_LETTER] for letter in part])

    return [(counts[left + right], decode(left), decode(right)) for left, right in merges]


def _uses_byte_level(step: dict[str, Any] | None) -> bool:
    if not isinstance(step, dict):
        return False
    return step["type"] == "ByteLevel" or any(_uses_byte_level(inner) for inner in step.get("pretokenizers", ()))


def _parse_tokenizer(text: str) -> "Tokenizer":
    from tokenizers import Tokenizer

    return Tokenizer.from_str(text)
