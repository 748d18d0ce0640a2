"""A ZeRO-3 run on two nodes that share only an S3 server ends the same, whichever of its processes fails."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from raylm.runs.events import read_events
from tests.cluster.hosts import Hosts
from tests.cluster.support import BUCKET, DOWNLOAD, start_bucket_cluster, summarize, train_command
from tests.support.tiny_model import build_tiny_model

FAULTS = """
import os, pathlib, signal, time
import psutil, ray, raylm
from raylm.runs.checkpoints.layout import find_newest_checkpoint

def find(word):
    for process in psutil.process_iter(["cmdline"]):
        if word in " ".join(process.info["cmdline"] or ()) and process.pid != os.getpid():
            yield process

def kill(word):
    for process in find(word):
        process.kill()

def freeze(word):
    for process in find(word):
        process.suspend()
        os.system(f"setsid sh -c 'sleep 75; kill -CONT {process.pid}' &")

def call_on_head(function):
    remote = ray.remote(num_cpus=0, resources={"node:__internal_head__": 0.001})(function)
    return ray.get(remote.remote())

class Faults(raylm.Callback):
    def start(self, run):
        self.first_step = run.step

    def before_step(self, run):
        case = pathlib.Path(run.config.run.output).name
        if run.strategy.rank != 1 or self.first_step or run.step != 3:
            return
        while not find_newest_checkpoint(run.job.run_dir.checkpoints):
            time.sleep(0.1)
        if case == "worker":
            os.kill(os.getpid(), signal.SIGKILL)
        elif case == "supervisor":
            call_on_head(lambda: kill("ray::RunSupervisor"))
        elif case == "frozen":
            call_on_head(lambda: freeze("ray::RunSupervisor"))
        elif case == "driver":
            call_on_head(lambda: kill("output=driver"))
            time.sleep(600)
        elif case == "hang":
            time.sleep(600)
"""
SETTINGS = (
    *("storage_path=s3://runs", "resume=auto", "strategy=deepspeed", "max_steps=8", "checkpoint.interval_steps=2"),
    *("training.callbacks=[/mnt/faults.py:Faults]", "data.eval=/mnt/data.json", "eval_interval_steps=2"),
    *("metrics.log_interval_steps=1", "stuck_timeout_s=45"),
)


@pytest.mark.slow
@pytest.mark.timeout(2400)
def test_each_failure_ends_with_the_same_weights_and_metrics(hosts: Callable[..., Hosts], tmp_path: Path) -> None:
    two = hosts(2, shared_on="")
    model = build_tiny_model(tmp_path / "model", hidden_size=128)
    variables = start_bucket_cluster(two, model, {"faults.py": FAULTS})
    stored = two.folder / "h1/mnt/bucket"

    def call(*command: str) -> tuple[int, str]:
        return two.run("h1", *command, timeout_s=900, **variables)

    assert call(*train_command("driver", *SETTINGS))[0] != 0
    code, listing = two.run("h2", "raylm", "runs", "s3://runs", "--json", **variables)
    assert (code, '"state": "training"' in listing or '"state": "saving"' in listing) == (0, True), listing
    outputs = {}
    for case in ("driver", "whole", "worker", "supervisor", "hang", "frozen"):
        code, outputs[case] = call(*train_command(case, *SETTINGS))
        assert code == 0, outputs[case]
    shutil.rmtree(stored, ignore_errors=True)
    call("python", "-c", BUCKET + DOWNLOAD)
    for case in outputs:
        assert summarize(stored / case) == summarize(stored / "whole"), case
    starts = {case: [line["step"] for line in read_events(stored / case) if "workers" in line] for case in outputs}
    assert starts == {case: [0] if case in ("whole", "supervisor") else [0, 2] for case in outputs}
    assert "host memory" not in outputs["frozen"]
    (restart,) = [line for line in outputs["hang"].splitlines() if "are restarting" in line]
    assert "rank 1 (process" in restart
    assert "Faults.before_step" in restart
    assert "rank 0 (" not in restart
