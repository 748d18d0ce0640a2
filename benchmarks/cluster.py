"""Measures training on several hosts: speed, and the time to recover from a lost node.

Isolated hosts on this machine (tests/cluster/hosts.sh) form a Ray cluster, which needs root. Two ranks with one CPU
each train a Llama with 13 million parameters, on one host or on two. The time after a lost node is the
time from the power failure of a worker's node to the next step of the run, which continues on a third node. The last
line of stdout is one JSON object.

    python benchmarks/cluster.py [--steps 20]
"""

import argparse
import json
import statistics
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))
from raylm.runs.metrics import read_metrics
from tests.cluster.hosts import Hosts
from tests.support.conversations import write_conversations
from tests.support.tiny_model import build_tiny_model

TEXT = "the sum of two numbers is found by adding them and checking each step with care "
SIZES = {"hidden_size": 384, "intermediate_size": 1536, "num_hidden_layers": 6, "max_position_embeddings": 512}


def start_training(hosts: Hosts, cpus: tuple[int, ...], steps: int) -> Path:
    """Starts a training on hosts with the given numbers of CPUs. Returns its run directory after some steps."""
    build_tiny_model(hosts.shared / "model", **SIZES)
    rows = [(TEXT[number % 40 :], TEXT * 4) for number in range(400)]
    write_conversations(hosts.shared / "data.json", rows)
    hosts.start_ray(*cpus)
    settings = ["model.path=/mnt/model", "data.train=/mnt/data.json", "data.max_seq_len=512", "output=/mnt/run"]
    settings += ["training.global_batch_size=4", "training.max_steps=100000", "training.num_epochs=10000"]
    settings += ["cluster.num_workers=2", "cluster.cpus_per_worker=1", "checkpoint.interval_steps=10"]
    settings += ["training.method=full", "lora=null", "training.micro_batch_tokens=512"]
    driver = hosts.start("h1", "raylm", "train", "examples/tiny.yaml", *settings)
    run = hosts.shared / "run"
    while len(read_metrics(run)) < steps:
        assert driver.poll() is None, driver.communicate()[0]
        time.sleep(0.2)
    return run


def speed(run: Path) -> float:
    """Returns the median tokens per second, without the first steps."""
    return statistics.median(line["train/tokens_per_second"] for line in read_metrics(run)[5:])


def lose_node(hosts: Hosts, run: Path) -> float:
    """Powers off a node with a worker. Returns the seconds until the next step."""
    used = {json.loads(path.read_text())["host"] for path in (run / "ranks").glob("0*.json")}
    hosts.power_off((used - {"h1"}).pop())
    lost = time.time()
    while read_metrics(run)[-1]["time"] < lost + 5:  # the other rank may finish its step
        time.sleep(0.2)
    return float(read_metrics(run)[-1]["time"]) - lost


def main() -> None:
    """Prints the measurements."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=20)
    steps = parser.parse_args().steps
    hosts = Hosts(2)
    try:
        one = speed(start_training(hosts, (1, 2), steps))
    finally:
        hosts.close()
    hosts = Hosts(4)
    try:
        run = start_training(hosts, (1, 1, 1, 1), steps)
        two = speed(run)
        recovery_s = lose_node(hosts, run)
    finally:
        hosts.close()
    print(f"one host {one:.0f} tokens per second, two hosts {two:.0f}")
    print(
        json.dumps(
            {
                "tokens/s on two hosts / on one host": round(two / one, 3),
                "next step after a lost node, s": round(recovery_s, 1),
            }
        )
    )


if __name__ == "__main__":
    main()
