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
from raylm.data.sources.windows import READ_FACTOR
from raylm.errors import DataError
from raylm.runs.checkpoints.layout import find_newest_checkpoint, read_meta
from raylm.runs.metrics import read_metrics
from raylm.training.callbacks import Callback, Run
from tests.data.support import chat, user, write_rows
from tests.integration.window_support import format_rows, read_steps, write_mix
from tests.support import in_process
from tests.support.processes import command_line
from tests.support.settings import PLAIN_FULL

NUM_ROWS = 160
NUM_STEPS = 40


@pytest.fixture
def settings(tiny_model_dir: Path, tmp_path: Path) -> dict[str, Any]:
    """A run over four windows and more than one epoch, in which Ray Data tokenizes each window."""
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
        "data.window_bytes": sum(file.stat().st_size for file in files) // 4 + 1,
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
    settings |= {"data.shuffle": False, "data.piece_bytes": 9000, "data.train": str(file)}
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
        assert (result.data["num_windows"], result.data["used"]) == (4, 200)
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
