"""The stored rows of a learning curve, with and without examples."""

import json
import re
from pathlib import Path
from typing import Any

import pytest

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError, DataError
from raylm.training.datasets import prepare_data
from raylm.training.resolve import resolve
from raylm.tuning.learning_curve.held_out import locate_rows, read_stored_rows, store_rows
from tests.tuning.learning_curve.support import write_rows

ROWS = [(f"q{n}", f"a{n}") for n in range(40)]


def store(model: Path, folder: Path, rows: list[Any], settings: dict[str, Any], *, has_trials: bool = False) -> str:
    """Stores the rows of a training, and returns why they have no examples."""
    training = {"model.path": str(model), "data.train": write_rows(folder / "rows.jsonl", rows), "data.eval_ratio": 0.2}
    config = load_config(TrainConfig, training | {"data.max_seq_len": 128, "run.dir": str(folder / "run")}, settings)
    resolved = resolve(config)
    store_rows(folder, resolved, [prepare_data(resolved, folder, folder / "scratch")], has_trials=has_trials)
    return read_stored_rows(folder).prompting_problem


def decode(folder: Path, tokenizer: Any, *, with_examples: bool) -> list[tuple[str, str]]:
    """Returns the text of each stored row, and its scored part."""
    rows = map(json.loads, locate_rows(folder, with_examples=with_examples).read_text().splitlines())
    return [
        (tokenizer.decode(row["input_ids"]), tokenizer.decode([label for label in row["labels"] if label >= 0]))
        for row in rows
    ]


@pytest.mark.parametrize("has_eval_file", [False, True])
def test_five_training_rows_become_earlier_turns_without_loss(
    tiny_model_dir: Path, tokenizer: Any, tmp_path: Path, has_eval_file: bool
) -> None:
    settings: dict[str, Any] = {"data.system": "S"}
    if has_eval_file:  # it repeats all training rows except five
        settings |= {"data.eval_ratio": None, "data.eval": write_rows(tmp_path / "eval.jsonl", ROWS[5:])}
    assert store(tiny_model_dir, tmp_path, ROWS, settings) == ""
    plain = decode(tmp_path, tokenizer, with_examples=False)
    prompted = decode(tmp_path, tokenizer, with_examples=True)
    examples = re.findall(r"\nq(\d+)", prompted[0][0])[:-1]
    assert len(set(examples)) == 5
    assert len(plain) == (35 if has_eval_file else 8)
    assert not any(f"\nq{n}<" in text for n in examples for text, _ in plain)
    turns = [
        {"role": role, "content": f"{start}{n}"}
        for n in examples
        for role, start in (("user", "q"), ("assistant", "a"))
    ]
    earlier = tokenizer.apply_chat_template(turns, tokenize=False)
    system = "<|im_start|>system\nS<|im_end|>\n"
    assert prompted == [(system + earlier + text.removeprefix(system), scored) for text, scored in plain]


@pytest.mark.parametrize(
    ("rows", "settings", "problem"),
    [
        ([(f"q{n}" + "x" * 40, "a") for n in range(40)], {}, "with 5 examples, 8 of 8 rows exceed the context of 256"),
        ([{"text": f"text {n}"} for n in range(40)], {}, "8 of 8 rows are not conversations"),
        (ROWS, {"data.loss_on": "all"}, "with examples, other tokens would be scored"),
        (ROWS, {"data.train_ratio": 0.125}, "the smallest trial has fewer than 5 conversations"),
        ([(q, "a" * 200) for q, _ in ROWS], {"data.truncation": "keep_start"}, "some rows are truncated"),
    ],
)
def test_without_examples_for_every_row_there_is_a_reason_and_no_file(
    tiny_model_dir: Path, tmp_path: Path, rows: list[Any], settings: dict[str, Any], problem: str
) -> None:
    assert store(tiny_model_dir, tmp_path, rows, settings).startswith(problem)
    assert locate_rows(tmp_path, with_examples=False).is_file()
    assert not locate_rows(tmp_path, with_examples=True).exists()


def test_max_steps_must_reach_all_rows(tiny_model_dir: Path, tmp_path: Path) -> None:
    settings = {"data.packing": False, "training.global_batch_size": 8}
    store(tiny_model_dir, tmp_path, ROWS, settings | {"training.max_steps": 4})
    with pytest.raises(ConfigError, match="3 ends a trial before it has seen all rows, because an epoch has 4 steps"):
        store(tiny_model_dir, tmp_path, ROWS, settings | {"training.max_steps": 3})


def test_the_base_model_must_be_able_to_score_all_rows(tiny_model_dir: Path, tmp_path: Path) -> None:
    rows = [(question, "z" * 300) for question, _ in ROWS]
    settings = {"model.rope": {"type": "linear", "factor": 2}, "data.max_seq_len": 512}
    with pytest.raises(DataError, match="but the base model can score only 256"):
        store(tiny_model_dir, tmp_path, rows, settings)


def test_the_data_may_not_change_after_the_first_trial(tiny_model_dir: Path, tmp_path: Path) -> None:
    store(tiny_model_dir, tmp_path, ROWS, {})
    store(tiny_model_dir, tmp_path, ROWS, {}, has_trials=True)
    with pytest.raises(DataError, match="have changed since the first trial"):
        store(tiny_model_dir, tmp_path, [*ROWS, ("new", "row")], {}, has_trials=True)
