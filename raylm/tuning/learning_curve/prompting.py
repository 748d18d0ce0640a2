"""Puts training examples before held-out rows, as earlier turns of their conversations (few-shot prompting).

The examples carry no loss, so the same tokens are scored as without them. If that is impossible for one row, there is
no result at all, because the other rows would be an easier or a harder test.
"""

import json
from collections.abc import Sequence
from itertools import islice
from typing import TYPE_CHECKING, cast

import numpy as np

from raylm.config.data import DataConfig
from raylm.config.shared import ModelConfig
from raylm.data.schema import Conversation, Message
from raylm.data.sources.raw_tables import build_raw_table
from raylm.data.sources.readers import RawRow
from raylm.data.sources.resolve import SourceFile
from raylm.data.sources.rows import parse_text, read_selected_rows
from raylm.data.tokenization.report import make_table
from raylm.data.tokenization.source import build_row_tokenizer
from raylm.data.tokenization.table import TokenTable, gather_sequences
from raylm.training.resolve import ResolvedRun

if TYPE_CHECKING:
    from raylm.training.datasets import PreparedData

NUM_EXAMPLES = 5
_NUM_CANDIDATES = 100
"""Number of training rows among which the examples are searched, because some may not be conversations."""
_OTHER_TOKENS = "with examples, other tokens would be scored, as with data.loss_on=all or truncated rows"

Position = tuple[int, int]
"""Index of a file, and of a row in it."""


class CannotPrompt(Exception):
    """Reason why the held-out rows cannot get examples, as a clause."""


def add_examples(resolved: ResolvedRun, held_out: TokenTable, training: "PreparedData") -> TokenTable:
    """Returns the sequences of `held_out` with the same NUM_EXAMPLES examples before each. Raises CannotPrompt.

    training: the data from which the examples are drawn, with `data.split_seed`.
    """
    config = resolved.config
    files = resolved.eval_files or resolved.train_files
    positions = _list_positions(held_out)
    conversations = _read_conversations(files, positions, config.data)
    if len(conversations) < len(positions):
        raise CannotPrompt(f"{len(positions) - len(conversations)} of {len(positions)} rows are not conversations")
    turns = [turn for example in _choose_examples(resolved, held_out, training) for turn in _list_turns(example)]
    tokenizer = _ConversationTokenizer(resolved, files, len(held_out.rows))
    if not np.array_equal(tokenizer.tokenize(conversations).digests, held_out.digests):
        raise CannotPrompt("some rows are truncated, or have a prompt that already contains the chat template")
    prompted = tokenizer.tokenize({position: _insert_turns(row, turns) for position, row in conversations.items()})
    if _list_scored_tokens(prompted) != _list_scored_tokens(held_out):
        raise CannotPrompt(_OTHER_TOKENS)
    return prompted


def read_base_context(model: str) -> int:
    """Returns the maximum number of tokens of a row that the base model can score."""
    from raylm.models.load import load_model_config
    from raylm.models.rope import get_max_positions
    from raylm.objectives.roles import MAX_FORWARD_TOKENS

    return get_max_positions(load_model_config(ModelConfig(path=model))) or MAX_FORWARD_TOKENS


def _choose_examples(resolved: ResolvedRun, held_out: TokenTable, training: "PreparedData") -> list[Conversation]:
    """Returns different training rows. Raises CannotPrompt."""
    table = training.table
    if training.held_out is None:  # data.eval may repeat training rows
        table = table.take(~np.isin(table.prompts, held_out.prompts))
    different = np.unique(table.digests, return_index=True)[1]
    shuffled = np.random.default_rng(resolved.config.split_seed).permutation(different)
    positions = _list_positions(table.take(shuffled[:_NUM_CANDIDATES]))
    conversations = _read_conversations(resolved.train_files, positions, resolved.config.data)
    if len(conversations) < NUM_EXAMPLES:
        raise CannotPrompt(f"the smallest trial has fewer than {NUM_EXAMPLES} conversations that are not held out")
    return list(islice(conversations.values(), NUM_EXAMPLES))


def _list_positions(table: TokenTable) -> list[Position]:
    """Returns the position of each row, in the order of the table."""
    return list(dict.fromkeys(zip(table.stored["file"].to_pylist(), table.stored["index"].to_pylist(), strict=True)))


def _read_conversations(
    files: Sequence[SourceFile], positions: Sequence[Position], config: DataConfig
) -> dict[Position, Conversation]:
    """Returns those of the rows that are conversations without images, in the order of `positions`."""
    conversations = {}
    for number, file in enumerate(files):
        for raw in read_selected_rows(file, {index for row_file, index in positions if row_file == number}):
            row = parse_text(raw.text, raw.format, file, config.role_map) if raw.text else None
            if row and row.kind == "conversation":
                conversations[number, raw.index] = cast(Conversation, row.fields)
    return {position: conversations[position] for position in positions if position in conversations}


def _list_turns(example: Conversation) -> list[Message]:
    """Returns the messages of an example up to its last assistant turn, without its system prompt and without loss."""
    turns = [message.copy() for message in example["messages"] if message["role"] != "system"]
    while turns[-1]["role"] != "assistant":
        turns.pop()
    for turn in turns:
        turn.pop("prefill", None)  # only the last turn of a conversation can be partial
        turn.pop("is_cut", None)
        if turn["role"] == "assistant":
            turn["train"] = False
    return turns


def _insert_turns(conversation: Conversation, turns: Sequence[Message]) -> Conversation:
    """Returns a conversation with these turns after its system prompt."""
    messages = conversation["messages"]
    start = int(messages[0]["role"] == "system")
    return {**conversation, "messages": [*messages[:start], *turns, *messages[start:]]}


def _list_scored_tokens(table: TokenTable) -> list[list[int]]:
    sequences = gather_sequences(table, np.arange(len(table.rows)))
    return [ids[mask].tolist() for ids, mask in zip(sequences.input_ids, sequences.loss_masks, strict=True)]


class _ConversationTokenizer:
    """Tokenizes conversations as a run does, with the template of their file, but up to the context of the model."""

    def __init__(self, resolved: ResolvedRun, files: Sequence[SourceFile], max_sequences: int) -> None:
        config = resolved.config
        self._max_sequences = max_sequences
        self._context = read_base_context(config.model.path)
        self._sources = config.data.eval or config.data.train
        self._files = [SourceFile(file.path, file.source, "conversation", template=file.template) for file in files]
        data = config.data.model_copy(update={"max_seq_len": self._context, "truncation": "drop"})
        self._tokenizer = build_row_tokenizer(self._files, data, resolved.tokenizer)

    def tokenize(self, conversations: dict[Position, Conversation]) -> TokenTable:
        """Returns the first `max_sequences` sequences of the conversations. Raises CannotPrompt."""
        import pyarrow as pa

        raw = [
            build_raw_table(file, [RawRow(index, 0, json.dumps(row))]) for (file, index), row in conversations.items()
        ]
        table, report = make_table([self._tokenizer.tokenize(pa.concat_tables(raw))], self._files, self._sources)
        if num_long := report.rejected_by_reason.get("too_long"):
            rows = f"{num_long} of {len(conversations)} rows"
            raise CannotPrompt(f"with {NUM_EXAMPLES} examples, {rows} exceed the context of {self._context:,} tokens")
        if report.rejected:
            raise CannotPrompt(f"with examples, {report.rejected[0].where} {report.rejected[0].problem.rstrip('.')}")
        return table.take(np.arange(len(table.rows))[: self._max_sequences])
