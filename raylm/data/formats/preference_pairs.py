"""Turns preference pairs and labeled completions into conversations for training.

A preference pair is two conversations: the prompt with the chosen and with the rejected completion. They are stored as
one row, so packing, shuffling and resuming keep them together. A labeled completion also has a second conversation: its
prompt with a completion of the next prompt, from which KTO estimates the KL divergence from the reference model
(arXiv:2402.01306, section 4.1).
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import cycle
from typing import Any

from raylm.config.objective import LABELED, PAIRS, SUPERVISED
from raylm.data.formats.parsed_row import ParsedRow
from raylm.data.formats.preferences import mask_assistant_turns
from raylm.data.problems import DropReason, RowProblem, UnusedRow
from raylm.data.schema import Message

_PAIR_KINDS = ("preference", "ranked", "scored")


@dataclass(slots=True)
class RowConversations:
    """The one or two conversations of a training row.

    Attributes:
        kind: A key of ROW_KINDS.
        value: The margin of a preference pair; for KTO, 1 for a good and -1 for a bad completion.
    """

    rows: tuple[ParsedRow, ...]
    kind: str = SUPERVISED
    value: float = 0.0


def split_completions(row: ParsedRow) -> list[ParsedRow]:
    """Returns one conversation or text per completion in a row, such as the two sides of a preference pair.

    Raises:
        RowProblem: A conversation does not end with an assistant turn.
    """
    if row.kind not in ("conversation", "kto", *_PAIR_KINDS):
        return [row]
    value = row.fields
    if row.kind == "preference":
        return [_join_conversation(row, value["chosen"]), _join_conversation(row, value["rejected"])]
    if row.kind == "kto":
        return [_join_conversation(row, value["completion"])]
    if row.kind in _PAIR_KINDS:
        texts = value["outputs"]
        if row.kind == "scored":
            texts = [text for _, text in texts]
        return [_join_conversation(row, [{"role": "assistant", "content": text}]) for text in texts]
    if value["messages"][-1]["role"] != "assistant":
        raise RowProblem("does not end with an assistant turn.")
    # With `train: false`, the last sequence could end before the last turn, if the template rewrites earlier turns.
    messages = [{key: part for key, part in message.items() if key != "train"} for message in value["messages"]]
    return [ParsedRow("conversation", {**value, "messages": messages})]


def classify_row(row: ParsedRow) -> str:
    """Returns the kind of a row, a key of ROW_KINDS."""
    if row.kind in _PAIR_KINDS:
        return PAIRS
    if row.kind == "kto":
        return LABELED
    return SUPERVISED


def build_row_conversations(rows: Sequence[ParsedRow | RowProblem]) -> Iterator[RowConversations | RowProblem]:
    """Yields the conversations for each of a file's consecutive rows. An unusable row yields its problem instead."""
    mismatched = _cycle_mismatched_completions(
        [row.fields for row in rows if isinstance(row, ParsedRow) and row.kind == "kto"]
    )
    for row in rows:
        try:
            if isinstance(row, RowProblem):
                yield row
            elif row.kind == "kto":
                if _is_empty(row.fields["completion"]):
                    raise UnusedRow(DropReason.EMPTY, "has an empty completion.")
                mismatched_completion = next(mismatched[str(row.fields["prompt"])])
                conversations = (
                    _join_conversation(row, row.fields["completion"]),
                    _join_conversation(row, mismatched_completion),
                )
                sign = 1.0 if row.fields["label"] else -1.0
                yield RowConversations(conversations, LABELED, sign)
            elif row.kind in _PAIR_KINDS:
                sides = tuple(_join_conversation(row, completion) for completion in select_pair(row))
                yield RowConversations(sides, PAIRS, row.fields.get("margin", 0.0))
            elif row.kind == "text" and row.empty:
                raise UnusedRow(DropReason.BLANK, "is blank, so it is skipped.")
            elif row.empty:
                raise UnusedRow(DropReason.EMPTY, f"has no text in the column {row.empty}.")
            else:
                yield RowConversations((row,))
        except RowProblem as problem:
            yield problem


def _cycle_mismatched_completions(labeled: Sequence[Mapping[str, Any]]) -> dict[str, Iterator[Sequence[Message]]]:
    """Returns for each prompt the completions of the next prompt, repeated. If there is only one prompt, these are its
    own, beginning with the second."""
    completions: dict[str, list[Sequence[Message]]] = {}
    for value in labeled:
        if not _is_empty(value["completion"]):
            completions.setdefault(str(value["prompt"]), []).append(value["completion"])
    repeated = [cycle([*texts[1:], texts[0]]) for texts in completions.values()]
    return dict(zip(completions, repeated[1:] + repeated[:1], strict=True))


def select_pair(row: ParsedRow) -> tuple[Sequence[Message], Sequence[Message]]:
    """Returns the chosen and the rejected completion. If there are more, they are the best and the worst."""
    value = row.fields
    if row.kind == "preference":
        chosen = value["chosen"]
        rejected = value["rejected"]
    else:
        texts = value["outputs"]
        if row.kind == "scored":
            texts = [text for _, text in sorted(texts, key=lambda scored: -scored[0])]
            if value["outputs"] and len({score for score, _ in value["outputs"]}) == 1:
                raise UnusedRow(DropReason.EQUAL, "has the same score for every completion.")
        chosen = [{"role": "assistant", "content": texts[0]}]
        rejected = [{"role": "assistant", "content": texts[-1]}]
    for name, turns in (("chosen", chosen), ("rejected", rejected)):
        if _is_empty(turns):
            raise UnusedRow(DropReason.EMPTY, f"has an empty {name} completion.")
    return chosen, rejected


def _join_conversation(row: ParsedRow, completion: Sequence[Message]) -> ParsedRow:
    """Returns the prompt of a row with a completion. Only the completion carries loss."""
    prompt = row.fields.get("prompt") or [{"role": "user", "content": row.fields["input"]}]
    options = {key: row.fields[key] for key in ("tools", "chat_template_kwargs") if key in row.fields}
    return replace(
        row, kind="conversation", value={"messages": [*mask_assistant_turns(prompt), *completion], **options}
    )


def _is_empty(completion: Sequence[Message]) -> bool:
    return not any(message.get("content", "").strip() or message.get("tool_calls") for message in completion)
