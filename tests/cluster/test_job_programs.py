"""The README's job on a cluster like KubeRay's template: a head without CPUs, two worker hosts and a bucket."""

import ast
import json
import runpy
import shutil
import subprocess
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from raylm.cluster.placement import Node
from raylm.cluster.ray_jobs import DEFAULT_STOP_WAIT_S, STOP_WAIT_VARIABLE
from raylm.config.data import DataConfig
from raylm.config.evaluation import EvaluateConfig
from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig
from raylm.config.train import TrainConfig
from raylm.data.duplicates.search import NearDuplicates
from raylm.evaluation.overlap.duplicates import DuplicateReport
from raylm.runs.metrics import read_metrics
from raylm.training.launch.nodes import plan_resources
from tests.cluster.hosts import Hosts
from tests.cluster.support import BUCKET, DOWNLOAD, STORAGE, SUBMIT
from tests.e2e.documentation import read_commands
from tests.support.conversations import PAIRS, WriteDataset
from tests.support.in_process import train
from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[2]


def test_the_readmes_job_fits_the_readmes_cluster() -> None:
    """A shell expands the command, as on a machine with two cores."""
    [start] = [command.line for command in read_commands(ROOT / "README.md") if "ray start" in command.line]
    script = f'nproc() {{ echo 2; }}; ray() {{ echo "${STOP_WAIT_VARIABLE}" "$@"; }}; {start}'
    stop_wait_s, *words = subprocess.check_output(["bash", "-c", script], text=True).split()
    assert int(stop_wait_s) > DEFAULT_STOP_WAIT_S
    num_cpus = words[words.index("--num-cpus") + 1]
    args = runpy.run_path(str(ROOT / "jobs/train_zero3.py"))["parser"].parse_args([])
    config = load_config(TrainConfig, None, {"model": args.model, "data": args.data, "num_workers": args.num_workers})
    assert plan_resources(config, [Node({"CPU": int(num_cpus)})]).num_workers == 2


@pytest.mark.parametrize(("text", "expected"), [("auto", "auto"), ("true", True), ("false", False)])
def test_every_program_can_choose_its_device(text: str, expected: str | bool) -> None:
    for program in set(ROOT.glob("jobs/*.py")) - {ROOT / "jobs/quantize.py"}:  # which has its own environment
        assert runpy.run_path(str(program))["parser"].parse_args(["--use-gpu", text]).use_gpu == text
    settings = {"model": "m", "data": "d.jsonl", "use_gpu": text}
    assert load_config(EvaluateConfig, None, settings).use_gpu == expected
    sweep = load_config(SweepConfig, None, {**settings, "space": {"learning_rate": "suggested"}, "trials": 1})
    assert load_config(TrainConfig, None, sweep.set).cluster.use_gpu == expected


@pytest.mark.parametrize(("options", "is_scaled_down"), [([], True), (["--data=tickets.csv"], False)])
def test_train_zero3_only_scales_down_the_bundled_datas_windows(
    options: list[str], is_scaled_down: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = []
    monkeypatch.setattr("raylm.train", lambda resume, **settings: calls.append(settings))
    program = runpy.run_path(str(ROOT / "jobs/train_zero3.py"))
    program["main"](program["parser"].parse_args(options))
    data = load_config(TrainConfig, None, *calls).data
    assert (data != DataConfig(train=data.train, eval_ratio=0.1)) == is_scaled_down


def test_train_and_deploy_tests_on_rows_held_out_from_the_users_data(
    tiny_model_dir: Path, write_dataset: WriteDataset, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The example data is out of reach, and one held-out row is too few to deploy."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("raylm.connect", nullcontext)
    monkeypatch.setattr("raylm.list_deployments", list)
    monkeypatch.setattr("raylm.train", lambda **settings: train(settings))
    program = runpy.run_path(str(ROOT / "jobs/train_and_deploy.py"))
    options = [f"--model={tiny_model_dir}", f"--data={write_dataset(PAIRS[:2])}", "--output=out", "--use-gpu=false"]
    with pytest.raises(SystemExit, match="cannot tell"):
        program["main"](program["parser"].parse_args([*options, "--eval-ratio=0.5"]))
    assert load_config(TrainConfig, tmp_path / "out/fine-tuned/config.yaml", is_stored=True).data.eval_ratio == 0.5


@pytest.mark.parametrize(
    ("serving", "verdicts", "outcome", "is_deployed"),
    [
        (None, {"auto": "better", "stand-in": "within noise"}, "Nothing is serving", True),
        (None, {"auto": "better", "stand-in": "worse"}, "'worse' against stand-in", False),
        ("old", {"auto": "better", "old": "better"}, "Serving at", True),
        ("old", {"auto": "within noise"}, "'within noise' against its base", False),
        ("old", {"auto": "better", "old": "cannot tell"}, "'cannot tell' against old", False),
        ("unchecked", {"auto": "better", "unchecked": "better"}, "which rows unchecked trained on", False),
        ("overwritten", {}, "no longer holds the model in production", False),
        ("own", {}, "own is already serving", False),
        ("restored", {}, "own has served before", False),
    ],
)
def test_what_train_and_deploy_ships(
    serving: str | None, verdicts: dict[str, str], outcome: str, is_deployed: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    """Only its decisions. tests/serving/test_next_version.py has real models and a real server."""

    def evaluate(run: object, *, against: str = "auto", **_: object) -> mock.Mock:
        search = NearDuplicates(problem="its run was deleted." if against == "unchecked" else "")
        return mock.Mock(
            verdict=verdicts.pop(against), near_duplicates=DuplicateReport({"": {against: search}}, [], {})
        )

    program = runpy.run_path(str(ROOT / "jobs/train_and_deploy.py"))
    version = mock.Mock(path=serving, has_changed=lambda: serving == "overwritten")
    api = mock.MagicMock(evaluate=evaluate)
    api.connect = nullcontext
    api.train.return_value = mock.Mock(stopped=None, export_dir="own")
    previous = {"assistant": mock.Mock(path="own")} if serving == "restored" else {}
    server = mock.Mock(app_name="raylm", serving={"assistant": version}, previous=previous)
    api.list_deployments.return_value = [server] if serving else []
    program["main"].__globals__["raylm"] = api
    succeeds = is_deployed or serving == "own"
    with nullcontext() if succeeds else pytest.raises(SystemExit, match=outcome):
        program["main"](program["parser"].parse_args(["--against=stand-in"]))
    assert not succeeds or outcome in capsys.readouterr().out
    assert (api.deploy.called, verdicts) == (is_deployed, {})


@pytest.mark.slow
def test_train_zero3_shards_a_model_across_two_hosts(hosts: Callable[..., Hosts], tiny_model_dir: Path) -> None:
    """The tickets aren't in the bucket, so they reach the other hosts with the job's working directory."""
    three = hosts(3, shared_on="")
    for host in ("h1", "h2", "h3"):
        shutil.copytree(tiny_model_dir, three.folder / host / "mnt/model")
    three.start("h1", "sh", "-c", "python -m moto.server -H 10.77.0.1 -p 5000 >/dev/null 2>&1")
    wait_until(lambda: three.run("h1", "python", "-c", BUCKET + "bucket.create()")[0] == 0, "the bucket exists")
    three.start_ray(0, 3, 3, AWS_ENDPOINT_URL=STORAGE, HF_HOME="/mnt/cache")  # a worker takes two CPUs

    def submit(*arguments: str) -> None:
        code, output = three.run("h1", *SUBMIT, "python", *arguments, timeout_s=900)
        assert code == 0, output
        assert three.run("h1", "python", "-c", BUCKET + DOWNLOAD)[0] == 0

    stored = three.folder / "h1/mnt/bucket"
    submit("-m", "cluster.check", "output=s3://runs/zero3")
    assert not stored.exists()

    program = ["jobs/train_zero3.py", "--model=/mnt/model", "--output=s3://runs/zero3", "--use-gpu=false"]
    submit(*program)
    run = stored / "zero3"
    assert {file.stem for file in run.glob("hosts/*.json")} == {"h2", "h3"}
    assert json.loads((run / "data.json").read_text())["used"] == 340
    losses = [line["eval/loss"] for line in read_metrics(run) if "eval/loss" in line]
    assert losses[-1] < losses[0]
    assert (run / "export/model.safetensors").is_file()

    metrics = read_metrics(run)
    submit(*program)  # as when KubeRay retries
    assert read_metrics(run) == metrics


def test_quantizing_copies_a_cached_model_s_files_but_no_private_ones(tmp_path: Path) -> None:
    """The Hub's cache keeps large files in subfolders of blobs/."""
    program = ast.parse((ROOT / "jobs/quantize.py").read_text())
    # Its imports need an environment of their own.
    program.body = [node for node in program.body if getattr(node, "name", "") == "copy_other_files"]
    scope: dict[str, Any] = {"Path": Path, "shutil": shutil, "LICENSE_FILES": (), "RECORD_FILE": "record"}
    exec(compile(program, "quantize.py", "exec"), scope)
    snapshot = tmp_path / "snapshot"
    snapshot.mkdir()
    for name, target in {"vocab.json": "blobs/1", "tokenizer.json": "blobs/ab/2", "key.json": "home/key"}.items():
        (tmp_path / target).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / target).write_text("{}")
        (snapshot / name).symlink_to(tmp_path / target)
    scope["copy_other_files"](snapshot, tmp_path / "output")
    assert {file.name for file in (tmp_path / "output").iterdir()} == {"vocab.json", "tokenizer.json"}
