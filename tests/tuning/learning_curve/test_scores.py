"""Learning curves of a tiny model on a Ray cluster."""

import json
import random
from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.runs.metrics import read_metrics
from raylm.runs.row_log import read_trained_rows
from raylm.runs.run_dir import RunDir
from raylm.tuning.journal import read_journal
from raylm.tuning.learning_curve.held_out import locate_rows
from raylm.tuning.trial_configs import locate_trial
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


def test_a_trial_and_the_base_model_are_scored_like_the_references(
    training: dict[str, Any], tiny_model_dir: Path, tmp_path: Path
) -> None:
    """The rows are a Python object, and the method is LoRA. The budget ends the sweep after its first trial."""
    import torch
    from transformers import AutoModelForCausalLM

    rows = [{"prompt": f"q{n}", "completion": f"a{n}"} for n in range(50)]
    training |= {"data.train": rows, "data.eval_ratio": 0.2, "training.method": "lora"}
    result = raylm.sweep(training, {"budget.trials": 1}, learning_curve=True)
    assert result.learning_curve
    base, prompted, quarter, *others = result.learning_curve.points
    model = AutoModelForCausalLM.from_pretrained(tiny_model_dir)
    for point in (base, prompted):
        file = locate_rows(Path(result.sweep_dir), with_examples=point is prompted)
        lines = [json.loads(line) for line in file.read_text().splitlines()]
        batches = [{key: torch.tensor([values]) for key, values in line.items()} for line in lines]
        nats = sum(model(**batch, num_items_in_batch=1).loss.item() for batch in batches)
        assert point.nll
        assert point.nll.value == pytest.approx(nats / sum((batch["labels"] >= 0).sum() for batch in batches), rel=1e-4)
    assert quarter.nll
    assert (quarter.rows, quarter.nll.value) == (10, pytest.approx(result.value, rel=1e-4))
    assert not any(point.nll for point in others)
    assert str(result).endswith("cannot tell whether more data would help, because trials 1, 2, 3 have no result.")
    assert not (tmp_path / "mine").exists()


@pytest.mark.slow
def test_more_facts_help(training: dict[str, Any], tmp_path: Path) -> None:
    """A model can know only the facts that it was trained on. All trials have the same steps."""
    rng = random.Random(0)
    facts = [(chr(code), rng.choice("ABCDEFGH")) for code in range(35, 123)]
    training |= {
        "data.train": write_rows(tmp_path / "facts.jsonl", facts),
        "data.eval": write_rows(tmp_path / "questions.jsonl", facts[::2]),
        "training.max_steps": 400,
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
