"""Preference data as stored rows of two sequences."""

import json
from typing import Any

import numpy as np
import pytest

from raylm.config.data import SourceConfig
from raylm.config.objective import ObjectiveConfig
from raylm.data.detection.resolve import SourceFile
from raylm.data.tokenization.report import make_table
from raylm.errors import DataError
from tests.data.support import bot, chat, rows_of, table_of, user

PAIR = {"prompt": "who?", "chosen": "yes, me", "rejected": "no"}


def _rows(tokenizer: Any, *rows: Any, **options: Any) -> list[dict[str, Any]]:
    return rows_of(tokenizer, **options).tokenize(table_of([json.dumps(row) for row in rows])).to_pylist()


def _sides(tokenizer: Any, row: dict[str, Any]) -> list[tuple[str, str]]:
    """Returns the full text and the trained text of each sequence."""
    ids = np.array(row["input_ids"])
    mask = np.array(row["loss_mask"])
    first = row["first"]
    parts = ((ids[:first], mask[:first]), (ids[first:], mask[first:]))
    return [(tokenizer.decode(ids), tokenizer.decode(ids[mask])) for ids, mask in parts]


def test_both_sides_are_rendered_whole_and_only_the_completions_carry_loss(tokenizer: Any) -> None:
    (row,) = _rows(tokenizer, {**PAIR, "margin": 1.5})
    start = "<|im_start|>user\nwho?<|im_end|>\n<|im_start|>assistant\n"
    assert _sides(tokenizer, row) == [
        (f"{start}yes, me<|im_end|>\n", "yes, me<|im_end|>"),
        (f"{start}no<|im_end|>\n", "no<|im_end|>"),
    ]
    assert (row["kind"], row["value"], row["reason"]) == ("pairs", 1.5, "")


SAME_PAIR = {
    "one message": {
        "conversations": [{"from": "human", "value": "who?"}],
        "chosen": bot("yes, me"),
        "rejected": bot("no"),
    },
    "whole conversations": {"chosen": chat("who?", "yes, me")["messages"], "rejected": chat("who?", "no")["messages"]},
    "LMFlow": {"chosen": chat("who?", "yes, me"), "rejected": chat("who?", "no")},
    "a prompt that the conversations repeat": {
        "prompt": "who?",
        "chosen": chat("who?", "yes, me")["messages"],
        "rejected": chat("who?", "no")["messages"],
    },
    "Alpaca": {"instruction": "who?", "chosen": "yes, me", "rejected": "no", "history": []},
    "messages before the answers": {**chat("who?"), "chosen": bot("yes, me"), "rejected": bot("no")},
    "messages with the chosen answer": {**chat("who?", "yes, me"), "chosen": "yes, me", "rejected": "no"},
    "ms-swift": {**chat("who?", "yes, me"), "rejected_response": "no"},
}


@pytest.mark.parametrize("row", SAME_PAIR.values(), ids=SAME_PAIR)
def test_all_forms_of_a_pair_have_the_same_tokens(tokenizer: Any, row: Any) -> None:
    expected, found = _rows(tokenizer, PAIR, row)
    assert found["input_ids"] == expected["input_ids"]
    assert found["digest"] == expected["digest"]


def test_the_context_of_a_prompt_is_part_of_it(tokenizer: Any) -> None:
    system = {"role": "system", "content": "s"}
    with_history = {"instruction": "who?", "chosen": "yes", "rejected": "no", "history": [["q", "r"]], "system": "s"}
    repeated = {"prompt": [user("q"), bot("r"), user("who?")], "chosen": "yes", "rejected": "no", "system": "s"}
    whole = {
        "prompt": "who?",
        "chosen": [system, user("q"), bot("r"), user("who?"), bot("yes")],
        "rejected": [system, user("q"), bot("r"), user("who?"), bot("no")],
    }
    one, two, three = _rows(tokenizer, with_history, repeated, whole)
    assert one["input_ids"] == two["input_ids"] == three["input_ids"]
    assert "<|im_start|>system\ns<|im_end|>" in _sides(tokenizer, one)[0][0]
    (refused,) = _rows(tokenizer, {**repeated, "prompt": [{**system, "content": "t"}, user("who?")]})
    assert "has a system prompt and a system message" in refused["problem"]


@pytest.mark.parametrize("system", [{}, {"system": "s"}], ids=["", "system message"])
def test_the_system_prompt_of_a_row_belongs_to_the_prompt_of_whole_conversations(
    tokenizer: Any, system: dict[str, str]
) -> None:
    """Also if the conversations repeat it."""
    start = [{"role": "system", "content": text} for text in system.values()]
    good, bad = ([*start, *chat("who?", answer)["messages"]] for answer in ("yes", "no"))
    expected, pair = _rows(
        tokenizer,
        {"system": "s", "prompt": "who?", "chosen": "yes", "rejected": "no"},
        {"system": "s", "chosen": good, "rejected": bad},
    )
    assert pair["input_ids"] == expected["input_ids"]
    (labeled,) = _rows(tokenizer, {"system": "s", "completion": good, "label": True})
    assert _sides(tokenizer, labeled)[0] == _sides(tokenizer, expected)[0]


def test_the_messages_of_a_row_are_the_prompt_of_its_labeled_completion(tokenizer: Any) -> None:
    (expected,) = _rows(tokenizer, {**chat("who?", "yes"), "label": True})
    (found,) = _rows(tokenizer, {**chat("who?"), "completion": "yes", "label": True})
    assert found["input_ids"] == expected["input_ids"]


def test_of_several_completions_the_best_and_the_worst_are_compared(tokenizer: Any) -> None:
    texts = [{"score": 2, "text": "no"}, {"score": 5, "text": "yes, me"}, {"score": 3, "text": "so"}]
    (expected,) = _rows(tokenizer, PAIR)
    (scored,) = _rows(tokenizer, {"input": "who?", "output": texts}, form="text_to_scored_textlist")
    (ranked,) = _rows(tokenizer, {"input": "who?", "output": ["yes, me", "so", "no"]}, form="text_to_textlist")
    assert scored["input_ids"] == ranked["input_ids"] == expected["input_ids"]


def test_earlier_assistant_turns_of_the_prompt_carry_no_loss(tokenizer: Any) -> None:
    prompt = [user("a"), bot("b"), user("who?")]
    (row,) = _rows(tokenizer, {"prompt": prompt, "chosen": [bot("yes")], "rejected": [bot("no")]})
    assert [loss for _, loss in _sides(tokenizer, row)] == ["yes<|im_end|>", "no<|im_end|>"]


def test_rows_that_train_differently_have_different_digests(tokenizer: Any) -> None:
    swapped = {**PAIR, "chosen": PAIR["rejected"], "rejected": PAIR["chosen"]}
    rows = _rows(tokenizer, PAIR, swapped, {**PAIR, "margin": 2}, {**PAIR, "margin": ""})
    digests = [row["digest"] for row in rows]
    assert len(set(digests[:3])) == 3
    assert digests[3] == digests[0]
    (refused,) = _rows(tokenizer, {**PAIR, "margin": "much"})
    assert "not a finite number" in refused["problem"]


UNUSED = {
    "equal answers": ({**PAIR, "chosen": "no"}, "equal", "has identical chosen and rejected completions."),
    "equal conversations": ({"chosen": chat("a", "b"), "rejected": chat("a", "b")}, "equal", "has identical"),
    "an empty side": ({**PAIR, "rejected": " "}, "empty", "has an empty rejected completion."),
    "equal once shortened": (
        {**PAIR, "chosen": "yes " * 90 + "a", "rejected": "yes " * 90 + "b"},
        "equal",
        "within max_seq_len=64",
    ),
    "a prompt that leaves nothing of an answer": ({**PAIR, "prompt": "why " * 90}, "too_long", "max_seq_len=64"),
}


@pytest.mark.parametrize(("row", "reason", "problem"), UNUSED.values(), ids=UNUSED)
def test_pairs_that_teach_nothing_are_counted_with_their_reason(
    tokenizer: Any, row: Any, reason: str, problem: str
) -> None:
    (found,) = _rows(tokenizer, row, max_seq_len=64, truncation="keep_start")
    assert found["reason"] == reason
    assert problem in found["problem"]
    assert found["input_ids"] == []


def test_a_labeled_completion_comes_with_the_completion_of_the_next_row(tokenizer: Any) -> None:
    rows = [{"prompt": f"q{n}", "completion": f"a{n}", "label": n % 2 == 0} for n in range(3)]
    found = _rows(tokenizer, *rows)
    assert [row["value"] for row in found] == [1, -1, 1]
    assert [[loss for _, loss in _sides(tokenizer, row)] for row in found] == [
        ["a0<|im_end|>", "a1<|im_end|>"],
        ["a1<|im_end|>", "a2<|im_end|>"],
        ["a2<|im_end|>", "a0<|im_end|>"],
    ]
    assert all("q1" in text for text, _ in _sides(tokenizer, found[1]))


def test_the_second_completion_of_kto_belongs_to_another_prompt(tokenizer: Any) -> None:
    """Files often have a good and a bad completion for each prompt, one after the other."""
    answers = [(question, f"{label}{question}") for question in "abc" for label in ("good ", "bad ")]
    rows = [{"prompt": q, "completion": text, "label": text.startswith("good")} for q, text in answers]
    others = [_sides(tokenizer, row)[1] for row in _rows(tokenizer, *rows)]
    assert [text.split("user\n")[1][0] + loss.split("<")[0][-1] for text, loss in others] == [
        *("ab", "ab", "bc", "bc", "ca", "ca"),
    ]
    assert len({loss for _, loss in others}) == 6, "each answer is used once"


def test_an_unusable_completion_costs_no_other_row(tokenizer: Any) -> None:
    """KTO uses the completion of the next usable row, or the row's own if that one is too long."""
    answers = ("a0", " ", "yes " * 90, "a3")
    rows = [{"prompt": "q", "completion": answer, "label": True} for answer in answers]
    found = _rows(tokenizer, *rows, max_seq_len=64)
    assert [row["reason"] for row in found] == ["", "empty", "too_long", ""]
    assert [loss for _, loss in _sides(tokenizer, found[0])] == ["a0<|im_end|>", "a0<|im_end|>"]
    assert [loss for _, loss in _sides(tokenizer, found[3])] == ["a3<|im_end|>", "a0<|im_end|>"]


def test_rows_of_another_kind_than_the_objective_needs_are_an_error(tokenizer: Any) -> None:
    metadata = [rows_of(tokenizer).tokenize(table_of([json.dumps(row) for row in (PAIR, PAIR, chat("a", "b"))]))]
    _, report = make_table(metadata, [SourceFile("a.json")], [SourceConfig(path="a.json")])
    with pytest.raises(DataError, match=r"data.train: 2 of 3 sequences: preference pairs .* cannot be used with"):
        report.check_kind("data.train", ObjectiveConfig())
    with pytest.raises(DataError, match=r"1 of 3 sequences: conversations or texts cannot be used with objective=dpo"):
        report.check_kind("data.train", ObjectiveConfig(name="dpo"))
