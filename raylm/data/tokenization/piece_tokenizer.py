"""Converts the content of a piece to tokens, in this process or in tasks of Ray Data.

The tasks are functions and not actors. Ray repeats a function whose node is lost, and reuses its process, which keeps
the tokenizer. So an execution starts within a second, and each window can have its own.
"""

import gc
import json
from collections.abc import Iterator, Sequence
from dataclasses import astuple, dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pyarrow.compute as pc

from raylm.config.data import DataConfig
from raylm.data.cache import compute_key, encode_table
from raylm.data.formats.content import PromptUse
from raylm.data.sources.advice import DATASET_ADVICE
from raylm.data.sources.pieces import DataPiece, parse_piece
from raylm.data.sources.raw_tables import BATCH_ROWS
from raylm.data.sources.resolve import SourceFile
from raylm.data.tokenization.prompts import PromptReader
from raylm.data.tokenization.row_tokenizer import RowTokenizer
from raylm.data.tokenization.source import TokenizerSource, build_row_tokenizer, load_templates
from raylm.utils.cluster import set_default_variables, stream_tasks

if TYPE_CHECKING:
    from ray import ObjectRef
    from transformers import PreTrainedTokenizerBase

TOKENS_VERSION = 24
"""Part of the cache keys. Increase it with every change after which rows have other tokens or columns."""


@dataclass(frozen=True, slots=True)
class PromptOptions:
    """How rows are read as prompts. max_tokens: maximum length. use: the columns that the user's code receives."""

    max_tokens: int
    use: PromptUse


@dataclass(frozen=True, slots=True)
class TokenizerSettings:
    """All that a process needs to tokenize the rows of some files.

    tokenizer: the tokenizer of `source`. Loading it would import PyTorch, which takes three times as long as unpickling
    it. None for remote code, which other processes must load themselves.
    prompts: set if the rows are read as prompts.
    """

    files: tuple[SourceFile, ...]
    config: DataConfig
    source: TokenizerSource
    tokenizer: "PreTrainedTokenizerBase | None" = None
    prompts: PromptOptions | None = None

    def compute_keys(self, tokenizer: "PreTrainedTokenizerBase") -> tuple[str, ...]:
        """Returns for each file a digest of all that determines its tokens, except its content. The digest does not
        depend on the path of the file, its weight, or the other files."""
        templates = load_templates(self.files, self.config, self.source, tokenizer)
        texts = {id(template): template.to_jinja() if template else "" for template in templates}
        vocabulary = compute_key(
            tokenizer.backend_tokenizer.to_str(), tokenizer.special_tokens_map, tokenizer.chat_template
        )
        options = self.config.model_dump(
            include={"max_seq_len", "loss_on", "truncation", "allow_special_tokens", "role_map", "system"}
        )
        keys = []
        for file, template in zip(self.files, templates, strict=True):
            text = texts[id(template)]
            date = self.config.date if "strftime_now" in text else None
            layout = (file.format, file.columns, file.template)
            keys.append(compute_key(TOKENS_VERSION, vocabulary, text, date, options, layout))
        return tuple(keys)


@dataclass(frozen=True, slots=True)
class PieceTokens:
    """The tokens of a piece.

    encoded: TOKENS_SCHEMA or PROMPTS_SCHEMA, from `encode_table`.
    may_cache: False if they depend on something that can change while the piece stays the same: on image files, or on
    the path of the dataset, which the advice for a rejected row repeats.
    """

    piece: DataPiece
    encoded: bytes
    may_cache: bool


class PieceTokenizer:
    """Tokenizes pieces in this process."""

    def __init__(self, settings: TokenizerSettings) -> None:
        """Raises DataError and ModelError if a template is not supported."""
        arguments = (settings.files, settings.config, settings.source, settings.tokenizer)
        self._rows: RowTokenizer | PromptReader
        if settings.prompts:
            self._rows = PromptReader(*arguments, max_tokens=settings.prompts.max_tokens, use=settings.prompts.use)
        else:
            self._rows = build_row_tokenizer(*arguments)

    def tokenize(self, piece: DataPiece, content: bytes) -> PieceTokens:
        """Returns the tokens of all rows of a piece, and the reasons why rows cannot be used."""
        rows = parse_piece(piece, content)
        count_before = self._count_rows_with_images()
        tables = [self._rows.tokenize(rows.slice(start, BATCH_ROWS)) for start in range(0, rows.num_rows, BATCH_ROWS)]
        has_images = self._count_rows_with_images() > count_before
        table = pa.concat_tables(tables)
        has_advice = pc.any(pc.match_substring(table["problem"], DATASET_ADVICE)).as_py()
        return PieceTokens(piece, encode_table(table), may_cache=not (has_images or has_advice))

    def _count_rows_with_images(self) -> int:
        return self._rows.num_rows_with_images if isinstance(self._rows, RowTokenizer) else 0


def tokenize_in_tasks(
    settings: "ObjectRef[TokenizerSettings]",
    pieces: Sequence[tuple[DataPiece, bytes]],
    *,
    name: str,
    is_background: bool,
) -> Iterator[PieceTokens]:
    """Tokenizes pieces with one execution of Ray Data, and yields them in any order.

    pieces: each with its content.
    name, is_background: see `stream_tasks`.
    """

    def tokenize_piece(item: dict[str, Any]) -> Iterator[dict[str, Any]]:
        tokenizer = _load_tokenizer(settings)
        gc.disable()  # garbage collection would take a fifth of the time
        try:
            with set_default_variables({"TOKENIZERS_PARALLELISM": "false"}):  # else each task uses all cores
                tokens = tokenizer.tokenize(DataPiece(*json.loads(item["piece"])), item["content"])
        finally:
            gc.enable()
        yield {"piece": item["piece"], "encoded": tokens.encoded, "may_cache": tokens.may_cache}

    items = [{"piece": json.dumps(astuple(piece)), "content": content} for piece, content in pieces]
    for result in stream_tasks(tokenize_piece, items, name=name, is_background=is_background):
        yield PieceTokens(DataPiece(*json.loads(result["piece"])), result["encoded"], result["may_cache"])


@lru_cache(maxsize=2)
def _load_tokenizer(settings: "ObjectRef[TokenizerSettings]") -> PieceTokenizer:
    import ray

    return PieceTokenizer(ray.get(settings))
