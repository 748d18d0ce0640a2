"""A training on a cluster that loses the node that tokenizes its data."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from raylm.runs.events import read_events
from raylm.runs.metrics import read_metrics
from tests.cluster.hosts import ADDRESS, Hosts
from tests.cluster.support import NO_DASHBOARD
from tests.integration.window_support import read_steps, write_mix
from tests.support import in_process
from tests.support.settings import PLAIN_FULL
from tests.support.waiting import wait_until

NUM_STEPS = 12
SETTINGS = {
    **PLAIN_FULL,
    "data.max_seq_len": 256,
    "data.piece_bytes": 2**15,
    "data.window_bytes": 2**20,
    "data.train": [{"path": "FOLDER/large.jsonl", "weight": 0.01}, {"path": "FOLDER/small.jsonl.gz", "weight": 0.01}],
    "model.path": "FOLDER/model",
    "training.global_batch_size": 16,
    "training.max_steps": NUM_STEPS,
    "training.precision": "fp32",
    "checkpoint.interval_steps": 1,
    "cluster.cpus_per_worker": 1,
    "metrics.report_to": [],
    "export.enabled": False,
}
"""5 MiB in five windows. With the small weights, a step takes about a fourth of a window."""


def format_settings(folder: Path) -> str:
    return json.dumps(SETTINGS).replace("FOLDER", str(folder))


def find_tokenizing_host(hosts: Hosts) -> str | None:
    """Returns a host other than the head on which a task of Ray Data tokenizes now."""
    return next((host for host in ("h2", "h3") if "tokenize_piece" in hosts.run(host, "ps", "ax", "-ww")[1]), None)


@pytest.mark.slow
def test_a_run_that_loses_the_tokenizing_node_has_the_rows_of_an_undisturbed_one(
    hosts: Callable[..., Hosts], tiny_model_dir: Path, tmp_path: Path
) -> None:
    """The head has no CPUs, so the worker of Ray Train is on one of the two other nodes, and is lost with it or not."""
    shutil.copytree(tiny_model_dir, tmp_path / "model")
    write_mix(tmp_path, 17_000, min_words=49)
    undisturbed = in_process.train(json.loads(format_settings(tmp_path)), {"run.output": str(tmp_path / "run")})
    assert undisturbed.data["num_windows"] >= 5
    expected = read_steps(tmp_path / "run")
    three = hosts(3)
    shutil.copytree(tmp_path, three.shared, dirs_exist_ok=True, ignore=shutil.ignore_patterns("run"))
    (three.shared / "run.yaml").write_text(format_settings(Path("/mnt")))
    three.start_ray(0, 2, 2, options=NO_DASHBOARD)
    run = three.shared / "run"
    options = ["output=/mnt/run", "data.cache=false", f"cluster.address={ADDRESS}"]
    job = three.start("h1", "raylm", "train", "/mnt/run.yaml", *options)
    lost = lose_tokenizing_node(three, lambda: job.poll() is not None)
    output, _ = job.communicate(timeout=600)
    assert job.returncode == 0, output
    assert lost, output
    assert read_events(run)[-1]["phase"] == "done", output
    assert read_steps(run) == expected, output


def lose_tokenizing_node(hosts: Hosts, has_ended: Callable[[], bool]) -> str | None:
    """Powers off a node that tokenizes after the first step. Returns its name, or None if the run ends first."""
    lost = None

    def lose() -> bool:
        nonlocal lost
        if read_metrics(hosts.shared / "run"):
            lost = find_tokenizing_host(hosts)
        if lost:
            hosts.power_off(lost)
        return bool(lost) or has_ended()

    wait_until(lose, "a node tokenizes", timeout_s=600, interval_s=0.2)
    return lost
