"""A training on a cluster that loses nodes."""

import json
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from raylm.runs.metrics import read_metrics
from tests.cluster.conftest import Hosts
from tests.cluster.support import share_inputs, train_command
from tests.waiting import wait_until


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_a_job_from_outside_continues_without_two_lost_nodes(hosts: Callable[..., Hosts], tiny_model_dir: Path) -> None:
    """h5 is not a node of the cluster. h2, h3 and h4 can run a worker each."""
    five = hosts(5)
    share_inputs(five, tiny_model_dir)
    five.start_ray(1, 2, 2, 2)
    code, output = five.run("h5", *train_command("/mnt/run"))
    assert code == 2, output
    assert "this machine is not one of its nodes. Submit the command as a job" in output
    run = five.shared / "run"
    settings = train_command("/mnt/run", "cluster.num_workers=[1,2]", "checkpoint.interval_steps=10")[2:]
    settings += ["training.max_steps=50000", "training.num_epochs=10000"]
    submit = ["ray", "job", "submit", "--address", "http://10.77.0.1:8265", "--working-dir", ".", "--"]
    job = five.start("h5", *submit, "python", "-m", "jobs.train", *settings)

    def wait_for_a_step_after(moment: float) -> None:
        def has_stepped() -> bool:
            return any(line["time"] > moment for line in read_metrics(run)[-1:])

        wait_until(lambda: job.poll() is not None or has_stepped(), "a step has ended", timeout_s=600, interval_s=0.5)
        assert job.poll() is None, job.communicate()[0]

    wait_for_a_step_after(0)
    lost = []
    for end in (five.cut, five.power_off):
        lost.append(json.loads((run / "ranks" / "00001.json").read_text())["host"])
        end(lost[-1])
        wait_for_a_step_after(time.time() + 5)
    # Without a network, the worker still sees the run directory, and has ended by itself.
    wait_until(lambda: "ray::RayTrainWorker" not in five.run(lost[0], "ps", "ax")[1], "it has ended", timeout_s=120)
    (run / "stop").touch()
    output, _ = job.communicate(timeout=300)
    assert job.returncode == 0, output
    assert output.count("The workers were lost and start again") == 2
    steps = [line["step"] for line in read_metrics(run)]
    assert steps == list(range(1, len(steps) + 1))
