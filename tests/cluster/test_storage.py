"""Training on hosts that share no folder, with results in object storage."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cluster.conftest import Hosts
from tests.cluster.support import NO_DASHBOARD, train_command
from tests.conftest import PAIRS, write_conversations
from tests.waiting import wait_until

STORAGE = "http://10.77.0.1:5000"


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_hosts_without_a_shared_folder_use_object_storage(hosts: Callable[..., Hosts], tiny_model_dir: Path) -> None:
    three = hosts(3, shared_on="")
    for host in ("h1", "h2", "h3"):
        folder = three.folder / host / "mnt"
        shutil.copytree(tiny_model_dir, folder / "model")
        write_conversations(folder / "data.json", PAIRS)
    server = "from moto.server import main; main(['-H', '10.77.0.1', '-p', '5000'])"
    three.start("h1", "python", "-c", server)
    create = f"import boto3; boto3.client('s3', endpoint_url='{STORAGE}').create_bucket(Bucket='runs')"
    wait_until(lambda: three.run("h1", "python", "-c", create)[0] == 0, "the bucket exists")
    three.start_ray(1, 2, 2, options=NO_DASHBOARD, AWS_ENDPOINT_URL=STORAGE)
    settings = ["run.storage_path=s3://runs/mine", "checkpoint.interval_steps=2"]
    code, output = three.run(
        "h1", *train_command("first", *settings, "--json"), timeout_s=900, AWS_ENDPOINT_URL=STORAGE
    )
    assert code == 0, output
    result = json.loads(output.splitlines()[-1])
    assert (result["steps"], result["export_dir"]) == (4, "s3://runs/mine/first/export")
    assert result["metrics"]["step"] == 4
    listing = f"import boto3; b = boto3.resource('s3', endpoint_url='{STORAGE}').Bucket('runs')\n"
    names = three.run("h1", "python", "-c", listing + "print(*(one.key for one in b.objects.all()))")[1].split()
    assert {"mine/first/export/model.safetensors", "mine/first/metrics.jsonl", "mine/first/report.html"} <= {*names}
    assert "mine/first/checkpoints/step-00000004/checkpoint.json" in names
