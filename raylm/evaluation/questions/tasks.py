"""Loads task definitions and reads their questions.

All questions are rendered before a model is loaded, so a missing file or field is reported immediately.
"""

import hashlib
import json
import logging
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any

from raylm.config.data import EvalSourceConfig
from raylm.config.evaluation import HARNESS, EvaluateConfig, TaskConfig, TaskFile
from raylm.config.load import load_config
from raylm.data.detection.resolve import SourceFile
from raylm.data.files.readers import READERS, RawRow, format_position, read_rows
from raylm.data.formats.images import PLACEHOLDER, describe_image, inspect_image, locate_image
from raylm.data.formats.parsed_row import ParsedRow
from raylm.data.formats.preferences import mask_assistant_turns
from raylm.data.formats.reasoning import split_reasoning
from raylm.data.problems import RowProblem, as_row_problem, list_bad_rows
from raylm.data.prompts import NO_REWARDS, PromptParser, PromptUse, format_answer, serialize_reward_arguments
from raylm.data.row_json import UnusableText, load_json
from raylm.data.schema import IMAGE_MARK, Message, starts_with_markup, strip_markup_ends
from raylm.errors import ConfigError, DataError, first_line, join_names, suggest_name
from raylm.evaluation.kinds.calls import describe_calls
from raylm.inference.backends.protocol import add_system_prompt
from raylm.storage.filesystem import format_path, get_suffix
from raylm.storage.locations import parse_location
from raylm.utils.keys import compute_key

logger = logging.getLogger(__name__)

SHIPPED = Path(__file__).with_name("tasks.yaml")
DATASET_PROMPT = "a row"
"""Placeholder `prompt` for a task made from `data`, whose rows have their own prompts."""


Prompt = str | list[Message]
"""A text, or the messages of a conversation. If the last message is an assistant turn, the model continues it."""


@dataclass(frozen=True, slots=True)
class Question:
    """One question in a task.

    Attributes:
        prompts: The prompt for each choice. A question of a generative task has one prompt.
        completions: The text after each prompt whose log-likelihood is scored. Empty in a generative task.
        choices: The answers as the report shows them; only the correct one in a generative task.
        expected: Index of the correct choice.
        is_correct: Grades a generated completion. By default, its answer is compared with the choice.
        row: Arguments of reward functions as JSON text.
        options: `tools` and `chat_template_kwargs` of the row.
        has_end: False for a `text` row, which could be continued forever.
        file: The dataset file that the prompt's image paths are relative to. Empty without images.
        image_digests: A hash of each image's content.
        stop: The strings that end a generated answer.
        other_references: The other answers that its row lists, and those of other rows with this prompt if they're
            scored together.
        conversation: All of the row's messages, including the answer, if it has any.
    """

    id: int
    prompts: tuple[Prompt, ...]
    completions: tuple[str, ...]
    choices: tuple[str, ...]
    expected: int
    is_correct: Callable[[str], bool] | None = field(default=None, repr=False)
    row: str = "{}"
    options: Mapping[str, Any] = field(default_factory=dict)
    has_end: bool = True
    file: str = ""
    image_digests: tuple[str, ...] = ()
    stop: tuple[str, ...] = ()
    other_references: tuple[str, ...] = ()
    conversation: tuple[Message, ...] = ()

    @property
    def images(self) -> list[str | None]:
        """The prompt's images, as the row refers to them."""
        return [image for message in build_messages(self.prompts[0], None) for image in message.get("images", ())]

    @property
    def text(self) -> str:
        """The question as shown in results."""
        prompt = self.prompts[0]
        if isinstance(prompt, str):
            return prompt
        return "\n\n".join(f"{message['role']}: {format_content(message)}" for message in prompt)

    @property
    def reference(self) -> str:
        """A generative question's correct answer, without its thinking."""
        return _clean_reference(self.choices[0])

    @property
    def final_calls(self) -> str:
        """The calls that its conversation ends with, as results show them. Empty if there are none."""
        calls = self.conversation[-1].get("tool_calls") if self.conversation else None
        return describe_calls(calls) if calls else ""

    @property
    def group(self) -> str:
        """A hash of everything that the model sees, which is the same for each of a prompt's references."""
        prompts = sorted(map(compute_key, self.prompts))  # one for each choice, whose order may be shuffled
        return compute_key(prompts, sorted(self.completions), self.options, self.image_digests)

    @property
    def digest(self) -> str:
        """A hash of the question and its correct answer."""
        return compute_key(self.prompts, self.completions, self.choices, self.expected, self.row)


def build_messages(prompt: Prompt, system: str | None) -> list[Message]:
    """Returns a prompt as a chat, with `system` unless it has its own system prompt."""
    return add_system_prompt([{"role": "user", "content": prompt}] if isinstance(prompt, str) else prompt, system)


def format_content(message: Message) -> str:
    """Returns a message's text with its calls and the names of its images, which may tell two questions apart."""
    text = message["content"]
    for image in message.get("images", ()):
        text = text.replace(IMAGE_MARK, f"[image {describe_image(str(image))}] ", 1)
    return f"{text} {describe_calls(message['tool_calls'])}".lstrip() if message.get("tool_calls") else text


def digest_images(messages: Sequence[Message], dataset: str) -> tuple[str, ...]:
    """Returns a hash of each image's content. Raises RowProblem if an image can't be read."""
    locations = [locate_image(str(image), dataset) for message in messages for image in message.get("images", ())]
    return tuple(inspect_image(location)[1].partition(" ")[0] for location in locations)


def load_tasks(names: Sequence[str], suite: str | None = None, folder: str | None = None) -> dict[str, TaskConfig]:
    """Returns task definitions.

    Args:
        names: Built-in task names, or YAML files of custom tasks. Data paths are relative to the YAML file.
        suite: The name of a task group.
        folder: The `task_data` setting.

    Raises:
        ConfigError: A task is unknown or invalid.
        DataError: A task has no file in the folder. A suite skips such tasks instead.
    """
    shipped = _load_shipped_tasks()
    tasks: dict[str, TaskConfig] = {}
    for name in names:
        if name.endswith((".yaml", ".yml")):
            for key, task in load_config(TaskFile, name).tasks.items():
                if key in tasks:
                    raise ConfigError(f"tasks={name}", f"a second task is named {key}.", "Rename one of them.")
                folder_of_file = Path(name).parent
                rewards = tuple(
                    reward.replace({"path": _resolve_next_to(name, reward.path)}) for reward in task.rewards
                )
                task = task.replace({"rewards": rewards})
                tasks[key] = _resolve_data_path(task, folder_of_file)
        elif name.startswith(HARNESS):
            tasks[name] = TaskConfig(data=EvalSourceConfig(path=name))
        elif name in shipped.tasks:
            tasks[name] = _use_local_file(name, shipped.tasks[name], folder)
        else:
            remedy = f"{suggest_name(name, shipped.tasks)} Define custom tasks in a YAML file."
            raise ConfigError(f"tasks={name}", "is not a task.", remedy)
    for name in shipped.suites[suite] if suite else ():
        try:
            tasks.setdefault(name, _use_local_file(name, shipped.tasks[name], folder))
        except DataError as error:
            logger.warning("suite=%s is evaluated without %s. %s", suite, name, error)
    return tasks


def _resolve_next_to(file: str, path: str) -> str:
    """Returns the path of a reward function or model that is relative to the folder of a file, if it is there."""
    candidate = Path(file).parent / Path(path).expanduser()
    without_function = Path(str(candidate).rpartition(":")[0] or candidate)
    if without_function.exists() or candidate.exists():
        return str(candidate)
    return path


@cache
def _load_shipped_tasks() -> TaskFile:
    return load_config(TaskFile, SHIPPED)


def _use_local_file(name: str, task: TaskConfig, folder: str | None) -> TaskConfig:
    """Uses the file `NAME.*` or `NAME/*` in `task_data`, whatever its underscores are."""
    if folder is None or task.data.path.startswith(HARNESS):
        return task
    suffixes = READERS.keys() - {".md"}
    files = [file for file in sorted(Path(folder).expanduser().rglob("*")) if get_suffix(str(file)) in suffixes]
    names = [{part.partition(".")[0].replace("_", "") for part in (file.name, file.parent.name)} for file in files]
    matches = [file for file, parts in zip(files, names, strict=True) if name.replace("_", "") in parts]
    if len(matches) != 1:
        problem = f"has {len(matches) or 'no'} files for the task {name}."
        raise DataError(f"task_data={folder}", problem, f"Add {name}.jsonl, or a folder {name} with one file.")
    return task.replace({"data": EvalSourceConfig(path=str(matches[0]))})


def _resolve_data_path(task: TaskConfig, folder: Path) -> TaskConfig:
    """Makes a local data path relative to the folder of the task's YAML file."""
    if not parse_location(task.data.path).is_on_disk or task.data.path.startswith(HARNESS):
        return task
    path = folder / Path(task.data.path).expanduser()
    return task.replace({"data.path": str(path)})


@dataclass(frozen=True, slots=True)
class SourceRow:
    """A row of a dataset.

    Attributes:
        number: Its position among the rows of all files.
        file: Index of its file.
        is_sampled: Whether the model generates a completion for it, which the report shows.
        is_pair: Whether its dataset holds preference pairs.
    """

    number: int
    file: int
    raw: RawRow
    is_sampled: bool = False
    is_pair: bool = False


def read_source_rows(files: Sequence[SourceFile], limit: int | None) -> list[SourceRow]:
    """Returns the rows of a dataset.

    Args:
        limit: Maximum number of rows. They are spread evenly over the dataset, because many datasets are sorted by
            subject.

    Raises:
        DataError: For a file that cannot be read.
    """
    raw = ((index, row) for index, file in enumerate(files) for row in read_rows(file.path, file.options))
    rows = [SourceRow(number, index, row) for number, (index, row) in enumerate(raw)]
    for row in rows:
        if row.raw.index < 0:
            raise DataError(format_path(files[row.file].path), row.raw.problem)
    if not rows:
        raise DataError(join_names([format_path(file.path) for file in files]), "has no rows.")
    return spread_rows(rows, limit)


def digest_rows(rows: Iterable[SourceRow]) -> str:
    """Returns a digest that changes if a row is edited, added, removed or moved."""
    digest = hashlib.sha256()
    for row in rows:
        digest.update(f"{row.raw.text!a}\n".encode())
    return digest.hexdigest()[:16]


def spread_rows(rows: Sequence[SourceRow], limit: int | None) -> list[SourceRow]:
    """Returns at most `limit` rows, evenly spaced."""
    count = min(limit or len(rows), len(rows))
    return [rows[index * len(rows) // count] for index in range(count)]


def read_questions(name: str, task: TaskConfig, files: Sequence[SourceFile], limit: int | None) -> list[Question]:
    """Returns a task's questions.

    Raises:
        DataError: A row doesn't match the task definition.
        ConfigError: The definition is invalid.
    """
    render = _QuestionRenderer(name, task)
    questions = []
    for row in read_source_rows(files, limit):
        try:
            if row.raw.text is None:
                raise ValueError(row.raw.problem)
            questions.append(render(row.number, load_json(row.raw.text)))
        except Exception as error:  # expressions can raise any error
            where = format_position(files[row.file].path, row.raw.index, row.raw.line)
            problem = f"does not fit the task {name}: {first_line(error).rstrip('.')}."
            raise DataError(where, problem, "Fix the row or the task definition.") from None
    return questions


def build_dataset_questions(
    config: EvaluateConfig, files: Sequence[SourceFile], rows: Sequence[SourceRow], *, reads_images: bool = True
) -> list[Question]:
    """Converts a dataset's rows into questions for a generative task.

    Args:
        reads_images: Turn it off if the questions won't be asked.

    Raises:
        DataError: Rows are malformed, have an unreadable image, or already have the chat template applied.
    """
    questions = []
    problems: dict[str, str] = {}
    for row in rows:
        file = files[row.file]
        parser = PromptParser(
            file.format,
            file.columns,
            config.template,
            config.role_map,
            config.system,
            "last",
            accepts_images=True,
            file=file,
            use=PromptUse(has_rewards=True) if config.rewards else NO_REWARDS,
        )
        try:
            if row.raw.text is None:
                raise RowProblem(row.raw.problem)
            loaded = parser.load(row.raw.text)
            dataset_prompt = parser.build_prompt(loaded, row.raw.format)
            parsed = parser.parse(loaded, row.raw.format)
            image_digests = digest_images(dataset_prompt.messages, file.path) if reads_images else ()
            if image_digests and not all(source.is_function for source in config.rewards):
                raise RowProblem("has images, which a reward model wouldn't see.", "Use a reward function or a judge.")
            if config.judge and len(dataset_prompt.completion_positions) > 1:
                raise RowProblem("has several turns to answer, but a judge compares single answers.", "Keep the first.")
            if any(starts_with_markup(message["content"]) for message in dataset_prompt.messages[-1:]):
                raise RowProblem("has a prompt with the chat template already applied.", "Write it as messages.")
        except Exception as error:
            problems[format_position(file.path, row.raw.index, row.raw.line)] = str(as_row_problem(error))
            continue
        prompt: Prompt = list(dataset_prompt.messages) if dataset_prompt.text is None else dataset_prompt.text
        messages = list(dataset_prompt.messages) or build_messages(prompt, None)
        options = {
            "tools": list(dataset_prompt.tools),
            "chat_template_kwargs": dict(dataset_prompt.chat_template_kwargs),
        }
        reward_arguments = serialize_reward_arguments(loaded, parser.load_mapped(row.raw.text), messages, options)
        question = Question(
            id=row.number,
            prompts=(prompt,),
            completions=(),
            choices=(dataset_prompt.expected,),
            expected=0,
            row=reward_arguments.replace(IMAGE_MARK, PLACEHOLDER),
            options=options,
            has_end=dataset_prompt.text is None or parsed.kind != "text",
            file=file.path if image_digests else "",
            image_digests=image_digests,
            other_references=tuple(map(_clean_reference, parsed.other_answers)),
            conversation=_list_messages(parsed, config.system),
        )
        questions.append(question)
    if positions := list(problems):
        raise DataError(positions[0], problems[positions[0]] + list_bad_rows(positions))
    return questions


class _QuestionRenderer:
    """Converts rows to questions with the templates of a task."""

    def __init__(self, name: str, task: TaskConfig) -> None:
        from jinja2 import StrictUndefined, TemplateError, meta
        from jinja2.sandbox import ImmutableSandboxedEnvironment

        environment = ImmutableSandboxedEnvironment(undefined=StrictUndefined, keep_trailing_newline=True)
        environment.filters["without_notes"] = _remove_notes
        try:
            self._prompt = environment.from_string(task.prompt)
            self._completion = environment.from_string(task.completion)
            self._choices: Callable[..., Any] | None = None
            if task.choices:
                self._choices = environment.compile_expression(task.choices, undefined_to_none=False)
            self._answer: Callable[..., Any] = environment.compile_expression(task.answer, undefined_to_none=False)
        except TemplateError as error:
            raise ConfigError(f"task {name}", f"has an invalid template: {error}.") from None
        sources = (task.prompt, task.completion, f"{{{{ {task.answer} }}}}", f"{{{{ {task.choices} }}}}")
        self._used_names = set().union(*(meta.find_undeclared_variables(environment.parse(text)) for text in sources))
        self._has_rewards = bool(task.rewards)

    def __call__(self, index: int, row: dict[str, Any]) -> Question:
        for name, cell in row.items():
            if isinstance(cell, UnusableText) and (self._has_rewards or name in self._used_names):
                raise ValueError(cell.problem)
        question = self._render(index, row)
        if not 0 <= question.expected < len(question.choices):
            raise ValueError(f"answer {question.expected} is not one of {len(question.choices)} choices")
        if not all(str(prompt).strip() for prompt in question.prompts) or not all(question.completions):
            raise ValueError("the prompt or a choice is empty")
        return question

    def _render(self, index: int, row: dict[str, Any]) -> Question:
        if self._choices is None:
            prompt = self._prompt.render(row)
            answer = _format_reference(self._answer(**row)).strip()
            arguments = json.dumps({"prompt": prompt, "columns": row}, ensure_ascii=False)
            return Question(index, (prompt,), (), (answer,), 0, row=arguments)
        rendered_choices = self._choices(**row)
        if isinstance(rendered_choices, str):
            raise ValueError(f"its choices are not a list: {rendered_choices!r:.80}")
        choices = tuple(map(_format_reference, rendered_choices))
        prompts = tuple(self._prompt.render(row, choice=choice) for choice in choices)
        completions = tuple(self._completion.render(row, choice=choice) for choice in choices)
        return Question(index, prompts, completions, choices, int(self._answer(**row)))


def _list_messages(row: ParsedRow, system: str | None) -> tuple[Message, ...]:
    """Returns a conversation, or a pair's chosen side."""
    if row.kind == "preference":
        return tuple(add_system_prompt([*mask_assistant_turns(row.fields["prompt"]), *row.fields["chosen"]], system))
    if row.kind in ("conversation", "image_text"):
        return tuple(add_system_prompt(row.fields["messages"], system))
    return ()


def _clean_reference(text: str) -> str:
    return strip_markup_ends(split_reasoning(text).answer).strip()


def _format_reference(value: Any) -> str:
    """Returns an expression's value as training would write it."""
    if isinstance(value, dict | list | int | float):
        return format_answer(value)
    return str(value)  # raises Jinja's error for a missing column


def _remove_notes(text: str) -> str:
    """Removes notes in brackets, as the authors of HellaSwag do."""
    return re.sub(r"\[.*?\]", "", text.strip().replace(" [title]", ". ")).replace("  ", " ")
