"""Generation, online training and sweeps on two nodes."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from raylm.runs.metrics import read_metrics
from tests.cluster.conftest import Hosts
from tests.cluster.support import NO_DASHBOARD, share_inputs
from tests.tiny import build_tiny_model

REWARDS = """
def vowels(completions):
    return [sum(map(text.count, "aeiou")) / (1 + len(text)) for text in completions]
"""


@pytest.fixture(scope="module")
def two(hosts: Callable[..., Hosts], tmp_path_factory: pytest.TempPathFactory) -> Hosts:
    """A cluster without a dashboard, on two hosts with 3 CPUs each."""
    cluster = hosts(2)
    share_inputs(cluster, build_tiny_model(tmp_path_factory.mktemp("hosts") / "model", hidden_size=128))
    cluster.start_ray(3, 3, options=NO_DASHBOARD)
    return cluster


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_two_hosts_generate_and_train_on_their_completions(two: Hosts) -> None:
    """Each worker of the training needs a host of its own."""
    (two.shared / "rewards.py").write_text(REWARDS)
    rows = [{"prompt": f"who are you {number}?"} for number in range(6)]
    (two.shared / "prompts.json").write_text(json.dumps(rows))
    generation = ["data=/mnt/prompts.json", "output=/mnt/answers.jsonl", "max_tokens=8", "num_replicas=2", "num_cpus=2"]
    code, output = two.run("h1", "raylm", "generate", "/mnt/model", *generation, timeout_s=900)
    assert code == 0, output
    assert len((two.shared / "answers.jsonl").read_text().splitlines()) == len(rows)
    config = {
        "model": {"path": "/mnt/model"},
        "data": {"train": "/mnt/prompts.json", "max_seq_len": 128},
        "objective": {"name": "grpo"},
        "rollout": {"rewards": "/mnt/rewards.py:vowels", "num_generations": 4, "max_tokens": 8},
        "run": {"dir": "/mnt/run"},
        "training": {"max_steps": 3, "num_epochs": 3, "global_batch_size": 2, "precision": "fp32"},
        "cluster": {"num_workers": 2, "cpus_per_worker": 2},
    }
    (two.shared / "grpo.yaml").write_text(json.dumps(config))
    code, output = two.run("h1", "raylm", "train", "/mnt/grpo.yaml", timeout_s=900)
    assert code == 0, output
    run = two.shared / "run"
    assert {path.stem for path in (run / "hosts").iterdir()} == {"h1", "h2"}
    assert [line["step"] for line in read_metrics(run) if "train/reward" in line] == [1, 2, 3]
    assert (run / "export" / "model.safetensors").is_file()


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_trials_run_on_two_hosts(two: Hosts) -> None:
    sweep = {
        "base": {"model.path": "/mnt/model", "data.train": "/mnt/data.json", "data.max_seq_len": 64},
        "set": {"training.global_batch_size": 2, "training.max_steps": 20},
        "dir": "/mnt/sweep",
        "space": {"optimizer.learning_rate": {"choice": [0.01, 0.00001]}},
        "metric": "train/loss",
        "search": "grid",
        "resources": {"cpus_per_worker": 2},
    }
    (two.shared / "sweep.yaml").write_text(json.dumps(sweep))
    code, output = two.run("h1", "raylm", "sweep", "/mnt/sweep.yaml", "--json", timeout_s=900)
    assert code == 0, output
    result = json.loads(output.splitlines()[-1])
    assert (result["best"], result["states"]) == (0, {"finished": 2})
    assert {path.stem for path in (two.shared / "sweep/trials").glob("*/hosts/*")} == {"h1", "h2"}
    export = two.shared / Path(result["export_dir"]).relative_to("/mnt")
    assert (export / "model.safetensors").is_file()
