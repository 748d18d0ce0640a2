"""Which rows count as one observation."""

from pathlib import Path
from typing import Any

import pytest

from raylm.config.evaluation import EvaluateConfig
from raylm.evaluation.questions.jobs import add_digests, read_dataset_jobs
from raylm.evaluation.questions.tasks import Question
from tests.data.support import chat, write_rows


def count_groups(data: Path, metric: str = "loss") -> tuple[int, int]:
    """Returns the number of groups, and of rows whose group was divided."""
    config = EvaluateConfig(model="m", data=str(data), metrics=[metric])
    groups = add_digests(config, read_dataset_jobs(config)[-1], []).groups.values()
    return len({row["group"] for row in groups}), sum("is_divided" in row for row in groups)


def list_references(*counts: int) -> list[Any]:
    return [
        chat(f"prompt {prompt}", f"text {prompt} {row}") for prompt, count in enumerate(counts) for row in range(count)
    ]


def converse(*texts: str) -> dict[str, Any]:
    return {"messages": [{"role": ["user", "assistant"][turn % 2], "content": text} for turn, text in enumerate(texts)]}


TURNS = [converse(*[f"{number} {turn}" for turn in range(end)]) for number in range(12) for end in (2, 4, 6)]
GREETED = [converse("Hi", "Hello", f"question {number}", f"text {number}") for number in range(20)]


@pytest.mark.parametrize(
    ("rows", "for_loss", "for_answers"),
    [
        (list_references(20, *[3] * 11), (12, 0), 12),
        (list_references(8, 8, 8), (3, 0), 3),
        (list_references(20), (20, 20), 1),  # "Write a poem"
        (list_references(51, 50, 50), (53, 51), 3),
        (GREETED + list_references(*[1] * 80), (100, 20), 100),
        (TURNS, (12, 0), 36),
        (GREETED, (20, 20), 20),
    ],
)
def test_conversations(rows: list[Any], for_loss: tuple[int, int], for_answers: int, tmp_path: Path) -> None:
    data = write_rows(tmp_path / "rows.jsonl", rows)
    assert count_groups(data) == for_loss
    assert count_groups(data, "chrf") == (for_answers, 0)


@pytest.mark.parametrize(
    ("blocks", "expected"), [([12], (12, 12)), ([4] * 3, (12, 12)), ([2] * 10, (10, 0)), ([12, *[1] * 10], (22, 12))]
)
def test_a_file_is_one_group_unless_it_dominates(blocks: list[int], expected: tuple[int, int], tmp_path: Path) -> None:
    for number, count in enumerate(blocks):
        paragraphs = [f"File {number}, block {block}. " + "Some words. " * 500 for block in range(count)]
        (tmp_path / f"{number}.md").write_text("\n\n".join(paragraphs))
    assert count_groups(tmp_path) == expected


def test_a_question_includes_its_choices_in_any_order() -> None:
    groups = [
        Question(0, ("Pick:", "Pick:"), choices, choices, 0).group for choices in [("a", "b"), ("b", "a"), ("a", "c")]
    ]
    assert groups[0] == groups[1] != groups[2]
