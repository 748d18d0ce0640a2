"""Training and serving on hosts that share nothing but an S3 server."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from raylm.runs.attempts import read_attempts
from raylm.runs.checkpoints.layout import find_checkpoint
from tests.cluster.hosts import Hosts
from tests.cluster.support import ASK, BUCKET, DOWNLOAD, start_bucket_cluster, summarize, train_command
from tests.support.suites import skip_without_vllm
from tests.support.tiny_model import build_tiny_model

KILLER = """
import itertools, os, pathlib, signal, time
from raylm.runs.checkpoints import shard
from raylm.training.callbacks import Callback

class Killer(Callback):
    def start(self, run):
        serialize = shard.serialize_shard
        steps = itertools.count(2, 2)

        def die_in_step_6(tensors, **options):
            chunks = serialize(tensors, **options)
            yield from itertools.islice(chunks, 5)
            if next(steps) == 6:
                # Waits for the other rank's shard.
                while not (run.job.run_dir.checkpoints / "step-00000006").glob("*.safetensors"):
                    time.sleep(0.1)
                os.kill(os.getpid(), signal.SIGKILL)
            yield from chunks

        if run.strategy.rank == 1 and pathlib.Path(run.config.run.output).name == "killed" and run.step == 0:
            shard.serialize_shard = die_in_step_6
"""
SETTINGS = (
    "run.storage_path=s3://runs",
    "training.resume=auto",
    "training.strategy=deepspeed",
    "deepspeed.stage=3",
    "training.max_steps=8",
    "training.callbacks=[/mnt/killer.py:Killer]",
    "cluster.max_failures=0",
    "metrics.log_interval_steps=1",
    "checkpoint.interval_steps=2",
    "checkpoint.keep_last=1",
    "data.eval=/mnt/data.json",
    "data.allow_eval_overlap=true",
    "training.eval_interval_steps=2",
    "checkpoint.mode=max",  # so the best checkpoint is the first one
    "export.which=best",
)


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_a_run_survives_a_kill_during_an_upload(hosts: Callable[..., Hosts], tmp_path: Path) -> None:
    model = build_tiny_model(tmp_path / "model", hidden_size=128)
    two = hosts(2, shared_on="")
    variables = start_bucket_cluster(two, model, {"killer.py": KILLER})
    stored = two.folder / "h1/mnt/bucket"

    def call(*command: str, exit_code: int = 0) -> str:
        code, output = two.run("h1", *command, timeout_s=900, **variables)
        assert code == exit_code, output
        return output

    def submit(name: str, exit_code: int = 0) -> str:
        for cache in [*two.folder.glob("h*/mnt/cache/raylm-0"), *two.folder.glob("h*/root/.cache/raylm-0")]:
            shutil.rmtree(cache)
        output = call(*train_command(name, *SETTINGS, "--json"), exit_code=exit_code)
        return "".join(line for line in output.splitlines() if line.startswith('{"run_dir"'))

    def download() -> str:
        shutil.rmtree(stored, ignore_errors=True)
        return call("python", "-c", BUCKET + DOWNLOAD)

    submit("whole")
    submit("killed", exit_code=2)
    download()
    assert len(list(stored.glob("killed/checkpoints/step-00000006/*.safetensors"))) == 1
    assert find_checkpoint(stored / "killed/checkpoints", "last").name == "step-00000004"

    result = json.loads(submit("killed"))
    objects = download()
    assert (result["steps"], result["exported_step"], result["export_dir"]) == (8, 2, "s3://runs/killed/export")
    assert summarize(stored / "killed") == summarize(stored / "whole")
    assert [attempt.first_step for attempt in read_attempts(stored / "killed")] == [0, 4]
    assert len(list(two.folder.glob("h*/mnt/cache/raylm-0/runs/*/killed"))) == 2
    assert not list(two.folder.glob("h*/mnt/cache/**/*.safetensors"))

    assert json.loads(submit("killed")) == result
    assert download() == objects

    skip_without_vllm()
    call("raylm", "deploy", result["run_dir"], "name=m", "host=0.0.0.0", "api_key_file=none", "kv_cache_gib=0.1")
    assert json.loads(call("python", "-c", ASK))["usage"]["completion_tokens"] == 4
