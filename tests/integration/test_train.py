"""`raylm.train` on a Ray cluster: Ray Data, Ray Train, checkpoints and export."""

import json
import os
import re
import signal
import threading
import time
from datetime import date, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import psutil
import pytest
import torch

import raylm
from raylm.errors import CheckpointError, ClusterError, DataError, ModelError, RaylmError
from raylm.runs.deletion import delete_run
from raylm.runs.events import read_events
from raylm.runs.metrics import read_metrics
from raylm.training.callbacks import Callback, Run, StepResult
from tests.support import in_process
from tests.support.conversations import PAIRS, write_conversations
from tests.support.processes import command_line
from tests.support.settings import PLAIN_FULL
from tests.support.tiny_model import build_tiny_model
from tests.support.waiting import wait_until
from tests.trainer.support import read_checkpoint

pytestmark = pytest.mark.usefixtures("ray_cluster")


@pytest.fixture
def settings(tiny_model_dir: Path, write_dataset: Any, tmp_path: Path) -> dict[str, Any]:
    return {
        **PLAIN_FULL,
        "model.path": str(tiny_model_dir),
        "data.train": str(write_dataset(PAIRS)),
        "data.max_seq_len": 64,
        "run.output": str(tmp_path / "run"),
        "training": {"num_epochs": 2, "global_batch_size": 4, "precision": "fp32"},
        "optimizer.learning_rate": 1e-2,
        "metrics.report_to": [],
        "cluster.cpus_per_worker": 1,
    }


@pytest.fixture(scope="module")
def watched(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """Settings of LMFlow's first example: GPT-2's architecture without chat template, Alpaca rows in LMFlow's format,
    and template `disable`. The runs are long enough to be killed, and have evaluations, checkpoints and a malformed
    row."""
    from transformers import GPT2Config, GPT2LMHeadModel

    from tests.support.tiny_model import build_tokenizer

    folder = tmp_path_factory.mktemp("watched")
    tokenizer = build_tokenizer()
    tokenizer.chat_template = None
    tokenizer.bos_token = tokenizer.eos_token = "<|endoftext|>"
    torch.manual_seed(0)
    sizes = {"vocab_size": len(tokenizer), "n_positions": 64, "n_embd": 32, "n_layer": 2, "n_head": 2}
    config = GPT2Config(**sizes, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0)
    GPT2LMHeadModel(config).save_pretrained(folder / "gpt2")
    tokenizer.save_pretrained(folder / "gpt2")
    instances = [{"input": f"Instruction: {question}", "output": answer} for question, answer in PAIRS]
    (folder / "plain.json").write_text(json.dumps({"type": "text2text", "instances": instances}))
    rows: list[Any] = [{"instruction": question, "output": answer} for question, answer in PAIRS]
    (folder / "alpaca.json").write_text(json.dumps([*rows[:17], {"instruction": 3}, *rows[17:]]))
    (folder / "eval.json").write_text(json.dumps(rows[:7]))
    sources = [str(folder / "plain.json"), {"path": str(folder / "alpaca.json"), "weight": 2}]
    return {
        **PLAIN_FULL,
        "model.path": str(folder / "gpt2"),
        "data": {"train": sources, "eval": str(folder / "eval.json"), "max_seq_len": 64},
        "data.template": "disable",
        "data.on_bad_row": "quarantine",
        "training": {"method": "lora", "max_steps": 12, "num_epochs": 9, "global_batch_size": 9, "precision": "fp32"},
        "training.eval_interval_steps": 3,
        "training.micro_batch_tokens": 64,
        "lora.rank": 4,
        "optimizer.learning_rate": 1e-3,
        "checkpoint.interval_steps": 3,
        "metrics.report_to": [],
        "cluster.cpus_per_worker": 1,
    }


@pytest.fixture(scope="module")
def one(ray_cluster: Any, watched: dict[str, Any], tmp_path_factory: pytest.TempPathFactory) -> Any:
    """The result of an undisturbed run with one worker."""
    return in_process.train(watched, {"run.output": str(tmp_path_factory.mktemp("one") / "run")})


def _losses(run_dir: str | Path) -> list[float]:
    return [line["train/loss"] for line in read_metrics(Path(run_dir)) if "train/loss" in line]


def _final_state(run_dir: str | Path) -> dict[str, torch.Tensor]:

    newest = sorted((Path(run_dir) / "checkpoints").glob("step-*"))[-1]
    return read_checkpoint(newest)


class CountRanks(Callback):
    def start(self, run: Run) -> None:
        run.log({"my/ranks": run.strategy.world_size})


class StopAfterOneStep(Callback):
    def after_step(self, run: Run, result: StepResult) -> None:
        run.stop("to be resumed")


class WaitToBeKilled(Callback):
    def start(self, run: Run) -> None:
        self.is_doomed = run.step == 1

    def before_step(self, run: Run) -> None:
        if self.is_doomed and run.step == 7:
            time.sleep(600)


def test_two_workers_of_which_one_is_killed_equal_one(watched: dict[str, Any], one: Any, tmp_path: Path) -> None:
    """Ray Train starts both again, from the newest complete checkpoint rather than the one that the run resumed from.
    The ranks have different numbers of labels. Two workers evaluate seven rows, each once."""
    run = tmp_path / "two"
    settings = {"run.output": str(run), "training.resume": "auto"}
    in_process.train(watched, {**settings, "export.enabled": False}, callbacks=[StopAfterOneStep()])
    killed: list[int] = []

    def kill_once() -> None:
        wait_until(lambda: len(_losses(run)) == 7 and any((run / "checkpoints").glob("step-*6")), "step 7")
        for process in psutil.Process().children(recursive=True):
            if not killed and "RayTrainWorker" in command_line(process):
                os.kill(process.pid, signal.SIGKILL)
                killed.append(process.pid)

    thread = threading.Thread(target=kill_once, daemon=True)
    thread.start()
    two = raylm.train(watched, {**settings, "cluster.num_workers": 2}, callbacks=[CountRanks(), WaitToBeKilled()])
    thread.join(timeout=10)
    assert killed
    assert [event["step"] for event in read_events(run) if "workers" in event] == [0, 1, 6]
    assert two.metrics["my/ranks"] == 2
    np.testing.assert_allclose(_losses(run), _losses(one.run_dir), rtol=1e-5)
    assert len(_losses(run)) == one.steps
    warnings = [event for event in read_events(run) if "The workers were lost" in event.get("warning", "")]
    assert [event["phase"] for event in warnings] == ["restarting the workers"]
    lost = warnings[0]["warning"]
    assert "host memory" in lost or "unavailable" in lost  # a busy Ray may not have confirmed the death yet
    for key in ("eval/loss", "eval/loss_tokens"):
        assert two.metrics[key] == pytest.approx(one.metrics[key], rel=1e-5)
    first = _final_state(one.run_dir)
    second = _final_state(two.run_dir)
    assert all(torch.allclose(first[name], second[name], atol=1e-4) for name in first)
    assert two.export_dir is not None
    exported = Path(two.export_dir)
    assert {"config.json", "generation_config.json", "model.safetensors", "chat_template.jinja"} <= {
        file.name for file in exported.iterdir()
    }
    assert two.report == str(run / "report.html")
    report = Path(two.report).read_text()
    assert '<span class="badge good">done</span>' in report
    for label, value in (("workers", 2), ("strategy", "ddp"), ("rows read", 2 * len(PAIRS) + 1)):
        assert f"<tr><th>{label}</th><td>{value}</td></tr>" in report
    assert f"<td>{json.loads((run / 'data-eval.json').read_text())['rows']}</td>" in report
    assert {"starting", "tokenizing", "placing the model", "exporting"} <= set(re.findall("<th>(.*?)</th>", report))
    assert json.loads((run / "data.json").read_text())["used"] == 2 * len(PAIRS)
    delete_run(run)
    assert {path.name for path in run.iterdir()} == {".raylm-run", ".rayignore"}  # it knows all its other files


@pytest.mark.parametrize(
    ("override", "kind", "message"),
    [
        ({"data.train": "absent.json"}, DataError, "there is no such file or folder"),
        ({"model.path": "./absent"}, ModelError, "there is no such file or folder"),
        ({"data.max_seq_len": 512}, ModelError, "512 exceeds the maximum context"),
        ({"cluster.num_workers": 2, "cluster.cpus_per_worker": 9}, ClusterError, "need 18 CPUs, but the cluster has 6"),
        ({"cluster.use_gpu": True}, ClusterError, "1 worker needs 1 GPU, but the cluster has 0"),
        ({"training.method": "lora", "lora.target_modules": ["W_pack"]}, ModelError, "match no linear module"),
        ({"training.resume": "/absent/step-1"}, CheckpointError, "there is no such checkpoint"),
    ],
)
def test_faults_are_raised_as_themselves(
    settings: dict[str, Any], override: dict[str, Any], kind: type[RaylmError], message: str
) -> None:
    with pytest.raises(kind, match=message):
        in_process.train(settings, override)


def test_malformed_rows_stop_a_run(settings: dict[str, Any], write_dataset: Any) -> None:
    rows: list[Any] = [*PAIRS]
    rows[17] = {"messages": [{"role": "bot", "content": "x"}]}
    with pytest.raises(DataError, match=r"bad\.json: instance 17 \(line 1\): role 'bot' is not one of"):
        in_process.train(settings, {"data.train": str(write_dataset(rows, "bad.json"))})


def test_a_base_model_learns_a_preset_and_is_exported_with_it(
    watched: dict[str, Any], one: Any, tmp_path: Path
) -> None:
    from transformers import AutoTokenizer

    assert (one.steps, one.stopped) == (12, None)
    assert one.outcome["loss"].endswith("(validation, step 12)")
    assert one.outcome["loss"] in " ".join(str(one).split())
    assert (one.data["rows"], one.data["used"]) == (2 * len(PAIRS) + 1, 2 * len(PAIRS))
    assert one.data["rejected"] == {"malformed": 1}
    (line,) = (Path(one.run_dir) / "rejected.jsonl").read_text().splitlines()
    assert json.loads(line)["index"] == 17
    assert (Path(one.adapter_dir) / "adapter_model.safetensors").is_file()
    exported = AutoTokenizer.from_pretrained(one.export_dir)
    messages = [{"role": "user", "content": "hi"}, {"role": "assistant", "content": "yes"}]
    assert exported.apply_chat_template(messages, tokenize=False) == "<|endoftext|>hiyes<|endoftext|>"
    overrides = {"data.template": "auto", "data.truncation": "keep_start", "run.output": str(tmp_path / "auto")}
    auto = in_process.train(watched, overrides)
    text = AutoTokenizer.from_pretrained(auto.export_dir).apply_chat_template(messages, tokenize=False)
    assert text == "<|endoftext|>User: hi\n\nAssistant:\nyes<|endoftext|>"


@pytest.fixture
def older_run(settings: dict[str, Any], tmp_path: Path) -> Path:
    """A run of 2 steps with LoRA, of which only the configuration and the checkpoint are left."""
    overrides = {"training.method": "lora", "training.max_steps": 2, "lora.alpha": 32.0, "export.enabled": False}
    in_process.train(settings, overrides)
    delete_run(tmp_path / "run", keep=("config.yaml", "checkpoints"))
    return tmp_path / "run"


def test_an_export_with_other_settings_than_the_training_is_refused(older_run: Path) -> None:
    config = older_run / "config.yaml"
    config.write_text(config.read_text().replace("alpha: 32.0", "alpha: 8.0"))
    with pytest.raises(CheckpointError, match=r"lora\.alpha was 32\.0 and is now 8\.0"):
        raylm.export(older_run)


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        (["run.overwrite=true", "data.train=BAD"], r"bad\.json: instance 17 \(line 1\): role 'bot' is not one of"),
        (["run.overwrite=true", "cluster.num_workers=9", "training.global_batch_size=9"], "the cluster has 6"),
        (["training.resume=auto", "lora.alpha=8"], r"lora\.alpha was 32\.0 and is now 8\.0"),
        (
            ["training.resume=auto", "data.sample=0.5"],
            r"data\.sample was 1\.0 and is now 0\.5",
        ),
    ],
)
def test_a_start_that_is_refused_leaves_the_earlier_run_as_it_is(
    older_run: Path, overrides: list[str], message: str
) -> None:
    bad = write_conversations(older_run.parent / "bad.json", [*PAIRS[:17], {"messages": [{"role": "bot"}]}])
    before = {file: file.read_bytes() for file in older_run.rglob("*") if file.is_file() and file.name != ".raylm-run"}
    with pytest.raises(RaylmError, match=message):
        in_process.train(older_run / "config.yaml", [override.replace("BAD", str(bad)) for override in overrides])
    assert {file: file.read_bytes() for file in before if file.is_file()} == before
    assert not (older_run / "events.jsonl").exists()


def test_a_run_with_the_current_date_in_its_template_resumes_the_next_day(
    settings: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`data.eval_ratio` selects the same rows, and the prompts show the day of the first start."""
    template = build_tiny_model(tmp_path / "model") / "chat_template.jinja"
    template.write_text("{{ strftime_now('%d %b %Y') }}\n" + template.read_text())

    def train(day: int, **training: Any) -> Any:
        today = SimpleNamespace(today=lambda: date(2026, 12, day))
        monkeypatch.setattr("raylm.config.data.datetime", SimpleNamespace(date=today), raising=False)
        clock = SimpleNamespace(now=lambda: datetime(2026, 12, day, 9))
        monkeypatch.setattr("transformers.utils.chat_template_utils.datetime", clock)
        changes = {"model.path": str(tmp_path / "model"), "data.eval_ratio": 0.2, "data.cache": False}
        return in_process.train(
            settings, {**changes, **{f"training.{name}": value for name, value in training.items()}}
        )

    train(23, max_steps=1)
    assert train(24, max_steps=2, resume="auto").steps == 2
    assert "date: '2026-12-23'" in (tmp_path / "run" / "config.yaml").read_text()


def test_resuming_extends_a_run_and_refuses_another(
    watched: dict[str, Any], one: Any, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The tracker cannot be reached, which does not end the run. Extends the run of this module, so it is the last
    test."""
    for name, value in (("TIMEOUT", "2"), ("MAX_RETRIES", "0")):
        monkeypatch.setenv(f"MLFLOW_HTTP_REQUEST_{name}", value)
    resume = {"run.output": one.run_dir, "training.resume": "auto", "metrics.report_to": ["mlflow"]}
    resume["metrics.mlflow.tracking_uri"] = "http://127.0.0.1:9"
    with pytest.raises(CheckpointError, match=r"lora\.rank was 4 and is now 8"):
        in_process.train(watched, {**resume, "lora.rank": 8})
    with caplog.at_level("INFO", "raylm"):
        again = in_process.train(watched, {**resume, "training.max_steps": 14})
    assert again.steps == 14
    assert re.search(r"step-00000012: step 13 of 14, learning rate \S+ \(with the previous 12 steps: ", caplog.text)
    older = {**resume, "training.resume": f"{one.run_dir}/checkpoints/step-00000012"}
    with pytest.raises(CheckpointError, match=r"has its own checkpoints \(newest: step-00000014"):
        in_process.train(watched, older)
    assert [line["step"] for line in read_metrics(Path(one.run_dir)) if "train/loss" in line] == [*range(1, 15)]
