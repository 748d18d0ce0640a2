"""A run whose base model, data, cache and results are all on Google Cloud Storage (a local emulator)."""

import json
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

import raylm
from raylm.runs.attempts import read_attempts
from raylm.runs.metrics import read_metrics
from raylm.storage.paths import AnyPath, copy_file, list_names
from raylm.storage.remote_path import RemotePath
from tests.support import in_process
from tests.support.conversations import PAIRS, write_conversations
from tests.support.settings import PLAIN_FULL
from tests.support.waiting import wait_until

STALL = """
import pathlib, time
from raylm.training.callbacks import Callback

class Stall(Callback):
    def before_step(self, run):
        stalled = pathlib.Path(__file__).with_name("stalled")
        if run.step == 3 and not stalled.exists():
            stalled.touch()
            time.sleep(600)
"""


def kill_in_step_4(config: Path) -> None:
    stalled = config.with_name("stalled")
    with subprocess.Popen([sys.executable, "-m", "raylm.cli", "train", str(config)]) as driver:
        try:
            wait_until(lambda: stalled.exists() or driver.poll() is not None, "step 4 has begun")
            assert driver.poll() is None
            parent = psutil.Process(driver.pid)
            for process in (parent, *parent.children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    process.kill()
        finally:
            driver.kill()


def read_losses(run: AnyPath, name: str) -> list[float]:
    return [line[name] for line in read_metrics(run) if name in line]


@pytest.mark.slow
@pytest.mark.parametrize("store", ["gs"], indirect=True)
def test_a_killed_run_is_resumed_exported_and_evaluated_on_new_machines(
    store: RemotePath, tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    local_files = tmp_path / "machine"
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HOME", str(local_files))
    for file in tiny_model_dir.iterdir():
        copy_file(file, store / "base" / file.name)
    copy_file(write_conversations(tmp_path / "rows.json", PAIRS), store / "rows.json")
    (tmp_path / "stall.py").write_text(STALL)
    settings = {
        **PLAIN_FULL,
        "model.path": (store / "base").url,
        "data": {"train": (store / "rows.json").url, "eval_ratio": 0.4, "max_seq_len": 64},
        "data.cache": (store / "cache").url,
        "run": {"output": "one", "storage_path": (store / "runs").url},
        "training": {"max_steps": 6, "global_batch_size": 1, "resume": "auto"},
        "training.callbacks": [f"{tmp_path}/stall.py:Stall"],
        "checkpoint": {"interval_steps": 2, "keep_last": 2, "keep_best": False, "asynchronous": False},
        "metrics": {"log_interval_steps": 1, "report_to": []},
    }
    config = tmp_path / "train.yaml"
    config.write_text(json.dumps(settings))
    run = store / "runs/one"

    kill_in_step_4(config)
    assert list_names(run / "checkpoints") == ["step-00000002"]

    shutil.rmtree(local_files)
    assert in_process.train(config).export_dir == (run / "export").url
    assert [attempt.first_step for attempt in read_attempts(run)] == [0, 2]
    assert list_names(run / "checkpoints") == ["step-00000004", "step-00000006"]
    in_process.train(config, {"run.storage_path": str(tmp_path), "data.cache": False})
    uninterrupted = tmp_path / "one"
    assert read_losses(run, "train/loss") == pytest.approx(read_losses(uninterrupted, "train/loss"), rel=1e-5)

    shutil.rmtree(local_files)
    weights = (run / "export/model.safetensors").read_bytes()
    (run / "export").delete()
    assert raylm.export(run.url, "last", trust_remote_code=True).step == 6
    assert (run / "export/model.safetensors").read_bytes() == weights

    shutil.rmtree(local_files)
    stored = raylm.evaluate({"model": run.url, "sample_completions": 0, "output": "stored"})
    base = (store / "base").url  # raylm doesn't open an endpoint that only a run's files name
    expected = raylm.evaluate(
        {"model": str(uninterrupted), "against": base, "sample_completions": 0, "output": "local"}
    )
    losses = stored.rows_dataframe["nats"].dropna().tolist()  # the other rows are answers
    assert losses
    assert losses == pytest.approx(expected.rows_dataframe["nats"].dropna().tolist(), rel=1e-4)
