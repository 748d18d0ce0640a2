"""Evaluation on several datasets, and before the first step."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from raylm.config.data import DataConfig
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.batching.batch import PackedBatch
from raylm.data.tokenization.table import SourceWeights
from raylm.errors import ConfigError, DataError
from raylm.reports.run_report import write_run_report
from raylm.runs.checkpoints.layout import list_checkpoints
from raylm.runs.run_dir import RunDir
from raylm.trainer.callbacks.base import Run, StepResult
from raylm.trainer.callbacks.interval import Interval
from raylm.training.data.datasets import check_validation_sets
from tests.data.support import make_length_table
from tests.support.tiny_model import build_tiny_model
from tests.support.worker_data import GivenData
from tests.trainer.support import Rows, make_config, make_plan, run_in_process

ROWS = Rows()


@pytest.mark.parametrize(
    ("sources", "names"),
    [
        (["a/b.json", "c.d-1.jsonl.gz"], ("b", "c.d-1")),
        (["squad/*.json", "hf://org/tulu-3"], ("squad", "tulu-3")),
        (["s3://bucket/x y.parquet", {"path": "b.json", "name": "mine"}], ("x_y", "mine")),
        (["https://host/test.json?sig=a/b"], ()),
    ],
)
def test_evaluation_sets_are_named_after_their_files(sources: Any, names: tuple[str, ...]) -> None:
    assert load_config(DataConfig, {"train": "t", "eval": sources}).eval_names == names


def test_two_evaluation_sets_of_one_name_are_refused() -> None:
    with pytest.raises(ConfigError, match="eval has two datasets named test"):
        load_config(DataConfig, {"train": "t", "eval": ["a/test.json", "b/test.json"]})


def test_each_evaluation_set_has_a_loss(tiny_model_dir: Path, tmp_path: Path) -> None:
    """It is the same as with a single dataset. In the total, every label has the same weight."""
    first = Rows(5, seed=1)
    second = Rows(9, seed=2)

    def losses(name: str, data: str, *sets: Rows) -> dict[str, Any]:
        config = make_config(tiny_model_dir, tmp_path / name, f"data.eval={data}", "training.max_steps=1")

        def evaluation() -> Iterator[PackedBatch]:
            for number, rows in enumerate(sets):
                yield from (replace(part, eval_set=number) for part in rows.stream(make_plan(config, rows), 1))

        return run_in_process(config, ROWS, evaluation=evaluation)[-1]

    one = losses("a", "a.json", first)
    two = losses("b", "b.json", second)
    both = losses("both", "[a.json,b.json]", first, second)
    assert not [key for key in one if key.count("/") == 2]
    assert both["eval/a/loss"] == pytest.approx(one["eval/loss"], rel=1e-6)
    assert both["eval/b/loss"] == pytest.approx(two["eval/loss"], rel=1e-6)
    counts = [line["eval/loss_tokens"] for line in (one, two)]
    assert both["eval/loss"] == pytest.approx(np.average([one["eval/loss"], two["eval/loss"]], weights=counts))
    (tmp_path / "both" / "config.yaml").write_text("{}")
    assert "eval/a/loss" in write_run_report(RunDir(tmp_path / "both")).read_text()


def test_validation_goes_through_one_set_after_the_other() -> None:
    config = make_config(Path("m"), Path("r"), "data.eval=[a.json,b.json]")
    table = make_length_table([9, 8, 7, 6, 5], SourceWeights(np.array([0, 0, 1, 1, 1]), np.ones(2)))
    run = Run(SimpleNamespace(config=config), SimpleNamespace(world_size=1))  # type: ignore[arg-type]
    groups = GivenData(evaluation=table)._iter_evaluation(run)
    assert [(group.epoch, group.rows.tolist()) for group in groups] == [(0, [0, 1]), (1, [2, 3, 4])]
    check_validation_sets(config, table)
    with pytest.raises(DataError, match=r"data\.eval: b\.json: has no usable rows"):
        check_validation_sets(config, make_length_table([9], SourceWeights(np.zeros(1, int), np.ones(2))))


def test_evaluations_and_checkpoints_per_epoch_end_with_the_epochs(tiny_model_dir: Path, tmp_path: Path) -> None:
    """Also if the run resumes between them."""
    settings = [
        "data.eval=unused.json",
        "training.evals_per_epoch=2",
        "checkpoint.saves_per_epoch=1",
        "checkpoint.keep_best=false",
    ]
    settings += ["training.global_batch_size=6", "checkpoint.keep_last=9", "training.micro_batch_tokens=128"]
    config = make_config(tiny_model_dir, tmp_path, *settings)
    plan = make_plan(config, ROWS)
    first, second = plan.steps_per_epoch

    def run(**options: Any) -> list[int]:
        lines = run_in_process(config, ROWS, evaluation=lambda: [ROWS.batch(range(2))], **options)
        return [line["step"] for line in lines if "eval/loss" in line]

    expected = [-(-first // 2), first, first + -(-second // 2), first + second]
    assert run(stop_after=first) == expected[:2]
    newest = tmp_path / "checkpoints" / f"step-{first:08d}"
    assert run(start_from=newest, start=first) == expected
    assert [path.name for path in list_checkpoints(newest.parent)] == [newest.name, f"step-{first + second:08d}"]


def test_minutes_count_the_time_of_steps() -> None:
    class OneRank:
        rank = 0
        device = torch.device("cpu")

        def sum_over_ranks(self, values: torch.Tensor) -> torch.Tensor:
            return values

    run = Run(SimpleNamespace(steps_per_epoch=(9,)), OneRank())  # type: ignore[arg-type]
    interval = Interval(run, steps=1, per_epoch=None, minutes=0.5)
    result = StepResult(1, 0.0, 0.0, 0.0, 0, 0, 0, seconds=12.0, data_seconds=0.0)
    assert [interval.is_due(run, result) for _ in range(7)] == [False, False, True, False, False, True, False]


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (
            ["training.eval_interval_steps=5", "training.evals_per_epoch=2"],
            "evals_per_epoch can't be combined with eval_interval_st",
        ),
        (["checkpoint.interval_steps=5", "checkpoint.interval_minutes=2"], "set interval_steps=null"),
        (["training.evals_per_epoch=2"], r"need data\.eval\. Set data\.eval or eval_ratio"),
    ],
)
def test_intervals_that_cannot_be_used(settings: list[str], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        make_config(Path("m"), Path("r"), *settings)


STARTS = ("data.eval=unused.json", "training.eval_on_start=true", "training.max_steps=3")


@pytest.mark.integration
@pytest.mark.parametrize(
    "settings",
    [[], ["training.ema_decay=0.5"], ["optimizer.name=schedulefree_adamw", "schedule.name=constant"]],
    ids=str,
)
def test_an_evaluation_before_the_first_step_changes_no_step(
    tiny_model_dir: Path, tmp_path: Path, settings: list[str]
) -> None:
    def run(name: str, *more: str) -> list[dict[str, Any]]:
        config = make_config(tiny_model_dir, tmp_path / name, *STARTS, *settings, *more)
        return run_in_process(config, ROWS, evaluation=lambda: [ROWS.batch(range(24))])

    lines = run("with")
    without = run("without", "training.eval_on_start=false")
    assert (lines[0]["step"], lines[0]["eval/loss"] > lines[-1]["eval/loss"]) == (0, True)
    losses = [[line.get("train/loss"), line.get("eval/loss")] for line in lines[1:]]
    assert losses == [[line.get("train/loss"), line.get("eval/loss")] for line in without]
    again = run("with")  # as after a worker was lost before the first checkpoint
    assert [line["step"] for line in again] == [line["step"] for line in lines]


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ("", [0, 2, 4, 6, 8, 10]),
        ("training.max_steps=4 training.eval_interval_steps=3", [0, 3, 4]),
        ("training.max_steps=4 training.evals_per_epoch=null training.eval_on_start=false", [4]),
        ("training.max_steps=21", [0, 3, 6, 9, 12, 15, 18, 21]),
    ],
)
def test_a_validation_set_is_evaluated_first_and_after_each_epoch(
    settings: str, expected: list[int], tiny_model_dir: Path, tmp_path: Path
) -> None:
    base = [f"model={tiny_model_dir}", "data.train=d", "data.eval_ratio=0.1", f"output={tmp_path}", "method=full"]
    base += ["max_seq_len=64", "learning_rate=0.01", "export.enabled=false"]
    config = load_config(TrainConfig, None, [*base, *settings.split()])
    rows = Rows(2)
    lines = run_in_process(config, rows, evaluation=lambda: [rows.batch(range(2))])
    assert [line["step"] for line in lines if "eval/loss" in line] == expected


def test_evaluation_has_no_dropout_and_training_gets_it_back(tmp_path: Path) -> None:
    model = build_tiny_model(tmp_path / "model", attention_dropout=0.5)
    config = make_config(model, tmp_path / "run", "data.eval=e.json", "eval_interval_steps=1", "learning_rate=1e-30")
    rows = Rows(1)
    _, first, step, second = run_in_process(config, rows, evaluation=lambda: [rows.batch([0])])
    assert first["eval/loss"] == pytest.approx(second["eval/loss"])
    assert step["train/loss"] != pytest.approx(first["eval/loss"], rel=1e-4)
