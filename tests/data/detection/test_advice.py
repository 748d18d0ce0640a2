"""A detected format leaves no content unused, and errors show how to map the columns."""

import json
import os
from pathlib import Path
from typing import Any

import pytest

from raylm.config.data import SourceConfig
from raylm.config.objective import SUPERVISED
from raylm.config.rollout import RolloutConfig
from raylm.data.detection.advice import check_content
from raylm.data.detection.resolve import SourceFile, list_files
from raylm.data.detection.rows import make_row_parser, parse_text
from raylm.data.formats.parse import parse_row
from raylm.data.formats.renaming import Columns
from raylm.data.problems import LayoutProblem, RowProblem
from raylm.data.prompts import NO_REWARDS, PromptParser, PromptUse
from raylm.errors import ColumnsError, DataError
from tests.data.advice_support import (
    ANSWER,
    BAD,
    CONTEXT,
    EARLIER,
    HINT,
    HISTORY,
    QUESTION,
    REPLIED,
    SYSTEM,
    THOUGHT,
    TOOL,
    Row,
    map_columns,
    name_of,
    refuse,
    texts_of,
    train_on,
    write,
)
from tests.data.support import bot, chat, user

TOOLS = [{"name": "tide", "description": TOOL}]
METADATA = {
    "id": "a-17",
    "prompt_id": "9f86d081",
    "source": "Annual report of the harbor office, 2nd edition, 2019.",
    "title": "How the tides of the North Sea come and go",
    "category": "questions about the sea and its tides",
    "dept": "Customer Service and Returns",
    "url": "https://example.com/a b",
    "response_model": "guide 2",
    "score": 0.5,
    "tags": ["sea", "time of day"],
    "meta": {"note": "Checked twice by the office."},
}

LAYOUTS: list[Row] = [
    {"text": QUESTION, "label": ANSWER},
    {"text": QUESTION, "summary": ANSWER},
    {"text": QUESTION, "antwort": ANSWER, "system": SYSTEM},
    {"text": CONTEXT, "question": QUESTION, "answer": ANSWER},
    {"context": CONTEXT, "question": QUESTION, "answer": ANSWER},
    {"context": CONTEXT, "hint": HINT, "question": QUESTION, "rationale": THOUGHT, "answer": ANSWER},
    {"question": QUESTION, "choices": [HINT, CONTEXT], "answer": ANSWER},
    {"question": QUESTION, "answer": ANSWER, "erklaerung": THOUGHT},
    {"system_prompt": SYSTEM, "question": QUESTION, "response": ANSWER},
    {"instruction": QUESTION, "context": CONTEXT, "response": ANSWER},
    {"instruction": QUESTION, "input": HINT, "context": CONTEXT, "output": ANSWER},
    {"instruction": QUESTION, "input": CONTEXT, "response": ANSWER, "system": SYSTEM, "history": [[EARLIER, REPLIED]]},
    {"prompt": QUESTION, "response": ANSWER, "history": [[EARLIER, REPLIED]]},
    {"query": QUESTION, "reply": ANSWER, "chat_history": HISTORY, "available_tools": TOOLS},
    {"prompt": QUESTION, "completion": ANSWER, "system_prompt": SYSTEM},
    {"prompt": QUESTION, "input": CONTEXT, "output": ANSWER},
    {"input": QUESTION, "output": ANSWER, "available_tools": TOOLS},
    {"system": SYSTEM, "user": QUESTION, "assistant": ANSWER},
    {"problem": QUESTION, "solution": THOUGHT, "final_answer": ANSWER},
    {"src": QUESTION, "tgt": ANSWER},
    {"Question": QUESTION, "Complex_CoT": THOUGHT, "Response": ANSWER},
    {"prompt": [*HISTORY, user(QUESTION)], "response": ANSWER},
    {"messages": [user(QUESTION)], "response": ANSWER},
    {**chat(QUESTION, ANSWER), "context": CONTEXT},
    {**chat(QUESTION, ANSWER), "system_message": SYSTEM},
    {**chat(QUESTION, ANSWER), "history": HISTORY},
    {"conversations": [{"from": "human", "value": QUESTION}, {"from": "gpt", "value": ANSWER}], "persona": SYSTEM},
    {"dialog": [user(QUESTION), bot(ANSWER)], "sys": SYSTEM, "tools": TOOLS},
    {"dialog": HISTORY, "question": QUESTION, "answer": ANSWER},
    {"request": [user(QUESTION)], "reply": [bot(ANSWER)]},
    {"system": SYSTEM, "question": QUESTION, "chosen": ANSWER, "rejected": BAD},
    {"prompt": QUESTION, "input": CONTEXT, "chosen": ANSWER, "rejected": BAD},
    {"prompt": QUESTION, "history": HISTORY, "chosen": ANSWER, "rejected": BAD},
    {"prompt": QUESTION, "response": ANSWER, "rejected_response": BAD},
    {"instruction": QUESTION, "chosen_response": ANSWER, "rejected_response": BAD},
    {"question": QUESTION, "good_answer": ANSWER, "bad_answer": BAD},
    {"context": [user(QUESTION)], "preferred": [bot(ANSWER)], "dispreferred": [bot(BAD)]},
    {
        "request": {"messages": [user(QUESTION)], "tools": TOOLS},
        "preferred_output": ANSWER,
        "non_preferred_output": BAD,
    },
    {"winner": chat(QUESTION, ANSWER)["messages"], "loser": chat(QUESTION, BAD)["messages"]},
    {**chat(QUESTION, ANSWER), "rejected_messages": chat(QUESTION, BAD)["messages"]},
    {"chosen_messages": [bot(ANSWER)], "rejected_messages": [bot(BAD)], "query": QUESTION},
    {"input": chat(QUESTION), "preferred_output": [bot(ANSWER)], "non_preferred_output": [bot(BAD)], "hint": HINT},
    {"prompt": QUESTION, "response": ANSWER, "label": False},
    {"question": QUESTION, "completion": ANSWER, "label": True},
    {"prompt": QUESTION, "context": CONTEXT, "completion": ANSWER, "label": 1},
    {**chat(QUESTION, ANSWER), "label": True, "system_prompt": SYSTEM},
    {"input": QUESTION, "output": [ANSWER, BAD], "context": CONTEXT},
    {"text": QUESTION, "body": CONTEXT, "image": None},
]
PROMPT_LAYOUTS: list[Row] = [
    {"prompt": QUESTION, "context": CONTEXT},
    {"question": QUESTION, "system_prompt": SYSTEM, "history": HISTORY},
    {"problem": QUESTION, "hint": HINT, "tools": TOOLS},
    {"prompt": [user(QUESTION)], "document": CONTEXT},
    {"question": QUESTION, "text": CONTEXT},
    {"dialog": [*HISTORY, user(QUESTION)], "system": SYSTEM},
]


@pytest.mark.parametrize("row", LAYOUTS, ids=name_of)
def test_an_unclear_layout_gets_a_usable_mapping_or_its_columns(row: Row, tokenizer: Any, tmp_path: Path) -> None:
    for name in ("a.jsonl", "a.parquet", "a.csv"):
        path = write(tmp_path / name, [{**METADATA, **row}])
        with pytest.raises(ColumnsError) as caught:
            train_on(path, tokenizer)
        if columns := caught.value.columns:
            (rendered,) = train_on(json.dumps({"path": str(path), "columns": columns}), tokenizer)
            assert texts_of(rendered) == texts_of(row), name
            assert not any(str(value) in rendered for value in METADATA.values()), name
        else:
            assert all(repr(column) in caught.value.remedy for column in row), name


@pytest.mark.parametrize(
    ("row", "columns"),
    [
        ({"a": CONTEXT, "b": QUESTION, "c": THOUGHT, "d": ANSWER}, {"prompt": "a,b", "response": "c,d"}),
        ({"a": HISTORY, "b": [user(QUESTION), bot(ANSWER)], "c": SYSTEM}, {"messages": "a,b", "system": "c"}),
        ({"instruction": QUESTION, "output": ANSWER, "a": HISTORY, "b": TOOLS}, {"history": "a", "tools": "b"}),
        ({"a": [user(QUESTION)], "b": [bot(ANSWER)]}, {"prompt": "a", "completion": "b"}),
        ({"a": chat(QUESTION), "b": ANSWER, "c": [bot(BAD)]}, {"prompt": "a", "chosen": "b", "rejected": "c"}),
        ({"x: y, {z}": QUESTION, "#d": ANSWER}, {"prompt": "x: y, {z}", "response": "#d"}),
    ],
    ids=name_of,
)
def test_a_mapping_brings_all_content_and_no_metadata_to_the_model(
    row: Row, columns: dict[str, str], tokenizer: Any, tmp_path: Path
) -> None:
    for name in ("a.jsonl", "a.parquet", "a.csv"):
        (rendered,) = train_on(map_columns(write(tmp_path / name, [{**METADATA, **row}]), **columns), tokenizer)
        assert texts_of(rendered) == texts_of(row), name
        assert not any(str(value) in rendered for value in METADATA.values()), name


def test_a_huge_row_is_shortened_to_one_line(tokenizer: Any, tmp_path: Path) -> None:
    row = {"frage": QUESTION, "x": "\x1b\n" * 9999, "y": [HISTORY] * 99, **dict.fromkeys(map(str, range(999)), 1)}
    error = refuse(write(tmp_path / "a.jsonl", [row]), tokenizer)
    assert "frage" in error
    assert error.isprintable()
    assert len(error) < 1200


@pytest.mark.parametrize(
    ("columns", "kind"),
    [({"prompt": "input", "response": "output"}, "conversation"), ({"output": "better"}, "text2text")],
)
def test_columns_can_replace_the_type_of_an_lmflow_file(columns: dict[str, str], kind: str) -> None:
    row = {"input": QUESTION, "output": "Yes.", "better": "No."}
    if kind == "text2text":
        row["instruction"] = "Answer."  # without the type, it would be Alpaca
    text = json.dumps(row)
    assert parse_text(text, "text2text", SourceFile("a", columns=columns), {}).kind == kind
    parser = PromptParser("auto", columns, "auto", {}, None, "last")
    assert parser.parse(parser.load(text), "text2text").kind == kind


def test_prompts_keep_the_type_of_an_lmflow_file_if_only_the_completion_is_renamed() -> None:
    parser = PromptParser("auto", {"reference": "output"}, "auto", {}, None, "last")
    row = parser.load(json.dumps({"instruction": "Answer.", "input": QUESTION, "output": "Yes."}))
    assert parser.parse(row, "text2text").kind == "text2text"


def test_the_output_of_an_lmflow_file_can_be_the_prompt() -> None:
    parser = PromptParser("auto", {"prompt": "output"}, "auto", {}, None, "last")
    prompt = parser.build_prompt(parser.load(json.dumps({"input": QUESTION, "output": ANSWER})), "text2text")
    assert prompt.messages == ({"role": "user", "content": ANSWER},)


@pytest.mark.parametrize(
    ("declared_format", "row", "columns", "kind"),
    [
        ("text2text", {"input": QUESTION, "output": ANSWER}, {"text": "output"}, "text"),
        ("text2text", {"prompt": QUESTION, "output": ANSWER}, {"response": "output"}, "conversation"),
        (
            "paired_text_to_text",
            {"prompt": QUESTION, "chosen": ANSWER, "rejected": "No."},
            {"response": "chosen"},
            "conversation",
        ),
    ],
)
def test_renaming_any_key_replaces_the_type_of_an_lmflow_file_in_training(
    declared_format: str, row: Row, columns: dict[str, str], kind: str
) -> None:
    assert parse_text(json.dumps(row), declared_format, SourceFile("a", columns=columns), {}).kind == kind


@pytest.mark.parametrize(
    ("declared_format", "row", "reference"),
    [
        ("paired_text_to_text", {"prompt": QUESTION, "chosen": ANSWER, "rejected": "No."}, "chosen"),
        ("text_to_textlist", {"input": QUESTION, "output": [ANSWER]}, "output"),
    ],
)
def test_a_key_that_the_type_of_an_lmflow_file_needs_can_be_the_reference(
    declared_format: str, row: Row, reference: str
) -> None:
    parser = PromptParser("auto", {"reference": reference}, "auto", {}, None, "last")
    prompt = parser.build_prompt(parser.load(json.dumps(row)), declared_format)
    assert (prompt.messages, prompt.reference) == (({"role": "user", "content": QUESTION},), row[reference])


@pytest.mark.parametrize("columns", [{"answer": "output"}, {"reference": ("output",)}])
def test_no_other_column_becomes_the_prompt_if_the_output_of_an_lmflow_file_is_renamed(columns: Columns) -> None:
    parser = PromptParser("auto", columns, "auto", {}, None, "last")
    row = parser.load(json.dumps({"input": QUESTION, "output": ANSWER, "text": QUESTION + ANSWER}))
    assert parser.build_prompt(row, "text2text").messages == ({"role": "user", "content": QUESTION},)


@pytest.mark.parametrize("declared_format", ["text2text", ""])
@pytest.mark.parametrize("key", ["prompt", "question"])
def test_a_prompt_in_columns_is_never_ignored(key: str, declared_format: str) -> None:
    parser = PromptParser("auto", {key: "task"}, "auto", {}, None, "last", use=NO_REWARDS)
    row = parser.load(json.dumps({"task": QUESTION, "input": THOUGHT, "output": ANSWER}))
    with pytest.raises(RowProblem, match=f"has a column set as {key}, but"):
        parser.parse(row, declared_format)


def test_columns_can_name_a_question_for_a_reward_function() -> None:
    use = PromptUse(frozenset({"question"}))
    parser = PromptParser("auto", {"question": "task"}, "auto", {}, None, "last", use=use)
    row = parser.load(json.dumps({"task": QUESTION, "input": THOUGHT, "output": ANSWER}))
    assert parser.build_prompt(row).messages == ({"role": "user", "content": THOUGHT},)


def test_a_null_column_next_to_a_prompt_does_not_prevent_the_advice() -> None:
    with pytest.raises(LayoutProblem):
        PromptParser("auto", {}, "auto", {}, None, "last").parse({"problem": QUESTION, "input": None})


def test_an_empty_cell_is_reported_with_the_name_of_its_column() -> None:
    columns = {"prompt": "Guest", "response": "Our reply"}
    assert parse_row({"Guest": QUESTION, "Our reply": ""}, "auto", {}, columns).empty == "Our reply"
    with pytest.raises(RowProblem, match="Our reply is null"):
        parse_row({"Guest": QUESTION, "Our reply": None}, "auto", {}, columns)
    parser = PromptParser("auto", {"prompt": "Guest"}, "auto", {}, None, "last")
    with pytest.raises(RowProblem, match="Guest is null"):
        parser.parse(parser.load('{"Guest": null, "Hotel": "Ritz"}'))


@pytest.mark.parametrize("row", PROMPT_LAYOUTS, ids=name_of)
def test_prompts_are_not_asked_for_a_response(row: Row, tokenizer: Any, tmp_path: Path) -> None:
    path = write(tmp_path / "a.jsonl", [{**METADATA, **row, "solution": ANSWER, "rubric": THOUGHT}])
    use = PromptUse(frozenset(["rubric"]))
    assert "columns.response" not in refuse(path, tokenizer, use)


@pytest.mark.parametrize(
    "row",
    [
        {"instruction": QUESTION, "input": HINT, "output": ANSWER, "text": f"Task: {QUESTION} {HINT}\nSo: {ANSWER}"},
        {**chat(QUESTION, ANSWER), "prompt": QUESTION, "reasoning": "off", "history": []},
        {"prompt": QUESTION, "chosen": [bot(ANSWER)], "rejected": [bot(BAD)], **chat(QUESTION, ANSWER)},
        {"question": QUESTION, "answer": ANSWER, "answer_type": "time", "context": "", "num_turns": 1},
        {"input_ids": [5, 6, 7], "text": ANSWER},
    ],
    ids=name_of,
)
def test_metadata_and_copies_do_not_stop_a_run(row: Row, tokenizer: Any, tmp_path: Path) -> None:
    assert train_on(write(tmp_path / "a.jsonl", [{**METADATA, **row}]), tokenizer)


@pytest.mark.parametrize(
    "row",
    [
        {"instruction": "Translate.", "source": "tide", "target": "Flut"},
        {"user": "wet?", "context": "It rains.", "assistant": "surely"},
        {"sum": "17+4", "target": "21", "instruction": "Add."},
        {"question": "Sum?", "chain_of_thought": "17 + 4 = 21", "answer": 21},
    ],
    ids=name_of,
)
def test_short_parts_are_not_dropped(row: Row, tokenizer: Any, tmp_path: Path) -> None:
    refuse(write(tmp_path / "a.jsonl", [row]), tokenizer)


def test_a_few_long_values_are_not_content(tokenizer: Any, tmp_path: Path) -> None:
    rows = [
        {**chat(QUESTION, ANSWER), "shelf": shelf} for shelf in ("all that has no other place", "sea", "sky", "land")
    ]
    assert train_on(write(tmp_path / "a.jsonl", rows), tokenizer)


def test_text_without_spaces_is_content(tokenizer: Any, tmp_path: Path) -> None:
    path = write(tmp_path / "a.jsonl", [{"text": "满潮是几点", "回答": "今天的满潮在中午十二点左右"}])
    assert "the column 回答" in refuse(path, tokenizer)


@pytest.mark.parametrize("setting", ["format: text", "columns: {text: text}"])
def test_the_user_can_decide_to_ignore_a_column(setting: str, tokenizer: Any, tmp_path: Path) -> None:
    path = write(tmp_path / "a.jsonl", [{"text": QUESTION, "antwort": ANSWER}])
    with pytest.raises(DataError, match=r"line 1: .* does not use the column antwort, .* set `format: text`"):
        train_on(path, tokenizer)
    assert texts_of(train_on(f"{{path: {path}, {setting}}}", tokenizer)) == {QUESTION}


def test_the_error_shows_the_row_with_the_unused_content(tokenizer: Any, tmp_path: Path) -> None:
    plain = {"question": QUESTION, "answer": ANSWER}
    write(tmp_path / "a.jsonl", [plain])
    write(tmp_path / "b.jsonl", [*[plain] * 60, {**plain, "context": CONTEXT}])
    with pytest.raises(ColumnsError, match=r"b\.jsonl: line 61: .*column context") as caught:
        train_on(tmp_path, tokenizer)
    dataset = json.dumps({"path": str(tmp_path), "columns": caught.value.columns})
    assert [CONTEXT in rendered for rendered in train_on(dataset, tokenizer)] == [False] * 61 + [True]


@pytest.mark.parametrize(
    "rows",
    [
        [{"prompt": QUESTION, "response": ANSWER, "response_2": BAD}],
        [{**chat(QUESTION, ANSWER), "corrected_answer": THOUGHT}],
    ],
)
def test_a_second_answer_stops_a_run(rows: list[Row], tokenizer: Any, tmp_path: Path) -> None:
    refuse(write(tmp_path / "a.jsonl", rows), tokenizer)


def test_a_second_layout_is_a_bad_row(tokenizer: Any, tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"line 2: .*query, reply"):
        train_on(write(tmp_path / "a.jsonl", [chat(QUESTION, ANSWER), {"query": QUESTION, "reply": ANSWER}]), tokenizer)


def test_columns_that_rewards_get_are_used(tokenizer: Any, tmp_path: Path) -> None:
    from raylm.rollouts.checks import find_prompt_use

    code = "def named(completions, rubric): ...\ndef every(completions, **columns): ...\ndef plain(completions): ...\n"
    (tmp_path / "column_rewards.py").write_text(code)
    path = write(tmp_path / "a.jsonl", [{"question": QUESTION, "rubric": THOUGHT, "solution": ANSWER}])

    def use_of(function: str) -> PromptUse:
        return find_prompt_use(RolloutConfig.model_validate({"rewards": f"{tmp_path}/column_rewards.py:{function}"}))

    assert train_on(path, tokenizer, use_of("named")) == train_on(path, tokenizer, use_of("every"))
    with pytest.raises(DataError, match="format question_answer does not use the column rubric,"):
        train_on(path, tokenizer, use_of("plain"))
    assert train_on(f"{{path: {path}, format: question_answer}}", tokenizer, NO_REWARDS)


def test_blank_texts_do_not_count_as_bad_rows(tokenizer: Any, tmp_path: Path) -> None:
    rows = [{"id": number, "text": text} for number, text in enumerate(["", " \n", ANSWER, ""])]
    for name in ("a.jsonl", "a.parquet", "a.csv"):
        assert texts_of(train_on(write(tmp_path / name, rows), tokenizer)) == {ANSWER}
    with pytest.raises(DataError, match=r"1 of 2 rows are rejected \(empty 1\).* line 5"):
        train_on(write(tmp_path / "b.jsonl", [*rows, {"prompt": QUESTION, "response": ""}]), tokenizer)
    with pytest.raises(DataError, match="has no usable rows"):
        train_on(write(tmp_path / "c.jsonl", rows[:2]), tokenizer)


def test_examples_and_real_datasets_have_no_unused_content() -> None:
    shared = Path(os.environ.get("RAYLM_SHARED", "/nonexistent"))
    examples = Path(__file__).parents[3] / "examples" / "data"
    patterns = ("llamafactory-demo/*.*", "gsm8k*.json", "eval/gsm8k/*.jsonl")
    paths = [*examples.iterdir(), *(path for pattern in patterns for path in shared.glob(pattern))]
    for file in list_files([SourceConfig(path=str(path)) for path in paths], for_training=False):
        check_content(file, make_row_parser({}), SUPERVISED)
