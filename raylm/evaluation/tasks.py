"""Tasks: their declarations, and the questions in their files.

All questions are rendered before a model is loaded, so a missing file or field is reported immediately.
"""

import json
import logging
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from raylm.config.data import SourceConfig
from raylm.config.evaluation import HARNESS, EvaluateConfig, TaskConfig, TaskFile
from raylm.config.load import load_config
from raylm.data.prompts import PromptParser
from raylm.data.schema import RowProblem, as_row_problem, load_json
from raylm.data.sources.files import get_suffix
from raylm.data.sources.readers import READERS, RawRow, format_position, read_rows
from raylm.data.sources.resolve import SourceFile, count_unused_records
from raylm.data.tokenization.prompts import serialize_reward_arguments
from raylm.errors import ConfigError, DataError, first_line, suggest_name
from raylm.evaluation.code_execution import END_WITH_ASSERTION, check_program, execute_program
from raylm.utils.filesystem import format_path, get_scheme
from raylm.utils.formatting import format_count, join_names

logger = logging.getLogger(__name__)

SHIPPED = Path(__file__).with_name("tasks.yaml")
_WRONG_CODE = ("None", "    None")
"""Answers that solve nothing. One of them is valid Python in most places of a program."""
_NUM_TRIED_PROGRAMS = 3


Prompt = str | list[dict[str, Any]]
"""A text, or the messages of a conversation. If the last message is of the assistant, the answer continues it."""


@dataclass(frozen=True, slots=True)
class Question:
    """A question. prompts, completions: what is before and after the border for each choice. choices: the answers as
    the report shows them; only the correct one if the model writes an answer. expected: position of the correct choice.
    is_correct: judges a text that the model writes; default: compares it with the choice. row: arguments of reward
    functions as JSON text. options: `tools` and `chat_template_kwargs` of the row.
    """

    id: int
    prompts: tuple[Prompt, ...]
    completions: tuple[str, ...]
    choices: tuple[str, ...]
    expected: int
    is_correct: Callable[[str], bool] | None = field(default=None, repr=False)
    row: str = "{}"
    options: Mapping[str, Any] = field(default_factory=dict)

    @property
    def text(self) -> str:
        """The question as results show it."""
        prompt = self.prompts[0]
        if isinstance(prompt, str):
            return prompt
        return "\n\n".join(f"{message['role']}: {message['content']}" for message in prompt)


def load_tasks(names: Sequence[str], suite: str | None = None, folder: str | None = None) -> dict[str, TaskConfig]:
    """Returns the declarations of tasks. names: names of raylm's tasks, and YAML files with others, whose data files
    are relative to the folder of the YAML file. suite: name of a group of tasks. folder: `task_data`.

    Raises ConfigError, and DataError for a task without a file in the folder. Such tasks of a suite are skipped.
    """
    shipped = load_config(TaskFile, SHIPPED)
    tasks: dict[str, TaskConfig] = {}
    for name in names:
        if name.endswith((".yaml", ".yml")):
            for key, task in load_config(TaskFile, name).tasks.items():
                if key in tasks:
                    raise ConfigError(f"tasks={name}", f"a second task is named {key}.", "Rename one of them.")
                folder_of_file = Path(name).parent
                rewards = tuple(one.model_copy(update={"path": _next_to(name, one.path)}) for one in task.rewards)
                task = task.model_copy(update={"rewards": rewards})
                tasks[key] = _with_path(task, folder_of_file / Path(task.data.path).expanduser())
        elif name.startswith(HARNESS):
            tasks[name] = TaskConfig(data=SourceConfig(path=name))
        elif name in shipped.tasks:
            tasks[name] = _with_local_file(name, shipped.tasks[name], folder)
        else:
            remedy = f"{suggest_name(name, shipped.tasks)} Your own tasks are declared in a YAML file."
            raise ConfigError(f"tasks={name}", "is not a task.", remedy)
    for name in shipped.suites[suite] if suite else ():
        try:
            tasks.setdefault(name, _with_local_file(name, shipped.tasks[name], folder))
        except DataError as error:
            logger.warning("suite=%s is evaluated without %s. %s", suite, name, error)
    return tasks


def _next_to(file: str, path: str) -> str:
    """Returns the path of a reward function or model that is relative to the folder of a file, if it is there."""
    found = Path(file).parent / Path(path).expanduser()
    return str(found) if Path(str(found).rpartition(":")[0] or found).exists() or found.exists() else path


def _with_local_file(name: str, task: TaskConfig, folder: str | None) -> TaskConfig:
    """Uses the file `NAME.*` or `NAME/*` in `task_data`, whatever its underscores are."""
    if folder is None or task.data.path.startswith(HARNESS):
        return task
    files = [file for file in sorted(Path(folder).expanduser().rglob("*")) if get_suffix(str(file)) in READERS]
    names = [{part.partition(".")[0].replace("_", "") for part in (file.name, file.parent.name)} for file in files]
    found = [file for file, parts in zip(files, names, strict=True) if name.replace("_", "") in parts]
    if len(found) != 1:
        problem = f"has {len(found) or 'no'} files for the task {name}."
        raise DataError(f"task_data={folder}", problem, f"Add {name}.jsonl, or a folder {name} with one file.")
    return _with_path(task, found[0])


def _with_path(task: TaskConfig, path: Path) -> TaskConfig:
    if (get_scheme(task.data.path) or task.data.path.startswith(HARNESS)) and not path.is_file():
        return task
    return task.model_copy(update={"data": SourceConfig(path=str(path), template=task.data.template)})


@dataclass(frozen=True, slots=True)
class SourceRow:
    """A row of a dataset. number: its position among the rows of all files. file: index of its file. is_answered:
    whether the report shows an answer of the model."""

    number: int
    file: int
    raw: RawRow
    is_answered: bool = False


def read_source_rows(files: Sequence[SourceFile], limit: int | None) -> list[SourceRow]:
    """Returns the rows of a dataset. limit: maximum number of rows. They are spread evenly over the dataset, because
    many datasets are sorted by subject. Raises DataError for a file that cannot be read."""
    count_unused_records(files)
    raw = ((place, row) for place, file in enumerate(files) for row in read_rows(file.path, file.options))
    rows = [SourceRow(number, place, row) for number, (place, row) in enumerate(raw)]
    for row in rows:
        if row.raw.index < 0:
            raise DataError(format_path(files[row.file].path), row.raw.problem)
    if not rows:
        raise DataError(join_names([format_path(file.path) for file in files]), "has no rows.")
    count = min(limit or len(rows), len(rows))
    return [rows[place * len(rows) // count] for place in range(count)]


def read_questions(name: str, task: TaskConfig, files: Sequence[SourceFile], limit: int | None) -> list[Question]:
    """Returns the questions of a task. Raises DataError for the first row that does not fit the declaration, and
    ConfigError if the declaration is invalid."""
    render = _Renderer(name, task)
    questions = []
    for row in read_source_rows(files, limit):
        try:
            if row.raw.text is None:
                raise ValueError(row.raw.problem)
            questions.append(render(row.number, load_json(row.raw.text)))
        except Exception as error:  # expressions can raise any error
            where = format_position(files[row.file].path, row.raw.index, row.raw.line)
            problem = f"does not fit the task {name}: {first_line(error).rstrip('.')}."
            raise DataError(where, problem, "Fix the row, or the declaration of the task.") from None
    return questions


def check_tests_can_fail(name: str, questions: Sequence[Question]) -> None:
    """Runs the first programs of a task with a wrong answer. Raises DataError if they all succeed, and ConfigError if
    no program can run on this system."""
    judges = [question.is_correct for question in questions[:_NUM_TRIED_PROGRAMS] if question.is_correct]
    if judges and all(any(map(is_correct, _WRONG_CODE)) for is_correct in judges):
        problem = "its program accepts a wrong answer, because a test that fails raises no error."
        raise DataError(f"task {name}", problem, f"{END_WITH_ASSERTION}.")


def build_dataset_questions(
    config: EvaluateConfig, files: Sequence[SourceFile], rows: Sequence[SourceRow]
) -> list[Question]:
    """Returns the rows of a dataset as questions that the model answers in its own words. Raises DataError.

    Recorded rows that cannot be asked are skipped with a warning, because clients have written them.
    """
    questions = []
    skipped: list[DataError] = []
    for row in rows:
        file = files[row.file]
        template = file.template or config.template
        reader = PromptParser(
            file.format, file.columns, template, config.role_map, config.system, "last", accepts_images=True, file=file
        )
        try:
            if row.raw.text is None:
                raise RowProblem(row.raw.problem)
            loaded = reader.load(row.raw.text)
            found = reader.question(loaded, row.raw.format)
            if any(message.get("images") for message in found.messages):
                remedy = "Remove rewards to measure the loss of a local model, or use raylm generate."
                raise RowProblem("has images, which an evaluation with rewards does not support.", remedy)
        except Exception as error:
            refusal = DataError(format_position(file.path, row.raw.index, row.raw.line), str(as_row_problem(error)))
            if not file.options.recorded:
                raise refusal from None
            skipped.append(refusal)
            continue
        messages = [dict(message) for message in found.messages] or [{"role": "user", "content": found.text}]
        prompt: Prompt = messages if found.text is None else found.text
        options = {"tools": list(found.tools), "chat_template_kwargs": dict(found.chat_template_kwargs)}
        arguments = serialize_reward_arguments(loaded, messages, options)
        question = Question(row.number, (prompt,), (), (found.expected,), 0, row=arguments, options=options)
        questions.append(question)
    if skipped and not questions:
        raise skipped[0]
    if skipped:
        logger.warning("Skipped %s. The first: %s", format_count(len(skipped), "recorded question"), skipped[0])
    return questions


class _Renderer:
    """Converts rows to questions with the templates of a task."""

    def __init__(self, name: str, task: TaskConfig) -> None:
        from jinja2 import StrictUndefined, TemplateError
        from jinja2.sandbox import ImmutableSandboxedEnvironment

        environment = ImmutableSandboxedEnvironment(undefined=StrictUndefined, keep_trailing_newline=True)
        environment.filters["without_notes"] = _without_notes
        try:
            self._prompt = environment.from_string(task.prompt)
            self._completion = environment.from_string(task.completion)
            self._program = environment.from_string(task.code) if task.code else None
            self._choices: Any = task.choices and environment.compile_expression(task.choices, undefined_to_none=False)
            self._answer: Any = environment.compile_expression(task.answer, undefined_to_none=False)
        except TemplateError as error:
            raise ConfigError(f"task {name}", f"has an invalid template: {error}.") from None

    def __call__(self, index: int, row: dict[str, Any]) -> Question:
        question = self._render(index, row)
        if not 0 <= question.expected < len(question.choices):
            raise ValueError(f"answer {question.expected} is not one of {len(question.choices)} choices")
        if not all(str(prompt).strip() for prompt in question.prompts) or not all(question.completions):
            raise ValueError("the prompt or a choice is empty")
        return question

    def _render(self, index: int, row: dict[str, Any]) -> Question:
        if not self._choices:
            prompt = self._prompt.render(row)
            answer = str(self._answer(**row)).strip()
            arguments = json.dumps({"prompt": prompt, "columns": row}, ensure_ascii=False)
            if self._program:
                for text in _WRONG_CODE:
                    check_program(self._program.render(row, text=text))
            is_correct = partial(self._runs, row) if self._program else None
            return Question(index, (prompt,), (), (answer,), 0, is_correct, arguments)
        given = self._choices(**row)
        if isinstance(given, str):
            raise ValueError(f"its choices are not a list: {given!r:.80}")
        choices = tuple(map(str, given))
        prompts = tuple(self._prompt.render(row, choice=choice) for choice in choices)
        completions = tuple(self._completion.render(row, choice=choice) for choice in choices)
        return Question(index, prompts, completions, choices, int(self._answer(**row)))

    def _runs(self, row: dict[str, Any], text: str) -> bool:
        assert self._program
        return execute_program(self._program.render(row, text=text))


def _without_notes(text: str) -> str:
    """Removes notes in brackets, as the authors of HellaSwag do."""
    return re.sub(r"\[.*?\]", "", text.strip().replace(" [title]", ". ")).replace("  ", " ")
