"""Online training, serving and misconfigured nodes, on one cluster whose head node has no CPUs."""

import json
from collections.abc import Callable

import pytest

from raylm.runs.checkpoints.layout import list_checkpoints
from raylm.runs.metrics import read_metrics
from tests.cluster.hosts import ADDRESS, Hosts
from tests.cluster.support import ASK, NO_DASHBOARD, share_inputs, train_command
from tests.support.settings import PLAIN_FULL
from tests.support.tiny_model import build_tiny_model
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

REWARDS = """
def vowels(completions):
    return [sum(map(text.count, "aeiou")) / (1 + len(text)) for text in completions]
"""


@pytest.fixture(scope="module")
def three(hosts: Callable[..., Hosts], tmp_path_factory: pytest.TempPathFactory) -> Hosts:
    """Commands run on h1. Workers and replicas fit only on h2 and h3."""
    cluster = hosts(3)
    share_inputs(cluster, build_tiny_model(tmp_path_factory.mktemp("hosts") / "model", hidden_size=128))
    cluster.start_ray(0, 3, 3, options=f"{NO_DASHBOARD} --labels=role=head")
    return cluster


@pytest.mark.needs_vllm
def test_a_worker_trains_with_an_engine_on_another_host(three: Hosts) -> None:
    """The engine reserves no CPU and runs on h1. The worker cannot."""
    (three.shared / "rewards.py").write_text(REWARDS)
    rows = [{"prompt": f"who are you {number}?"} for number in range(6)]
    (three.shared / "prompts.json").write_text(json.dumps(rows))
    config = {
        **PLAIN_FULL,
        "model": {"path": "/mnt/model"},
        "data": {"train": "/mnt/prompts.json", "max_seq_len": 128},
        "objective": {"name": "grpo"},
        "rollout": {
            "rewards": "/mnt/rewards.py:vowels",
            "num_generations": 4,
            "max_tokens": 8,
            "label_selector": {"role": "head"},
        },
        "run": {"output": "/mnt/run"},
        "training": {"max_steps": 3, "num_epochs": 3, "global_batch_size": 2, "precision": "fp32"},
        "cluster": {"num_workers": 1, "cpus_per_worker": 2},
    }
    (three.shared / "grpo.yaml").write_text(json.dumps(config))
    code, output = three.run("h1", "raylm", "train", "/mnt/grpo.yaml", timeout_s=900)
    assert code == 0, output
    run = three.shared / "run"
    assert {path.stem for path in (run / "hosts").iterdir()} & {"h2", "h3"}
    assert [line["step"] for line in read_metrics(run) if "train/reward" in line] == [1, 2, 3]
    assert (run / "export" / "model.safetensors").is_file()


def run_refused(three: Hosts, *command: str) -> str:
    """Runs a command that must fail without a traceback, and returns its output."""
    code, output = three.run("h1", *command)
    assert code != 0, output
    assert "Traceback" not in output, output
    return output


def test_a_run_directory_that_is_not_shared_is_refused(three: Hosts) -> None:
    """h2 lacks the folder, and h3 has an unrelated run at the same path."""
    assert three.run("h3", "sh", "-c", "mkdir /root/old && touch /root/old/.raylm-run")[0] == 0
    output = run_refused(three, *train_command("/root/old"))
    assert "output: /root/old is not the same folder on h2, h3, or is read-only" in output


def test_the_cluster_check_finds_an_unshared_folder(three: Hosts) -> None:
    output = run_refused(three, "python", "-m", "cluster.check", "output=/root/runs")
    assert "fault: h2: output is not the same folder as on the driver. Mount" in output
    assert "gloo all-reduce, 3 ranks on 3 nodes" in output
    assert "GB/s bus bandwidth" in output


def test_a_model_that_only_the_driver_has_is_refused(three: Hosts) -> None:
    assert three.run("h1", "cp", "-r", "/mnt/model", "/root/model")[0] == 0
    output = run_refused(three, *train_command("/mnt/refused", "model.path=/root/model"))
    assert "does not exist on h2, h3" in output


def test_a_file_that_only_the_driver_has_is_read_there_and_tokenized_elsewhere(three: Hosts) -> None:
    assert three.run("h1", "sh", "-c", """yes '{"text": "hello world"}' | head -n 400 >/root/own.jsonl""")[0] == 0
    settings = ["model.path=/mnt/model", "data.piece_bytes=512", "data.cache=false", f"cluster.address={ADDRESS}"]
    status, output = three.run("h1", "raylm", "data", "stats", "data=/root/own.jsonl", *settings)
    assert status == 0, output
    assert "400: 400 used" in output


def test_a_preemption_notice_leads_to_a_checkpoint(three: Hosts) -> None:
    """No checkpoint is due, so only the notice can cause one. The drained node takes no more work afterwards."""
    run = three.shared / "preempted"
    settings = ["cluster.num_workers=1", "checkpoint.interval_steps=100000", "export.enabled=false"]
    settings += ["training.max_steps=100000", "training.num_epochs=100000"]
    job = three.start("h1", *train_command("/mnt/preempted", *settings))
    try:
        wait_until(lambda: job.poll() is not None or read_metrics(run), "a step has ended", timeout_s=300)
        assert not list_checkpoints(run / "checkpoints")
        [host] = {path.stem for path in (run / "hosts").iterdir()} - {"h1"}
        notice = ["--reason=DRAIN_NODE_REASON_PREEMPTION", "--reason-message=test", "--deadline-remaining-seconds=600"]
        code, output = three.run(host, "ray", "drain-node", *notice)
        assert code == 0, output
        wait_until(lambda: list_checkpoints(run / "checkpoints"), "a checkpoint exists", interval_s=0.5)
    finally:
        (run / "stop").touch()
        output, _ = job.communicate(timeout=300)
    assert job.returncode == 0, output


@pytest.mark.needs_vllm
def test_a_replica_on_another_host_responds(three: Hosts) -> None:
    """Leaves Ray Serve running, so it comes last."""
    options = ["name=m", "host=0.0.0.0", "api_key_file=none", "kv_cache_gib=0.1"]
    code, output = three.run("h1", "raylm", "deploy", "/mnt/model", *options, timeout_s=900)
    assert code == 0, output
    code, output = three.run("h1", "python", "-c", ASK)
    assert code == 0, output
    assert json.loads(output)["usage"]["completion_tokens"] == 4
    drained = {path.stem for path in three.shared.glob("preempted/hosts/*")} - {"h1"}
    for host in {"h1", "h2", "h3"} - drained:  # HAProxy's admin socket is inside
        modes = three.run(host, "sh", "-c", "stat -c %a /tmp/raylm-serve-*")[1]
        assert set(modes.split()) == {"700"}
