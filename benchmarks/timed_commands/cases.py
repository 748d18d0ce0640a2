"""The commands that are timed, each with its Python call and its plain tool."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from benchmarks.timed_commands.answers import read_column, read_printed, sample_weights
from benchmarks.timed_commands.inputs import MODEL


@dataclass(frozen=True, kw_only=True)
class Case:
    """One job. All its sides run in a folder that has the dataset and the fixture (inputs.py).

    Attributes:
        command: The words after `raylm`.
        call: The same as a Python expression, if the API has a function for it.
        tool: The plain tool's name, if there is one.
        plain: Its function in plain.py, with the arguments.
        read_answers: Returns the results in a side's folder, if all sides should have the same ones.
        ends_at_first_output: Stops the clock when the side first prints, rather than when it exits.
    """

    command: str
    call: str = ""
    tool: str = ""
    plain: str = ""
    dataset: str = ""
    num_rows: int = 0
    fixture: str = ""
    read_answers: Callable[[Path], Sequence[object]] | None = None
    ends_at_first_output: bool = False


def _generate(dataset: str, num_rows: int, max_tokens: int | None = None) -> Case:
    limit = f"max_tokens={max_tokens}" if max_tokens else ""
    return Case(
        command=f"generate {MODEL} data={dataset} {limit}",
        call=f"raylm.generate({MODEL!r}, data={dataset!r}, {limit})",
        tool="vLLM",
        plain=f"generate {MODEL} {dataset} {max_tokens or 1024}",
        dataset=dataset,
        num_rows=num_rows,
        read_answers=partial(read_column, "generations.jsonl", "completion"),
    )


_SCORE = Case(
    command="score reward data=replies.jsonl",
    call="raylm.score('reward', data='replies.jsonl')",
    tool="Transformers",
    plain="score reward replies.jsonl",
    dataset="replies.jsonl",
    fixture="reward",
    read_answers=partial(read_column, "scores.jsonl", "score"),
)
_STATS = Case(
    command=f"data stats {MODEL} data=chats.jsonl",
    tool="Datasets",
    plain=f"stats {MODEL} chats.jsonl",
    dataset="chats.jsonl",
)
_MERGE = Case(
    command="adapter merge lora/adapter --output merged",
    call="raylm.merge_adapter('lora/adapter', 'merged')",
    tool="PEFT",
    plain="merge lora/adapter merged",
    fixture="lora",
    read_answers=sample_weights,
)
CASES = {
    "generate-small": _generate("prompts.jsonl", 12),
    "generate-large": _generate("prompts.jsonl", 200, max_tokens=64),
    "generate-system-prompt": _generate("questions.jsonl", 1000, max_tokens=8),
    "evaluate": Case(
        command="evaluate lora data=labels.jsonl",
        call="raylm.evaluate('lora', data='labels.jsonl')",
        tool="vLLM",
        plain=f"evaluate {MODEL} lora/export labels.jsonl",
        dataset="labels.jsonl",
        num_rows=200,
        fixture="lora",
        read_answers=partial(read_column, "runs/evals/*/labels-answers.jsonl", "exact_match"),
    ),
    "score-small": replace(_SCORE, num_rows=12),
    "score-large": replace(_SCORE, num_rows=200),
    "chat": Case(
        command=f"chat {MODEL} Hello max_tokens=1 temperature=0",
        call=f"raylm.chat({MODEL!r}, 'Hello', max_tokens=1, temperature=0)",
        tool="Transformers",
        plain=f"chat {MODEL} Hello",
        read_answers=read_printed,
        ends_at_first_output=True,
    ),
    "preview": Case(
        command=f"data preview {MODEL} data=chats.jsonl",
        tool="Transformers",
        plain=f"preview {MODEL} chats.jsonl",
        dataset="chats.jsonl",
        num_rows=1000,
    ),
    "stats-small": replace(_STATS, num_rows=1000),
    "stats-large": replace(_STATS, num_rows=30_000),
    "convert": Case(
        command="data convert instructions.jsonl converted.jsonl",
        tool="Datasets",
        plain="convert instructions.jsonl converted.jsonl",
        dataset="instructions.jsonl",
        num_rows=100_000,
        read_answers=partial(read_column, "converted.jsonl", "messages"),
    ),
    "plan": Case(
        command=f"plan {MODEL} data=chats.jsonl",
        call=f"raylm.plan({MODEL!r}, data='chats.jsonl')",
        dataset="chats.jsonl",
        num_rows=1000,
    ),
    "export": replace(_MERGE, command="export lora --output merged", call="raylm.export('lora', output='merged')"),
    "merge": _MERGE,
    "report": Case(command="report lora", fixture="lora"),
    "explain": Case(command="explain lora", call="raylm.explain('lora')", fixture="lora"),
    "runs": Case(command="runs", fixture="runs"),
}
