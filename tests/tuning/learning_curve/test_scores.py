"""Learning curves of a tiny model on a Ray cluster."""

import json
import random
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import raylm
from raylm.data.duplicates.search import NearDuplicates
from raylm.evaluation.duplicates import DUPLICATES_FILE, read_near_duplicates
from raylm.runs.metrics import read_metrics
from raylm.runs.row_log import read_trained_rows
from raylm.runs.run_dir import RunDir
from raylm.tuning.controller import SweepController
from raylm.tuning.journal import TrialReport, read_journal
from raylm.tuning.learning_curve.held_out import locate_rows
from raylm.tuning.trial_configs import locate_trial
from tests import in_driver
from tests.tuning.learning_curve.support import write_rows

pytestmark = pytest.mark.usefixtures("ray_cluster")


@pytest.fixture
def training(tiny_model_dir: Path, tmp_path: Path) -> dict[str, Any]:
    return {
        "model.path": str(tiny_model_dir),
        "data.max_seq_len": 256,
        "run.dir": str(tmp_path / "mine"),
        "training.precision": "fp32",
        "training.global_batch_size": 1,
        "optimizer.learning_rate": 1e-2,
        "metrics.report_to": [],
    }


def run_in_driver(controller: SweepController, data: object, *, concurrency: int) -> None:
    """Replaces `run_on_tune`, whose processes take half a minute to start, by trainings in this process."""
    while plan := controller.start_next_trial():
        result = in_driver.train(plan.resolved.config)
        controller.record_report(plan.number, TrialReport(result.steps, result.metrics["eval/loss"], result.steps, 0))
        controller.record_end(plan.number, "finished")


def test_all_models_are_scored_like_the_references(
    training: dict[str, Any], tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The rows are a Python object, and the method is LoRA. The first attempt ends after one trial."""
    import torch
    from transformers import AutoModelForCausalLM

    monkeypatch.setattr("raylm.tuning.ray_tune.run_on_tune", run_in_driver)
    rows = [{"prompt": f"q{n}", "response": f"a{n}"} for n in range(50)]
    training |= {"data.train": rows, "data.eval_ratio": 0.2, "training.method": "lora"}
    first = raylm.sweep(training, {"budget.trials": 1}, learning_curve=True)
    assert str(first).endswith("cannot tell whether more data would help, because trials 1, 2, 3 have no result.")
    sweep = Path(first.sweep_dir)
    curve = raylm.sweep(resume=sweep, overrides={"budget.trials": 4}).learning_curve
    assert curve
    assert curve.conclusion.startswith("The last doubling of the data lowered the loss by")
    assert [point.rows for point in curve.points] == [None, None, 10, 20, 40, 40]

    model = AutoModelForCausalLM.from_pretrained(tiny_model_dir)
    expected = []
    for with_examples in (False, True):
        lines = map(json.loads, locate_rows(sweep, with_examples=with_examples).read_text().splitlines())
        batches = [{key: torch.tensor([line[key]]) for key in ("input_ids", "labels")} for line in lines]
        counts = [int((batch["labels"] >= 0).sum()) for batch in batches]
        expected.append(np.average([model(**batch).loss.item() for batch in batches], weights=counts))
    expected += [trial.reports[-1].value for trial in read_journal(sweep).trials.values()]
    assert [point.nll and point.nll.value for point in curve.points] == pytest.approx(expected, rel=1e-4)
    assert not (tmp_path / "mine").exists()
    (searched,) = sweep.glob(f"evaluation/*/*/{DUPLICATES_FILE}")
    assert read_near_duplicates(searched.parent) == {"held-out": NearDuplicates(num_rows=10)}


@pytest.mark.slow
def test_more_facts_help(training: dict[str, Any], tmp_path: Path) -> None:
    """A model can know only the facts that it was trained on. All trials have the same steps."""
    rng = random.Random(0)
    facts = [(chr(code), rng.choice("ABCDEFGH")) for code in range(35, 123)]
    training |= {
        "data.train": write_rows(tmp_path / "facts.jsonl", facts),
        "data.eval": write_rows(tmp_path / "questions.jsonl", facts[::2]),
        "training.max_steps": 300,
    }
    result = raylm.sweep(training, learning_curve=True)
    print(result)
    curve = result.learning_curve
    assert curve
    assert (curve.metric, curve.more_data) == ("accuracy", "better")
    assert [point.rows for point in curve.points] == [None, None, 22, 44, 88, 88]
    assert curve.conclusion.startswith("The last doubling of the data gave +")
    assert "cannot tell" not in curve.conclusion


@pytest.mark.slow
def test_more_coin_flips_do_not_help_and_the_sweep_resumes(training: dict[str, Any], tmp_path: Path) -> None:
    """With two datasets in several windows."""
    rng = random.Random(0)
    files = [
        write_rows(tmp_path / f"{name}.jsonl", [(f"{name}{n}", rng.choice("HT")) for n in range(size)])
        for name, size in (("a", 160), ("b", 40))
    ]
    training |= {"data.train": files, "data.eval_ratio": 0.2, "data.window_bytes": 4000, "training.max_steps": 60}
    first = raylm.sweep(training, {"budget.trials": 2}, learning_curve=True)
    sweep = Path(first.sweep_dir)
    scored = {file: file.stat().st_mtime_ns for file in sweep.glob("evaluation/*/*/held-out.jsonl")}
    assert len(scored) == 4

    result = raylm.sweep(resume=sweep, overrides={"budget.trials": 4})
    print(result)
    curve = result.learning_curve
    assert curve
    assert curve.more_data == "cannot tell"
    assert "so the curve cannot tell whether more data would help" in curve.conclusion
    assert {file: file.stat().st_mtime_ns for file in scored} == scored
    assert [event.number for event in read_journal(sweep).events if event.kind == "start"] == [0, 1, 2, 3]
    runs = [locate_trial(sweep, number) for number in range(4)]
    quarter, half, full, reseeded = (set(read_trained_rows(RunDir(run))["row"].tolist()) for run in runs)
    assert quarter < half < full == reseeded
    assert len(full) + curve.num_rows == 200
    for run, point in zip(runs, curve.points[2:], strict=True):  # so each trial has held out the stored rows
        (loss,) = [line["eval/loss"] for line in read_metrics(run) if "eval/loss" in line]
        assert point.nll
        assert point.nll.value == pytest.approx(loss, rel=1e-4)
