"""`columns` reaches into nested values, and rows with several answers work alike in every command."""

import json
import shlex
from pathlib import Path
from typing import Any

import pytest

from raylm.config.data import SourceConfig
from raylm.config.evaluation import EvaluateConfig
from raylm.config.load import load_config
from raylm.config.objective import PROMPTS, SUPERVISED
from raylm.data.dataset import FileDataset, Use, open_dataset
from raylm.data.detection.layouts import apply_closest_layout
from raylm.data.formats.parse import parse_row
from raylm.data.formats.renaming import get_mapped_columns
from raylm.data.inspection.convert import to_standalone_object
from raylm.data.problems import LayoutProblem
from raylm.errors import ColumnsError, DataError
from raylm.evaluation.questions.jobs import read_dataset_jobs
from raylm.models.files.export_record import DatasetLayout, ExportRecord
from tests.data.advice_support import ANSWER, CONTEXT, QUESTION, Row, name_of, write

OTHER = "At noon."
SQUAD = {
    "context": CONTEXT,
    "question": QUESTION,
    "answers": {"text": [ANSWER, OTHER, ANSWER], "answer_start": [1] * 3},
}
JOINED = f"{CONTEXT}\n\n{QUESTION}"


def open_checked(path: Path, columns: Any = None, kind: str = SUPERVISED) -> FileDataset:
    dataset = open_dataset([SourceConfig(path=str(path), columns=columns or {})], Use.EXAMPLES, "data")
    dataset.check_columns(kind)
    return dataset


def read_texts(dataset: FileDataset) -> tuple[str, ...]:
    row = next(dataset.read_rows()).row
    assert row is not None
    return (*(row.find_prompt_and_completion() or ()), *row.other_answers)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("a.b", "own"),
        ("a.c.d", "dotted key"),
        ("a.list.1.x", "last"),
        ("a.list.-2.x", "first"),
        ("a.list.*.x", "first"),
        ("a.list.0", '{"x": "first"}'),
        ("a.words", '["up", "down"]'),
        ("cell.x", "from text"),
    ],
)
def test_a_path_leads_to_a_value(name: str, expected: str) -> None:
    nested = {"b": "inner", "c.d": "dotted key", "list": [{"x": "first"}, {"x": "last"}], "words": ["up", "down"]}
    row = {"prompt": QUESTION, "a": nested, "a.b": "own", "cell": '{"x": "from text"}'}
    for names in (name, (name,)):
        parsed = parse_row(row, "auto", {}, {"response": names})
        assert parsed.find_prompt_and_completion() == (QUESTION, expected)
        assert row.keys() - parsed.ignored_columns == {"prompt", *get_mapped_columns({"response": names}, row)}
        assert get_mapped_columns({"response": names}) >= get_mapped_columns({"response": names}, row)


@pytest.mark.parametrize("name", ["a.c", "a.b.2", "a.b.x", "a.b.0.x", "a.", "z.b"])
def test_a_wrong_path_is_named(name: str, tmp_path: Path) -> None:
    row = {"prompt": QUESTION, "a": {"b": [ANSWER]}}
    with pytest.raises(LayoutProblem, match=f"has no column '{name}'"):
        parse_row(row, "auto", {}, {"response": name})
    with pytest.raises(DataError, match=f"no row has the column '{name}'"):
        open_checked(write(tmp_path / "a.jsonl", [row]), {"response": [name]})


@pytest.mark.parametrize("suffix", ["jsonl", "csv", "parquet"])
@pytest.mark.parametrize(
    ("row", "columns", "prompt"),
    [
        (SQUAD, {}, JOINED),
        ({**SQUAD, "answers": [{"text": text, "answer_start": 1} for text in (ANSWER, OTHER)]}, {}, JOINED),
        (SQUAD, {"prompt": "context,question", "response": "answers"}, JOINED),
        (SQUAD, {"prompt": "question", "response": ["Answers.text"]}, QUESTION),
        ({"x": [CONTEXT, "More."], "y": [ANSWER, OTHER]}, {"prompt": "x.*", "response": "y.*"}, f"{CONTEXT}\nMore."),
        ({"tag": "tide", "patterns": QUESTION, "responses": [ANSWER, OTHER]}, {}, QUESTION),
    ],
)
def test_the_first_answer_is_trained_and_all_are_references(
    row: Row, columns: Row, prompt: str, suffix: str, tmp_path: Path
) -> None:
    path = write(tmp_path / f"a.{suffix}", [row])
    dataset = open_checked(path, columns)
    assert read_texts(dataset) == (prompt, ANSWER, OTHER)
    open_checked(path, columns, PROMPTS)
    parsed = next(dataset.read_rows()).row
    assert parsed is not None
    held_out = write(tmp_path / "held_out.jsonl", [to_standalone_object(parsed, "")])
    for data in ({"path": str(path), "columns": columns}, {"path": str(held_out)}):
        config = load_config(EvaluateConfig, "http://127.0.0.1/v1", [f"data={json.dumps(data)}", "metrics=exact_match"])
        ((question,),) = (job.rows for job in read_dataset_jobs(config))
        assert (question.text, question.reference, *question.other_references) == (f"user: {prompt}", ANSWER, OTHER)


def test_short_replies_with_alternatives_are_not_labels(tmp_path: Path) -> None:
    replies = (["Hello", "Hi"], ["Bye", "So long"])
    intents = [{"patterns": [f"{texts[0]} {n}" for n in range(20)], "responses": texts} for texts in replies]
    (tmp_path / "a.json").write_text(json.dumps({"intents": intents}))
    config = load_config(EvaluateConfig, "http://127.0.0.1/v1", [f"data={tmp_path}/a.json", "metrics=exact_match"])
    assert [(job.kind.name, len(job.rows)) for job in read_dataset_jobs(config)] == [("text", 40)]


def test_an_unanswerable_question_is_empty() -> None:
    assert parse_row({**SQUAD, "answers": {"text": [], "answer_start": []}}, "auto", {}, {}).empty == "answers"


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        ({"question": QUESTION, "answers": [ANSWER, OTHER]}, "prompt=question response=answers.*"),
        ({"query": QUESTION, "answers": [{"text": ANSWER, "votes": 3}]}, "prompt=query response=answers.*.text"),
        ({"query": QUESTION, "answers": SQUAD["answers"]}, "prompt=query response=answers.text"),
        ({"id": 7, "data": {"question": QUESTION, "answer": ANSWER}}, "prompt=data.question response=data.answer"),
        ({"translation": {"en": QUESTION, "de": ANSWER}}, "prompt=translation.en response=translation.de"),
        ({"inputs": {"q": QUESTION}, "outputs": {"answer": ANSWER}}, "prompt=inputs.q response=outputs.answer"),
    ],
    ids=lambda value: name_of(value) if isinstance(value, dict) else "",
)
def test_the_advice_trains_the_answers_text(row: Row, expected: str, tmp_path: Path) -> None:
    path = write(tmp_path / "a.jsonl", [row])
    with pytest.raises(ColumnsError) as caught:
        open_checked(path)
    advice = shlex.split(caught.value.remedy.split("`")[1])
    assert advice == [f"columns.{pair}" for pair in expected.split()]
    (source,) = load_config(EvaluateConfig, "unused", [f"data={path}", *advice]).data
    assert read_texts(open_checked(path, source.columns))[:2] == (QUESTION, ANSWER)


@pytest.mark.parametrize(
    "rows",
    [
        [{"question": QUESTION, "answers": ["At six.", ANSWER], "correct": 1}],
        [{"ask": QUESTION, "reply": ANSWER, "n": "x"}, *[{"ask": 7, "reply": ANSWER, "n": "x"}] * 2],
        [{"instructions": "Use these rows for training.", "data": [{"question": QUESTION, "answer": ANSWER}]}],
    ],
)
def test_a_mapping_that_would_be_wrong_or_fail_is_not_suggested(rows: list[Row], tmp_path: Path) -> None:
    with pytest.raises(ColumnsError) as caught:
        open_checked(write(tmp_path / "a.jsonl", rows))
    assert not caught.value.columns


@pytest.mark.parametrize(
    ("row", "columns", "name"),
    [
        ({"tag": "tide", "patterns": [QUESTION], "responses": [ANSWER]}, {}, "patterns"),
        ({"x": [QUESTION], "y": ANSWER}, {"prompt": "x", "response": "y"}, "x"),
        ({"intent": "tide", "text": [QUESTION], "responses": [ANSWER]}, {}, "text"),
        ({"intent": "tide", "utterances": [QUESTION], "answers": [ANSWER]}, {}, "utterances"),
        ({"title": "Tides of the May moon", "faqs": [{"question": QUESTION, "answer": ANSWER}]}, {}, "faqs"),
    ],
)
@pytest.mark.parametrize("kind", [SUPERVISED, PROMPTS])
def test_a_list_of_examples_gets_no_mapping(row: Row, columns: Row, name: str, kind: str, tmp_path: Path) -> None:
    with pytest.raises(DataError, match=f"list in the column {name}.* Write one row for each"):
        open_checked(write(tmp_path / "a.jsonl", [row]), columns, kind)


@pytest.mark.parametrize(("data", "keys"), [({"q": QUESTION, "a": ANSWER}, 2), ({"q": QUESTION}, 1), ({"x": 1}, 0)])
def test_a_runs_paths_apply_to_the_files_that_have_them(data: Row, keys: int, tmp_path: Path) -> None:
    columns = {"prompt": "data.q", "response": "data.a"}
    source = SourceConfig(path=str(write(tmp_path / "a.jsonl", [{"data": data}])))
    (file,) = open_dataset([source], Use.GENERATION, "data").files
    record = ExportRecord(layouts=(DatasetLayout("auto", columns),))
    assert apply_closest_layout(source, file, record, as_prompts=True).columns == dict(list(columns.items())[:keys])
