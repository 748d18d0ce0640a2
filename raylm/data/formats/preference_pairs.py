"""Converts rows with preferences or labels into the conversations that training uses.

A preference is two conversations: the prompt with the chosen and with the rejected answer. They are stored as one row,
so packing, shuffling and resuming keep them together. An answer with a label also has a second conversation: its prompt
with an answer to the next prompt, from which KTO estimates how far the model has moved (arXiv:2402.01306, section 4.1).
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import cycle
from typing import Any

from raylm.config.objective import LABELED, PAIRS, SUPERVISED
from raylm.data.formats.parse import ParsedRow
from raylm.data.formats.preferences import mask_assistant_turns
from raylm.data.schema import BLANK, Message, RowProblem, UnusedRow

_COMPARED = ("preference", "ranked", "scored")


@dataclass(frozen=True, slots=True)
class RowConversations:
    """The one or two conversations of a training row.

    kind: a key of ROW_KINDS. value: the margin of a pair; 1 for a good and -1 for a bad answer.
    """

    rows: tuple[ParsedRow, ...]
    kind: str = SUPERVISED
    value: float = 0.0

    @property
    def names(self) -> tuple[str, ...]:
        """Names of `rows`, for users."""
        return ("chosen", "rejected") if self.kind == PAIRS else ("",)


def split_completions(row: ParsedRow) -> list[ParsedRow]:
    """Returns a conversation or text for each answer in a row, such as the chosen and the rejected answer of a
    preference.

    Raises RowProblem if a conversation does not end with an answer.
    """
    value = row.value
    if row.kind == "preference":
        return [_conversation(row, value["chosen"]), _conversation(row, value["rejected"])]
    if row.kind == "kto":
        return [_conversation(row, value["completion"])]
    if row.kind in _COMPARED:
        texts = value["outputs"] if row.kind == "ranked" else [text for _, text in value["outputs"]]
        return [_conversation(row, [{"role": "assistant", "content": text}]) for text in texts]
    if row.kind != "conversation":
        return [row]
    if value["messages"][-1]["role"] != "assistant":
        raise RowProblem("does not end with an answer.")
    # With `train: false`, the last sequence could end before the last answer, if the template rewrites earlier turns.
    messages = [{key: part for key, part in message.items() if key != "train"} for message in value["messages"]]
    return [ParsedRow("conversation", {**value, "messages": messages})]


def classify_row(row: ParsedRow) -> str:
    """Returns the kind of a row, a key of ROW_KINDS."""
    return PAIRS if row.kind in _COMPARED else LABELED if row.kind == "kto" else SUPERVISED


def build_row_conversations(rows: Sequence[ParsedRow | RowProblem]) -> Iterator[RowConversations | RowProblem]:
    """Yields the conversations of each row. rows: consecutive rows of a file, or their problems."""
    others = _answers_to_other_prompts([row.value for row in rows if isinstance(row, ParsedRow) and row.kind == "kto"])
    for row in rows:
        try:
            if isinstance(row, RowProblem):
                yield row
            elif row.kind == "kto":
                if _is_empty(row.value["completion"]):
                    raise UnusedRow("empty", "has an answer without text.")
                other = next(others[str(row.value["prompt"])])
                sides = _conversation(row, row.value["completion"]), _conversation(row, other)
                yield RowConversations(sides, LABELED, 1.0 if row.value["label"] else -1.0)
            elif row.kind in _COMPARED:
                yield _pair_conversations(row)
            elif row.kind == "text" and row.empty and not row.content_columns:
                raise UnusedRow(BLANK, "is blank, so it is skipped.")
            elif row.empty:
                raise UnusedRow("empty", f"has no text in the column {row.empty}.")
            else:
                yield RowConversations((row,))
        except RowProblem as problem:
            yield problem


def _answers_to_other_prompts(labeled: Sequence[Mapping[str, Any]]) -> dict[str, Iterator[Sequence[Message]]]:
    """Returns for each prompt the answers to the next prompt, repeated. If there is only one prompt, these are its own,
    beginning with the second."""
    answers: dict[str, list[Sequence[Message]]] = {}
    for value in labeled:
        if not _is_empty(value["completion"]):
            answers.setdefault(str(value["prompt"]), []).append(value["completion"])
    repeated = [cycle([*texts[1:], texts[0]]) for texts in answers.values()]
    return dict(zip(answers, repeated[1:] + repeated[:1], strict=True))


def _pair_conversations(row: ParsedRow) -> RowConversations:
    """Returns the chosen and the rejected answer. If there are more, they are the best and the worst."""
    value = row.value
    if row.kind == "preference":
        chosen = value["chosen"]
        rejected = value["rejected"]
    else:
        texts = value["outputs"]
        if row.kind == "scored":
            texts = [text for _, text in sorted(texts, key=lambda one: -one[0])]
            if value["outputs"] and len({score for score, _ in value["outputs"]}) == 1:
                raise UnusedRow("equal", "has only answers with equal scores.")
        chosen, rejected = ([{"role": "assistant", "content": text}] for text in (texts[0], texts[-1]))
    for name, side in (("chosen", chosen), ("rejected", rejected)):
        if _is_empty(side):
            raise UnusedRow("empty", f"has a {name} answer without text.")
    sides = _conversation(row, chosen), _conversation(row, rejected)
    return RowConversations(sides, PAIRS, value.get("margin", 0.0))


def _conversation(row: ParsedRow, answer: Sequence[Message]) -> ParsedRow:
    """Returns the prompt of a row with an answer. Only the answer carries loss."""
    prompt = row.value.get("prompt") or [{"role": "user", "content": row.value["input"]}]
    options = {key: row.value[key] for key in ("tools", "chat_template_kwargs") if key in row.value}
    return replace(row, kind="conversation", value={"messages": [*mask_assistant_turns(prompt), *answer], **options})


def _is_empty(answer: Sequence[Message]) -> bool:
    return not any(message.get("content", "").strip() or message.get("tool_calls") for message in answer)
