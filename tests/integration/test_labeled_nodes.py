"""Workers, trials, engines and replicas run on the chosen node of a cluster with two labeled nodes."""

import json
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from raylm.runs.metrics import read_events
from tests.conftest import PAIRS, write_conversations
from tests.integration.sweep_support import write_sweep
from tests.ports import free_port
from tests.ray_start import BIN, HeadNode, head_node, worker_node
from tests.tiny import build_tiny_model
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
ON_SMALL_NODE = ("label_selector.size=small", "resources.disk=0.5")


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


def assert_on_small_node(actors: list[dict[str, Any]], class_name: str) -> None:
    """Also checks the request, because Ray spreads some actors, which could be on this node by chance."""
    [actor] = select(actors, class_name)
    assert actor["size"] == "small"
    assert actor["label_selector"] == {"size": "small"}
    assert actor["required_resources"]["disk"] == 0.5


@pytest.fixture(scope="module")
def cluster() -> Iterator[LabeledCluster]:
    with (
        head_node(num_cpus=8, labels={"size": "large"}, resources={"license": 1}) as head,
        worker_node(head, num_cpus=2, labels={"size": "small"}, resources={"disk": 1, "accelerator_type:L4": 1}),
    ):
        labeled = LabeledCluster(head)
        wait_until(lambda: len(head.query("nodes")) == 2, "both nodes have joined")
        yield labeled


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_tiny_model(tmp_path_factory.mktemp("labeled") / "tiny", hidden_size=128)  # vLLM's minimum on CPUs


@pytest.fixture
def data(tmp_path: Path) -> Path:
    return write_conversations(tmp_path / "data.json", PAIRS)


@pytest.fixture
def train(model: Path, data: Path, tmp_path: Path) -> list[str]:
    """The arguments of a training of one step."""
    settings = [f"model.path={model}", f"data.train={data}", "data.max_seq_len=64", f"run.dir={tmp_path}/run"]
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


def test_a_trial_runs_on_the_node_with_its_accelerator(
    cluster: LabeledCluster, model: Path, data: Path, tmp_path: Path
) -> None:
    resources = {"accelerator_type": "L4", "gpus_per_worker": 0}
    settings = {"budget": {"trials": 1}, "set": {"training.max_steps": 3}, "max_concurrent_trials": 1}
    file = write_sweep(tmp_path, model, data, data, resources=resources, **settings)
    actors = cluster.list_started_actors("sweep", str(file))
    assert [actor["size"] for actor in select(actors, "RayTrainWorker")] == ["small"]


def test_an_evaluation_runs_on_the_chosen_node(
    cluster: LabeledCluster, model: Path, data: Path, tmp_path: Path
) -> None:
    settings = [f"data={data}", f"output={tmp_path}/evals", "limit=2", "sample_completions=0"]
    actors = cluster.list_started_actors("evaluate", str(model), *settings, *ON_SMALL_NODE)
    assert_on_small_node(actors, "LoglikelihoodScorer")


def test_an_engine_generates_on_the_chosen_node(cluster: LabeledCluster, model: Path, tmp_path: Path) -> None:
    settings = [f"output={tmp_path}/out.jsonl", "max_tokens=2", "max_model_len=64"]
    actors = cluster.list_started_actors("generate", str(model), "hello", *settings, *ON_SMALL_NODE)
    assert_on_small_node(actors, "GenerateStage")


def test_engines_and_rewards_of_a_training_have_their_own_placement(
    cluster: LabeledCluster, train: list[str], tmp_path: Path
) -> None:
    """The reward source follows the workers, and the engine does not."""
    (tmp_path / "reward.py").write_text(
        "def length(completions, **_):\n    return [len(str(c)) for c in completions]\n"
    )
    (tmp_path / "prompts.json").write_text(json.dumps([{"prompt": f"who is {number}?"} for number in range(4)]))
    online = ["objective.name=grpo", f"data.train={tmp_path}/prompts.json", "data.eval=[]"]
    rollout = [f"rewards={tmp_path}/reward.py:length", "num_generations=2", "max_tokens=4", *ON_SMALL_NODE]
    workers = ["cluster.label_selector.size=large", "cluster.resources_per_worker.license=1"]
    actors = cluster.list_started_actors(*train, *online, *workers, *(f"rollout.{item}" for item in rollout))
    assert_on_small_node(actors, "RolloutEngine")
    assert [actor["label_selector"] for actor in select(actors, "_ScorerActor")][:1] == [{"size": "large"}]
    [worker] = select(actors, "RayTrainWorker")
    assert any(name.startswith("license") for name in worker["required_resources"])


def test_a_replica_runs_on_the_chosen_node(cluster: LabeledCluster, model: Path) -> None:
    settings = [f"port={free_port()}", "max_model_len=64"]
    actors = cluster.list_started_actors("deploy", str(model), *settings, *ON_SMALL_NODE)
    try:
        assert_on_small_node(actors, "ServeReplica")
    finally:
        cluster.run("deploy", "--delete")
