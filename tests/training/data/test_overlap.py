"""Rows of `data.eval` aren't trained on, so they can choose a checkpoint or a trial."""

from pathlib import Path
from typing import Any

import pytest

from raylm.config.train import TrainConfig
from raylm.errors import CheckpointError, DataError
from raylm.training.data.datasets import PreparedData, open_reader, prepare_data, select_training_rows
from raylm.training.resolve import resolve
from tests.data.support import chat, write_rows
from tests.support import in_process
from tests.trainer.support import make_config

ROWS: dict[str, Any] = {
    "sft": lambda number: chat(f"q{number}", f"a{number}"),
    "text": lambda number: {"text": f"page {number} " * 40},
    "dpo": lambda number: {"prompt": f"q{number}", "chosen": "yes", "rejected": "no"},
    "kto": lambda number: {"prompt": f"q{number}", "completion": f"a{number}", "label": number % 2 == 0},
    "grpo": lambda number: {"prompt": f"q{number}"},
}
CHATS = [ROWS["sft"](number) for number in range(12)]


def configure(model: Path, folder: Path, train: list[Any], validation: list[Any], *settings: str) -> TrainConfig:
    files = [
        f"data.train={write_rows(folder / 'train.jsonl', train)}",
        f"data.eval={write_rows(folder / 'eval.jsonl', validation)}",
    ]
    return make_config(model, folder / "run", "data.allow_eval_overlap=false", *files, *settings)


def prepare(config: TrainConfig) -> PreparedData:
    folder = Path(config.run.output).parent
    return prepare_data(resolve(config), folder, folder / "scratch")


def list_rows(table: Any) -> set[int]:
    return set(table.stored["index"].to_pylist())


@pytest.mark.parametrize("kind", ROWS)
def test_training_leaves_out_the_copies(kind: str, tiny_model_dir: Path, tmp_path: Path) -> None:
    settings = [] if kind in ("sft", "text") else [f"objective.name={kind}"]
    if kind == "grpo":
        (tmp_path / "rewards.py").write_text("def rate(completions, **columns): ...")
        settings += [f"rollout.rewards={tmp_path}/rewards.py:rate", "rollout.max_tokens=8"]
    rows = [ROWS[kind](number) for number in range(12)]
    data = prepare(configure(tiny_model_dir, tmp_path, rows[:10], rows[7:], *settings))
    assert list_rows(data.table) == set(range(7))
    assert list_rows(data.evaluation or data.prompts) == set(range(5))


def test_a_continuation_is_a_copy_but_another_answer_is_not(tiny_model_dir: Path, tmp_path: Path) -> None:
    longer = {"messages": CHATS[0]["messages"] + CHATS[1]["messages"]}
    data = prepare(configure(tiny_model_dir, tmp_path, [longer, chat("q0", "other"), CHATS[2]], CHATS[:1]))
    assert list_rows(data.table) == {1, 2}


def test_later_windows_leave_them_out_too(tiny_model_dir: Path, tmp_path: Path) -> None:
    rows = [ROWS["sft"](number) for number in range(100)]
    config = configure(tiny_model_dir, tmp_path, rows, rows[::10], "data.window_bytes=3000")
    data = prepare(config)
    assert len(data.dataset.windows) > 2
    windows = open_reader(config, data.dataset).read_all()
    trained = set().union(*(list_rows(select_training_rows(config, *window, data.held_out)[0]) for window in windows))
    assert trained == {number for number in range(100) if number % 10}


def test_the_training_set_can_be_monitored_but_chooses_nothing(tiny_model_dir: Path, tmp_path: Path) -> None:
    assert len(prepare(configure(tiny_model_dir, tmp_path, CHATS, CHATS)).table.lengths) == 12
    with pytest.raises(DataError, match="repeats 12 of 12 training rows"):
        prepare(configure(tiny_model_dir, tmp_path, CHATS, CHATS, "export.which=best", "evals_per_epoch=1"))
    allowed = configure(
        tiny_model_dir, tmp_path, CHATS, CHATS, "export.which=best", "evals_per_epoch=1", "data.allow_eval_overlap=true"
    )
    assert len(prepare(allowed).table.lengths) == 12


def test_a_resumed_run_cannot_switch_to_rows_that_it_trained_on(tiny_model_dir: Path, tmp_path: Path) -> None:
    settings = ["max_steps=1", "report_to=[]"]
    in_process.train(configure(tiny_model_dir, tmp_path, CHATS[:10], CHATS[10:], *settings))
    resumed = configure(tiny_model_dir, tmp_path, CHATS[:10], CHATS[8:], *settings, "max_steps=2", "resume=auto")
    with pytest.raises(CheckpointError, match=r"rows that are also in data\.eval"):
        in_process.train(resumed)
