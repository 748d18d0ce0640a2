"""Commands other than `train` read values as it does, and refuse the same cells."""

import json
from pathlib import Path
from typing import Any

import pandas as pd
import pytest

from raylm.config.data import SourceConfig
from raylm.config.evaluation import EvaluateConfig, TaskConfig
from raylm.config.train import TrainConfig
from raylm.data.detection.resolve import NUM_CHECKED_ROWS, list_files
from raylm.data.files.readers import read_rows
from raylm.data.problems import RowProblem, UnusedContent
from raylm.data.prompts import NO_REWARDS, PromptParser, PromptUse
from raylm.errors import DataError
from raylm.evaluation.questions.jobs import read_dataset_jobs
from raylm.evaluation.questions.tasks import read_questions
from raylm.evaluation.settings import _add_validation_set
from raylm.inference.score_stage import _parse_row
from tests.data.advice_support import CONTEXT, write
from tests.support.workbooks import build_workbook

ASK = [{"role": "user", "content": "Price?"}]


def write_sheet(folder: Path, row: dict[str, Any]) -> Path:
    path = folder / "a.xlsx"
    path.write_bytes(build_workbook({"Sheet": [list(row), list(row.values())]}))
    return path


def read_scored(path: Path, **settings: Any) -> list[list[str]]:
    """Returns the texts of each conversation that `raylm score` makes of a file's last row."""
    (file,) = list_files([SourceConfig(path=str(path), **settings)])
    *_, raw = read_rows(file.path)
    return [[message["content"] for message in chat.fields["messages"]] for chat in _parse_row(raw, file, {})]


@pytest.mark.parametrize(
    ("column", "use", "is_refused"),
    [
        ("reference", NO_REWARDS, True),
        ("total", NO_REWARDS, False),
        ("total", PromptUse(frozenset(["total"]), has_rewards=True), True),
        ("total", PromptUse(frozenset(), has_kwargs=True, has_rewards=True), True),
        ("total", PromptUse(frozenset(["other"]), has_rewards=True), False),
    ],
)
def test_an_unusable_cell_reaches_no_judge_or_reward(
    tmp_path: Path, column: str, use: PromptUse, is_refused: bool
) -> None:
    (raw,) = read_rows(str(write_sheet(tmp_path, {"prompt": "Sum?", "response": "3", column: "#N/A"})))
    parser = PromptParser("auto", {}, "auto", {}, None, "last", use=use)
    row = parser.load(raw.text or "")
    if is_refused:
        with pytest.raises(RowProblem, match="cell C2 has the error #N/A"):
            parser.build_prompt(row)
    else:
        assert parser.build_prompt(row).expected == "3"


@pytest.mark.parametrize("fields", [{"prompt": "{{ total }}"}, {"answer": "total"}, {"choices": "[total, 'no']"}])
def test_a_task_refuses_an_unusable_cell_only_if_it_uses_it(tmp_path: Path, fields: dict[str, str]) -> None:
    path = write_sheet(tmp_path, {"question": "Sum?", "total": "#N/A"})
    task = TaskConfig(data=str(path), prompt="{{ question }}")
    files = list_files([task.data])
    assert read_questions("sums", task, files, None)[0].prompts == ("Sum?",)
    with pytest.raises(DataError, match="cell B2 has the error #N/A"):
        read_questions("sums", task.replace(fields), files, None)


def test_a_run_with_plain_values_is_evaluated_with_them(tmp_path: Path) -> None:
    path = write_sheet(tmp_path, {"question": "Phone?", "answer": (2125550123, "(000) 000-0000")})
    data = {"train": "unused.csv", "eval": str(path), "plain_values": True}
    run = TrainConfig.model_validate({"model": {"path": "unused"}, "data": data, "run": {"output": "unused"}})
    config = _add_validation_set(EvaluateConfig(model="unused", metrics=["exact_match"]), run)
    assert [job.rows[0].choices for job in read_dataset_jobs(config) if job.task] == [("2125550123",)]


def test_score_refuses_an_unusable_answer(tmp_path: Path) -> None:
    with pytest.raises(RowProblem, match="cell B2 has the error #N/A"):
        read_scored(write_sheet(tmp_path, {"prompt": "Sum?", "answer": "#N/A"}))


def test_score_reads_answers_as_they_are_spelled(tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_text('{"prompt": "Price?", "answer": 24.50}')
    assert read_scored(tmp_path / "a.jsonl") == [["Price?", "24.50"]]


@pytest.mark.parametrize("messages", [ASK, json.dumps(ASK)])
def test_score_reads_lists_in_csv_cells(tmp_path: Path, messages: object) -> None:
    pd.DataFrame({"messages": [messages], "answers": ['["Ten", "Six"]']}).to_csv(tmp_path / "a.csv")
    assert read_scored(tmp_path / "a.csv") == [["Price?", "Ten"], ["Price?", "Six"]]


def test_score_drops_no_context_next_to_a_prompt_and_an_answer(tmp_path: Path) -> None:
    row = {"prompt": "Price?", "answer": "Ten", "context": ""}
    path = write(tmp_path / "a.csv", [*[row] * NUM_CHECKED_ROWS, {**row, "context": CONTEXT}])
    with pytest.raises(UnusedContent, match="column context"):
        read_scored(path)
    columns = {"prompt": "context,prompt", "response": "answer"}
    assert read_scored(path, columns=columns) == [[f"{CONTEXT}\n\nPrice?", "Ten"]]
