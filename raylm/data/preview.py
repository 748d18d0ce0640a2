"""Rows as the model sees them, with their trained tokens marked."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby, islice
from os.path import commonprefix
from typing import TYPE_CHECKING

from raylm.config.data import DataConfig, SourceConfig
from raylm.config.objective import PAIRS
from raylm.config.train import TrainConfig
from raylm.data.sources.raw_tables import read_files
from raylm.data.sources.readers import format_position, name_row
from raylm.data.sources.resolve import list_files
from raylm.data.sources.rows import check_first_rows, iterate_file
from raylm.data.templates.resolve import warn_about_unknown_variables
from raylm.data.tokenization.piece_tokenizer import PromptOptions, choose_row_tokenizer
from raylm.data.tokenization.report import DataReport, make_table
from raylm.data.tokenization.row_tokenizer import METADATA_SCHEMA
from raylm.data.tokenization.source import TokenizerSource

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerFast

Span = tuple[str, bool]
"""A stretch of text, and whether its tokens count toward the loss."""

_MAX_IMAGE_ROWS = 16
_MAX_PENDING = 32
"""Number of tokens after which a replacement character is regarded as a character of the text."""


@dataclass(frozen=True, slots=True)
class PreviewRow:
    """A training sequence, or the reason its row was rejected. A preference pair yields two: chosen and rejected.

    Attributes:
        where: File and position of the row.
        position: The same without the file.
        tokens: (id, text, whether it carries loss). If a character consists of several tokens, the last one has its
            text. In a run of repeated control tokens, such as image tokens, the first holds all the text.
        omitted: Parts of the row that are not trained.
    """

    where: str
    position: str
    tokens: list[tuple[int, str, bool]]
    problem: str = ""
    omitted: Sequence[str] = ()


def preview_rows(
    config: DataConfig, source: TokenizerSource, *, count: int, prompts: PromptOptions | None = None
) -> Iterator[PreviewRow]:
    """Yields the untruncated sequences for the first `count` rows of data.train.

    Raises:
        DataError: The dataset can't be found or read.
        ModelError: The tokenizer or its chat template can't be loaded.
    """
    limits = {"max_seq_len": 2**31 - 1, "chunk_len": None, "max_rows": min(count, config.max_rows or count)}
    config = config.model_copy(update=limits)
    files = list_files(config.train, by_line=prompts is not None, accepts_images=source.accepts_images)
    tokenizer = source.load()
    warn_about_unknown_variables(config.template, tokenizer, source.name, config.chat_template_kwargs)
    row_tokenizer = choose_row_tokenizer(files, config, source, tokenizer, prompts)
    for raw in read_files(range(len(files)), files, config):
        for row in row_tokenizer.tokenize(raw.slice(0, count)).to_pylist():
            where = format_position(files[row["file"]].path, row["index"], row["line"])
            position = name_row(files[row["file"]].path, row["index"], row["line"])
            first_length = row["first"]
            parts = {"": slice(first_length or None)}  # the second completion of a KTO row belongs to another row
            if first_length and row["kind"] == PAIRS:
                parts = {" (chosen)": slice(first_length), " (rejected)": slice(first_length, None)}
            for name, part in parts.items():
                ids = row["input_ids"][part]
                tokens = list(zip(ids, decode_tokens(tokenizer, ids), row["loss_mask"][part], strict=True))
                yield PreviewRow(where + name, position + name, tokens, row["problem"], row["omitted"] or ())
        count -= min(count, raw.num_rows)
        if not count:
            return


def check_dataset(
    config: TrainConfig,
    sources: Sequence[SourceConfig],
    tokenizer: TokenizerSource,
    where: str,
    *,
    prompts: PromptOptions | None = None,
    max_rows: int | None = None,
) -> DataReport:
    """Runs training's checks in this process, on up to `max_rows` rows of each dataset, and returns their counts.

    Raises:
        DataError: Training on these rows would stop.
    """
    data = config.data
    files = list_files(sources, by_line=prompts is not None, accepts_images=tokenizer.accepts_images)
    if max_rows:
        if any(read.row and read.row.has_images for read in islice(iterate_file(files[0], data.role_map), max_rows)):
            max_rows = min(max_rows, _MAX_IMAGE_ROWS)
        data = data.model_copy(update={"max_rows": min(max_rows, data.max_rows or max_rows)})
    if prompts is None:
        check_first_rows(files, data.role_map, config.objective, on_bad_row=data.on_bad_row)
    row_tokenizer = choose_row_tokenizer(files, data, tokenizer, tokenizer.load(), prompts)
    tables = map(row_tokenizer.tokenize, read_files(range(len(files)), files, data))
    _, report = make_table([table.select(METADATA_SCHEMA.names) for table in tables], files, sources)
    is_partial = any(source.rows == max_rows for source in report.sources)
    if is_partial:
        where += f" (first {max_rows} rows)"
    max_bad_ratio = 1 if is_partial else data.max_bad_ratio  # the first rows aren't a fair sample
    report.check(where, on_bad_row=data.on_bad_row, max_bad_ratio=max_bad_ratio, is_partial=is_partial)
    report.check_kind(where, config.objective)
    return report


def mark_trained(texts: Iterable[str], loss_mask: Iterable[bool]) -> str:
    """Joins the tokens' texts, with brackets around the tokens that carry loss."""
    return format_spans(join_spans(texts, loss_mask))


def join_spans(texts: Iterable[str], loss_mask: Iterable[bool]) -> list[Span]:
    """Merges the texts of adjacent tokens that have the same loss flag."""
    groups = groupby(zip(texts, loss_mask, strict=True), key=lambda token: token[1])
    return [("".join(text for text, _ in group), bool(has_loss)) for has_loss, group in groups]


def format_spans(spans: Iterable[Span]) -> str:
    """Returns a text with brackets around the spans that carry loss."""
    return "".join(f"⟦{text}⟧" if has_loss else text for text, has_loss in spans)


def decode_tokens(tokenizer: "PreTrainedTokenizerFast", ids: Sequence[int]) -> Iterator[str]:
    """Yields each token's text. Joined, they reproduce the sequence, with repeated control tokens abbreviated."""
    control_ids = {number for number, token in tokenizer.added_tokens_decoder.items() if token.special}
    for token, group in groupby(zip(ids, _split_text(tokenizer, ids), strict=True), key=lambda pair: pair[0]):
        texts = [text for _, text in group]
        if len(texts) > 1 and token in control_ids:
            texts = [f"[{len(texts)} x {tokenizer.decode(token)}]", *[""] * (len(texts) - 1)]
        yield from texts


def _split_text(tokenizer: "PreTrainedTokenizerFast", ids: Sequence[int]) -> Iterator[str]:
    """Yields the part of the decoded sequence that each token completes.

    A token is decoded together with the tokens before it. Alone, it would lose its leading space with SentencePiece's
    decoder, and it can have only some bytes of a character.
    """

    def decode(start: int, end: int) -> str:
        return str(tokenizer.backend_tokenizer.decode(list(ids[start:end]), skip_special_tokens=False))

    full_text = decode(0, len(ids))
    context_start = 0  # tokens from here to `pending_start` have complete characters, and were already yielded
    pending_start = 0
    pending_offset = 0  # position of the pending tokens in `full_text`
    offset = 0
    for end in range(1, len(ids)):
        pending = decode(context_start, end)[len(decode(context_start, pending_start)) :]
        confirmed = commonprefix([pending, full_text[pending_offset : pending_offset + len(pending)]])  # noqa: RUF071
        next_offset = max(offset, pending_offset + len(confirmed))
        yield full_text[offset:next_offset]
        offset = next_offset
        may_continue = pending.endswith("\N{REPLACEMENT CHARACTER}") and end - pending_start < _MAX_PENDING
        if confirmed == pending and not may_continue:
            context_start = pending_start
            pending_start = end
            pending_offset = offset
    if len(ids):
        yield full_text[offset:]
