"""Converts dataset rows to token ids and loss masks, one Arrow batch at a time."""

import hashlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import pyarrow as pa

from raylm.config.data import DataConfig
from raylm.config.objective import LABELED, PAIRS
from raylm.data.formats.images import ImageTokenExpander
from raylm.data.formats.parse import ParsedRow
from raylm.data.formats.preference_pairs import RowConversations, build_row_conversations
from raylm.data.schema import IGNORE_INDEX, RowProblem, UnusedRow, as_row_problem
from raylm.data.sources.resolve import SourceFile
from raylm.data.sources.rows import parse_text
from raylm.data.templates.chat import ChatTemplate
from raylm.data.templates.partial_turns import mark_partial_turn
from raylm.data.templates.segments import Rendering, Segment
from raylm.data.templates.special_tokens import ControlTokenEscaper, list_control_tokens, restore_tokens
from raylm.data.tokenization.encoder import Encoder, TokenSequence
from raylm.data.tokenization.written_tokens import WrittenTokens

RAW_SCHEMA = pa.schema(
    [
        ("file", pa.int32()),
        ("index", pa.int64()),
        ("line", pa.int64()),
        ("text", pa.large_string()),
        ("format", pa.string()),
        ("problem", pa.large_string()),
    ]
)
"""Rows as they are read (`RawRow`). `file` is the index of the file."""

HEAD_SCHEMA = pa.schema(
    [
        ("file", pa.int32()),
        ("index", pa.int64()),
        ("line", pa.int64()),
        ("length", pa.int32()),
        ("loss_tokens", pa.int32()),
        ("digest", pa.uint64()),
        ("prompt", pa.uint64()),
        ("kind", pa.string()),
        ("first", pa.int32()),
        ("value", pa.float32()),
        ("num_images", pa.int32()),
        ("reason", pa.string()),
        ("problem", pa.string()),
        ("omitted", pa.list_(pa.dictionary(pa.int32(), pa.string()))),
        ("content_columns", pa.list_(pa.dictionary(pa.int32(), pa.string()))),
    ]
)
"""Columns of a tokenized sequence without its tokens.

`length`: in tokens, also of a row that is too long and has no tokens here. `digest`: equal for equal tokens. `prompt`:
equal for rows with equal tokens before the last answer, or equal texts. `kind` and `value`: see RowConversations.
`first`: length of the first of two sequences that are stored as one; 0 for a single sequence. `num_images`: number of
images. `reason`: why the row is not used (malformed, too_long, no_loss, equal, empty, blank); empty if it is used.
`problem`: the same as a sentence. `omitted`: parts of the row that are not trained. `content_columns`: see ParsedRow.
The last two are set only for the first sequence of a row."""

TOKENS_SCHEMA = pa.schema(
    [
        *HEAD_SCHEMA,
        ("images", pa.list_(pa.large_string())),
        ("input_ids", pa.large_list(pa.int32())),
        ("loss_mask", pa.large_list(pa.bool_())),
    ]
)
"""`images`: addresses of the images (data/formats/images.py), null if there are none."""


class RowTokenizer:
    """Converts the text of a row to tokens, with a tokenizer, templates and the settings of `data`."""

    def __init__(
        self,
        tokenizer: Any,
        section: DataConfig,
        files: Sequence[SourceFile],
        templates: Sequence[ChatTemplate | None],
        load_processor: Callable[[], Any] | None = None,
    ) -> None:
        """files: the `file` of a row is an index of this list. templates: template of each file; None if the model has
        none, so that only plain text can be used. load_processor: see ImageText."""
        self.templates = templates
        self._section = section
        self._files = files
        self._encoder = Encoder(tokenizer)
        self._num_tokens = len(tokenizer)
        self._literals = ControlTokenEscaper(() if section.allow_special_tokens else list_control_tokens(tokenizer))
        self._bos = detect_added_bos(tokenizer)
        self._eos = tokenizer.eos_token or ""
        self._text_bos = self._bos if section.allow_special_tokens else tokenizer.bos_token or ""  # removed from texts
        self._written = WrittenTokens(tokenizer)
        self._images = ImageTokenExpander(load_processor)

    def tokenize(self, rows: pa.Table) -> pa.Table:
        """Tokenizes rows: RAW_SCHEMA -> TOKENS_SCHEMA. The result contains unusable rows too, with the reason."""
        raw = rows.to_pylist()
        parsed_rows = [self._parse(row) for row in raw]
        sides = build_row_conversations(parsed_rows)
        rendered = [self._render(side, row["file"]) for side, row in zip(sides, raw, strict=True)]
        sequences = [part for result in rendered if isinstance(result, RenderedRow) for part in result.sequences]
        encoded = iter(self._encoder.encode(sequences))
        heads: list[dict[str, Any]] = []
        tokens = [_NO_TOKENS]
        for row, parsed, result in zip(raw, parsed_rows, rendered, strict=True):
            kept = [_NO_TOKENS]
            first = 0
            kind = None
            value = None
            problem: RowProblem | None = None
            unused: dict[str, Sequence[str] | None] = {}
            try:
                if isinstance(result, RowProblem):
                    raise result
                kind = result.sides.kind
                value = result.sides.value
                kept, omitted, first = self._fit(result, [next(encoded) for _ in result.sequences], row["file"])
                unused["omitted"] = omitted or None
            except Exception as error:
                problem = as_row_problem(error)
            # A row can be malformed because its answer is in an unused column.
            if isinstance(parsed, ParsedRow) and not isinstance(problem, UnusedRow):
                unused["content_columns"] = parsed.content_columns or None
            shared = {
                **{name: row[name] for name in ("file", "index", "line")},
                **{"kind": kind, "value": value, "first": first, "prompt": _prompt_digest(kept, first)},
                **{"reason": problem.reason if problem else "", "problem": str(problem or "")},
            }
            for part in kept:
                length = len(part.input_ids) or (problem.num_tokens if problem else 0)
                heads.append({**shared, **_columns(part, first, kind, value), "length": length, **unused})
                unused = {}
            tokens += kept
        offsets = pa.array(np.cumsum([len(part.input_ids) for part in tokens]), pa.int64())
        columns = pa.Table.from_pylist(heads, pa.schema(list(TOKENS_SCHEMA)[:-2])).columns
        for name in ("input_ids", "loss_mask"):  # from_pylist would take longer than the tokenizer
            values = np.concatenate([getattr(part, name) for part in tokens])
            columns.append(pa.LargeListArray.from_arrays(offsets, pa.array(values)))
        return pa.table(columns, schema=TOKENS_SCHEMA)

    def _parse(self, row: Mapping[str, Any]) -> ParsedRow | RowProblem:
        if row["text"] is None:
            return RowProblem(row["problem"])
        try:
            return parse_text(row["text"], row["format"], self._files[row["file"]], self._section.role_map)
        except Exception as error:
            return as_row_problem(error)

    def _render(self, sides: RowConversations | RowProblem, file: int) -> "RenderedRow | RowProblem":
        if isinstance(sides, RowProblem):
            return sides
        try:
            sides = replace(sides, rows=tuple(self._with_system(row, file) for row in sides.rows))
            return RenderedRow(sides, [self.render(row, file) for row in sides.rows])
        except Exception as error:
            return as_row_problem(error)

    def _with_system(self, row: ParsedRow, file: int) -> ParsedRow:
        """Returns a conversation with the text of data.system if it has no system text, and other rows unchanged."""
        system = self._section.system
        if not system or row.kind not in ("conversation", "image_text") or row.value["messages"][0]["role"] == "system":
            return row
        if self._split_rendered_prompt(row, file):
            return row
        return replace(
            row, value={**row.value, "messages": [{"role": "system", "content": system}, *row.value["messages"]]}
        )

    def render(self, row: ParsedRow, file: int) -> Rendering:
        """Returns the sequences that a conversation or text is trained as, with loss flags. Raises RowProblem.

        There are several if the template rewrites earlier turns.
        """
        self._images.check_marks(row)
        template = self.templates[file]
        ends = template.end_tokens() if template else []
        if segments := self._split_rendered_prompt(row, file):
            return self._render_chat_text(segments, ends)
        if row.kind in ("conversation", "image_text"):
            rendering = self._render_conversation(row.value, file)
            questions = (message["content"] for message in row.value["messages"] if message["role"] == "user")
            if row.has_text_prompt and any(map(self._written.find_foreign_markup, questions)):
                return Rendering(rendering.sequences, rendering.dropped or _FOREIGN_MARKUP)
            return rendering
        if row.kind == "tokens":
            return Rendering([[]])
        if row.kind not in ("text", "text2text"):
            raise RowProblem(f"is a row of kind {row.kind}, which training cannot use yet.")
        if row.kind == "text" and template is not None and (rendered := template.split_rendered(row.value)):
            return self._render_chat_text(rendered, ends)
        texts = ("", row.value) if row.kind == "text" else row.value
        prompt, answer = (text.removeprefix(self._text_bos) for text in texts)
        answer = self._written.strip_ends(answer, ends)
        pieces = self._written.split_documents(answer) if row.kind == "text" else [answer]
        shown, replaced = self._literals.replace_tokens([prompt, *pieces[::2]])
        pieces[::2] = shown[1:]
        rendered = [
            Segment(self._bos + shown[0], self._section.loss_on == "all"),
            Segment("".join(pieces) + self._eos, True),
        ]
        note = _FOREIGN_MARKUP if self._written.find_foreign_markup(prompt + answer) else ""
        return Rendering([restore_tokens(rendered, replaced)], note if self._eos else _NO_END)

    def _split_rendered_prompt(self, row: ParsedRow, file: int) -> list[Segment]:
        """Returns prompt and answer of a row whose prompt is a text that already has the chat template, and no segments
        for other rows. Messages never count as rendered, because the users of a server can write them."""
        template = self.templates[file]
        if template is None:
            return []
        if row.kind == "text2text":
            prompt, answer = row.value
        elif row.kind == "conversation" and row.has_text_prompt and row.value.keys() == {"messages"}:
            messages = row.value["messages"]
            if len(messages) != 2 or any(message.keys() != {"role", "content"} for message in messages):
                return []
            prompt, answer = (message["content"] for message in messages)
        else:
            return []
        if not template.is_rendered_prompt(prompt):
            return []
        shown, replaced = self._literals.replace_tokens(self._written.strip_ends(answer, template.end_tokens()))
        end = next(iter(template.end_tokens()), "")
        return [Segment(prompt, False), *restore_tokens([Segment(shown + end, True, turn=0)], replaced)]

    def _render_chat_text(self, segments: list[Segment], ends: Sequence[str]) -> Rendering:
        """Renders a text that contains a conversation in the form of the template: control tokens are recognized, the
        answers carry loss, and the last one gets an end token if it has none."""
        last = segments[-1]
        if last.turn >= 0 and ends and not last.text.endswith(tuple(ends)):
            segments = [*segments, replace(last, text=ends[0])]
        starts = Segment(self._bos, False)
        sequence = [*([] if segments[0].text.startswith(self._bos) else [starts]), *segments]
        messages = [{"role": "assistant"}] * (1 + max(segment.turn for segment in segments))
        return Rendering(_with_loss([sequence], messages, self._section.loss_on))

    def _render_conversation(self, conversation: Any, file: int) -> Rendering:
        template = self.templates[file]
        if template is None:
            raise RowProblem(
                "is a conversation, and the tokenizer has no chat template.", "Set data.template to a preset."
            )
        if not any(message["role"] == "assistant" for message in conversation["messages"]):
            raise RowProblem("has no assistant message, so nothing to train on.")
        ends = template.end_tokens()
        messages = [dict(message) for message in conversation["messages"]]
        for message in messages:
            if message["role"] == "assistant":
                message["content"] = self._written.strip_ends(message["content"], ends)
        shown, replaced = self._literals.replace_tokens({**conversation, "messages": messages})
        rendering = template.render(shown)
        sequences = rendering.sequences
        if replaced:
            sequences = [restore_tokens(sequence, replaced) for sequence in sequences]
        sequences = [mark_partial_turn(sequence, conversation["messages"], ends) for sequence in sequences]
        sequences = _with_loss(sequences, conversation["messages"], self._section.loss_on)
        if any("images" in message for message in conversation["messages"]):
            sequences = self._images.insert(sequences, conversation["messages"], self._files[file].path)
        return Rendering(sequences, rendering.dropped or ("" if ends else _NO_END))

    def _fit(
        self, rendered: "RenderedRow", encoded: Sequence[TokenSequence | RowProblem], file: int
    ) -> tuple[list[TokenSequence], list[str], int]:
        """Returns the sequences of a row, the parts that are not trained, and the length of the first of two sequences
        that are stored as one (0 if there is one)."""
        remaining = iter(encoded)
        fitted = []
        for row, rendering in zip(rendered.sides.rows, rendered.renderings, strict=True):
            row_tokens = [next(remaining) for _ in rendering.sequences]
            try:
                fitted.append(self._truncate_row(row, rendering, row_tokens, file))
            except RowProblem:
                if not fitted or rendered.sides.kind != LABELED:
                    raise
                fitted.append(fitted[0])  # the next row's answer is too long, so this row's is used
        if len(fitted) == 1:
            return *fitted[0], 0
        if any(len(kept) > 1 for kept, _ in fitted):
            raise RowProblem("has an answer of several turns, and the chat template rewrites earlier turns.")
        ((one,), omitted), ((other,), _) = fitted
        if rendered.sides.kind == PAIRS and np.array_equal(one.input_ids, other.input_ids):
            limit = self._section.max_seq_len
            is_cut = any(len(tokens.input_ids) > limit for tokens in encoded if isinstance(tokens, TokenSequence))
            where = f" within data.max_seq_len={limit}" if is_cut else ""
            raise UnusedRow("equal", f"has equal chosen and rejected answers{where}.")
        ids, mask = (
            np.concatenate([getattr(tokens, name) for tokens in (one, other)]) for name in ("input_ids", "loss_mask")
        )
        return [TokenSequence(ids, mask, one.images + other.images)], omitted, len(one.input_ids)

    def _truncate_row(
        self, row: ParsedRow, rendering: Rendering, encoded: Sequence[TokenSequence | RowProblem], file: int
    ) -> tuple[list[TokenSequence], list[str]]:
        """Returns the sequences of a row, truncated according to data.truncation, and the parts that are not trained.

        Raises RowProblem if none is left.
        """
        limit = self._section.max_seq_len
        if row.kind == "tokens":
            encoded = [self._ready_tokens(row)]
        kept: list[TokenSequence] = []
        longest = 0
        for segments, tokens in zip(rendering.sequences, encoded, strict=True):
            if isinstance(tokens, RowProblem):
                raise tokens
            longest = max(longest, len(tokens.input_ids))
            tokens = _with_images(tokens, segments)
            kept += [tokens] if len(tokens.input_ids) <= limit else self._truncate(segments, tokens, row, file)
        kept = [tokens for tokens in kept if tokens.loss_mask.any()]
        if not kept and longest > limit:
            raise UnusedRow("too_long", f"has {longest} tokens, more than data.max_seq_len={limit}.", longest)
        if not kept:
            raise UnusedRow("no_loss", "has no token that carries loss.")
        omitted = row.omitted
        omitted += [rendering.dropped] if rendering.dropped else []
        omitted += ["answers beyond data.max_seq_len"] if longest > limit and len(kept) < len(encoded) else []
        if any(tokens.is_joined for tokens in encoded if isinstance(tokens, TokenSequence)):
            omitted.append("the first token of an answer, which contains the end of its prompt")
        if any(segment.literal for sequence in rendering.sequences for segment in sequence):
            omitted.append("control tokens in texts, which stay text unless data.allow_special_tokens=true")
        return kept, omitted

    def _ready_tokens(self, row: ParsedRow) -> TokenSequence:
        """Returns the tokens of a row of kind `tokens`. Raises RowProblem if its ids do not fit the model."""
        *arrays, text = row.value
        ids, labels = (np.array(values, np.int64) for values in arrays)
        if len(ids) and not 0 <= ids.min() <= ids.max() < self._num_tokens:
            raise RowProblem(
                f"has token ids from {ids.min()} to {ids.max()}, but the tokenizer has only {self._num_tokens} tokens.",
                "Tokenize the data with the tokenizer of this model.",
            )
        self._images.check_ids(ids)
        mask = labels != IGNORE_INDEX
        if not self._encoder.is_text(ids[mask], text):
            raise RowProblem(
                "has the tokens of another model.",
                "Train the model that gave the answer, or set format=conversation to use its text.",
            )
        mask[:1] = False  # nothing predicts the first token
        return TokenSequence(ids.astype(np.int32), mask)

    def _truncate(
        self, segments: list[Segment], tokens: TokenSequence, row: ParsedRow, file: int
    ) -> list[TokenSequence]:
        limit = self._section.max_seq_len
        how = self._section.truncation
        if how == "keep_start" or (how == "keep_end" and row.kind == "text2text"):
            # Without an answer, the tokens after the last answer token that fits have no use.
            last = np.flatnonzero(tokens.loss_mask[:limit])
            end = int(last[-1]) + 1 if len(last) else 0
            if tokens.images and self._images.image_token in tokens.input_ids[end:]:
                return []  # an image would be lost
            return [TokenSequence(tokens.input_ids[:end], tokens.loss_mask[:end], tokens.images)] if end else []
        if how == "split" and row.kind in ("text", "tokens"):
            return _split(tokens, limit)
        if how == "keep_end" and row.kind in ("text", "tokens"):
            return [_without_first(tokens, -limit)]
        if how == "keep_end":
            return self._last_turns(row.value, {segment.turn for segment in segments if segment.loss}, file)
        return []

    def _last_turns(self, conversation: Mapping[str, Any], answers: set[int], file: int) -> list[TokenSequence]:
        """Removes the first exchanges of a conversation, as few as necessary, but keeps the system text.

        answers: indices of the messages that are trained. The conversation ends with the last of them.
        """
        messages = [
            message if position in answers or message["role"] != "assistant" else {**message, "train": False}
            for position, message in enumerate(conversation["messages"][: max(answers) + 1])
        ]
        system = messages[:1] if messages[0]["role"] == "system" else []
        turns = messages[len(system) :]
        for start in range(1, len(turns)):
            if turns[start]["role"] != "user":
                continue
            try:
                shorter = self._render_conversation(
                    {**conversation, "messages": [*system, *turns[start:]]}, file
                ).sequences
            except RowProblem:
                continue
            encoded = [
                _with_images(tokens, segments)
                for tokens, segments in zip(self._encoder.encode(shorter), shorter, strict=True)
                if isinstance(tokens, TokenSequence)
            ]
            if encoded and all(len(tokens.input_ids) <= self._section.max_seq_len for tokens in encoded):
                return encoded
        return []


_NO_END = "an end token, which the tokenizer lacks: set eos_token in tokenizer_config.json"
_FOREIGN_MARKUP = "control tokens of another model, such as <s> or [INST], which stay text: check data.template"
_NO_TOKENS = TokenSequence(np.zeros(0, np.int32), np.zeros(0, bool))


@dataclass(frozen=True, slots=True)
class RenderedRow:
    """A row with the renderings of its conversations."""

    sides: RowConversations
    renderings: list[Rendering]

    @property
    def sequences(self) -> list[list[Segment]]:
        return [sequence for rendering in self.renderings for sequence in rendering.sequences]


def _with_images(tokens: TokenSequence, segments: Sequence[Segment]) -> TokenSequence:
    """Returns the tokens of segments with the addresses of their images."""
    images = tuple([segment.image for segment in segments if segment.image])
    return replace(tokens, images=images) if images else tokens


def _columns(tokens: TokenSequence, first: int, kind: str | None, value: float | None) -> dict[str, Any]:
    """Returns the columns that depend on the tokens, without these.

    The digest includes the digests of images. For two sequences that are stored as one, it includes everything that
    training uses. Of a labeled answer, its last 32 bits cover only the row's own sequence, not the answer of another
    row that is stored with it, so that `raylm explain` can check a single row.
    """
    extra = b"".join((tokens.loss_mask.tobytes(), first.to_bytes(4, "little"), np.float32(value or 0).tobytes()))
    digest = compute_row_digest(tokens.input_ids.tobytes() + (extra if first else b""), tokens.images)
    if kind == LABELED:
        own_digest = compute_row_digest(tokens.input_ids[:first].tobytes() + np.float32(value or 0).tobytes())
        digest += own_digest % 2**32 - digest % 2**32
    return {
        "loss_tokens": int(tokens.loss_mask.sum()),
        "num_images": len(tokens.images),
        "digest": digest,
        "images": tokens.images or None,
    }


def _prompt_digest(sequences: Sequence[TokenSequence], first: int) -> int:
    """Returns a digest of the tokens before the last answer of a row, or of all tokens of a text."""
    last = sequences[-1]
    start = last.loss_mask[: first or None].tobytes().rfind(b"\0\1") + 1
    ids = last.input_ids[:start] if start > 1 else np.concatenate([part.input_ids for part in sequences])
    return compute_row_digest(ids.tobytes(), last.images)


def compute_row_digest(content: bytes, images: Sequence[str] = ()) -> int:
    """Returns a number for the content and the images of a row. images: see Tokens."""
    content += "".join(image.partition(" ")[0] for image in images).encode()
    return int.from_bytes(hashlib.blake2b(content, digest_size=8).digest(), "little")


def _split(tokens: TokenSequence, limit: int) -> list[TokenSequence]:
    """Returns pieces of at most `limit` tokens. Each begins with the last token of the previous piece, so that every
    token is predicted exactly once."""
    starts = range(0, max(1, len(tokens.input_ids) - 1), limit - 1)
    return [_without_first(tokens, start, start + limit) for start in starts]


def _without_first(tokens: TokenSequence, start: int, end: int | None = None) -> TokenSequence:
    """Returns a part of a sequence. Its first token carries no loss, because nothing predicts it."""
    mask = tokens.loss_mask[start:end].copy()
    mask[0] = False
    return TokenSequence(tokens.input_ids[start:end], mask)


def _with_loss(
    sequences: list[list[Segment]], messages: Sequence[Mapping[str, Any]], loss_on: str
) -> list[list[Segment]]:
    """Returns the sequences with the loss flags of the settings and messages, without sequences that carry no loss."""
    if loss_on == "all":  # the last sequence contains the whole conversation
        return [[replace(segment, loss=True) for segment in sequences[-1]]]
    without_loss = {position for position, message in enumerate(messages) if message.get("train") is False}
    if loss_on == "last_assistant":
        last = max(position for position, message in enumerate(messages) if message["role"] == "assistant")
        without_loss |= set(range(len(messages))) - {last}
    if not without_loss:
        return sequences
    changed = [
        [replace(segment, loss=segment.loss and segment.turn not in without_loss) for segment in sequence]
        for sequence in sequences
    ]
    return [sequence for sequence in changed if any(segment.loss for segment in sequence)] or changed[-1:]


def detect_added_bos(tokenizer: Any) -> str:
    """Returns the start token that the tokenizer adds to plain text, or an empty string."""
    ids = tokenizer("a")["input_ids"]
    starts = bool(ids) and tokenizer.bos_token_id is not None and ids[0] == tokenizer.bos_token_id
    return str(tokenizer.bos_token) if starts else ""
