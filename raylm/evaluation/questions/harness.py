"""Runs lm-evaluation-harness tasks: `tasks=[lm_eval:mmlu]`, or `data: lm_eval:mmlu` in a YAML file.

lm-eval reads the data, writes the prompts, and says which answers are correct. raylm scores the choices or generates
the completions, as for its own tasks.
"""

import contextlib
import itertools
import re
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.config.evaluation import HARNESS, TaskConfig
from raylm.data.dataset import Use, open_dataset
from raylm.data.detection.resolve import SourceFile
from raylm.errors import ConfigError, DataError, first_line, join_names, suggest_extra, suggest_name
from raylm.evaluation.questions.tasks import Question, read_questions
from raylm.utils.formatting import format_count

if TYPE_CHECKING:
    from lm_eval.api.instance import Instance
    from lm_eval.api.task import ConfigurableTask
    from lm_eval.tasks import TaskManager

_ACCURACIES = re.compile("(.*_)?(acc|acc_norm|accuracy|em|exact_match)")


def read_task(
    name: str, task: TaskConfig, folder: str | None, limit: int | None
) -> tuple[TaskConfig, list[SourceFile], list[Question]]:
    """Returns a task's full definition, files and questions. lm-eval tasks have no files.

    Args:
        folder: `task_data`.

    Raises:
        RaylmError: A row does not fit, or lm-eval cannot load its task.
    """
    if not task.data.path.startswith(HARNESS):
        files = list(open_dataset([task.data], Use.TASK, f"the data for task {name}").files)
        return task, files, read_questions(name, task, files, limit)
    members = _load_harness_tasks(name, task.data.path.removeprefix(HARNESS), folder)
    kinds = {(member.OUTPUT_TYPE, str(member.config.generation_kwargs)) for member in members}
    if len(kinds) > 1:
        names = join_names(sorted(member.task_name for member in members))
        raise ConfigError(f"task {name}", "is a group of different kinds of tasks.", f"Evaluate its tasks: {names}.")
    questions: list[Question] = []
    for member, indices in _select_rows(members, limit):
        num_fewshot = task.num_fewshot
        if num_fewshot is None:
            num_fewshot = member.config.num_fewshot or 0
        member.set_config("num_fewshot", num_fewshot)
        member.set_fewshot_seed(1234)  # lm-eval's default
        if member.config.num_fewshot:
            _exclude_questions(name, member)
        member.build_all_requests(
            samples=indices, apply_chat_template=task.chat, fewshot_as_multiturn=True, chat_template=_keep_messages
        )
        for _, requests in itertools.groupby(member.instances, key=lambda request: request.doc_id):
            questions.append(_build_question(name, len(questions), member, list(requests)))
    first = members[0]
    if first.OUTPUT_TYPE != "generate_until":
        changes = {
            "choices": "choices",
            "per_character": task.per_character or _find_accuracy_metric(first) == "acc_norm",
        }
        return task.replace(changes), [], questions
    options = first.config.generation_kwargs
    stop = options.get("until") or ()
    changes = {
        "stop": (stop,) if isinstance(stop, str) else tuple(stop),
        "max_tokens": task.max_tokens or options.get("max_gen_toks", 256),
    }
    return task.replace(changes), [], questions


def _load_harness_tasks(name: str, task: str, folder: str | None) -> list["ConfigurableTask"]:
    """Returns the tasks of a group, or the task."""
    try:
        import lm_eval.tasks
        from lm_eval.tasks import TaskManager
    except ImportError:
        problem = "needs lm-evaluation-harness, which is not installed."
        raise ConfigError(f"task {name}", problem, suggest_extra("harness")) from None
    root = Path(lm_eval.tasks.__file__).parent
    likely_folders = list({root / task, root / task.partition("_")[0]})  # reading all folders takes 15 seconds
    for options in ({"include_defaults": False, "include_path": likely_folders}, {}):
        manager = TaskManager(**options)
        if task in manager.all_tasks:
            break
    else:
        raise ConfigError(
            f"task {name}", "is not an lm-evaluation-harness task.", suggest_name(task, manager.all_tasks)
        )
    if _runs_code(task, manager):
        remedy = "Run it with lm-eval in a container (docs/evaluation.md#code-benchmarks)."
        raise ConfigError(f"task {name}", "runs generated code, which raylm doesn't support.", remedy)
    local_data = Path(folder or "", task).absolute()
    dataset_options: dict[str, str | None] = {}
    if folder and local_data.is_dir():
        dataset_options = {"dataset_path": str(local_data), "dataset_name": None}
    try:
        # In this folder, `datasets` finds copies of Hub datasets, such as allenai/ai2_arc.
        with contextlib.chdir(Path(folder or ".").expanduser()):
            members = list(
                manager.load({"group": "raylm", "task": [{"task": task, **dataset_options}]})["tasks"].values()
            )
    except Exception as error:  # of `datasets`, or of the Python code of a task
        remedy = f"Check the connection, or add a folder {task} with a file for each split to task_data."
        raise DataError(f"task {name}", f"lm-eval cannot load it: {first_line(error).rstrip('.')}.", remedy) from error
    for member in members:
        reasons = {
            "it has images or audio": getattr(member, "MULTIMODAL", False),
            f"it has no accuracy, only {', '.join(member.aggregation())}": not _find_accuracy_metric(member),
        }
        for reason, applies in reasons.items():
            if applies:
                raise ConfigError(f"task {name}", f"{member.task_name} is not supported: {reason}.")
    return members


def _runs_code(task: str | dict[str, Any], manager: "TaskManager") -> bool:
    """Returns whether lm-eval marks a task, or any member of a group or tag, as running generated code.

    This reads only the YAML files, because merely loading HumanEval downloads and runs a program.

    Args:
        task: A name, or a member that a group defines inline.
    """
    if isinstance(task, dict):
        config = task
        names = [config[key] for key in ("task", "group") if isinstance(config.get(key), str)]
    elif entry := manager.task_index.get(task):
        config = entry.cfg or {}
        names = list(entry.tags) if task in manager.all_tags else []
    else:
        return False
    members = config["task"] if isinstance(config.get("task"), list) else []
    return bool(config.get("unsafe_code")) or any(_runs_code(member, manager) for member in [*names, *members])


def _find_accuracy_metric(task: "ConfigurableTask") -> str | None:
    """Returns the first metric of a task that says whether an answer is correct."""
    return next((metric for metric in task.aggregation() if _ACCURACIES.fullmatch(metric)), None)


def _select_rows(members: list["ConfigurableTask"], limit: int | None) -> Iterator[tuple["ConfigurableTask", set[int]]]:
    """Yields each task with the rows to use. They are spread evenly over all tasks."""
    sizes = [len(member.eval_docs) for member in members]
    count = min(limit or sum(sizes), sum(sizes))
    start = 0
    chosen = {index * sum(sizes) // count for index in range(count)}
    for member, size in zip(members, sizes, strict=True):
        if indices := {index - start for index in chosen if start <= index < start + size}:
            yield member, indices
        start += size


def _exclude_questions(name: str, task: "ConfigurableTask") -> None:
    """Removes each question from its own few-shot examples by its position, if both are from the same split.

    lm-eval does so only if the configuration of the task names this split twice. And it reads the split twice and
    compares the rows, which differ if the task shuffles their choices.

    Raises:
        ConfigError: The task can't provide the examples.
    """
    config = task.config
    examples = task.fewshot_cfg
    question_split = config.test_split or config.validation_split
    split = examples.split or config.training_split or config.validation_split or config.test_split
    if split != question_split or (examples.samples and not examples.split):
        return
    config.test_split = examples.split = question_split
    questions = list(task.eval_docs)
    task.test_docs = lambda: questions
    rows = questions if examples.process_docs is config.process_docs else list(task.fewshot_docs())
    if len(rows) != len(questions):
        problem = f"{task.task_name} filters its split differently for few-shot examples, which could leak the answer."
        raise ConfigError(f"task {name}", problem, "Set num_fewshot: 0.")
    if config.num_fewshot >= len(rows):
        problem = f"{task.task_name} has only {format_count(len(rows) - 1, 'row')} for examples."
        raise ConfigError(f"task {name}", problem, "Lower num_fewshot.")
    examples_by_question = {id(question): row for question, row in zip(questions, rows, strict=True)}
    sample = task.sampler.replace_df(rows).sample
    task.sampler.sample = lambda n, eval_doc: sample(n, eval_doc=examples_by_question[id(eval_doc)])


def _keep_messages(messages: list[dict[str, str]], **_: bool) -> list[dict[str, str]]:
    """Replaces lm-eval's chat template. The model is not known yet, so the messages are rendered later."""
    return messages


def _build_question(name: str, number: int, task: "ConfigurableTask", requests: list["Instance"]) -> Question:
    doc = requests[0].doc
    arguments = [request.args for request in requests]
    if task.OUTPUT_TYPE == "generate_until":
        context = arguments[0][0]
        if not isinstance(context, str) and context[-1]["role"] == "assistant":
            problem = f"begins each completion with {context[-1]['content']!r}, which is not supported with chat=true."
            raise ConfigError(f"task {name}", problem, "Remove chat: true.")
        target = task.doc_to_target(doc)
        is_correct = partial(_is_correct, task, requests[0])
        try:
            is_correct("An answer.")
        except Exception as error:  # before the model generates completions that cannot be scored
            reason = str(error).strip("* \n").partition("\n")[0]
            raise DataError(f"task {name}: row {number}", f"lm-eval cannot score a completion: {reason}") from error
        return Question(number, (context,), (), (target if isinstance(target, str) else "",), 0, is_correct)
    prompts, completions = zip(*arguments, strict=True)
    if task.OUTPUT_TYPE == "loglikelihood":
        return Question(number, prompts, completions, completions, 0)
    choices = tuple(task.doc_to_choice(doc))
    size = len(choices)  # more requests are for metrics that raylm does not report
    correct = []
    for index in range(size):  # lm-eval's score if a model chooses this one
        likelihoods = [(0.0 if other == index else -1e9, False) for other in range(len(requests))]
        if task.process_results(doc, likelihoods)[_find_accuracy_metric(task)] == 1:
            correct.append(index)
    if len(correct) != 1:
        problem = f"{task.task_name} is not supported: row {number} has {format_count(len(correct), 'correct choice')}."
        raise DataError(f"task {name}", problem)
    return Question(number, prompts[:size], completions[:size], choices, correct[0])


def _is_correct(task: "ConfigurableTask", request: "Instance", text: str) -> bool:
    """Returns whether a completion is correct, after the first filter of the task."""
    request.resps = [text]
    # Until lm-eval can filter a single request: in 0.4.13, `apply_filters` takes all of a task's.
    task._filters[0].apply([request])
    scores = task.process_results(request.doc, list(request.filtered_resps.values())[:1])
    return bool(scores[_find_accuracy_metric(task)] == 1)
