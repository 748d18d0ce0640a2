"""Training and serving on hosts that share nothing but an S3 server."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from raylm.runs.attempts import read_attempts
from raylm.runs.checkpoints.layout import find_checkpoint, list_checkpoints, read_meta
from raylm.runs.metrics import read_metrics
from raylm.runs.row_log import read_trained_rows
from raylm.runs.run_dir import RunDir
from tests.cluster.hosts import Hosts
from tests.cluster.support import ASK, NO_DASHBOARD, train_command
from tests.support.conversations import PAIRS, write_conversations
from tests.support.suites import skip_without_vllm
from tests.support.tiny_model import build_tiny_model
from tests.support.waiting import wait_until

STORAGE = "http://10.77.0.1:5000"
BUCKET = f"import boto3, pathlib; bucket = boto3.resource('s3', endpoint_url='{STORAGE}').Bucket('runs')\n"
DOWNLOAD = """
for entry in bucket.objects.all():
    if not entry.key.endswith('/'):
        path = pathlib.Path('/mnt/bucket', entry.key)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(entry.get()['Body'].read())
        print(entry.key, entry.e_tag, entry.last_modified)
"""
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
    "training.eval_interval_steps=2",
    "checkpoint.mode=max",  # so the best checkpoint is the first one
    "export.which=best",
)


def summarize(run: Path) -> dict[str, object]:
    metas = map(read_meta, list_checkpoints(run / "checkpoints"))
    return {
        "checkpoints": {meta.step: [file["header_sha256"] for file in meta.files.values()] for meta in metas},
        "losses": [(line["step"], line.get("train/loss"), line.get("eval/loss")) for line in read_metrics(run)],
        "rows": read_trained_rows(RunDir(run)).tobytes(),
        "weights": (run / "export/model.safetensors").read_bytes(),
    }


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_a_run_survives_a_kill_during_an_upload(hosts: Callable[..., Hosts], tmp_path: Path) -> None:
    model = build_tiny_model(tmp_path / "model", hidden_size=128)
    two = hosts(2, shared_on="")
    for host in ("h1", "h2"):
        folder = two.folder / host / "mnt"
        shutil.copytree(model, folder / "model")
        write_conversations(folder / "data.json", PAIRS)
        (folder / "killer.py").write_text(KILLER)
    two.start("h1", "sh", "-c", "python -m moto.server -H 10.77.0.1 -p 5000 >/dev/null 2>&1")
    wait_until(lambda: two.run("h1", "python", "-c", BUCKET + "bucket.create()")[0] == 0, "the bucket exists")
    variables = {"AWS_ENDPOINT_URL": STORAGE, "HF_HOME": "/mnt/cache"}
    two.start_ray(3, 2, options=NO_DASHBOARD, **variables)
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
    call("raylm", "deploy", result["run_dir"], "name=m", "host=0.0.0.0", "kv_cache_gib=0.1")
    assert json.loads(call("python", "-c", ASK))["usage"]["completion_tokens"] == 4
