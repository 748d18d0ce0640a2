"""Declarations of tasks, and the questions that they make of rows."""

import json
from pathlib import Path

import pytest

from raylm.config.evaluation import TaskConfig
from raylm.data.detection.resolve import list_files
from raylm.errors import ConfigError, DataError
from raylm.evaluation.questions.tasks import Question, load_tasks, read_questions
from tests.evaluation.task_rows import ROWS


def _questions(tmp_path: Path, rows: list[object], limit: int | None = None, **task: str) -> list[Question]:
    file = tmp_path / "rows.jsonl"
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    section = TaskConfig(data={"path": str(file)}, **{"prompt": "{{ q }}", "choices": "c", **task})
    return read_questions("mine", section, list_files([section.data]), limit)


def test_templates_make_a_question_of_a_row(tmp_path: Path) -> None:
    row = {"q": "Who?", "c": ["I", "you"], "a": "you"}
    found = _questions(tmp_path, [row], prompt="Q: {{ q }}\nA:", answer="c.index(a)")
    assert found == [Question(0, ("Q: Who?\nA:",) * 2, (" I", " you"), ("I", "you"), 1)]


def test_choices_can_be_in_the_middle_of_the_text(tmp_path: Path) -> None:
    row = {"q": "The cat saw the dog, because the _ was awake.", "c": ["cat", "dog"]}
    (found,) = _questions(
        tmp_path, [row], prompt="{{ q.split('_')[0] }}{{ choice }}", completion="{{ q.split('_')[1] }}"
    )
    assert found.prompts[1] == "The cat saw the dog, because the dog"
    assert found.completions == (" was awake.",) * 2


def test_a_limit_takes_rows_from_the_whole_file(tmp_path: Path) -> None:
    rows: list[object] = [{"q": str(number), "c": ["x"]} for number in range(10)]
    assert [question.id for question in _questions(tmp_path, rows, limit=3)] == [0, 3, 6]


@pytest.mark.parametrize(
    ("row", "problem"),
    [
        ({"c": ["x"]}, "'q' is undefined"),
        ({"q": "Who?"}, "'c' is undefined"),
        ({"q": "Who?", "c": ["x"], "a": 1}, "answer 1 is not one of 1 choices"),
        ({"q": "", "c": ["x"]}, "the prompt or a choice is empty"),
        ({"q": "Who?", "c": "x, y"}, "its choices are not a list: 'x, y'"),
    ],
)
def test_a_row_that_does_not_fit_is_named(tmp_path: Path, row: object, problem: str) -> None:
    with pytest.raises(DataError, match=rf"rows.jsonl: line 2: does not fit the task mine: {problem}"):
        _questions(tmp_path, [{"q": "Who?", "c": ["x"]}, row], answer="a | default(0)")


def test_two_tasks_of_one_name_are_refused(tmp_path: Path) -> None:
    files = [tmp_path / "a.yaml", tmp_path / "b.yaml"]
    for file in files:
        file.write_text("tasks: {mine: {data: d.json, prompt: x, choices: c}}")
    with pytest.raises(ConfigError, match="a second task is named mine"):
        load_tasks([str(file) for file in files])


def test_an_unknown_task_is_refused_with_the_nearest_name() -> None:
    with pytest.raises(ConfigError, match=r"tasks=arc_eazy: is not a task. Did you mean arc_easy\?"):
        load_tasks(["arc_eazy"])


def test_a_mistake_in_a_declaration_is_named(tmp_path: Path) -> None:
    file = tmp_path / "mine.yaml"
    file.write_text("tasks: {mine: {data: d.json, promt: x, choices: c}}")
    with pytest.raises(ConfigError, match=r"mine.yaml: .*unknown key tasks.mine.promt. Did you mean prompt"):
        load_tasks([str(file)])
    with pytest.raises(ConfigError, match="task mine: has an invalid template"):
        _questions(tmp_path, [], prompt="{{ q")


@pytest.mark.parametrize("name", ROWS)
def test_a_task_asks_as_lm_evaluation_harness_does(name: str, tmp_path: Path) -> None:
    """Its prompts and choices for invented rows, by its version 0.4.13."""
    row, prompt, completions, expected = ROWS[name]
    (tmp_path / f"{name}.jsonl").write_text(json.dumps(row))
    (task,) = load_tasks([name], folder=str(tmp_path)).values()
    (found,) = read_questions(name, task, list_files([task.data]), None)
    assert (found.prompts[0], found.completions, found.expected) == (prompt, completions, expected)


def test_a_task_without_a_file_is_an_error_and_one_of_a_suite_is_skipped(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "open_book_qa.jsonl").write_text("{}")
    with pytest.raises(DataError, match=r"has no files for the task piqa. Add piqa.jsonl"):
        load_tasks(["piqa"], folder=str(tmp_path))
    assert list(load_tasks([], "lmflow", str(tmp_path))) == ["openbookqa"]
    assert "suite=lmflow is evaluated without hellaswag." in caplog.text
