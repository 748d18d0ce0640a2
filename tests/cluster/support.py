"""Inputs and commands for trainings on isolated hosts."""

import shutil
from collections.abc import Mapping
from pathlib import Path

from raylm.runs.checkpoints.layout import list_checkpoints, read_meta
from raylm.runs.metrics import read_metrics
from raylm.runs.row_log import read_trained_rows
from raylm.runs.run_dir import RunDir
from tests.cluster.hosts import Hosts
from tests.support.conversations import PAIRS, write_conversations
from tests.support.waiting import wait_until

NO_DASHBOARD = "--include-dashboard=false"
SUBMIT = ("ray", "job", "submit", "--address", "http://10.77.0.1:8265", "--working-dir", ".", "--")
ASK = """
import json, urllib.request as web
body = json.dumps({"model": "m", "prompt": "hello", "max_tokens": 4}).encode()
request = web.Request("http://10.77.0.1:8000/v1/completions", body, {"Content-Type": "application/json"})
print(web.urlopen(request, timeout=120).read().decode())
"""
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


def train_command(run_dir: str, *options: str) -> list[str]:
    """Returns a full fine-tuning of the tiny model by two workers, which need a host each with 2 or 3 CPUs."""
    command = ["raylm", "train", "examples/tiny.yaml", "model.path=/mnt/model", "data.train=/mnt/data.json"]
    command += ["data.max_seq_len=64", "training.method=full", "lora=null", f"output={run_dir}"]
    command += ["optimizer.learning_rate=1e-3", "schedule.warmup_steps=0"]
    return [*command, "training.global_batch_size=2", "cluster.num_workers=2", "cluster.cpus_per_worker=2", *options]


def share_inputs(hosts: Hosts, model: Path) -> None:
    """Copies the model and a dataset to the folder that the hosts share."""
    shutil.copytree(model, hosts.shared / "model")
    write_conversations(hosts.shared / "data.json", PAIRS)


def start_bucket_cluster(two: Hosts, model: Path, scripts: Mapping[str, str]) -> dict[str, str]:
    """Starts an S3 server and Ray on two hosts, each with its own inputs. Returns the variables that commands need."""
    for host in ("h1", "h2"):
        folder = two.folder / host / "mnt"
        shutil.copytree(model, folder / "model")
        write_conversations(folder / "data.json", PAIRS)
        for name, code in scripts.items():
            (folder / name).write_text(code)
    two.start("h1", "sh", "-c", "python -m moto.server -H 10.77.0.1 -p 5000 >/dev/null 2>&1")
    wait_until(lambda: two.run("h1", "python", "-c", BUCKET + "bucket.create()")[0] == 0, "the bucket exists")
    variables = {"AWS_ENDPOINT_URL": STORAGE, "HF_HOME": "/mnt/cache"}
    two.start_ray(3, 2, options=NO_DASHBOARD, **variables)
    return variables


def summarize(run: Path) -> dict[str, object]:
    """Returns what must be the same in two downloaded runs."""
    metas = map(read_meta, list_checkpoints(run / "checkpoints"))
    return {
        "checkpoints": {meta.step: [file["header_sha256"] for file in meta.files.values()] for meta in metas},
        "losses": [(line["step"], line.get("train/loss"), line.get("eval/loss")) for line in read_metrics(run)],
        "rows": read_trained_rows(RunDir(run)).tobytes(),
        "weights": (run / "export/model.safetensors").read_bytes(),
    }
