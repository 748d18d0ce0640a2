"""Rows as the model sees them, with their trained tokens marked."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from os.path import commonprefix
from typing import TYPE_CHECKING

from raylm.config.objective import PAIRS, ObjectiveConfig
from raylm.data.batching.split import select_held_out
from raylm.data.dataset import FileDataset
from raylm.data.detection.resolve import NUM_FIRST_ROWS
from raylm.data.files.readers import format_position, name_row
from raylm.data.templates.resolve import warn_about_unknown_variables
from raylm.data.tokenization.report import DataReport, make_table
from raylm.data.tokenization.row_tokenizer import METADATA_SCHEMA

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


def preview_rows(dataset: FileDataset, *, count: int) -> Iterator[PreviewRow]:
    """Yields the untruncated sequences for the first `count` rows.

    Raises:
        DataError: The dataset can't be found or read.
        ModelError: The tokenizer or its chat template can't be loaded.
    """
    config = dataset.config
    files = dataset.files
    tokenizer = dataset.tokenizer
    warn_about_unknown_variables(config.template, tokenizer, dataset.tokenizer_source.name, config.chat_template_kwargs)
    first = dataset.with_settings(max_seq_len=2**31 - 1, chunk_len=None, max_rows=min(count, config.max_rows or count))
    for raw in first.read_batches():
        for row in first.tokenize(raw.slice(0, count)).to_pylist():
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


def check_dataset(dataset: FileDataset, objective: ObjectiveConfig, *, only_first_rows: bool = False) -> DataReport:
    """Runs training's checks in this process, on all rows or the first rows of each dataset, and returns their counts.

    Raises:
        DataError: Training on these rows would stop.
    """
    data = dataset.config
    where = dataset.setting
    dataset.check_first_rows(objective)
    max_rows = NUM_FIRST_ROWS if only_first_rows else None
    if max_rows:
        if not dataset.prompts and any(read.row and read.row.has_images for read in dataset.read_first_rows()):
            max_rows = min(max_rows, _MAX_IMAGE_ROWS)
        dataset = dataset.with_settings(max_rows=min(max_rows, data.max_rows or max_rows))
    tables = [dataset.tokenize(batch).select(METADATA_SCHEMA.names) for batch in dataset.read_batches()]
    table, report = make_table(tables, dataset.files, dataset.sources)
    is_partial = any(source.rows == max_rows for source in report.sources)
    if is_partial:
        where += f" (first {max_rows} rows)"
    max_bad_ratio = 1 if is_partial else data.max_bad_ratio  # the first rows aren't a fair sample
    report.check(where, on_bad_row=data.on_bad_row, max_bad_ratio=max_bad_ratio, is_partial=is_partial)
    report.check_kind(where, objective)
    if data.eval_ratio and not only_first_rows:
        _, held_out = select_held_out(table, data.eval_ratio)
        return replace(report, for_evaluation=len(set(held_out.rows.tolist())))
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
