"""Workers run on the chosen node of a cluster with two labeled nodes."""

import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from raylm.runs.metrics import read_events
from tests.conftest import PAIRS, write_conversations
from tests.ray_start import BIN, HeadNode, head_node, worker_node
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


@dataclass(frozen=True)
class LabeledCluster:
    """Drivers run on the large head node, which Ray prefers. The small node has two CPUs."""

    head: HeadNode

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        environment = {**self.head.environment, "RAY_ADDRESS": self.head.address}
        return subprocess.run([BIN / "raylm", *arguments], capture_output=True, text=True, env=environment, cwd=ROOT)

    def list_started_actors(self, *arguments: str) -> list[dict[str, Any]]:
        """Runs a command. Returns Ray's records of its actors, each with the label `size` of its node."""
        earlier = {actor["actor_id"] for actor in self.head.query("actors")}
        done = self.run(*arguments)
        assert done.returncode == 0, done.stderr[-3000:]
        sizes = {node["node_id"]: node["labels"]["size"] for node in self.head.query("nodes")}
        actors = [actor for actor in self.head.query("actors") if actor["actor_id"] not in earlier]
        return [{**actor, "size": sizes.get(actor["node_id"])} for actor in actors]


def select(actors: list[dict[str, Any]], class_name: str) -> list[dict[str, Any]]:
    return [actor for actor in actors if class_name in actor["class_name"]]


@pytest.fixture(scope="module")
def cluster() -> Iterator[LabeledCluster]:
    with (
        head_node(num_cpus=8, labels={"size": "large"}, resources={"license": 1}) as head,
        worker_node(head, num_cpus=2, labels={"size": "small"}, resources={"disk": 1}),
    ):
        labeled = LabeledCluster(head)
        wait_until(lambda: len(head.query("nodes")) == 2, "both nodes have joined")
        yield labeled


@pytest.fixture
def data(tmp_path: Path) -> Path:
    return write_conversations(tmp_path / "data.json", PAIRS)


@pytest.fixture
def train(tiny_model_dir: Path, data: Path, tmp_path: Path) -> list[str]:
    """The arguments of a training of one step."""
    settings = [f"model.path={tiny_model_dir}", f"data.train={data}", "data.max_seq_len=64", f"run.dir={tmp_path}/run"]
    return ["train", "examples/tiny.yaml", *settings, "training.max_steps=1", "cluster.start_timeout_s=120"]


def test_an_elastic_run_has_as_many_workers_as_the_chosen_node_can_run(
    cluster: LabeledCluster, train: list[str], tmp_path: Path
) -> None:
    """Ray Train would wait for four workers, because the other node has space for them."""
    elastic = ["cluster.num_workers=[1,4]", "cluster.cpus_per_worker=1", "training.global_batch_size=4"]
    actors = cluster.list_started_actors(*train, *elastic, "cluster.label_selector.size=small")
    assert [actor["size"] for actor in select(actors, "RayTrainWorker")] == ["small", "small"]
    assert {event["workers"] for event in read_events(tmp_path / "run") if "workers" in event} == {2}


def test_a_selector_that_no_node_matches_is_an_error(cluster: LabeledCluster, train: list[str]) -> None:
    done = cluster.run(*train, "cluster.label_selector.size=huge")
    assert done.returncode == 2, done.stderr
    assert "1 node with the labels size=large and the resources license=1; 1 node with the labels size=s" in done.stderr
