"""Exports on a cluster whose head shares only an S3 server with its worker."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from raylm.cluster.placement import NODE_GROUP
from tests.cluster.hosts import Hosts
from tests.cluster.support import BUCKET, NO_DASHBOARD, STORAGE
from tests.support.waiting import wait_until

TRAIN = """
from pathlib import Path
from tests.support import in_process, stages, uploads
uploads.upload(Path("/mnt/model"), "s3://runs/base")
settings = stages.configure_sft("s3://runs/base", Path("/mnt/one"))
in_process.train(settings, ["output=one", "storage_path=s3://runs", "export.enabled=false"])
"""
CONVERT = """
import raylm
raylm.export("s3://runs/one", output="s3://runs/copy")
raylm.merge_adapter("s3://runs/one/adapter", "s3://runs/merged")
raylm.export_gguf("s3://runs/merged", "s3://runs/one.gguf")
"""
LIST = "print(*(entry.key for entry in bucket.objects.all()))"


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_head_holds_no_weights_unless_the_output_is_on_its_disk(
    hosts: Callable[..., Hosts], tiny_model_dir: Path
) -> None:
    two = hosts(2, shared_on="")
    head = two.folder / "h1/mnt"
    variables = {"AWS_ENDPOINT_URL": STORAGE, "HF_HOME": "/mnt/cache"}

    def call(*command: str, **changes: str) -> str:
        code, output = two.run("h1", *command, **variables | changes)
        assert code == 0, output
        return output

    shutil.copytree(tiny_model_dir, head / "model")
    two.start("h1", "sh", "-c", "python -m moto.server -H 10.77.0.1 -p 5000 >/dev/null 2>&1")
    wait_until(lambda: two.run("h1", "python", "-c", BUCKET + "bucket.create()")[0] == 0, "the bucket exists")
    call("python", "-c", TRAIN, RAY_ADDRESS="local", HF_HOME="/mnt/trainer")
    two.start_ray(0, options=f"{NO_DASHBOARD} --labels={NODE_GROUP}=head", **variables)

    export = two.start("h1", "raylm", "export", "s3://runs/one", **variables)
    assert export.stdout
    assert any("asks Ray for" in line for line in export.stdout)
    two.add_node("h2", 1, **variables)  # as an autoscaler would
    output, _ = export.communicate()
    assert export.returncode == 0, output
    assert "converting s3://runs/merged" in call("python", "-c", CONVERT), "the worker's log is shown"
    keys = set(call("python", "-c", BUCKET + LIST).split())
    assert {"one/export/config.json", "copy/config.json", "merged/config.json", "one.gguf"} <= keys
    assert not list((head / "cache").rglob("*.safetensors"))

    call("raylm", "export", "s3://runs/one", "--output", "/mnt/local")  # both hosts have their own /mnt
    assert (head / "local/model.safetensors").is_file()
