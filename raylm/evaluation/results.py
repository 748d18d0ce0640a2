"""A model's result for each row, and the folders that hold these results as one JSON Lines file per task."""

import json
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Literal

from typing_extensions import TypedDict  # pydantic needs this one before Python 3.12

from raylm.errors import DataError
from raylm.storage.files import write_atomically
from raylm.storage.paths import AnyPath
from raylm.stored.reader import Stored
from raylm.utils.keys import compute_key

KindName = Literal["labels", "objects", "lists", "calls", "text"]
ItemCounts = dict[str, tuple[int, int, int]]
"""Class -> the numbers of an answer's right items, of all its items, and of its reference's items."""


class RowResult(TypedDict, total=False):
    """One line of a results file. It has an `id`, and either an `error` or the scores that its task has."""

    id: int
    row: int  # of a conversation's turn, which has an id of its own
    row_digest: str
    group: str  # the same for rows that aren't independent
    is_divided: bool  # its file or opening prompt is too dominant to be one group
    chose_model: bool  # it's in the validation set that picked this checkpoint or trial
    error: str
    error_kind: str
    notes: list[str]
    # What the report shows. With `choices`, `expected` and `answer` are indices, unless the answer isn't a choice.
    question: str
    prompt: str
    choices: Sequence[str]
    expected: str | int
    answer: str | int | None
    text: str
    kind: KindName  # of the task's references
    common_reference: str  # on a loss's rows that have the most common reference, if references often repeat
    label: str  # the reference, if the references are labels
    named_labels: list[str | None]  # the first and the last label in the answer
    judgments: list[str]  # with the new answer as A, and then as B
    # Scores
    correct: bool
    exact_match: bool
    parses: bool
    item_counts: ItemCounts
    right_fields: int
    fields: int  # of the reference
    right_tool: bool
    right_arguments: int
    arguments: int  # of the reference, if it has any
    missed_call: bool  # if the reference makes a call
    unwanted_call: bool  # if it doesn't
    invalid_call: bool
    finished: bool
    wins: bool
    chrf: float
    bleu: float
    rouge_l: float
    best_scores: dict[str, float]  # if the answer went on like its reference
    reward: float
    rewards: dict[str, float]  # unweighted, by source, if there are several
    follows_order: bool  # the judge chose the same position in both orders
    margin: float
    nats: float
    log_likelihoods: Sequence[float]
    unknown: list[str]  # the scores that finishing the answer, or getting its judgment or reward, could change
    # What a loss covers
    tokens: int
    bytes: int
    token_digest: str
    loss_on: str
    drops_thinking: bool
    split_at_bytes: list[int]


_ROW = Stored("evaluation row", RowResult)
Results = Mapping[str, Sequence[RowResult]]
"""Task -> the result of each row."""
ANSWERED = "-answers"
JUDGED = "-judged"
TOOL_TURNS = "-tool-turns"
AFTER_RESULTS = "-after-results"
ENDINGS = (ANSWERED, JUDGED, TOOL_TURNS, AFTER_RESULTS)
"""These end the names of a dataset's generative tasks, which are stored next to its loss."""


def is_counted(line: RowResult) -> bool:
    """Returns whether a row counts toward its task's score. A failed reward does, as an unknown one."""
    return "error" not in line or "unknown" in line


def name_dataset(task: str) -> str:
    """Returns the name of a generative task's dataset."""
    return re.sub(f"({'|'.join(ENDINGS)})$", "", task)


def list_dataset_tasks(datasets: Iterable[str]) -> set[str]:
    """Returns the names that these datasets' tasks can have."""
    return {name + ending for name in datasets for ending in ("", *ENDINGS)}


def name_folder(label: str, *content: object) -> str:
    """Returns a folder name that's unique to its content, such as `mine-5d41402a`."""
    return re.sub(r"[^\w.-]+", "_", f"{label}-{compute_key(*content)[:8]}")


def label_folders(folders: Sequence[AnyPath]) -> dict[str, AnyPath]:
    """Returns one or two results folders by distinct names for their models."""
    names = [re.sub(r"-[0-9a-f]{8}$", "", folder.resolve().name) for folder in folders]
    if len(set(names)) < len(names):
        names = [f"old-{names[0]}", f"new-{names[1]}"]
    return dict(zip(names, folders, strict=True))


def write_results(folder: Path, results: Results) -> None:
    """Writes a model's results to a folder."""
    folder.mkdir(exist_ok=True)
    for task, lines in results.items():
        write_atomically(folder / f"{task}.jsonl", "".join(f"{json.dumps(line)}\n" for line in lines))


def read_results(folder: AnyPath, tasks: Sequence[str] = ()) -> dict[str, list[RowResult]]:
    """Returns a model's results for the given tasks, or for every task in the folder by default.

    Raises:
        DataError: A results file is damaged, or no tasks are given and the folder has no results.
    """
    files = [folder / f"{task}.jsonl" for task in tasks] or sorted(folder.glob("*.jsonl"), key=str)
    if not files:
        raise DataError(str(folder), "has no results (*.jsonl).", "Use a folder written by `raylm evaluate`.")
    return {file.name.removesuffix(".jsonl"): _read_lines(file) for file in files}


def _read_lines(file: AnyPath) -> list[RowResult]:
    lines: list[RowResult] = []
    *texts, incomplete_line = file.read_bytes().decode().split("\n")
    if incomplete_line:
        raise DataError(str(file), "is damaged: its last line is incomplete.", "Run the same `raylm evaluate` again.")
    for number, text in enumerate(texts, 1):
        try:
            line = _ROW.parse(json.loads(text))
            if "error" not in line and not line.keys() & {"correct", "exact_match", "nats", "reward", "chrf", "wins"}:
                raise ValueError
            if not all(map(math.isfinite, (line.get("nats", 0), line.get("reward", 0), line.get("margin", 0)))):
                line = {"id": line["id"], "error": "its score is NaN or infinite.", "error_kind": "not finite"}
            lines.append(line)
        except (ValueError, AttributeError, TypeError):
            raise DataError(f"{file}: line {number}", "is not a `raylm evaluate` result.") from None
    return lines
