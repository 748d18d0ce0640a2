"""Clusters on which a run cannot work. Each must be refused with a message that names the cause."""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cluster.conftest import Hosts
from tests.cluster.support import share_inputs, train_command

SWEEP = """
base: {model.path: /mnt/model, data.train: /mnt/data.json, data.max_seq_len: 64, training.max_steps: 2}
set: {training.global_batch_size: 2, cluster.num_workers: 2}
space: {optimizer.learning_rate: {choice: [0.001]}}
search: grid
resources: {cpus_per_worker: 2}
"""
OWN = ["raylm", "sweep", "/mnt/sweep.yaml", "dir=/root/sweep"]
CHECK = ["python", "-m", "cluster.check", "run.dir=/mnt/runs"]
OLD_RUN = "mkdir /root/old && touch /root/old/.raylm-run"
SETUPS = [  # command on h1, command on h3 before it, expected message
    (train_command("/root/old"), OLD_RUN, "run.dir: /root/old is not the same folder on h2, h3, or is read-only"),
    (train_command("/mnt/a", "model.path=/root/model"), "true", "/root/model: does not exist on h2, h3"),
    (train_command("/mnt/b"), "mount -o remount,bind,ro /mnt", "/mnt/b is not the same folder on h3, or is read-only"),
    (OWN, "mount -o remount,bind,rw /mnt", "error: all trials have failed"),
    (CHECK, "ip route add blackhole 10.77.0.2/32", "fault: h3 cannot reach the others over eth0: "),
    (train_command("/mnt/c"), "true", "the workers cannot connect to each other: port "),
]


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_wrong_setups_are_refused(hosts: Callable[..., Hosts], tiny_model_dir: Path) -> None:
    three = hosts(3)
    share_inputs(three, tiny_model_dir)
    (three.shared / "sweep.yaml").write_text(SWEEP)
    three.start_ray(1, 2, 2)
    three.run("h1", "cp", "-r", "/mnt/model", "/root/model")
    wrong = []
    for command, change, message in SETUPS:
        assert three.run("h3", "sh", "-c", change)[0] == 0
        code, output = three.run("h1", *command, timeout_s=600)
        if not code or message not in output or "Traceback" in output:
            wrong.append(f"{' '.join(command)}: exit code {code}\n{output}")
    assert not wrong, "\n\n".join(wrong)
