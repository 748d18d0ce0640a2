"""Two teams share one cluster with a labeled node for each. `pytest -s` shows the logs of their jobs and commands."""

import json
import shutil
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from tests.ports import free_port
from tests.ray_start import BIN, HeadNode, head_node, worker_node
from tests.serving.test_sharing import check_responds_throughout, complete
from tests.waiting import wait_until

ROOT = Path(__file__).parents[2]
SCRIPT = """
import sys
from pathlib import Path

import ray

import raylm

def make_chat(row):
    return {"prompt": f"What follows {row['id']}?", "response": str(row["id"] + 1)}

settings = {
    "model.path": Path(sys.argv[1]),
    "data.train": ray.data.range(64).map(make_chat),
    "data.max_seq_len": 128,
    "training.global_batch_size": 1,
    "training.max_steps": 4,
    "cluster.label_selector": {"team": "tools"},
    "cluster.cpus_per_worker": 1,
    "run.dir": Path(sys.argv[2]),
}
result = raylm.train(settings)
print(result, result.metrics_dataframe[["step", "train/loss"]], sep="\\n")
"""


@pytest.fixture
def head() -> Iterator[HeadNode]:
    with (
        head_node(num_cpus=4, labels={"team": "support"}) as node,
        worker_node(node, num_cpus=4, labels={"team": "tools"}),
    ):
        wait_until(lambda: len(node.query("nodes")) == 2, "both nodes have joined")
        yield node


def run(head: HeadNode, program: str, *arguments: str, folder: Path = ROOT, code: int = 0) -> str:
    """Runs a command that knows only the address of the dashboard. Returns its output."""
    environment = {**head.environment, "RAY_ADDRESS": head.dashboard_url}
    done = subprocess.run([BIN / program, *arguments], capture_output=True, text=True, env=environment, cwd=folder)
    print(f"$ {program} {' '.join(arguments)}\n{done.stderr}{done.stdout}", flush=True)
    assert done.returncode == code
    return done.stdout + done.stderr


def find_teams(head: HeadNode, class_name: str, state: str) -> dict[str, str]:
    """Returns the label `team` of the node of each actor of a class, by the id of the actor."""
    teams = {node["node_id"]: node["labels"]["team"] for node in head.query("nodes")}
    actors = [actor for actor in head.query("actors") if class_name in actor["class_name"] and actor["state"] == state]
    return {actor["actor_id"]: teams[actor["node_id"]] for actor in actors}


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_two_teams_train_and_serve_side_by_side(head: HeadNode, served_model_dir: Path, tmp_path: Path) -> None:
    checkout = tmp_path / "checkout"
    for name in ("jobs", "tune", "examples"):
        shutil.copytree(ROOT / name, checkout / name)
    project = tmp_path / "project"
    project.mkdir()
    (project / "train.py").write_text(SCRIPT)
    sweep = ["python", "-m", "jobs.sweep", "tune/lora.yaml", f"dir={tmp_path}/sweep", f"model.path={served_model_dir}"]
    sweep += ["budget.trials=2", "training.max_steps=4", "resources.label_selector.team=support"]
    sweep.append("data.max_seq_len=256")
    script = ["python", "train.py", str(served_model_dir), f"{tmp_path}/run"]
    submit = ["ray", "job", "submit", "--working-dir", ".", "--"]
    with ThreadPoolExecutor() as pool:
        sweep_job = pool.submit(run, head, *submit, *sweep, folder=checkout)
        script_job = pool.submit(run, head, *submit, *script, folder=project)
    assert "2 finished" in sweep_job.result()
    assert "step 4/4" in script_job.result()
    assert script_job.result().count("the workers have started") == 1
    assert load_config(TrainConfig, tmp_path / "sweep/best.yaml").lora.rank in (4, 8, 16, 32)
    assert sorted(find_teams(head, "RayTrainWorker", "DEAD").values()) == ["support", "support", "tools"]

    port = free_port()

    def deploy(team: str, model: Path, *settings: str, code: int = 0) -> str:
        (tmp_path / f"{team}.key").write_text(f"key-of-{team}")
        own = [f"app_name={team}", f"route_prefix=/{team}", f"name={team}", f"api_key_file={tmp_path}/{team}.key"]
        small = ["kv_cache_gib=0.1", "max_model_len=128", "engine.enforce_eager=true"]
        common = [f"port={port}", f"label_selector.team={team}", *small]
        job = ["ray", "job", "submit", "--runtime-env-json", json.dumps({"env_vars": {"TEAM": team}}), "--"]
        return run(head, *job, "raylm", "deploy", str(model), *own, *common, *settings, code=code)

    support = f"http://127.0.0.1:{port}/support"
    tools = f"http://127.0.0.1:{port}/tools"
    deploy("support", tmp_path / "sweep/best")
    deploy("tools", served_model_dir)
    replicas = find_teams(head, "ServeReplica", "ALIVE")
    assert sorted(replicas.values()) == ["support", "tools"]
    pids = {actor["actor_id"]: actor["pid"] for actor in head.query("actors")}
    assert {actor: psutil.Process(pids[actor]).environ()["TEAM"] for actor in replicas} == replicas
    assert [complete(url, "key-of-tools", "tools") for url in (tools, support)] == [200, 401]
    with check_responds_throughout(support, "key-of-support", "support"):
        assert "the model name tools" in deploy("tools", tmp_path / "run", "name=other", code=1)
        deploy("tools", tmp_path / "run")
        run(head, "raylm", "verify", tools, f"{tmp_path}/run", "--api-key-file", f"{tmp_path}/tools.key")
    remaining = replicas.keys() & find_teams(head, "ServeReplica", "ALIVE").keys()
    assert [replicas[actor] for actor in remaining] == ["support"]
    run(head, "raylm", "deploy", "--status")
