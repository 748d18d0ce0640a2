"""Which cluster a command uses."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from ray._private.utils import write_ray_address

from raylm.cluster.discovery import find_cluster
from raylm.errors import ClusterError
from tests.support.conversations import PAIRS, write_conversations
from tests.support.ports import free_port
from tests.support.ray_head import BIN, HeadNode, head_node

ROOT = Path(__file__).parents[2]

ASK_FOR_NODES = """
import sys
import ray
from raylm.config.serving import ServeArgs
from raylm.config.train import TrainConfig
from raylm.serving.application import plan_for_serve
from raylm.training.planning.hardware import find_planned_machines

assert plan_for_serve(ServeArgs(model=sys.argv[1])).models[0].num_gpus == 1
machines = find_planned_machines(TrainConfig(model={"path": "m"}, data={"train": "d"}), 80)
assert machines.use_gpu and machines.total_gpus
assert not ray.is_initialized()
"""
ASK_FOR_HARDWARE = """
from raylm.cluster.connection import connect_to_ray
from raylm.cluster.hardware import find_hardware
from raylm.cluster.placement import Placement
from raylm.utils.cores import read_host_bytes
from tests.support.waiting import wait_until

with connect_to_ray(None) as ray:
    ray.get(ray.util.placement_group([{"GPU": 3}]).ready())
    wait_until(lambda: ray.available_resources()["GPU"] == 5, "the reservation")
    found = find_hardware(Placement(), use_gpu=True)
assert (found.free_gpus, found.total_gpus, found.host_bytes) == ((5,), (8,), read_host_bytes()), found
"""
SHARE_CLUSTER = """
import sys
import click
import pytest
import raylm
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.errors import ClusterError
from raylm.serving.serve_run import connect_for_serve_run
from raylm.training.launch.nodes import find_resources

model, data, output = sys.argv[1:]
with click.Context(click.Command("run"), info_name="serve run") as context:
    context.params["address"] = None
    with connect_for_serve_run(), raylm.connect() as ray:
        with pytest.raises(ClusterError, match="^cluster_address"):
            raylm.deploy(model, cluster_address="local")
        ray.get(ray.util.placement_group([{"CPU": 2}]).ready())  # like a server's replica
        raylm.evaluate(model, data=data, output=output, sample_completions=0, use_gpu="false")
        config = load_config(TrainConfig, None, {"model": model, "data": data, "use_gpu": False})
        assert find_resources(config).cpus_per_worker == 1
"""
SERVE_RUN = """
import subprocess
import sys
import raylm
from ray import serve

with raylm.connect():
    serve.start(http_options={"port": int(sys.argv[1])})
    serve.run(serve.deployment(name="other")(lambda: "hello").bind(), name="other")
    done = subprocess.run(sys.argv[2:], capture_output=True, text=True, timeout=200)
    assert "ServingError: serve run:" in done.stderr, done.stderr
    assert list(serve.status().applications) == ["other"]
"""


@pytest.fixture(scope="module")
def head() -> Iterator[HeadNode]:
    with head_node(num_cpus=4, num_gpus=8) as node:
        yield node


@pytest.mark.parametrize(
    ("address", "variable", "expected"),
    [
        ("a:1", "b:2", "a:1"),
        ("a:1", "local", "a:1"),
        (None, "b:2", "b:2"),
        ("auto", "b:2", "b:2"),
        ("local", "b:2", None),
        (None, "local", None),
        (None, "", None),
    ],
)
def test_an_address_precedes_the_variable_and_a_stale_record_is_ignored(
    address: str | None, variable: str, expected: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAY_ADDRESS", variable)
    monkeypatch.setenv("RAY_TMPDIR", str(tmp_path))
    (tmp_path / "ray").mkdir()
    write_ray_address("192.0.2.1:6379", str(tmp_path / "ray"))
    assert find_cluster(address) == expected


def test_benchmarks_ignore_running_clusters() -> None:
    command = [sys.executable, "-c", "import os, benchmarks; print(os.environ['RAY_ADDRESS'])"]
    assert subprocess.check_output(command, cwd=ROOT, env=os.environ | {"RAY_ADDRESS": "a:1"}, text=True) == "local\n"


@pytest.mark.integration
def test_only_this_users_recorded_cluster_is_found(
    head: HeadNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAY_TMPDIR", head.environment["RAY_TMPDIR"])
    assert find_cluster(None) is None  # the tests opt out
    monkeypatch.delenv("RAY_ADDRESS")
    assert str(find_cluster(None)).endswith(head.address.removeprefix("127.0.0.1"))
    assert find_cluster("local") is None
    with monkeypatch.context() as other_user:
        other_user.setattr(os, "getuid", lambda: 54321)
        assert find_cluster(None) is None
        with pytest.raises(ClusterError):
            find_cluster("auto")
    monkeypatch.setenv("RAY_TMPDIR", str(tmp_path))  # as after `ray start --temp-dir`
    assert find_cluster(None) is None
    assert find_cluster("auto")


@pytest.mark.slow
def test_plans_use_the_gpus_of_the_found_cluster(head: HeadNode, served_model_dir: Path) -> None:
    subprocess.run([sys.executable, "-c", ASK_FOR_NODES, served_model_dir], env=head.environment, check=True)


@pytest.mark.integration
def test_reserved_gpus_are_not_free(head: HeadNode) -> None:
    subprocess.run([sys.executable, "-c", ASK_FOR_HARDWARE], cwd=ROOT, env=head.environment, check=True)


@pytest.mark.slow
def test_commands_share_a_found_cluster(head: HeadNode, served_model_dir: Path, tmp_path: Path) -> None:
    write_conversations(tmp_path / "data.json", PAIRS[:4])
    program = [sys.executable, "-c", SHARE_CLUSTER, str(served_model_dir), f"{tmp_path}/data.json", f"{tmp_path}/evals"]
    environment = head.environment | {"CUDA_VISIBLE_DEVICES": "3"}
    done = subprocess.run(program, env=environment, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
    assert "RAY_ADDRESS=local" in done.stderr.partition("CUDA_VISIBLE_DEVICES")[2]
    assert "serve run" in done.stderr


@pytest.mark.slow
def test_serve_run_spares_other_applications(head: HeadNode, served_model_dir: Path) -> None:
    command = [str(BIN / "serve"), "run", "serve.chat:app", f"model={served_model_dir}"]
    program = [sys.executable, "-c", SERVE_RUN, str(free_port()), *command]
    subprocess.run(program, cwd=ROOT, env=head.environment, check=True)


@pytest.mark.slow
def test_relative_paths_work_in_another_folder_than_the_clusters(
    head: HeadNode, tiny_model_dir: Path, tmp_path: Path
) -> None:
    (tmp_path / "model").symlink_to(tiny_model_dir)
    write_conversations(tmp_path / "data.json", PAIRS[:4])
    presets = yaml.safe_load((ROOT / "raylm/data/templates/presets.yaml").read_text())
    (tmp_path / "template.yaml").write_text(yaml.safe_dump(presets["chatml"]))
    settings = ["data=data.json", "template=template.yaml", "sample_completions=0", "use_gpu=false"]
    command = [str(BIN / "raylm"), "evaluate", "model", *settings]
    done = subprocess.run(command, cwd=tmp_path, env=head.environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "connected to the Ray cluster" in done.stderr
