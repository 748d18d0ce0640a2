"""Tokenizes a piece, either in this process or in a Ray Data task (data/streaming/pipeline.py)."""

from dataclasses import dataclass

import pyarrow as pa
import pyarrow.compute as pc

from raylm.config.objective import LABELED
from raylm.data.dataset import FileDataset
from raylm.data.problems import DropReason
from raylm.data.streaming.pieces import DataPiece, parse_piece, parse_slice, read_prompt_sources
from raylm.data.streaming.windows import PieceSlice
from raylm.data.tokenization.prompt_reader import PromptReader
from raylm.data.tokenization.raw_tables import BATCH_ROWS
from raylm.data.tokenization.row_tokenizer import RowTokenizer
from raylm.data.tokenization.source import load_template
from raylm.utils.garbage import pause_collection
from raylm.utils.keys import compute_key

TOKENS_VERSION = 55
"""Part of the cache key. Bump it whenever a change affects a row's tokens or columns."""


def compute_cache_keys(dataset: FileDataset) -> tuple[str, ...]:
    """Returns a digest per file of everything but its content that affects its tokens. The file's path, its weight and
    the other files don't matter."""
    config = dataset.config
    tokenizer = dataset.tokenizer
    template = load_template(config, dataset.tokenizer_source, tokenizer)
    text = template.to_jinja() if template else ""
    date = config.date if "strftime_now" in text else None
    vocabulary = compute_key(
        tokenizer.backend_tokenizer.to_str(), tokenizer.special_tokens_map, tokenizer.chat_template
    )
    options = config.model_dump(
        include={"max_seq_len", "chunk_len", "loss_on", "truncation", "allow_special_tokens", "role_map", "system"}
    )
    shared = (TOKENS_VERSION, vocabulary, text, bool(template and template.is_fallback), date, options)
    return tuple(
        compute_key(
            *shared, file.format, file.columns, file.aliases, sorted(file.checked_columns or ()), file.options.plain
        )
        for file in dataset.files
    )


@dataclass(frozen=True, slots=True)
class PieceTokens:
    """The tokens of a whole piece, or only of the slice that a window needs.

    Attributes:
        table: TOKENS_SCHEMA or PROMPTS_SCHEMA.
        may_cache: False if they depend on image files, which can change while the piece stays the same, or if a row
            hit an internal error, which shouldn't outlive its fix.
    """

    slice: PieceSlice
    table: pa.Table
    may_cache: bool


class PieceTokenizer:
    """Tokenizes pieces in this process."""

    def __init__(self, dataset: FileDataset) -> None:
        """Raises DataError and ModelError if a template is not supported."""
        self._rows = dataset.row_tokenizer
        self._dataset = dataset

    def tokenize(self, slice_: PieceSlice, content: bytes, *, only_slice: bool = False) -> PieceTokens:
        """Returns the tokens of a piece's rows, and the reasons why rows cannot be used.

        The rows outside the slice are tokenized too, so that other windows find them in the cache. Prompts and image
        datasets are the exception, because they aren't cached.

        Args:
            only_slice: Skips the other rows, unless that would change the slice's tokens.
        """
        positions = slice_.list_rows()
        count_before = self._count_rows_with_images()
        is_whole = slice_.num_rows == slice_.piece.num_rows
        if not is_whole:  # the first row shows whether the dataset has images
            self._tokenize_rows(parse_slice(slice_.piece, content, positions[:1]))
        is_uncached = isinstance(self._rows, PromptReader) or self._count_rows_with_images() > count_before
        needs_whole = is_whole or not (only_slice or is_uncached)
        rows = parse_piece(slice_.piece, content) if needs_whole else parse_slice(slice_.piece, content, positions)
        table = self._tokenize_rows(rows)
        if not (needs_whole or is_uncached) and LABELED in pc.unique(table["kind"]).to_pylist():
            return self.tokenize(slice_, content)  # KTO stores each row with its neighbor's completion
        if isinstance(self._rows, PromptReader):
            table = self._finish_prompts(table, slice_.piece, content)
        has_images = self._count_rows_with_images() > count_before
        has_bug = DropReason.INTERNAL_ERROR in pc.unique(table["reason"]).to_pylist()
        return PieceTokens(slice_, table, may_cache=not (has_images or has_bug))

    def _finish_prompts(self, table: pa.Table, piece: DataPiece, content: bytes) -> pa.Table:
        """Clears the unused columns in reward arguments, which are saved with the rollouts. A copied prompt gets its
        source's hashes, so that the split doesn't depend on which columns the rewards use."""
        reader = self._dataset.make_reader(piece.file)
        columns = {"row": list(map(reader.clear_arguments, table["row"].to_pylist()))}
        if sources := read_prompt_sources(piece, content):
            rows = table.select(["index", "reason", "digest", "prefixes"]).to_pylist()
            for row in rows:
                if not row["reason"] and (source := sources[row["index"]]):
                    row["digest"] = source["digest"]
                    row["prefixes"][-1] = source["last_prefix"]
            columns |= {name: [row[name] for row in rows] for name in ("digest", "prefixes")}
        for name, values in columns.items():
            field = table.field(name)
            table = table.set_column(table.column_names.index(name), field, pa.array(values, field.type))
        return table

    def _tokenize_rows(self, rows: pa.Table) -> pa.Table:
        starts = range(0, rows.num_rows, BATCH_ROWS)
        with pause_collection():  # it would take a fifth of the time
            return pa.concat_tables([self._rows.tokenize(rows.slice(start, BATCH_ROWS)) for start in starts])

    def _count_rows_with_images(self) -> int:
        return self._rows.num_rows_with_images if isinstance(self._rows, RowTokenizer) else 0
