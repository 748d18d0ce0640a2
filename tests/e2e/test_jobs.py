"""Each file in jobs/ by a real `ray job submit`, and other commands on the same cluster, which requires a token."""

import csv
import json
import re
import secrets
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, Request, build_opener

import pytest

import raylm
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.runs.checkpoints.layout import list_checkpoints, read_meta
from raylm.runs.metrics import read_events, read_metrics
from raylm.tuning.journal import read_journal
from tests.conftest import PAIRS, write_conversations
from tests.integration.sweep_support import write_sweep
from tests.ray_start import BIN, HeadNode, head_node
from tests.waiting import wait_until

ROOT = Path(__file__).parents[2]
Submit = Callable[..., subprocess.CompletedProcess[str]]

LONG_STEP = """
import time
from raylm.training.callbacks import Callback

class LongStep(Callback):
    def before_step(self, run):
        if run.step == 2:
            (run.job.run.path.parent / "in-step-3").touch()
            while not (run.job.run.path / "stop").exists():
                time.sleep(0.1)
            time.sleep(8)
"""
"""A callback with which step 3 ends 8 s after a request to stop, which is longer than Ray's default limit."""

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


class OwnFolderJobs:
    """Submits `raylm` commands from a folder without a checkout. Its package has another hash in each job."""

    def __init__(self, head: HeadNode, folder: Path) -> None:
        self.folder = folder
        self._head = head
        self._id = ""
        write_conversations(folder / "train.json", PAIRS)
        write_conversations(folder / "eval.json", PAIRS[:6])
        shutil.copy(ROOT / "examples/tiny.yaml", folder)
        (folder / "long_step.py").write_text(LONG_STEP)

    def start(self, *arguments: str, program: str = "raylm", stop_wait_s: int | None = None) -> None:
        """Submits a job without waiting for it."""
        self._id = secrets.token_hex(8)
        (self.folder / "notes.txt").write_text(self._id)
        options = ["--no-wait", "--submission-id", self._id, "--working-dir", "."]
        if stop_wait_s:
            options += ["--runtime-env-json", json.dumps({"env_vars": {"RAY_JOB_STOP_WAIT_TIME_S": str(stop_wait_s)}})]
        self._run_ray_job("submit", *options, "--", program, *arguments)

    def wait_for(self, condition: Callable[[], object], what: str) -> None:
        """Waits for a condition. Fails if the job ends before it."""
        wait_until(lambda: condition() or self._has_ended(), what)
        assert condition(), self._request("GET", "/logs")["logs"]

    def stop(self) -> str:
        """Runs `ray job stop`, and returns the log."""
        self._run_ray_job("stop", "--no-wait", self._id)
        return self.finish("STOPPED")

    def stop_at_once(self) -> str:
        """Sends the request of `ray job stop` without the seconds in which the command starts. Returns the log."""
        self._request("POST", "/stop")
        return self.finish("STOPPED")

    def finish(self, status: str = "SUCCEEDED") -> str:
        """Waits until the job has ended with a status, and returns its log."""
        wait_until(self._has_ended, "the job has ended", interval_s=0.5)
        log = str(self._request("GET", "/logs")["logs"])
        assert self._request("GET", "")["status"] == status, log
        return log

    def _has_ended(self) -> bool:
        return self._request("GET", "")["status"] not in ("PENDING", "RUNNING")

    def _run_ray_job(self, *arguments: str) -> None:
        environment = self._head.environment | {"RAY_API_SERVER_ADDRESS": self._head.dashboard_url}  # as in README
        command = [str(BIN / "ray"), "job", *arguments]
        done = subprocess.run(command, cwd=self.folder, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr

    def _request(self, method: str, path: str) -> dict[str, Any]:
        request = Request(f"{self._head.dashboard_url}/api/jobs/{self._id}{path}", method=method)
        request.add_header("authorization", f"Bearer {self._head.environment['RAY_AUTH_TOKEN']}")
        with build_opener(ProxyHandler({})).open(request) as response:
            return dict(json.load(response))


@pytest.fixture
def jobs(job_cluster: HeadNode, tmp_path: Path) -> OwnFolderJobs:
    return OwnFolderJobs(job_cluster, tmp_path / "own")


def list_files_with_job_paths(folder: Path) -> list[Path]:
    """Returns the files that name the temporary folder of a job, except Ray's own."""
    files = (path for path in folder.rglob("*") if path.is_file() and "ray" not in path.relative_to(folder).parts)
    return [file for file in files if b"_ray_pkg_" in file.read_bytes()]


def read_ray_train_state(run_dir: Path) -> dict[str, Any]:
    """Returns what Ray Train's controller has recorded about the reports of the last attempt."""
    return dict(json.loads(max(run_dir.glob("ray/*/checkpoint_manager_snapshot.json")).read_text()))


def list_saved_steps(run_dir: Path) -> list[int]:
    return [read_meta(path).step for path in list_checkpoints(run_dir / "checkpoints")]


def result_of(job: subprocess.CompletedProcess[str]) -> dict[str, Any]:
    """Returns the JSON object that a job has printed. The job must have succeeded."""
    assert job.returncode == 0, job.stdout[-4000:]
    assert "succeeded" in job.stdout
    (line,) = (line for line in job.stdout.splitlines() if line.startswith("{"))
    return dict(json.loads(line))


def test_each_file_in_jobs_has_a_test() -> None:
    for file in (ROOT / "jobs").glob("[!_]*.py"):
        assert f"test_{file.stem}_runs_as_a_job" in globals()


def test_train_runs_as_a_job(
    submit: Submit, working_dir: Path, tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from ray.train import Checkpoint

    run_dir = tmp_path / "run"
    settings = [f"model.path={tiny_model_dir}", "data.train=train.json", "data.max_seq_len=64", f"run.dir={run_dir}"]
    job = submit("train", "tiny.yaml", *settings, "data.eval=eval.json", "--json")
    assert result_of(job)["steps"] == 4
    assert [line["step"] for line in read_metrics(run_dir) if "train/loss" in line] == [1, 2, 3, 4]
    assert (run_dir / "export" / "model.safetensors").is_file()

    block = r"  strategy +single\n  workers +1 on CPU\n  precision +\w+\n  steps +4\n"
    assert "the model uses the attention implementation segments" in job.stdout
    assert re.search(f"{block}  run directory  {run_dir}\n", job.stdout), job.stdout
    assert re.search(r"^[\d-]{10} [\d:]{8} INFO .*step 4/4  loss \S+  [\d,]+ tokens/s", job.stdout, re.MULTILINE)
    assert "starting Ray" not in job.stdout
    assert "core_worker.cc" not in job.stdout

    state = read_ray_train_state(run_dir)
    (reported,) = state["checkpoint_results"]
    assert state["current_report_index"] == 2  # the metrics of the first step, and the checkpoint
    assert reported["metrics"]["eval/loss"] == result_of(job)["metrics"]["eval/loss"]
    (pointer,) = run_dir.glob(f"ray/*/{reported['checkpoint_dir_name']}")
    assert Checkpoint.from_directory(pointer).get_metadata() == {"checkpoint": f"{run_dir}/checkpoints/step-00000004"}
    assert not list(run_dir.glob("ray/**/*.safetensors"))

    assert not list_files_with_job_paths(run_dir)
    monkeypatch.chdir(working_dir)
    assert raylm.evaluate({"model": str(run_dir), "output": str(tmp_path / "evals"), "sample_completions": 0}).results
    assert "⟦" in raylm.explain(run_dir, step=1)[0].text


@pytest.mark.slow
def test_a_stopped_training_continues(jobs: OwnFolderJobs, tiny_model_dir: Path, tmp_path: Path) -> None:
    """Ray kills the first job before its checkpoint. The second one has time for it. The third one has two workers."""
    run_dir = tmp_path / "run"
    marker = tmp_path / "in-step-3"
    command = ["train", "tiny.yaml", f"model.path={tiny_model_dir}", "data.train=train.json", "data.max_seq_len=64"]
    command += [f"run.dir={run_dir}", "training.resume=auto", "training.callbacks=[long_step.py:LongStep]"]
    command += ["training.global_batch_size=2", "training.num_epochs=9", "training.max_steps=12"]
    command += ["checkpoint.interval_steps=2", "checkpoint.keep_last=1", "checkpoint.asynchronous=false"]
    jobs.start(*command)
    jobs.wait_for(marker.exists, "step 3 has begun")
    log = jobs.stop()
    assert "WARNING `ray job stop` would kill this job after 3 s" in log
    assert "the steps since the last checkpoint are lost" in log
    assert list_saved_steps(run_dir) == [2]

    marker.unlink()
    jobs.start(*command, stop_wait_s=600)
    jobs.wait_for(marker.exists, "step 3 has begun again")
    log = jobs.stop()
    assert "would kill" not in log
    assert "since the last start" not in log
    assert "stopped         after step 3" in log
    assert list_saved_steps(run_dir) == [3]

    jobs.start(*command, "cluster.num_workers=2")
    assert re.search(r"workers +2 on CPU\n.+steps +12, continuing after step 3\n", jobs.finish(), re.DOTALL)
    assert [line["step"] for line in read_metrics(run_dir) if "train/loss" in line] == list(range(1, 13))
    assert list_saved_steps(run_dir) == [12]
    assert read_ray_train_state(run_dir)["latest_checkpoint_result"]["metrics"]["step"] == 12
    assert not list_files_with_job_paths(run_dir)


def test_a_job_with_a_relative_run_dir_fails(submit: Submit) -> None:
    job = submit("train", "tiny.yaml", "run.dir=relative")
    assert job.returncode != 0
    assert "is a relative path, but a Ray job runs in a temporary folder" in job.stdout


def test_sweep_runs_as_a_job(submit: Submit, tiny_model_dir: Path, tmp_path: Path) -> None:
    """The base has no `run.dir`, so it has the default, which is relative."""
    file = write_sweep(tmp_path, tiny_model_dir, Path("train.json"), Path("eval.json"))
    folder = tmp_path / "sweep"
    assert result_of(submit("sweep", str(file), "budget.trials=1", "--json"))["states"] == {"finished": 1}
    assert [report.step for report in read_journal(folder).trials[0].reports] == [3, 6, 9, 12]
    assert load_config(TrainConfig, folder / "best.yaml").data.train[0].path == "train.json"
    assert not list_files_with_job_paths(folder)


@pytest.mark.slow
def test_a_sweep_with_two_workers_continues_in_a_job_with_a_larger_budget(
    submit: Submit, tiny_model_dir: Path, tmp_path: Path
) -> None:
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
    assert config.data.train[0].path == "train.json"
    assert not list_files_with_job_paths(folder)


@pytest.mark.slow
def test_a_stopped_sweep_continues(jobs: OwnFolderJobs, tiny_model_dir: Path, tmp_path: Path) -> None:
    """The trial stops after its current step, long before its first report."""
    folder = tmp_path / "sweep"
    settings = {"training.callbacks": ["long_step.py:LongStep"], "training.eval_interval_steps": 6}
    write_sweep(jobs.folder, tiny_model_dir, Path("train.json"), Path("eval.json"), dir=str(folder), set=settings)
    jobs.start("sweep", "sweep.yaml", "budget.trials=1", stop_wait_s=600)
    jobs.wait_for((folder / "trials" / "in-step-3").exists, "step 3 has begun")
    assert "resume it" in jobs.stop()
    assert list_saved_steps(folder / "trials" / "0000") == [3]
    assert not read_journal(folder).trials[0].has_ended

    jobs.start("sweep", "--resume", str(folder))
    jobs.finish()
    assert [report.step for report in read_journal(folder).trials[0].reports] == [6, 12]
    assert load_config(TrainConfig, folder / "best.yaml").training.callbacks == ("long_step.py:LongStep",)
    assert not list_files_with_job_paths(folder)


@pytest.mark.slow
def test_evaluate_runs_as_a_job(submit: Submit, tiny_model_dir: Path, tmp_path: Path) -> None:
    job = submit("evaluate", str(tiny_model_dir), "data=eval.json", f"output={tmp_path}/evals")
    assert job.returncode == 0, job.stdout[-4000:]
    (file,) = (tmp_path / "evals" / "tiny-llama").glob("*.jsonl")
    losses = [json.loads(line)["nats"] for line in file.read_text().splitlines()]
    assert len(losses) == 6
    assert all(nats > 0 for nats in losses)
    assert not list_files_with_job_paths(tmp_path / "evals")


def stop_after_the_first_batch(jobs: OwnFolderJobs, command: list[str], output: Path) -> None:
    """Submits a command, and stops it as soon as it has stored results for `output`."""
    batches = output.with_name(f".{output.name}.raylm") / "batches.jsonl"
    jobs.start(*command)
    jobs.wait_for(lambda: batches.is_file() and batches.read_bytes().endswith(b"\n"), "a batch is stored")
    jobs.stop_at_once()
    assert not output.exists()


@pytest.mark.slow
def test_a_stopped_evaluation_continues(jobs: OwnFolderJobs, tiny_model_dir: Path, tmp_path: Path) -> None:
    write_conversations(jobs.folder / "rows.json", [(f"question {number}", "yes") for number in range(3000)])
    command = ["evaluate", str(tiny_model_dir), "data=rows.json", f"output={tmp_path}/evals", "sample_completions=0"]
    output = tmp_path / "evals" / "tiny-llama" / "rows.jsonl"
    stop_after_the_first_batch(jobs, command, output)
    jobs.start(*command)
    jobs.finish()
    assert len(output.read_text().splitlines()) == 3000


@pytest.mark.slow
def test_generate_runs_as_a_job(jobs: OwnFolderJobs, served_model_dir: Path, tmp_path: Path) -> None:
    """The command `raylm` is stopped, and jobs/generate.py continues its work."""
    shutil.copytree(ROOT / "jobs", jobs.folder / "jobs", ignore=shutil.ignore_patterns("__pycache__"))
    (jobs.folder / "prompts.txt").write_text("".join(f"question {number}\n" for number in range(80)))
    output = tmp_path / "results" / "completions.jsonl"
    output.parent.mkdir()
    settings = [str(served_model_dir), "data=prompts.txt", f"output={output}", "batch_size=4", "max_tokens=60"]
    settings += ["max_model_len=128", "dtype=float32", "temperature=1", "engine.max_num_seqs=2", "--json"]
    stop_after_the_first_batch(jobs, ["generate", *settings], output)
    jobs.start("-m", "jobs.generate", *settings, program="python")
    (line,) = (line for line in jobs.finish().splitlines() if line.startswith("{"))
    assert 0 < json.loads(line)["resumed"] < 80
    ids = [json.loads(line)["id"] for line in output.read_text().splitlines()]
    assert ids == [f"prompts.txt:{number}" for number in range(80)]
    assert not list_files_with_job_paths(output.parent)


@pytest.mark.parametrize(
    "variables",
    [
        {},
        pytest.param({"RAY_AUTH_MODE": "token"}, marks=pytest.mark.slow),
        pytest.param({"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": "an0ther"}, marks=pytest.mark.slow),
    ],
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
