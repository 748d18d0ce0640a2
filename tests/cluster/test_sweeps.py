"""A sweep on a cluster that loses a trial's node."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from raylm.runs.attempts import read_attempts
from raylm.runs.metrics import read_metrics
from raylm.runs.run_dir import RunDir
from raylm.tuning.trials import read_trials
from tests.cluster.hosts import Hosts
from tests.cluster.support import NO_DASHBOARD, share_inputs
from tests.support.settings import PLAIN_FULL
from tests.support.waiting import wait_until


@pytest.mark.slow
def test_a_trial_with_streamed_data_resumes_on_another_node(hosts: Callable[..., Hosts], tiny_model_dir: Path) -> None:
    """A trial holds all CPUs of h2 or h3. Only the second one must count its steps, so it runs Ray Data itself."""
    three = hosts(3)
    share_inputs(three, tiny_model_dir)
    rows = [json.dumps({"text": f"question {number} " + "why " * 9}) for number in range(400)]
    (three.shared / "rows.jsonl").write_text("\n".join(rows))
    streaming = {"piece_bytes": 4096, "window_bytes": 16384, "cache": False, "shuffle": False}
    base = {
        **PLAIN_FULL,
        "model.path": "/mnt/model",
        "data": {"train": "/mnt/rows.jsonl", "max_seq_len": 64, **streaming},
        "training": {"global_batch_size": 1, "max_steps": 400, "eval_interval_steps": 50},
        "data.eval": "/mnt/data.json",
        "cluster.cpus_per_worker": 2,
    }
    sweep = {"base": base, "space": {"training.num_epochs": {"choice": [9, 0.125]}}, "search": "grid"}
    (three.shared / "sweep.yaml").write_text(json.dumps(sweep))
    three.start_ray(1, 2, 2, options=NO_DASHBOARD)
    code, output = three.run("h1", "raylm", "sweep", "/mnt/sweep.yaml", "output=/tmp/sweep")
    assert code == 2, output
    assert "/tmp/sweep is not the same folder on h2, h3" in output

    driver = three.start("h1", "raylm", "sweep", "/mnt/sweep.yaml", "output=/mnt/sweep", "max_concurrent_trials=1")
    folder = three.shared / "sweep"
    run = folder / "trials/0000"
    wait_until(lambda: driver.poll() is not None or RunDir(run).read_saved_step(), "it has saved", timeout_s=600)
    assert driver.poll() is None, driver.communicate()[0]
    [host] = run.glob("hosts/*.json")
    three.power_off(host.stem)
    output, _ = driver.communicate(timeout=600)
    assert [trial.state for trial in read_trials(folder).values()] == ["finished", "finished"], output
    assert "trial 0 was lost and is restarting" in output
    assert read_attempts(run)[1].first_step >= 50
    assert [line["step"] for line in read_metrics(run) if "train/loss" in line] == list(range(1, 401))
    assert (folder / "best/export/model.safetensors").is_file()
