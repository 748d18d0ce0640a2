"""Inputs and commands for trainings on isolated hosts."""

import shutil
from pathlib import Path

from tests.cluster.hosts import Hosts
from tests.support.conversations import PAIRS, write_conversations

NO_DASHBOARD = "--include-dashboard=false"
SUBMIT = ("ray", "job", "submit", "--address", "http://10.77.0.1:8265", "--working-dir", ".", "--")
ASK = """
import json, urllib.request as web
body = json.dumps({"model": "m", "prompt": "hello", "max_tokens": 4}).encode()
request = web.Request("http://10.77.0.1:8000/v1/completions", body, {"Content-Type": "application/json"})
print(web.urlopen(request, timeout=120).read().decode())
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
