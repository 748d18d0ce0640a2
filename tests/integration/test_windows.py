"""Trainings on data of several windows. tests/cluster/test_lost_tokens.py has those that lose a node."""

import json
import random
import shutil
from collections import Counter
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import raylm
from raylm.data.streaming.window_reader import WindowedDataset
from raylm.data.streaming.windows import READ_FACTOR
from raylm.errors import CheckpointError, DataError
from raylm.runs.attempts import read_attempts
from raylm.runs.checkpoints.layout import find_newest_checkpoint, read_meta
from raylm.runs.control import REQUESTED
from raylm.runs.metrics import read_metrics
from raylm.training.callbacks import Callback, Run, StepResult
from raylm.tuning.trials import read_trials
from tests.data.support import chat, user, write_rows
from tests.integration.window_support import format_rows, read_steps, write_mix
from tests.support import in_process
from tests.support.processes import command_line
from tests.support.settings import PLAIN_FULL
from tests.support.suites import slow_after

NUM_ROWS = 160
NUM_STEPS = 40


@pytest.fixture
def settings(tiny_model_dir: Path, tmp_path: Path) -> dict[str, Any]:
    """A run over five windows and more than one epoch, in which Ray Data tokenizes each window."""
    return {
        **PLAIN_FULL,
        "model.path": str(tiny_model_dir),
        "data.train": [str(tmp_path / name) for name in write_mix(tmp_path, NUM_ROWS)],
        "data.max_seq_len": 64,
        "data.piece_bytes": 512,
        "data.window_bytes": 3200,
        "data.cache": str(tmp_path / "cache"),
        "run.output": str(tmp_path / "run"),
        "training.global_batch_size": 14,
        "training.max_steps": NUM_STEPS,
        "training.precision": "fp32",
        "metrics.report_to": [],
        "export.enabled": False,
    }


@pytest.mark.slow
def test_a_sorted_file_in_a_mix_is_learned_from_four_windows(
    ray_cluster: Any, settings: dict[str, Any], tmp_path: Path
) -> None:
    """One window reaches 100%. Trained label by label, the model would only know the last label."""
    rng = random.Random(0)

    def make_noise() -> str:
        return "".join(rng.choices("abcdefghijklmnop", k=8))

    labeled = [chat(make_noise() + str(label) * 4, "WXYZ"[label]) for label in range(4) for _ in range(200)]
    general = [chat(make_noise(), make_noise()) for _ in range(1600)]
    files = [write_rows(tmp_path / "own.jsonl", labeled), write_rows(tmp_path / "general.jsonl", general)]
    settings |= {
        "data.train": list(map(str, files)),
        "data.piece_bytes": 2**21,
        "data.window_bytes": sum(file.stat().st_size for file in files) * 2 // 7 + 1,
        "training.global_batch_size": 14,
        "training.max_steps": None,
        "training.num_epochs": 1,
        "optimizer.learning_rate": 5e-3,
        "export.enabled": True,
    }
    result = in_process.train(settings)
    assert result.data["num_windows"] == 4
    prompts = [[user(make_noise() + str(number % 4) * 4)] for number in range(100)]
    tokenizer = AutoTokenizer.from_pretrained(result.export_dir)
    ids = tokenizer.apply_chat_template(prompts, add_generation_prompt=True, return_dict=False)
    model = AutoModelForCausalLM.from_pretrained(result.export_dir)
    answers = [int(model(torch.tensor([prompt])).logits[0, -1].argmax()) for prompt in ids]
    assert tokenizer.decode(answers) == "WXYZ" * 25


@pytest.fixture(params=slow_after(1, [0.7, 1.4]), ids=["too_low", "too_high"])
def misestimated(
    request: pytest.FixtureRequest, settings: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> dict[str, Any]:
    """One epoch of a weighted mix with held-out rows, whose length the driver gets wrong."""
    estimate_scale = WindowedDataset.estimate_scale
    monkeypatch.setattr(WindowedDataset, "estimate_scale", lambda *inputs: request.param * estimate_scale(*inputs))
    large, small = settings["data.train"]
    return settings | {
        "data.train": [large, {"path": small, "weight": 2}],
        "data.piece_bytes": 2**21,
        "data.eval_ratio": 0.1,
        "training.max_steps": None,
        "training.num_epochs": 1,
        "training.eval_on_start": "auto",
        "training.evals_per_epoch": "auto",
        "schedule.name": "linear",
        "checkpoint.keep_last": 9,
    }


class StopAtStep(Callback):
    """Stops as a signal would."""

    def __init__(self, step: int) -> None:
        self._step = step

    def after_step(self, run: Run, result: StepResult) -> None:
        if run.step == self._step:
            run.stop(REQUESTED)


def test_a_misestimated_epoch_has_every_row_and_ends_with_its_data(
    ray_cluster: Any, misestimated: dict[str, Any], tmp_path: Path
) -> None:
    """It's interrupted near its end, which is after the estimate that's too low."""
    run = tmp_path / "run"
    assert in_process.train(misestimated, callbacks=[StopAtStep(14)]).stopped == REQUESTED
    result = in_process.train(misestimated, {"training.resume": "auto"})
    estimate = read_attempts(run)[0].num_steps
    assert abs(estimate - result.steps) > 2
    assert (result.stopped, result.metrics["train/epoch"], result.data["used"]) == (None, 1, 200)
    uses = Counter(row for step in read_steps(run) for row in step)
    assert len(uses) == 200 - result.data["for_evaluation"] < 195
    assert {(row[0], count) for row, count in uses.items()} == {(0, 1), (1, 2)}
    lines = read_metrics(run)
    assert [line["step"] for line in lines if "eval/loss" in line] == [0, result.steps]
    assert read_meta(find_newest_checkpoint(run / "checkpoints")).eval_loss == result.metrics["eval/loss"]
    rates = [line["train/learning_rate"] for line in lines if "train/loss" in line]
    assert rates == pytest.approx([rates[0] * max(1, estimate - step) / estimate for step in range(result.steps)])

    assert in_process.train(misestimated, {"training.resume": "auto"}).steps == result.steps
    assert len(read_attempts(run)) == 2, "the finished run isn't started again"
    with pytest.raises(CheckpointError, match="learning_rate"):
        in_process.train(misestimated, {"training.resume": "auto", "optimizer.learning_rate": 0.5})


@pytest.mark.slow
def test_a_misestimated_run_resumes_exactly_on_two_workers(misestimated: dict[str, Any], tmp_path: Path) -> None:
    misestimated |= {"training.num_epochs": 2, "cluster.cpus_per_worker": 1, "checkpoint.interval_steps": 20}
    with raylm.connect(num_cpus=3):
        alone = in_process.train(misestimated)
        fork = {"run.output": str(tmp_path / "two"), "training.resume": str(tmp_path / "run/checkpoints/step-00000020")}
        two = raylm.train(misestimated, fork | {"cluster.num_workers": 2, "training.strategy": "deepspeed"})
    assert read_steps(tmp_path / "two")[20:] == read_steps(tmp_path / "run")[20:]
    assert (two.steps, two.stopped) == (alone.steps, None)
    assert two.metrics["eval/loss"] == pytest.approx(alone.metrics["eval/loss"], rel=1e-3)


@pytest.mark.slow
def test_trials_that_outlast_their_estimate_or_end_early_finish(
    ray_cluster: Any, settings: dict[str, Any], tmp_path: Path
) -> None:
    """Half of the rows are too long, and each trial's small first window has a different share of them."""
    rng = random.Random(0)
    rows = [chat(f"q{number}", "a" * rng.choice([1, 70])) for number in range(80)]
    num_usable = sum(row["messages"][1]["content"] == "a" for row in rows)
    del settings["run.output"], settings["export.enabled"]
    settings |= {
        "data.train": str(write_rows(tmp_path / "rows.jsonl", rows)),
        "data.eval": str(write_rows(tmp_path / "eval.jsonl", [chat("q", "a")])),
        "data.max_bad_ratio": 1,
        "data.piece_bytes": 2**21,
        "training.global_batch_size": 1,
        "training.max_steps": None,
        "training.num_epochs": 1,
        "training.eval_interval_steps": 2,
    }
    space = {"data.window_bytes": {"choice": [1000, 1500, 3000]}}
    raylm.sweep({"base": settings, "space": space, "search": "grid", "output": str(tmp_path / "sweep")})
    estimates = [read_attempts(run)[0].num_steps for run in (tmp_path / "sweep/trials").iterdir()]
    assert min(estimates) < num_usable - 2 < num_usable < max(estimates)
    for trial in read_trials(tmp_path / "sweep").values():
        assert (trial.state, trial.last.step, trial.last.progress) == ("finished", num_usable, 100)
        assert trial.reports[-2].progress < 100


class KillFeeder(Callback):
    """Kills the process of the feeder before some steps."""

    def __init__(self, parent: int, steps: tuple[int, ...]) -> None:
        """parent: id of the process that has started Ray."""
        self._parent = parent
        self._steps = steps

    def before_step(self, run: Run) -> None:
        if run.strategy.rank == 0 and run.step in self._steps:
            processes = psutil.Process(self._parent).children(recursive=True)
            (feeder,) = (process for process in processes if command_line(process).startswith("ray::Feeder"))
            feeder.kill()


@pytest.mark.slow
def test_a_bad_row_in_a_later_window_leaves_a_checkpoint_from_which_quarantine_continues(
    ray_cluster: Any, settings: dict[str, Any], tmp_path: Path
) -> None:
    """The steps are those of a run that has skipped the row from the start, and has counted its steps first."""
    file = tmp_path / "large.jsonl"
    file.write_text(format_rows(range(150)) + '{"messages": []}\n' + format_rows(range(150, NUM_ROWS)))
    bad_line = format_rows(range(150)).count("\n") + 1
    settings |= {"data.shuffle": False, "data.piece_bytes": 9000, "data.train": str(file), "data.on_bad_row": "error"}
    run = tmp_path / "run"
    with pytest.raises(DataError, match=rf"large\.jsonl: line {bad_line}: has no messages") as caught:
        in_process.train(settings)
    checkpoint = find_newest_checkpoint(run / "checkpoints")
    assert checkpoint
    meta = read_meta(checkpoint)
    assert meta.step == read_metrics(run)[-1]["step"] > 5
    assert meta.window_start[1] > 0
    assert f"quarantine to skip it. A changed file needs a new run. Step {meta.step} has a" in str(caught.value)

    settings["data.on_bad_row"] = "quarantine"
    result = in_process.train(settings, {"training.resume": "auto"})
    assert (result.steps, result.data["used"], result.data["rejected"]) == (NUM_STEPS, NUM_ROWS, {"malformed": 1})
    assert [json.loads(line)["line"] for line in (run / "rejected.jsonl").read_text().splitlines()] == [bad_line]
    by_epochs = {"run.output": str(tmp_path / "epochs"), "training.max_steps": None, "training.num_epochs": 1}
    epoch = in_process.train(settings, by_epochs)
    steps = read_steps(tmp_path / "epochs")
    assert steps == read_steps(run)[: epoch.steps]
    assert sorted(Counter(row for step in steps for row in step).values()) == [1] * NUM_ROWS
    assert epoch.metrics["train/epoch"] == 1


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_steps_do_not_depend_on_resuming_the_feeder_or_the_cache(settings: dict[str, Any], tmp_path: Path) -> None:
    settings |= {"cluster.cpus_per_worker": 1, "checkpoint": {"interval_steps": 28, "keep_last": 9}}
    settings |= {"training.global_batch_size": 20, "training.micro_batch_tokens": 32}
    with raylm.connect(num_cpus=5):
        result = in_process.train(settings)
        assert (result.data["num_windows"], result.data["used"]) == (5, 200)
        expected = read_steps(tmp_path / "run")
        assert len(expected) == NUM_STEPS
        losses = [line["train/loss"] for line in read_metrics(tmp_path / "run")]
        lines = (tmp_path / "large.jsonl").read_text().split("\n")
        explained = [row for row in raylm.explain(tmp_path / "run", step=20, count=99) if "large" in row.row]
        assert explained
        for row in explained:
            prompt = json.loads(lines[int(row.row.partition(":")[2]) - 1])["prompt"]
            assert row.text.startswith(f"<|im_start|>user\n{prompt}<|im_end|>\n<|im_start|>assistant\n⟦")

        killed = {"run.output": str(tmp_path / "killed"), "data.cache": False}
        raylm.train(settings, killed, callbacks=[KillFeeder(psutil.Process().pid, (1, 7))])
        assert read_steps(tmp_path / "killed") == expected

        for folder in ("tokens", "rows", "pieces"):
            deleted, damaged, *_ = sorted((tmp_path / "cache" / folder).glob("[!.]*"))
            deleted.unlink()
            damaged.write_bytes(damaged.read_bytes()[:-40] + bytes(40))
        shutil.rmtree(tmp_path / f"run/checkpoints/step-{NUM_STEPS:08d}")
        in_process.train(settings, {"training.resume": "auto"})
    assert read_steps(tmp_path / "run") == expected
    assert [line["train/loss"] for line in read_metrics(tmp_path / "run")] == pytest.approx(losses, rel=1e-3)


class CountTokenized(Callback):
    """Logs the number of files in the cache before the first step."""

    def before_step(self, run: Run) -> None:
        if run.step == 0:
            run.log({"cache/files": len(list(Path(str(run.config.data.cache), "tokens").glob("[!.]*")))})


@pytest.mark.slow
def test_training_starts_before_the_later_windows_are_tokenized(
    ray_cluster: Any, settings: dict[str, Any], tmp_path: Path
) -> None:
    write_mix(tmp_path, 10 * NUM_ROWS)
    result = in_process.train(settings, {"training.max_steps": 12}, callbacks=[CountTokenized()])
    num_pieces = len(json.loads((tmp_path / "run/pieces.json").read_text())["pieces"])
    pieces_per_window = num_pieces / result.data["num_windows"] + 2  # a window shares a piece of each dataset
    assert result.data["num_windows"] > 30
    assert 0 < result.metrics["cache/files"] <= (READ_FACTOR + 2) * pieces_per_window
    assert result.data["rows"] < 300, "a short run never reads the other windows"
