"""Each file in jobs/ by a real `ray job submit`, and other commands on the same cluster, which requires a token."""

import csv
import json
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.runs.metrics import read_events, read_metrics
from tests.conftest import PAIRS, write_conversations
from tests.integration.sweep_support import write_sweep
from tests.ray_start import BIN, HeadNode, head_node

ROOT = Path(__file__).parents[2]
Submit = Callable[..., subprocess.CompletedProcess[str]]

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="module")
def job_cluster() -> Iterator[HeadNode]:
    with head_node(num_cpus=4) as head:
        yield head


@pytest.fixture(scope="module")
def working_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder that jobs upload. They name its files by relative paths."""
    folder = tmp_path_factory.mktemp("working-dir")
    shutil.copytree(ROOT / "jobs", folder / "jobs", ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / "examples/tiny.yaml", folder)
    write_conversations(folder / "train.json", PAIRS)
    write_conversations(folder / "eval.json", PAIRS[:6])
    return folder


@pytest.fixture
def submit(job_cluster: HeadNode, working_dir: Path) -> Submit:
    """Returns a function that submits a module of jobs/ with arguments, and waits until the job has ended."""

    def submit_job(module: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [str(BIN / "ray"), "job", "submit", "--address", job_cluster.dashboard_url, "--working-dir", "."]
        command += ["--", "python", "-m", f"jobs.{module}", *arguments]
        output: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        return subprocess.run(command, cwd=working_dir, env=job_cluster.environment, **output)

    return submit_job


def result_of(job: subprocess.CompletedProcess[str]) -> dict[str, Any]:
    """Returns the JSON object that a job has printed. The job must have succeeded."""
    assert job.returncode == 0, job.stdout[-4000:]
    assert "succeeded" in job.stdout
    (line,) = (line for line in job.stdout.splitlines() if line.startswith("{"))
    return dict(json.loads(line))


def test_each_file_in_jobs_has_a_test() -> None:
    for file in (ROOT / "jobs").glob("[!_]*.py"):
        assert f"test_{file.stem}_runs_as_a_job" in globals()


def test_train_runs_as_a_job(submit: Submit, tiny_model_dir: Path, tmp_path: Path) -> None:
    run_dir = tmp_path / "run"
    settings = [f"model.path={tiny_model_dir}", "data.train=train.json", "data.max_seq_len=64", f"run.dir={run_dir}"]
    assert result_of(submit("train", "tiny.yaml", *settings, "--json"))["steps"] == 4
    assert [line["step"] for line in read_metrics(run_dir) if "train/loss" in line] == [1, 2, 3, 4]
    assert (run_dir / "export" / "model.safetensors").is_file()


def test_a_job_with_a_relative_run_dir_fails(submit: Submit) -> None:
    job = submit("train", "tiny.yaml", "run.dir=relative")
    assert job.returncode != 0
    assert "is a relative path, but a Ray job runs in a temporary folder" in job.stdout


def test_sweep_runs_as_a_job(submit: Submit, tiny_model_dir: Path, tmp_path: Path) -> None:
    """With two workers per trial. The base has no `run.dir`, so it has the default, which is relative. A second job
    resumes the sweep with a larger budget."""
    file = write_sweep(tmp_path, tiny_model_dir, Path("train.json"), Path("eval.json"), max_concurrent_trials=1)
    folder = tmp_path / "sweep"
    first = result_of(submit("sweep", str(file), "budget.trials=1", "resources.num_workers=2", "--json"))
    assert first["states"] == {"finished": 1}
    assert {event["workers"] for event in read_events(folder / "trials" / "0000") if "workers" in event} == {2}

    changes = ["budget.trials=2", "resources.num_workers=1", "export_best=true"]
    result = result_of(submit("sweep", "--resume", str(folder), *changes, "--json"))
    assert result["states"] == {"finished": 2}
    best, other = csv.DictReader((folder / "results.csv").read_text().splitlines())
    assert (int(best["trial"]), float(best["value"])) == (result["best"], result["value"])
    assert float(best["value"]) < float(other["value"])
    config = load_config(TrainConfig, folder / "best.yaml")
    assert config.optimizer.learning_rate == float(best["optimizer.learning_rate"])
    assert (folder / "best" / "export" / "model.safetensors").is_file()


def test_evaluate_runs_as_a_job(submit: Submit, tiny_model_dir: Path, tmp_path: Path) -> None:
    job = submit("evaluate", str(tiny_model_dir), "data=eval.json", f"output={tmp_path}/evals")
    assert job.returncode == 0, job.stdout[-4000:]
    (file,) = (tmp_path / "evals" / "tiny-llama").glob("*.jsonl")
    losses = [json.loads(line)["nats"] for line in file.read_text().splitlines()]
    assert len(losses) == 6
    assert all(nats > 0 for nats in losses)


@pytest.mark.parametrize(
    "variables", [{}, {"RAY_AUTH_MODE": "token"}, {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": "an0ther"}]
)
def test_a_command_without_the_token_says_what_to_set(
    job_cluster: HeadNode, variables: dict[str, str], tmp_path: Path
) -> None:
    environment = {name: value for name, value in job_cluster.environment.items() if not name.startswith("RAY_")}
    environment |= {"HOME": str(tmp_path), **variables}  # which has no token file
    environment |= {"RAY_gcs_server_port_wait_time_s": "2"}  # one attempt instead of 20, one a second
    command = [str(BIN / "raylm"), "deploy", "--status", f"cluster_address={job_cluster.address}"]
    done = subprocess.run(command, capture_output=True, text=True, env=environment)
    assert done.returncode == 2, done.stderr
    message = done.stderr.splitlines()[-1]
    assert message.startswith(f"error: Ray cluster {job_cluster.address}: asks for a token")
    assert "RAY_AUTH_MODE=token" in message
    assert "RAY_AUTH_TOKEN" in message
