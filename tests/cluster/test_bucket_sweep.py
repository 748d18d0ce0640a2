"""From a sweep to a server, on a head and two workers that share nothing but an S3 server."""

import csv
import io
import json
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cluster.hosts import Hosts
from tests.cluster.support import ASK, SUBMIT
from tests.support.conversations import PAIRS, write_conversations
from tests.support.suites import skip_without_vllm
from tests.support.tiny_model import build_tiny_model
from tests.support.waiting import wait_until

STORAGE = "http://10.77.0.4:5000"
VARIABLES = {"AWS_ENDPOINT_URL": STORAGE, "HF_HOME": "/mnt/cache"}
BUCKET = f"import boto3, pathlib; bucket = boto3.resource('s3', endpoint_url='{STORAGE}').Bucket('runs')\n"
UPLOAD = """
bucket.create()
for file in pathlib.Path('/mnt').rglob('*.*'):
    bucket.upload_file(str(file), str(file.relative_to('/mnt')))
"""
STALL = """
import time, raylm

class Stall(raylm.Callback):
    def after_step(self, run, result):
        if run.config.optimizer.name == "lion" and run.step == 25 and not run.job.attempt_number:
            time.sleep(3600)
"""
SWEEP = (
    *("raylm", "sweep", "s3://runs/model", "data=s3://runs/train.json", "eval=s3://runs/eval.json", "max_seq_len=64"),
    *("optimizer=[adamw,lion]", "search=grid", "method=full", "strategy=deepspeed", "deepspeed.stage=3"),
    *("num_workers=2", "cpus_per_worker=2", "global_batch_size=2", "max_steps=40", "eval_interval_steps=10"),
    *("checkpoint.interval_steps=20", "callbacks=/mnt/stall.py:Stall", "output=s3://runs/sweep", "resume=auto"),
)


@pytest.mark.slow
@pytest.mark.timeout(2400)
def test_a_sweep_outlives_its_cluster_and_its_winner_is_served(hosts: Callable[..., Hosts], tmp_path: Path) -> None:
    """h4 is the storage. As in the templates, the head offers no CPUs."""
    four = hosts(4, shared_on="")
    inputs = four.folder / "h4/mnt"
    shutil.copytree(build_tiny_model(tmp_path / "model", hidden_size=128), inputs / "model")
    write_conversations(inputs / "train.json", PAIRS[12:])
    write_conversations(inputs / "eval.json", PAIRS[:12])
    for host in ("h1", "h2", "h3"):
        (four.folder / host / "mnt/stall.py").write_text(STALL)
    four.start("h4", "sh", "-c", "python -m moto.server -H 10.77.0.4 -p 5000 >/dev/null 2>&1")
    wait_until(lambda: four.run("h4", "python", "-c", BUCKET + UPLOAD)[0] == 0, "the bucket has the inputs")

    def call(*command: str) -> str:
        code, output = four.run("h4", *command, timeout_s=900)
        assert code == 0, output
        return output

    def list_keys() -> list[str]:
        return call("python", "-c", BUCKET + "for entry in bucket.objects.all(): print(entry.key)").split()

    def read(key: str) -> str:
        return call("python", "-c", BUCKET + f"print(bucket.Object('{key}').get()['Body'].read().decode(), end='')")

    four.start_ray(0, 3, 3, **VARIABLES)
    job = four.start("h4", *SUBMIT, *SWEEP)
    wait_until(
        lambda: job.poll() is not None or "sweep/trials/0001/checkpoints/step-00000020/checkpoint.json" in list_keys(),
        "the second trial is halfway",
        timeout_s=900,
        interval_s=1,
    )
    assert job.poll() is None, job.communicate()[0]
    for host in ("h1", "h2", "h3"):
        four.replace(host)
    job.kill()
    job.communicate()
    states = [json.loads(read(f"sweep/trials/000{number}/trial.json"))["state"] for number in (0, 1)]
    assert states == ["finished", "unfinished"]

    four.start_ray(0, 3, 3, **VARIABLES)
    call(*SUBMIT, *SWEEP)
    trials = list(csv.DictReader(io.StringIO(read("sweep/results.csv"))))
    assert {(trial["optimizer.name"], trial["state"]) for trial in trials} == {
        ("adamw", "finished"),
        ("lion", "finished"),
    }
    attempts = [read(f"sweep/trials/000{number}/attempts.jsonl").splitlines() for number in (0, 1)]
    assert [[json.loads(line)["first_step"] for line in lines] for lines in attempts] == [[0], [0, 20]]
    lines = map(json.loads, read("sweep/trials/0001/metrics.jsonl").splitlines())
    assert [line["step"] for line in lines if "eval/loss" in line] == list(range(10, 41, 10))
    assert read("sweep/best") == f"trials/000{trials[0]['trial']}"

    call(*SUBMIT, "raylm", "evaluate", "s3://runs/sweep/best", "output=s3://runs/evaluation", "num_cpus=2")
    assert any(key.startswith("evaluation/") and key.endswith(".html") for key in list_keys())
    assert any(key.startswith(".raylm-cache/") for key in list_keys())
    assert not list(four.folder.glob("h1/mnt/**/*.safetensors"))

    skip_without_vllm()
    call(
        *SUBMIT,
        "raylm",
        "deploy",
        "s3://runs/sweep/best",
        "name=m",
        "host=0.0.0.0",
        "api_key_file=none",
        "kv_cache_gib=0.1",
        "num_cpus=2",
    )
    assert json.loads(call("python", "-c", ASK))["usage"]["completion_tokens"] == 4
