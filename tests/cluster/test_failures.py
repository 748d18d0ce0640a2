"""A training on a cluster that loses a node's network, then gains a node. test_lost_tokens.py powers one off."""

import shutil
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from raylm.runs.events import read_events
from raylm.runs.metrics import read_metrics
from tests.cluster.hosts import Hosts
from tests.cluster.support import SUBMIT, share_inputs, train_command
from tests.support import rank_notes
from tests.support.waiting import wait_until


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_a_job_from_outside_survives_a_lost_node_and_grows_onto_a_new_one(
    hosts: Callable[..., Hosts], tiny_model_dir: Path
) -> None:
    """h4 joins the cluster only at the end. h2 and h3 can run a worker each."""
    four = hosts(4)
    share_inputs(four, tiny_model_dir)
    four.start_ray(1, 2, 2)
    code, output = four.run("h4", *train_command("/mnt/run"))
    assert code == 2, output
    assert "this machine is not one of its nodes. Submit the command as a job" in output
    run = four.shared / "run"
    command = train_command("/mnt/run", "cluster.num_workers=[1,2]", "checkpoint.interval_steps=10")
    command += ["training.max_steps=50000", "training.num_epochs=10000", "cluster.resize_interval_s=10"]
    shutil.copy(rank_notes.__file__, four.shared)
    command += ["training.callbacks=[/mnt/rank_notes.py:NoteProcess]", "cluster.stuck_timeout_s=90"]
    job = four.start("h4", *SUBMIT, *command)

    def wait_for(condition: Callable[[], bool], what: str) -> None:
        wait_until(lambda: job.poll() is not None or condition(), what, timeout_s=600, interval_s=0.5)
        assert job.poll() is None, job.communicate()[0]

    def wait_for_a_step_after(moment: float) -> None:
        wait_for(lambda: any(line["time"] > moment for line in read_metrics(run)[-1:]), "a step has ended")

    def count_workers() -> int:
        return next(event["workers"] for event in reversed(read_events(run)) if "workers" in event)

    def wait_until_two_workers_train() -> None:
        wait_for(lambda: count_workers() == 2, "the group has two workers")
        wait_for_a_step_after(time.time())

    wait_for_a_step_after(0)
    wait_until_two_workers_train()
    lost = rank_notes.read_process(run, 1)["host"]
    four.cut(lost)
    wait_for_a_step_after(time.time() + 5)
    assert count_workers() == 1
    four.add_node("h4", cpus=2)
    wait_until_two_workers_train()
    # Without a network, the worker can't reach the supervisor, and ends by itself.
    wait_until(lambda: "ray::RayTrainWorker" not in four.run(lost, "ps", "ax")[1], "it has ended", timeout_s=120)
    (run / "stop").touch()
    output, _ = job.communicate(timeout=300)
    assert job.returncode == 0, output
    assert output.count("The workers were lost and are restarting") == 1
    steps = [line["step"] for line in read_metrics(run)]
    assert steps == list(range(1, len(steps) + 1))
