"""What programs write in place of a value is never trained by accident, and ordinary answers need no setting."""

import csv
import json
from pathlib import Path
from random import Random
from typing import Any

import numpy as np
import pandas as pd
import pytest

from raylm.cli.entry import main
from raylm.config.data import DataConfig
from raylm.config.evaluation import EvaluateConfig
from raylm.config.generate import GenerateConfig
from raylm.config.load import load_config
from raylm.config.score import ScoreConfig
from raylm.config.train import TrainConfig
from raylm.data.dataset import Use, open_dataset
from raylm.data.files.unclear_cells import convert_to_json
from raylm.data.prompts import PromptParser
from raylm.errors import DataError
from raylm.evaluation.questions.jobs import read_dataset_jobs
from raylm.runs.changes import MAY_CHANGE, list_setting_changes, normalize_settings
from raylm.runs.settings import keep_choices, parse_settings
from raylm.stored.reader import upgrade
from tests.data.support import open_train
from tests.support.workbooks import build_workbook

SENTENCE = "It opens at ten."


def write_answers(file: Path, answers: list[Any]) -> Path:
    pd.DataFrame({"question": "What?", "answer": answers}).to_csv(file, index=False)
    return file


def read_turns(file: Path, *overrides: str) -> list[Any]:
    """Returns each row's texts, or its problem."""
    rows = open_train(load_config(DataConfig, {"train": str(file)}, overrides), "unused").read_rows()
    return [[turn["content"] for turn in row.row.fields["messages"]] if row.row else row.problem for row in rows]


@pytest.mark.parametrize(
    ("answers", "setting", "chosen"),
    [
        (["NULL", "billing"], "null_cells", ""),
        (["\\N", SENTENCE], "null_cells", ""),
        (["NA", SENTENCE], "null_cells", ""),
        (["NA", "12"], "null_cells", ""),
        ([{"urgent": False, "city": None}, {}], "python_literals", '{"urgent": false, "city": null}'),
        ([["é", "it's"], []], "python_literals", '["é", "it\'s"]'),
        ([np.array(["a", "b"]), ["c"]], "python_literals", '["a", "b"]'),
        ([{"a": np.float64(1.5), "b": float("nan")}], "python_literals", '{"a": 1.5, "b": null}'),
    ],
)
def test_unclear_answers_need_a_choice(tmp_path: Path, answers: list[Any], setting: str, chosen: str) -> None:
    file = write_answers(tmp_path / "a.csv", answers)
    with pytest.raises(DataError, match=f"row 2: answer is .*{setting}=text") as refusal:
        read_turns(file)
    assert read_turns(file, *refusal.value.overrides)[0] == ["What?", chosen]
    assert read_turns(file, f"{setting}=text")[0] == ["What?", str(answers[0])]


@pytest.mark.parametrize(
    "answers",
    [
        ["NA", "EMEA", "Latin America"],
        ["NA"] * 300 + ["EU"],
        ["NA", "positive", "negative"],
        ["None", "N/A", SENTENCE],
        ["null", '{"city": "New York or San Jose."}'],
        ["['a', 'b']", "{'a': 1}", "3", "print('a')"],
        ["[x for x in 'ab']", "{k: 1 for k in 'ab'}"],
        ["[1, 2]", '{"a": null}'],
        ["[laughs]", "{name}"],
    ],
)
def test_ordinary_answers_need_none(tmp_path: Path, answers: list[str]) -> None:
    assert read_turns(write_answers(tmp_path / "a.csv", answers)) == [["What?", answer] for answer in answers]


def test_quotes_tell_a_missing_label_from_a_region(tmp_path: Path) -> None:
    file = tmp_path / "a.csv"
    file.write_text('"","question","answer"\n"1","Where?","NA"\n"2","Where?","EU"\n"3","NA",NA\n')
    with pytest.raises(DataError, match="row 4: answer is NA"):
        read_turns(file)
    assert read_turns(file, "null_cells=empty") == [["Where?", "NA"], ["Where?", "EU"], ["NA", ""]]


@pytest.mark.parametrize(
    ("name", "word"), [("a.csv", "NULL"), ("a.csv", "NA"), ("quoted.csv", "NULL"), ("a.xlsx", "NULL")]
)
@pytest.mark.parametrize("columns", [[], ["columns.prompt=instruction,input", "columns.response=output"]])
def test_null_in_an_optional_column_is_empty(tmp_path: Path, name: str, word: str, columns: list[str]) -> None:
    optional = ["input", "system", "history", "tools", "context_notes"]
    table = [["instruction", "output", *optional], ["When?", SENTENCE, *[word] * len(optional)]]
    with open(tmp_path / name, "w", newline="") as file:
        csv.writer(file, quoting=csv.QUOTE_ALL if "quoted" in name else csv.QUOTE_MINIMAL).writerows(table)
    if name.endswith(".xlsx"):
        (tmp_path / name).write_bytes(build_workbook({"FAQ": table}))
    assert read_turns(tmp_path / name, *columns) == [["When?", SENTENCE]]


@pytest.mark.parametrize(
    ("text", "overrides"),
    [
        ("question,answer\nNULL,Yes\n", []),
        ("text,id\nNULL,1\n", []),
        ("prompt,completion\nWhat?,NULL\n", ["plain_values=true"]),
        ("prompt,chosen,rejected\nWhat?,Yes,NULL\n", []),
        ("prompt,chosen,rejected\nWhat?,['a'],['b']\n", []),
        ("a,b\nWhat?,NULL\n", ["columns={prompt: [a], response: [b]}"]),
        ("a,b\nWhat?,['a']\n", ["columns={prompt: [a], response: [b]}"]),
    ],
)
def test_every_format_asks(tmp_path: Path, text: str, overrides: list[str]) -> None:
    (tmp_path / "a.csv").write_text(text)
    with pytest.raises(DataError, match=r"Set (null_cells|python_literals)="):
        read_turns(tmp_path / "a.csv", *overrides)


def test_a_late_null_is_not_trained(tmp_path: Path) -> None:
    assert "null_cells=empty" in read_turns(write_answers(tmp_path / "a.csv", [SENTENCE] * 5000 + ["NA"]))[-1]


def test_generation_needs_no_answers_and_keeps_other_cells(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("instruction,input,output,tags\nWhen?,NULL,NULL,['a']\n")
    dataset = open_dataset(DataConfig(train=str(tmp_path / "a.csv")).train, Use.GENERATION, "data")
    parser = PromptParser("auto", {}, "auto", {}, None, "last", file=dataset.files[0])
    (row,) = (parser.load(raw.text) for raw in dataset.read_raw_rows(0))
    assert parser.build_prompt(row).messages == ({"role": "user", "content": "When?"},)
    assert json.loads(json.dumps(row)) == {"instruction": "When?", "input": "NULL", "output": "NULL", "tags": "['a']"}


@pytest.mark.parametrize("kind", [GenerateConfig, EvaluateConfig, ScoreConfig])
def test_a_command_passes_its_choice_to_datasets_without_their_own(kind: Any) -> None:
    data = ["a.csv", {"path": "b.csv", "null_cells": "text"}]
    config = load_config(kind, {"model": "m", "data": data}, ["null_cells=empty"])
    assert [source.null_cells for source in config.data] == ["empty", "text"]


def test_convert_takes_a_choice(tmp_path: Path) -> None:
    source = write_answers(tmp_path / "a.csv", [{"urgent": True}])
    assert not main(["data", "convert", str(source), str(tmp_path / "a.jsonl"), "python_literals=json"])
    assert read_turns(tmp_path / "a.jsonl") == [["What?", '{"urgent": true}']]


def test_a_run_from_before_the_choices_resumes_with_its_rows(tmp_path: Path) -> None:
    table = [["instruction", "input", "output"], ["When?", "NULL", "['a']"], ["Why?", "", "['b']"]]
    (tmp_path / "a.xlsx").write_bytes(build_workbook({"FAQ": table}, hidden_rows=[3]))
    config = load_config(TrainConfig, {"model": "m", "data": str(tmp_path / "a.xlsx")})
    stored = config.model_dump(mode="json")
    for section in (stored["data"], *stored["data"]["train"]):
        del section["hidden_rows"], section["null_cells"], section["python_literals"]
    earlier = parse_settings(upgrade("settings", stored))
    for resumed in (keep_choices(config, earlier, {}), earlier):
        now = normalize_settings(resumed.model_dump(mode="json"))
        assert not list_setting_changes(normalize_settings(stored), now, MAY_CHANGE)
        prompts = [row.row.fields["messages"][0]["content"] for row in open_train(resumed.data, "unused").read_rows()]
        assert prompts == ["When?\nNULL", "Why?"]


def test_cells_left_off_the_end_only_matter_if_they_are_needed(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("instruction,output,input,category\nWho?,Ann,,staff\nWhen?,Now\nWhy?\n")
    assert read_turns(tmp_path / "a.csv") == [["Who?", "Ann"], ["When?", "Now"], "has 1 values for 4 columns."]


def test_nan_only_matters_in_a_used_column(tmp_path: Path) -> None:
    nan = float("nan")
    rows = [{"input": nan, "rating": nan, "meta": {"score": float("inf")}}, {"output": {"score": nan}}]
    lines = [json.dumps({"instruction": "Who?", "output": "Ann", **row}) for row in rows]
    (tmp_path / "a.jsonl").write_text("\n".join(lines))
    used, problem = read_turns(tmp_path / "a.jsonl")
    assert used == ["Who?", "Ann"]
    assert problem.startswith("output: NaN is not JSON.")


@pytest.mark.parametrize("seed", range(5))
def test_printed_values_become_their_json(seed: int) -> None:
    random = Random(seed)
    parts = ["'", '"', "\\", " ", "nan", "np.int64(", "} {", "\n", "é👋", "None"]

    def make_value(depth: int) -> Any:
        if not depth:
            return random.choice([None, True, -1.5, 7, "".join(random.choices(parts, k=4))])
        values = [make_value(random.randrange(depth)) for _ in range(3)]
        return random.choice([values, {"".join(random.choices(parts, k=3)): value for value in values}])

    for value in (make_value(3) for _ in range(50)):
        assert convert_to_json(repr(value)) == json.dumps(value, ensure_ascii=False)


def test_an_evaluation_with_rewards_does_not_score_answers_against_python_literals(tmp_path: Path) -> None:
    pd.DataFrame({"question": ["Is it urgent?"], "answer": [{"urgent": False}]}).to_csv(tmp_path / "a.csv", index=False)
    settings = ["model=m", f"data={tmp_path}/a.csv", "rewards=rewards.py:score"]
    assert read_dataset_jobs(load_config(EvaluateConfig, None, settings))  # a reward may parse them itself
    with pytest.raises(DataError, match="python_literals=json"):
        read_dataset_jobs(load_config(EvaluateConfig, None, [*settings, "metrics=exact_match"]))
