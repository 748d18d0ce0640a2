"""Each file in jobs/ by a real `ray job submit`, and other commands on the same cluster, which requires a token."""

import csv
import json
import re
import secrets
import shutil
import subprocess
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from itertools import takewhile
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, Request, build_opener

import httpx
import openai
import psutil
import pytest
from transformers import AutoTokenizer

import raylm
from raylm.cli import main
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.inference.plan import MAX_SMALL_REQUESTS
from raylm.models.files.export_record import read_record
from raylm.runs.checkpoints.layout import list_checkpoints, read_meta
from raylm.runs.metrics import read_metrics
from raylm.tuning.trials import read_trials
from tests.e2e.background import run_command
from tests.integration.sweep_support import write_sweep
from tests.serving.lora.support import greedy, merged_model
from tests.serving.servers import score_server_and_run
from tests.support.conversations import PAIRS, write_conversations
from tests.support.ports import free_port
from tests.support.processes import find_processes
from tests.support.ray_head import BIN, HeadNode, head_node
from tests.support.small_updates import build_bf16_model, train_and_export
from tests.support.tiny_model import build_tiny_model
from tests.support.waiting import wait_until
from tests.ui.api import make_chats

ROOT = Path(__file__).parents[2]
QUESTIONS = ("why", "the answer") * MAX_SMALL_REQUESTS  # a small job wouldn't use Ray Data
Submit = Callable[..., subprocess.CompletedProcess[str]]

LONG_STEP = """
import time
from raylm.training.callbacks import Callback

class LongStep(Callback):
    def before_step(self, run):
        if run.step == 2:
            (run.job.run_dir.path.parent / "in-step-3").touch()
            while not (run.job.run_dir.path / "stop").exists():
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
    shutil.copytree(ROOT / "examples/data", folder / "examples/data")
    shutil.copy(ROOT / "examples/signum.py", folder / "examples")
    shutil.copy(ROOT / "examples/tickets.csv", folder / "examples")
    write_conversations(folder / "train.json", PAIRS)
    write_conversations(folder / "eval.json", PAIRS[:6])
    chats = [{"messages": [{"role": "user", "content": question}]} for question in QUESTIONS]
    write_conversations(folder / "prompts.json", chats)
    return folder


@pytest.fixture
def submit(job_cluster: HeadNode, working_dir: Path) -> Submit:
    """Returns a function that submits a command, and waits until the job has ended."""
    return partial(job_cluster.submit, working_dir)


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

    def start(self, *arguments: str, stop_wait_s: int | None = None) -> None:
        """Submits a job without waiting for it."""
        self._id = secrets.token_hex(8)
        (self.folder / "notes.txt").write_text(self._id)
        options = ["--no-wait", "--submission-id", self._id, "--working-dir", "."]
        if stop_wait_s:
            options += ["--runtime-env-json", json.dumps({"env_vars": {"RAY_JOB_STOP_WAIT_TIME_S": str(stop_wait_s)}})]
        self._run_ray_job("submit", *options, "--", "raylm", *arguments)

    def wait_for(self, condition: Callable[[], object], what: str) -> None:
        """Waits for a condition. Fails if the job ends before it."""
        wait_until(lambda: condition() or self._has_ended(), what)
        assert condition(), self._get("/logs")["logs"]

    def stop(self) -> str:
        """Runs `ray job stop`, and returns the log."""
        self._run_ray_job("stop", "--no-wait", self._id)
        return self.finish("STOPPED")

    def finish(self, status: str = "SUCCEEDED") -> str:
        """Waits until the job has ended with a status, and returns its log."""
        wait_until(self._has_ended, "the job has ended", interval_s=0.5)
        log = str(self._get("/logs")["logs"])
        assert self._get("")["status"] == status, log
        return log

    def _has_ended(self) -> bool:
        return self._get("")["status"] not in ("PENDING", "RUNNING")

    def _run_ray_job(self, *arguments: str) -> None:
        environment = self._head.environment | {"RAY_API_SERVER_ADDRESS": self._head.dashboard_url}  # as in README
        command = [str(BIN / "ray"), "job", *arguments]
        done = subprocess.run(command, cwd=self.folder, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr

    def _get(self, path: str) -> dict[str, Any]:
        request = Request(f"{self._head.dashboard_url}/api/jobs/{self._id}{path}")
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


@pytest.mark.slow
def test_train_zero3_runs_as_a_job(submit: Submit, tiny_model_dir: Path, tmp_path: Path) -> None:
    """tests/cluster/test_job_programs.py runs it across two hosts."""
    run_dir = tmp_path / "run"
    job = submit("python", "jobs/train_zero3.py", f"--model={tiny_model_dir}", f"--output={run_dir}", "--batch-size=64")
    assert job.returncode == 0, job.stdout[-4000:]
    windows = re.findall(r"tokens +(.+) tokenized by Ray Data", job.stdout)
    assert windows == ["3 windows, the first", "window 2 of 3", "window 3 of 3"], job.stdout
    assert json.loads((run_dir / "data.json").read_text())["used"] == 340
    assert re.search(r"workers +2 on CPU, \w+, DeepSpeed ZeRO-3", job.stdout), job.stdout
    config = load_config(TrainConfig, run_dir / "config.yaml")
    assert (config.training.method, config.deepspeed.stage) == ("full", 3)
    assert (run_dir / "export/model.safetensors").is_file()
    for noise in ("core_worker.cc", "Reporting training result", "untested optimizer", "Running Dataset", "pid="):
        assert noise not in job.stdout


@pytest.mark.slow
def test_train_on_dataset_runs_as_a_job(submit: Submit, tiny_model_dir: Path, tmp_path: Path) -> None:
    run_dir = tmp_path / "run"
    tickets = tmp_path / "tickets.csv"
    tickets.write_text("\n".join((ROOT / "examples/tickets.csv").read_text().splitlines()[:13]))
    options = [f"--model={tiny_model_dir}", f"--data={tickets}", f"--output={run_dir}"]
    job = submit("python", "jobs/train_on_dataset.py", *options)
    assert job.returncode == 0, job.stdout[-4000:]
    assert re.search(r"tokens +all tokenized by Ray Data", job.stdout), job.stdout
    assert (run_dir / "export/model.safetensors").is_file()
    for noise in ("Running Dataset", "pid="):
        assert noise not in job.stdout


def test_train_lisa_runs_as_a_job(submit: Submit, tmp_path: Path) -> None:
    model = build_tiny_model(tmp_path / "model", num_hidden_layers=4)
    run_dir = tmp_path / "run"
    job = submit("python", "jobs/train_lisa.py", f"--model={model}", f"--output={run_dir}")
    assert job.returncode == 0, job.stdout[-4000:]
    assert load_config(TrainConfig, run_dir / "config.yaml").training.method == "lisa"
    losses = [line["eval/loss"] for line in read_metrics(run_dir) if "eval/loss" in line]
    assert losses[-1] < losses[0]
    assert (run_dir / "export/model.safetensors").is_file()


@pytest.mark.slow
def test_a_plain_trainer_learns_from_raylms_tokens(submit: Submit, tiny_model_dir: Path, tmp_path: Path) -> None:
    rows = [{"question": question, "answer": answer} for question, answer in PAIRS * 4]
    with (tmp_path / "a.csv").open("w", newline="") as file:
        writer = csv.DictWriter(file, ["question", "answer"])
        writer.writeheader()
        writer.writerows(rows)
    paths = (f"--model={tiny_model_dir}", f"--data={tmp_path / 'a.csv'}", f"--output={tmp_path / 'run'}")
    job = submit("python", "jobs/train_own_loop.py", *paths, "--learning-rate=0.01")
    assert job.returncode == 0, job.stdout[-4000:]
    losses = dict(re.findall(r"epoch (\d): loss ([\d.]+)", job.stdout))
    assert float(losses["2"]) < 0.9 * float(losses["1"])


@pytest.mark.slow
def test_sweep_optimizers_runs_as_a_job(submit: Submit, tiny_model_dir: Path, tmp_path: Path) -> None:
    folder = tmp_path / "sweep"
    job = submit(
        "python", "jobs/sweep_optimizers.py", f"--model={tiny_model_dir}", f"--output={folder}", "--max-rates=3"
    )
    assert job.returncode == 0, job.stdout[-4000:]
    trials = list(csv.DictReader((folder / "results.csv").read_text().splitlines()))
    assert Counter(trial["optimizer.name"] for trial in trials) == {
        "adamw": 3,
        "lion": 3,
        "examples/signum.py:Signum": 3,
    }
    assert {trial["state"] for trial in trials} == {"finished"}
    assert (folder / "best/export/model.safetensors").is_file()


@pytest.mark.slow
@pytest.mark.needs_vllm
def test_train_and_deploy_runs_as_a_job(
    submit: Submit, job_cluster: HeadNode, served_model_dir: Path, tmp_path: Path
) -> None:
    """One held-out row can't show that a model is better, but the default data has enough."""
    port = free_port()
    url = f"http://127.0.0.1:{port}"
    command = ["python", "jobs/train_and_deploy.py", f"--model={served_model_dir}", f"--output={tmp_path}/out"]
    command += [f"--port={port}"]
    few = write_conversations(tmp_path / "few.json", PAIRS[:2])
    job = submit(*command, f"--data={few}", f"--output={tmp_path}/few")
    assert job.returncode != 0
    assert "Not deployed: the verdict is 'cannot tell'" in job.stdout, job.stdout[-4000:]
    with pytest.raises(httpx.ConnectError):
        httpx.get(url, trust_env=False)

    try:
        job = submit(*command)
        assert job.returncode == 0, job.stdout[-4000:]
        retried = submit(*command)
        assert (retried.returncode, "is already serving" in retried.stdout) == (0, True), retried.stdout[-4000:]
        served, trained = score_server_and_run(f"{url}/v1", tmp_path / "out/fine-tuned", tmp_path)
        assert served == pytest.approx(trained, abs=1e-3)
        streamed = subprocess.check_output([BIN / "python", ROOT / "serve/client.py", "why", f"--url={url}/v1"])
        request = {"model": "assistant", "messages": [{"role": "user", "content": "why"}], "temperature": 0}
        response = httpx.post(f"{url}/v1/chat/completions", json=request, trust_env=False, timeout=120)
        assert streamed.strip()
        assert streamed.decode() == response.json()["choices"][0]["message"]["content"] + "\n"
    finally:
        delete = [str(BIN / "raylm"), "deploy", "--delete", f"cluster_address={job_cluster.address}"]
        subprocess.run(delete, env=job_cluster.environment)


@pytest.mark.slow
def test_quantize_runs_as_a_job(submit: Submit, tmp_path: Path) -> None:
    """Needs a package index. As in SmolLM2, the width is no multiple of the usual group size."""
    base = build_bf16_model(tmp_path / "base", hidden_size=192)
    run = train_and_export(base, tmp_path / "run", "training.max_steps=2", "data.system=hello world")
    data = tmp_path / "rows.jsonl"
    assert main(["data", "convert", str(write_conversations(tmp_path / "rows.json", PAIRS)), str(data)]) == 0
    output = tmp_path / "int4"
    job = submit("uv", "run", "jobs/quantize.py", str(run / "export"), str(output), f"--data={data}")
    assert job.returncode == 0, job.stdout[-4000:]
    assert (output / "model.safetensors").stat().st_size < (base / "model.safetensors").stat().st_size / 2
    assert (output / "chat_template.jinja").read_text() == (run / "export/chat_template.jinja").read_text()
    assert read_record(output) == replace(read_record(run / "export"), kept_ratio=None, dtype_ratios={})
    result = raylm.evaluate(output, against=run, data=data, metrics="loss", output=tmp_path / "evals")
    original, quantized = (score.value for score in result.results[0].scores.values())
    assert quantized == pytest.approx(original, rel=0.05)


@pytest.mark.slow
def test_train_runs_as_a_job(
    submit: Submit, working_dir: Path, tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from ray.train import Checkpoint

    run_dir = tmp_path / "run"
    settings = [f"model.path={tiny_model_dir}", "data.train=train.json", "data.max_seq_len=64", f"output={run_dir}"]
    job = submit(
        "raylm",
        "train",
        "tiny.yaml",
        *settings,
        "data.eval=eval.json",
        "data.allow_eval_overlap=true",
        "training.eval_on_start=false",
        "training.evals_per_epoch=null",
        "--json",
    )
    assert result_of(job)["steps"] == 4
    assert [line["step"] for line in read_metrics(run_dir) if "train/loss" in line] == [1, 2, 3, 4]
    assert (run_dir / "export" / "model.safetensors").is_file()

    assert re.search(r"workers +1 on CPU, \w+\n", job.stdout), job.stdout
    assert f"output          {run_dir}\n" in job.stdout
    assert "runs in         Ray Train, 1 worker on 1 node" in job.stdout
    assert "attention implementation: segments" in (run_dir / "events.jsonl").read_text()
    assert "attention implementation" not in job.stdout
    assert re.search(r"^[\d-]{10} [\d:]{8} INFO step 4/4  loss \S+  .*0:00 left", job.stdout, re.MULTILINE)
    assert "starting a local Ray" not in job.stdout
    assert "core_worker.cc" not in job.stdout

    state = read_ray_train_state(run_dir)
    (reported,) = state["checkpoint_results"]
    assert state["current_report_index"] == 2  # the metrics of the first step, and the checkpoint
    assert reported["metrics"]["eval/loss"] == result_of(job)["metrics"]["eval/loss"]
    (pointer,) = run_dir.glob(f"ray/{run_dir.name}-*/{reported['checkpoint_dir_name']}")
    assert Checkpoint.from_directory(pointer).get_metadata() == {"checkpoint": f"{run_dir}/checkpoints/step-00000004"}
    assert not list(run_dir.glob("ray/**/*.safetensors"))

    assert not list_files_with_job_paths(run_dir)
    monkeypatch.chdir(working_dir)
    assert raylm.evaluate({"model": str(run_dir), "output": str(tmp_path / "evals"), "sample_completions": 0}).results
    assert "⟦" in raylm.explain(run_dir, step=1)[0].text


@pytest.mark.slow
def test_a_stopped_training_continues(jobs: OwnFolderJobs, tiny_model_dir: Path, tmp_path: Path) -> None:
    """The first job gets enough time to finish its step and write a checkpoint."""
    run_dir = tmp_path / "run"
    marker = tmp_path / "in-step-3"
    command = ["train", "tiny.yaml", f"model.path={tiny_model_dir}", "data.train=train.json", "data.max_seq_len=64"]
    command += [f"output={run_dir}", "training.resume=auto", "training.callbacks=[long_step.py:LongStep]"]
    command += ["training.global_batch_size=2", "training.num_epochs=9", "training.max_steps=12"]
    command += ["checkpoint.interval_steps=2", "checkpoint.keep_last=1", "checkpoint.asynchronous=false"]
    jobs.start(*command, stop_wait_s=600)
    jobs.wait_for(marker.exists, "step 3 has begun")
    log = jobs.stop()
    assert "would kill" not in log
    assert "stopped         after step 3" in log
    assert list_saved_steps(run_dir) == [3]

    jobs.start(*command)
    log = jobs.finish()
    assert "WARNING `ray job stop` would kill this job after 3 s" in log
    assert "since the last start" not in log
    assert re.search(r"resuming from \S+step-00000003: step 4 of 12, ", log)
    assert [line["step"] for line in read_metrics(run_dir) if "train/loss" in line] == list(range(1, 13))
    assert list_saved_steps(run_dir) == [12]
    assert read_ray_train_state(run_dir)["latest_checkpoint_result"]["metrics"]["step"] == 12
    assert not list_files_with_job_paths(run_dir)


def test_a_job_with_a_relative_run_dir_fails(submit: Submit) -> None:
    job = submit("raylm", "train", "tiny.yaml", "output=relative")
    assert job.returncode != 0
    assert "is a relative path, but a Ray job runs in a temporary folder" in job.stdout


@pytest.mark.slow
def test_sweep_runs_as_a_job(submit: Submit, tiny_model_dir: Path, tmp_path: Path) -> None:
    """The base has no `output`, so it has the default, which is relative."""
    file = write_sweep(tmp_path, tiny_model_dir, Path("train.json"), Path("eval.json"))
    folder = tmp_path / "sweep"
    command = ["raylm", "--verbose", "sweep", str(file), "budget.trials=1", "--json"]
    job = submit(*command, RAYLM_LOG_LEVEL="warning", HF_TOKEN="planted-secret")
    assert result_of(job)["states"] == {"finished": 1}
    assert re.search(r"DEBUG trial \d+: attention: ", job.stdout)
    assert "DEBUG tune_controller.py" in job.stdout
    assert "planted-secret" not in job.stdout
    assert [report.step for report in read_trials(folder)[0].reports] == [3, 6, 9, 12]
    assert load_config(TrainConfig, folder / "best.yaml").data.train[0].path == "train.json"
    assert not list_files_with_job_paths(folder)


@pytest.mark.slow
def test_evaluate_runs_as_a_job(submit: Submit, tiny_model_dir: Path, tmp_path: Path) -> None:
    job = submit("raylm", "evaluate", str(tiny_model_dir), "data=eval.json", f"output={tmp_path}/evals")
    assert job.returncode == 0, job.stdout[-4000:]
    (file,) = (tmp_path / "evals").glob("tiny-llama-*/eval.jsonl")
    losses = [json.loads(line)["nats"] for line in file.read_text().splitlines()]
    assert len(losses) == 6
    assert all(nats > 0 for nats in losses)
    assert not list_files_with_job_paths(tmp_path / "evals")


@pytest.mark.slow
@pytest.mark.needs_vllm
def test_generate_runs_as_a_job(submit: Submit, served_model_dir: Path, two_versions: Path, tmp_path: Path) -> None:
    """With an adapter, the completions match PEFT's merged model."""
    tokenizer = AutoTokenizer.from_pretrained(served_model_dir)
    ends = {tokenizer.eos_token_id, tokenizer.pad_token_id}  # the second is the model's

    @cache
    def generate_with_transformers(adapter: Path | None, question: str) -> str:
        messages = [{"role": "user", "content": question}]
        prompt = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=False)
        tokens, _ = greedy(merged_model(served_model_dir, adapter), prompt, 12)
        return str(tokenizer.decode(list(takewhile(lambda token: token not in ends, tokens)))).replace("\ufffd", "")

    output = tmp_path / "completions.jsonl"
    settings = ["data=prompts.json", f"adapter={two_versions / 'v1'}", f"output={output}", "max_tokens=12"]
    job = submit("raylm", "generate", str(served_model_dir), *settings, "dtype=float32", "backend=vllm")
    assert job.returncode == 0, job.stdout[-4000:]
    rows = [json.loads(line) for line in output.read_text().splitlines()]
    for question, row in zip(QUESTIONS, rows, strict=True):
        completion = row["completion"].replace("\ufffd", "")
        assert completion == generate_with_transformers(two_versions / "v1", question)
        assert completion != generate_with_transformers(None, question)
    assert not list_files_with_job_paths(tmp_path)


@pytest.mark.slow
def test_a_run_from_the_web_ui_is_a_ray_job_that_resumes_after_a_kill(
    job_cluster: HeadNode, tiny_model_dir: Path, tmp_path: Path
) -> None:
    command = ["ui", str(tmp_path / "runs"), f"cluster_address={job_cluster.address}", f"port={free_port()}"]
    command += [f"token_file={tmp_path}/token", f"models={tiny_model_dir}"]
    rows = "".join(json.dumps(row) + "\n" for row in make_chats(8))
    with run_command(*command, environment=job_cluster.environment) as ui:
        client = openai.OpenAI(base_url=f"{ui['url']}/v1", api_key=(tmp_path / "token").read_text().strip())
        file = client.files.create(file=("rows.jsonl", rows.encode()), purpose="fine-tune")
        jobs = client.fine_tuning.jobs
        job_id = jobs.create(model=str(tiny_model_dir), training_file=file.id, extra_body={"max_steps": 3}).id

        def has_ended() -> bool:
            return jobs.retrieve(job_id).status not in ("queued", "running")

        assert not has_ended(), jobs.retrieve(job_id)
        wait_until(lambda: any("train" in process.info["cmdline"] for process in find_processes(job_id)), "it trains")
        for process in find_processes(job_id):
            with suppress(psutil.NoSuchProcess):  # it ended with its parent
                process.kill()
        wait_until(has_ended, "the kill is noticed", interval_s=0.5)
        assert "Ray reports: " in str(jobs.retrieve(job_id).error)
        jobs.resume(job_id)
        wait_until(has_ended, "the resumed job has ended", interval_s=0.5)
        job = jobs.retrieve(job_id)
        assert (job.status, job.error) == ("succeeded", None)
    headers = {"authorization": f"Bearer {job_cluster.environment['RAY_AUTH_TOKEN']}"}
    url = f"{job_cluster.dashboard_url}/api/jobs/{job_id}-1"
    ray_job = httpx.get(url, headers=headers, trust_env=False, timeout=60).json()
    assert ray_job["runtime_env"]["env_vars"]["RAY_JOB_STOP_WAIT_TIME_S"] == "600"


@pytest.mark.slow
def test_a_dashboard_url_leads_to_its_cluster(job_cluster: HeadNode) -> None:
    environment = job_cluster.environment | {"RAY_ADDRESS": job_cluster.dashboard_url}
    command = [str(BIN / "raylm"), "deploy", "--status"]
    done = subprocess.run(command, capture_output=True, text=True, env=environment)
    assert "connected to the Ray cluster at" in done.stderr


@pytest.mark.parametrize(
    "variables",
    [
        {},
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
    assert message.startswith(f"error: Ray cluster {job_cluster.address}: token authentication failed")
    assert "RAY_AUTH_MODE=token" in message
    assert "RAY_AUTH_TOKEN" in message
