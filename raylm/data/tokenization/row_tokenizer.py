"""Converts dataset rows to token ids and loss masks, one Arrow batch at a time.

Each row is parsed (data/formats/), rendered (row_renderer.py), encoded (completions.py) and truncated. The dataclasses
that carry a row between these steps aren't frozen, because a frozen one takes several times as long to create.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from raylm.config.data import AUTO_SEQ_LEN, DataConfig
from raylm.config.objective import LABELED, PAIRS, SUPERVISED
from raylm.data.detection.resolve import SourceFile
from raylm.data.detection.rows import parse_text
from raylm.data.formats.hashes import SplitHashes, hash_row
from raylm.data.formats.images import ImageTokenExpander
from raylm.data.formats.parsed_row import ParsedRow
from raylm.data.formats.preference_pairs import RowConversations, build_row_conversations
from raylm.data.formats.segments import Rendering, Segment
from raylm.data.problems import (
    DROPPED_TOOLS,
    LITERAL_CONTROL_TOKENS,
    MISFIT_CALLS,
    OMITTED_TURNS,
    DropReason,
    RowProblem,
    UnusedRow,
    as_row_problem,
    as_utf8,
)
from raylm.data.schema import IGNORE_INDEX
from raylm.data.tokenization.calls import check_calls
from raylm.data.tokenization.completions import EncodedSequence, encode_sequences
from raylm.data.tokenization.encoder import Encoder
from raylm.data.tokenization.long_rows import RowShortener
from raylm.data.tokenization.prefix_tree import count_tree_tokens
from raylm.data.tokenization.row_renderer import RenderedRow, RowRenderer
from raylm.data.tokenization.source import TokenizerSource, load_template
from raylm.data.tokenization.table import TokenSequence, compute_row_digest, digest_tools

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

METADATA_SCHEMA = pa.schema(
    [
        ("file", pa.int32()),
        ("index", pa.int64()),
        ("line", pa.int64()),
        ("length", pa.int32()),
        ("unit_length", pa.int32()),
        ("loss_tokens", pa.int32()),
        ("dropped_tokens", pa.int32()),
        ("digest", pa.uint64()),
        ("prompt", pa.uint64()),
        ("prefixes", pa.list_(pa.uint64())),
        ("blocks", pa.list_(pa.uint64())),
        ("kind", pa.string()),
        ("first", pa.int32()),
        ("value", pa.float32()),
        ("num_images", pa.int32()),
        ("uses_fallback_template", pa.bool_()),
        ("tools_digest", pa.uint64()),
        ("reason", pa.string()),
        ("problem", pa.string()),
        ("cause", pa.string()),
        ("omitted", pa.list_(pa.dictionary(pa.int32(), pa.string()))),
        ("calls", pa.list_(pa.string())),
        ("misfit", pa.string()),
    ]
)
"""Columns of a tokenized sequence without its tokens.

length: number of tokens, even for an overlong row whose tokens aren't stored. A huge row's is an estimate.
unit_length: see `TokenTable.example_lengths`. Null for a sequence that's a whole example.
digest: equal for equal tokens.
prompt, prefixes, blocks: see SplitHashes. `blocks` is set only for the first sequence of a row.
kind, value: see RowConversations.
first: length of the first of two sequences that are stored as one; 0 for a single sequence.
uses_fallback_template: see `ChatTemplate.is_fallback`. Set only for the first sequence of a row.
tools_digest: equal for equal lists of tools. Null if the model sees none. Set only for the first sequence of a row.
reason: a DropReason, or empty if the row is used.
problem: the reason as a sentence, followed by any remedy.
cause: the problem without its remedy. Null unless RowTokenizer has rejected the row.
omitted: parts of the row that are not trained (phrases), and warnings about other parts (full sentences).
    Set only for the first sequence of a row.
calls, misfit: see RowCalls. Set only for the first sequence of a row that has calls or tools.
dropped_tokens: tokens lost by truncating or rejecting the row. Set only for the first sequence of a row.
"""


TOKENS_SCHEMA = pa.schema(
    [
        *METADATA_SCHEMA,
        ("images", pa.list_(pa.large_string())),
        ("input_ids", pa.large_list(pa.int32())),
        ("loss_mask", pa.large_list(pa.bool_())),
    ]
)
"""`images`: URIs of the images (data/formats/images.py), null if there are none."""

_NO_TOKENS = TokenSequence(np.zeros(0, np.int32), np.zeros(0, bool))
_NO_HASHES = SplitHashes()


@dataclass(slots=True)
class _TokenizedRow:
    """The sequences of a row after truncation.

    Attributes:
        omitted: Parts of the row that are not trained.
        first_length: Length of the first of two sequences that are stored as one; 0 for single sequences.
        has_split_turns: Whether the sequences are turns of one conversation, rather than chunks of a long text.
    """

    sequences: list[TokenSequence]
    omitted: list[str]
    first_length: int = 0
    has_split_turns: bool = False
    hashes: SplitHashes = _NO_HASHES


class RowTokenizer:
    """Tokenizes rows with a tokenizer, a template and the `data` settings."""

    def __init__(
        self,
        files: Sequence[SourceFile],
        config: DataConfig,
        source: TokenizerSource,
        tokenizer: "PreTrainedTokenizerBase",
    ) -> None:
        """Loads the chat template. A row's `file` is an index into `files`, and `tokenizer` comes from `source`.

        Raises:
            DataError: The template is unsupported.
            ModelError: The template is unsupported.
        """
        template = load_template(config, source, tokenizer)
        load_processor = None if source.text_only else source.load_processor
        self._config = config
        self._max_seq_len = AUTO_SEQ_LEN if config.max_seq_len == "auto" else config.max_seq_len
        self._files = files
        self._encoder = Encoder(tokenizer)
        self._vocab_size = len(tokenizer)
        self._images = ImageTokenExpander(load_processor, allow_paths=config.allow_image_paths)
        self.renderer = RowRenderer(tokenizer, config, files, template, self._images)
        self._shortener = RowShortener(self.renderer, self._encoder, self._max_seq_len, config.truncation)

    @property
    def num_rows_with_images(self) -> int:
        """Number of conversations so far whose result depends on images, including those that were rejected."""
        return self._images.num_conversations

    def tokenize(self, rows: pa.Table) -> pa.Table:
        """Tokenizes rows: RAW_SCHEMA -> TOKENS_SCHEMA. The result contains unusable rows too, with the reason."""
        raw_rows = rows.to_pylist()
        parsed_rows = [self._parse(row) for row in raw_rows]
        conversations = list(build_row_conversations(parsed_rows))
        rendered_rows = [self._render(pair, row["file"]) for pair, row in zip(conversations, raw_rows, strict=True)]
        encoded = self._encode([row for row in rendered_rows if isinstance(row, RenderedRow)])
        metadata: list[dict[str, Any]] = []
        sequences: list[TokenSequence] = []
        for row, parsed, whole, rendered in zip(raw_rows, parsed_rows, conversations, rendered_rows, strict=True):
            tokenized = _TokenizedRow([_NO_TOKENS], [])
            kind = None
            value = None
            num_tokens = 0
            problem: RowProblem | None = None
            try:
                if isinstance(rendered, RowProblem):
                    raise rendered
                kind = rendered.conversations.kind
                value = rendered.conversations.value
                sides = [next(encoded) for _ in rendered.renderings]
                num_tokens = _count_tokens(rendered, sides)
                tokenized = self._truncate_row(rendered, sides, row["file"])
                assert isinstance(parsed, ParsedRow)
                tokenized.hashes = hash_row(parsed, _list_image_digests(rendered))
            except Exception as error:
                problem = as_row_problem(error)
            calls = None if isinstance(whole, RowProblem) else check_calls(whole, self._config.system)
            if calls and calls.misfit and not problem:
                tokenized.omitted.append(MISFIT_CALLS)
            row_metadata = _build_metadata(row, tokenized, kind, value, problem)
            if calls:
                row_metadata[0] |= {"calls": calls.names, "misfit": calls.misfit}
            num_kept = sum(len(tokens.input_ids) for tokens in tokenized.sequences)
            row_metadata[0]["dropped_tokens"] = max(0, num_tokens - num_kept)  # the chunks of a split text overlap
            if isinstance(rendered, RenderedRow):
                row_metadata[0]["uses_fallback_template"] = self.renderer.uses_fallback(rendered)
                row_metadata[0]["tools_digest"] = _digest_shown_tools(rendered)
            if isinstance(parsed, ParsedRow) and problem and problem.reason == DropReason.BLANK:
                row_metadata[0]["omitted"] = parsed.omitted or None  # its text may be elsewhere
            metadata += row_metadata
            sequences += tokenized.sequences
        return _build_table(metadata, sequences)

    def encode(self, row: ParsedRow, file: int) -> list[int]:
        """See `FileDataset.encode`."""
        rendering = self.renderer.render(self.renderer.convert_text_pair(row), file)
        tokens = encode_sequences(self._encoder, rendering.sequences[-1:], [False])[0][0].tokens
        if isinstance(tokens, RowProblem):
            raise tokens
        return list(tokens.input_ids.tolist())

    def _parse(self, row: Mapping[str, Any]) -> ParsedRow | RowProblem:
        if row["text"] is None:
            return RowProblem(row["problem"])
        try:
            return parse_text(row["text"], row["format"], self._files[row["file"]], self._config.role_map)
        except Exception as error:
            return as_row_problem(error)

    def _render(self, conversations: RowConversations | RowProblem, file: int) -> RenderedRow | RowProblem:
        if isinstance(conversations, RowProblem):
            return conversations
        try:
            whole = [
                self.renderer.add_system_prompt(self.renderer.convert_text_pair(row)) for row in conversations.rows
            ]
            rows, renderings = zip(*[self._shortener.render(row, file) for row in whole], strict=True)
            return RenderedRow(RowConversations(rows, conversations.kind, conversations.value), list(renderings))
        except Exception as error:
            return as_row_problem(error)

    def _encode(self, rows: Sequence[RenderedRow]) -> Iterator[list[EncodedSequence]]:
        """Yields the sequences for each rendering of these rows. The sides of a pair have to stay whole."""
        renderings = [rendering for row in rows for rendering in row.renderings]
        may_split = [row.conversations.kind == SUPERVISED for row in rows for _ in row.sequences]
        sequences = [sequence for rendering in renderings for sequence in rendering.sequences]
        encoded = iter(encode_sequences(self._encoder, sequences, may_split))
        for rendering in renderings:
            yield [sequence for _ in rendering.sequences for sequence in next(encoded)]

    def _truncate_row(
        self, rendered: RenderedRow, encoded: Sequence[list[EncodedSequence]], file: int
    ) -> _TokenizedRow:
        """Truncates a row's conversations, and joins the two sides of a pair.

        Raises:
            RowProblem: A conversation failed to encode or has nothing left to train on, a pair's sides are identical,
                or one side spans several sequences.
        """
        sides: list[_TokenizedRow] = []
        for row, rendering, side in zip(rendered.conversations.rows, rendered.renderings, encoded, strict=True):
            try:
                sides.append(self._truncate_conversation(row, rendering, side, file))
            except RowProblem:
                if not sides or rendered.conversations.kind != LABELED:
                    raise
                sides.append(sides[0])  # KTO: the next row's completion is too long, so this row's is used
        if len(sides) == 1:
            return sides[0]
        if any(len(side.sequences) > 1 for side in sides):
            raise RowProblem("has a multi-turn completion, but the chat template rewrites earlier turns.")
        first, second = (side.sequences[0] for side in sides)
        if rendered.conversations.kind == PAIRS and np.array_equal(first.input_ids, second.input_ids):
            limit = self._max_seq_len
            is_truncated = max(_list_lengths(encoded)) > limit
            where = f" within max_seq_len={limit}" if is_truncated else ""
            raise UnusedRow(DropReason.EQUAL, f"has identical chosen and rejected completions{where}.")
        joined = TokenSequence(
            np.concatenate([first.input_ids, second.input_ids]),
            np.concatenate([first.loss_mask, second.loss_mask]),
            first.images + second.images,
        )
        return _TokenizedRow([joined], sides[0].omitted, len(first.input_ids))

    def _truncate_conversation(
        self, row: ParsedRow, rendering: Rendering, encoded: Sequence[EncodedSequence], file: int
    ) -> _TokenizedRow:
        """Truncates the sequences of a conversation or text. Raises RowProblem if none is left."""
        limit = self._max_seq_len
        if row.kind == "tokens":
            encoded = [EncodedSequence([], self._read_pretokenized(row))]
        kept: list[TokenSequence] = []
        longest = 0
        for sequence in encoded:
            segments = sequence.segments
            tokens = sequence.tokens
            if isinstance(tokens, RowProblem):
                raise tokens
            longest = max(longest, len(tokens.input_ids))
            tokens = _attach_images(tokens, segments)
            chunk_len = min(limit, self._config.chunk_len or limit)
            may_split = self._config.truncation == "split" and len(tokens.input_ids) > chunk_len
            if may_split and _is_plain_text(row, segments, tokens):
                kept += _split_sequence(tokens, chunk_len)
            elif len(tokens.input_ids) <= limit:
                kept.append(tokens)
            else:
                kept += self._truncate_sequence(segments, tokens, row, file)
        kept = [tokens for tokens in kept if np.count_nonzero(tokens.loss_mask)]
        if not kept and longest > limit:
            length = round(longest / rendering.share)
            count = f"about {length}" if rendering.share < 1 else length
            raise UnusedRow(DropReason.TOO_LONG, f"has {count} tokens, more than max_seq_len={limit}.", length)
        if not kept:
            raise UnusedRow(DropReason.NO_LOSS, "has no tokens to train on.")
        omitted = row.omitted
        if rendering.dropped:
            omitted.append(rendering.dropped)
        if longest > limit and len(kept) < len(encoded):
            omitted.append(OMITTED_TURNS)
        if any(segment.literal for sequence in rendering.sequences for segment in sequence):
            omitted.append(LITERAL_CONTROL_TOKENS)
        return _TokenizedRow(kept, omitted, has_split_turns=len(encoded) > 1)

    def _read_pretokenized(self, row: ParsedRow) -> TokenSequence:
        """Returns the tokens of a row of kind `tokens`. Raises RowProblem if its ids do not fit the model."""
        ids, labels = map(np.array, row.tokens)
        if len(ids) and not 0 <= ids.min() <= ids.max() < self._vocab_size:
            raise RowProblem(
                f"has token ids from {ids.min()} to {ids.max()}, but the tokenizer has only {self._vocab_size} tokens.",
                "Tokenize the data with this model's tokenizer.",
            )
        self._images.check_ids(ids)
        mask = labels != IGNORE_INDEX
        mask[:1] = False  # nothing predicts the first token
        return TokenSequence(ids.astype(np.int32), mask)

    def _truncate_sequence(
        self, segments: list[Segment], tokens: TokenSequence, row: ParsedRow, file: int
    ) -> list[TokenSequence]:
        """Applies `data.truncation` to a sequence that is too long. Returns no sequence if it is dropped."""
        limit = self._max_seq_len
        truncation = self._config.truncation
        if truncation == "keep_start" or (truncation == "keep_end" and row.kind == "text2text"):
            return self._keep_start(tokens)
        if truncation == "keep_end" and row.kind in ("text", "tokens"):
            return [_slice_sequence(tokens, -limit)]
        if truncation == "keep_end" and any(segment.loss for segment in segments):
            return self._keep_last_turns(row.fields, {segment.turn for segment in segments if segment.loss}, file)
        return []

    def _keep_start(self, tokens: TokenSequence) -> list[TokenSequence]:
        """Truncates a sequence after the last token with loss that fits. Later tokens would not affect the loss."""
        loss_positions = np.flatnonzero(tokens.loss_mask[: self._max_seq_len])
        if not len(loss_positions):
            return []
        end = int(loss_positions[-1]) + 1
        if tokens.images and self._images.image_token in tokens.input_ids[end:]:
            return []  # an image would be lost
        return [TokenSequence(tokens.input_ids[:end], tokens.loss_mask[:end], tokens.images)]

    def _keep_last_turns(
        self, conversation: Mapping[str, Any], trained_turns: set[int], file: int
    ) -> list[TokenSequence]:
        """Removes the first exchanges of a conversation, as few as necessary, but keeps the system prompt.

        Args:
            trained_turns: Indices of the messages that are trained. The conversation ends with the last of them.
        """
        messages = []
        for position, message in enumerate(conversation["messages"][: max(trained_turns) + 1]):
            if message["role"] == "assistant" and position not in trained_turns:
                message = {**message, "train": False}
            messages.append(message)
        system = messages[:1] if messages[0]["role"] == "system" else []
        for start in self._shortener.list_starts({**conversation, "messages": messages}):
            shorter = {**conversation, "messages": [*system, *messages[start:]]}
            try:
                sequences = list(map(self._shortener.clip, self.renderer.render_conversation(shorter, file).sequences))
            except RowProblem:
                continue
            encoded = [
                _attach_images(sequence.tokens, sequence.segments)
                for parts in encode_sequences(self._encoder, sequences, [False] * len(sequences))
                for sequence in parts
                if isinstance(sequence.tokens, TokenSequence)
            ]
            if encoded and all(len(tokens.input_ids) <= self._max_seq_len for tokens in encoded):
                return encoded
        return []


def _build_metadata(
    row: Mapping[str, Any], tokenized: _TokenizedRow, kind: str | None, value: float | None, problem: RowProblem | None
) -> list[dict[str, Any]]:
    """Returns every column except the tokens for each sequence of a RAW_SCHEMA row."""
    row_columns = {
        "file": row["file"],
        "index": row["index"],
        "line": row["line"],
        "kind": kind,
        "value": value,
        "first": tokenized.first_length,
        "unit_length": 0 if tokenized.has_split_turns else None,
        "prompt": tokenized.hashes.prompt,
        "prefixes": tokenized.hashes.prefixes,
        "reason": problem.reason if problem else "",
        "problem": str(problem or ""),
        "cause": problem.problem if problem else None,
    }
    rejected_length = problem.num_tokens if problem else 0
    metadata = [
        {
            **row_columns,
            "length": len(tokens.input_ids) or rejected_length,
            "loss_tokens": int(np.count_nonzero(tokens.loss_mask)),
            "digest": _compute_sequence_digest(tokens, tokenized.first_length, kind, value),
            "num_images": len(tokens.images),
            "images": tokens.images or None,
        }
        for tokens in tokenized.sequences
    ]
    metadata[0]["blocks"] = tokenized.hashes.blocks
    metadata[0]["omitted"] = list(map(as_utf8, tokenized.omitted)) or None
    if tokenized.has_split_turns:
        metadata[0]["unit_length"] = count_tree_tokens([tokens.input_ids for tokens in tokenized.sequences])
    return metadata


def _build_table(metadata: list[dict[str, Any]], sequences: Sequence[TokenSequence]) -> pa.Table:
    """Returns a table of TOKENS_SCHEMA."""
    sequences = [_NO_TOKENS, *sequences]  # gives the offset 0, and the data types of an empty table
    offsets = pa.array(np.cumsum([len(tokens.input_ids) for tokens in sequences]), pa.int64())
    columns = pa.Table.from_pylist(metadata, pa.schema(list(TOKENS_SCHEMA)[:-2])).columns
    for name in ("input_ids", "loss_mask"):  # from_pylist would take longer than the tokenizer
        values = np.concatenate([getattr(tokens, name) for tokens in sequences])
        columns.append(pa.LargeListArray.from_arrays(offsets, pa.array(values)))
    return pa.table(columns, schema=TOKENS_SCHEMA)


def _digest_shown_tools(rendered: RenderedRow) -> int | None:
    row = rendered.conversations.rows[0].value
    if not isinstance(row, dict) or "tools" not in row or rendered.renderings[0].dropped.startswith(DROPPED_TOOLS):
        return None
    return digest_tools(row["tools"])


def _count_tokens(rendered: RenderedRow, encoded: Sequence[list[EncodedSequence]]) -> int:
    """Returns the number of tokens in a row before truncation."""
    row = rendered.conversations.rows[0]
    if row.kind == "tokens":
        return len(row.tokens[0])
    num_tokens = sum(_list_lengths(encoded))
    return min(round(num_tokens / min(rendering.share for rendering in rendered.renderings)), 2**31 - 1)


def _list_lengths(encoded: Sequence[list[EncodedSequence]]) -> list[int]:
    return [len(one.tokens.input_ids) for side in encoded for one in side if isinstance(one.tokens, TokenSequence)]


def _is_plain_text(row: ParsedRow, segments: Sequence[Segment], tokens: TokenSequence) -> bool:
    """Returns whether a row can be split without separating a completion from its prompt."""
    if row.kind == "tokens":
        return bool(tokens.loss_mask[1:].all())
    return row.kind == "text" and all(segment.turn < 0 for segment in segments)


def _attach_images(tokens: TokenSequence, segments: Sequence[Segment]) -> TokenSequence:
    """Returns the tokens of segments with the URIs of their images."""
    images = tuple([segment.image for segment in segments if segment.image])
    return replace(tokens, images=images) if images else tokens


def _compute_sequence_digest(tokens: TokenSequence, first_length: int, kind: str | None, value: float | None) -> int:
    """Returns the digest of the tokens and the images of a sequence.

    For two sequences that are stored as one, it includes everything that training uses. For a labeled completion (KTO),
    its last 32 bits cover only the row's own sequence, not the completion of another row that is stored with it, so
    that `raylm explain` can check a single row.
    """
    content = tokens.input_ids.tobytes()
    value_bytes = np.float32(value).tobytes() if value else bytes(4)
    if first_length:
        content += tokens.loss_mask.tobytes() + first_length.to_bytes(4, "little") + value_bytes
    digest = compute_row_digest(content, tokens.images)
    if kind == LABELED:
        first_digest = compute_row_digest(tokens.input_ids[:first_length].tobytes() + value_bytes)
        digest += first_digest % 2**32 - digest % 2**32
    return digest


def _list_image_digests(row: RenderedRow) -> list[str]:
    """Returns a digest of each image's content, before any truncation."""
    return [segment.image.partition(" ")[0] for segment in row.renderings[0].sequences[-1] if segment.image]


def _split_sequence(tokens: TokenSequence, limit: int) -> list[TokenSequence]:
    """Returns chunks of at most `limit` tokens. Each begins with the last token of the previous chunk, so that every
    token is predicted exactly once."""
    starts = range(0, max(1, len(tokens.input_ids) - 1), limit - 1)
    return [_slice_sequence(tokens, start, start + limit) for start in starts]


def _slice_sequence(tokens: TokenSequence, start: int, end: int | None = None) -> TokenSequence:
    """Returns a part of a sequence. Its first token carries no loss, because nothing predicts it."""
    mask = tokens.loss_mask[start:end].copy()
    mask[0] = False
    return TokenSequence(tokens.input_ids[start:end], mask)
