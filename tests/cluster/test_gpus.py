"""What `auto` does about a GPU that PyTorch can't use. nvidia-smi is a stand-in."""

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from transformers import AutoModelForSequenceClassification

import raylm
from raylm.cluster.nodes import find_nodes
from raylm.cluster.placement import Node, Placement, should_use_gpus
from raylm.config.load import load_config
from raylm.errors import ClusterError
from raylm.inference.plan import GenerationLoad, plan_engines
from raylm.serving.plan import plan_server
from raylm.training.launch.in_process import fits_in_process
from raylm.training.planning.hardware import find_planned_machines
from tests.support.conversations import PAIRS, WriteDataset

OLD_AND_NEW = 'case "$3" in --id=0) echo 7.0 ;; --id=1) echo 7.5 ;; --id=*) exit 6 ;; *) echo 7.0; echo 7.5 ;; esac'


@pytest.fixture(autouse=True)
def nvidia_smi(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    program = tmp_path / "nvidia-smi"
    program.write_text("#!/bin/sh\necho 8.0")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr("torch.cuda.is_available", lambda: False)
    monkeypatch.setattr("torch.version.cuda", None)
    return program


def choose(nodes: list[Node]) -> bool:
    return should_use_gpus(Placement(), nodes, noun="worker", setting="use_gpu")


def assert_stops(command: Callable[[], object], way_out: str) -> None:
    with pytest.raises(ClusterError) as caught:
        command()
    assert caught.value.where == way_out.partition("=")[0]
    assert way_out.removeprefix("cluster.") in caught.value.remedy
    assert "make setup DEVICE=gpu" in caught.value.remedy
    assert "#older-drivers" in caught.value.remedy


@pytest.mark.parametrize(
    ("script", "visible"), [("echo 12.0", None), (OLD_AND_NEW, None), (OLD_AND_NEW, "1"), (OLD_AND_NEW, "MIG-1abc")]
)
def test_a_supported_gpu_is_not_left_idle(
    script: str, visible: str | None, nvidia_smi: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    nvidia_smi.write_text(f"#!/bin/sh\n{script}")
    if visible:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert_stops(lambda: choose(find_nodes("local")), "use_gpu=false")


@pytest.mark.parametrize(
    ("script", "visible", "warns"),
    [
        ("echo 8.0", "", False),
        ("echo 8.0", "-1", False),
        (OLD_AND_NEW, "0", True),
        (OLD_AND_NEW, "2", True),
        ("echo '[N/A]'", "0", True),
        ("echo 8.0; exit 18", "0", True),
        ("exec sleep 3600", "0", True),
    ],
)
def test_a_hidden_old_or_broken_gpu_means_the_cpu(
    script: str,
    visible: str,
    warns: bool,
    nvidia_smi: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    nvidia_smi.write_text(f"#!/bin/sh\n{script}")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    if "sleep" in script:
        monkeypatch.setattr("raylm.cluster.gpus._QUERY_TIMEOUT_S", 0.05)
    assert not choose(find_nodes("local"))
    assert ("nvidia-smi" in caplog.text) == warns


@pytest.mark.parametrize("num_gpus", [0, 8])
def test_the_drivers_gpu_does_not_matter_on_a_cluster(num_gpus: int) -> None:
    assert choose([Node({"CPU": 2}), Node({"CPU": 8, "GPU": num_gpus})]) == bool(num_gpus)


def test_training_and_its_plan_need_a_choice() -> None:
    settings = {"model.path": "m", "data.train": "d"}
    config = load_config(raylm.TrainConfig, settings)
    assert_stops(lambda: fits_in_process(config), "cluster.use_gpu=false")
    assert_stops(lambda: find_planned_machines(config, None), "cluster.use_gpu=false")
    on_cpu = load_config(raylm.TrainConfig, settings | {"cluster.use_gpu": False})
    assert fits_in_process(on_cpu)
    assert not find_planned_machines(on_cpu, None).use_gpu


def test_inference_needs_a_choice(tiny_model_dir: Path, write_dataset: WriteDataset, tmp_path: Path) -> None:
    model = str(tiny_model_dir)
    settings = {"model": model, "data": str(write_dataset(PAIRS))}
    assert_stops(lambda: raylm.evaluate(**settings, output=str(tmp_path / "evals")), "use_gpu=false")
    assert_stops(lambda: raylm.generate(**settings, output=str(tmp_path / "out.jsonl")), "use_gpu=false")
    assert_stops(lambda: raylm.chat(model, "Hi"), "use_gpu=false")
    [plan] = plan_engines([raylm.ChatConfig(model=model, use_gpu=False)], GenerationLoad(num_requests=1))
    assert not plan.uses_ray


@pytest.mark.needs_vllm
def test_a_server_needs_a_choice(served_model_dir: Path) -> None:
    assert_stops(lambda: plan_server(raylm.ServeConfig(model=str(served_model_dir))), "num_gpus=0")


@pytest.mark.usefixtures("ray_cluster")
def test_commands_on_a_local_ray_need_a_choice(
    tiny_model_dir: Path, write_dataset: WriteDataset, tmp_path: Path
) -> None:
    data = str(write_dataset(PAIRS))
    base = {"model.path": str(tiny_model_dir), "data.train": data, "data.eval_ratio": 0.2}
    assert_stops(lambda: raylm.train(base, output=str(tmp_path / "run")), "cluster.use_gpu=false")
    sweep = {"base": base, "search": "grid", "space": {"run.seed": {"choice": [1]}}, "output": str(tmp_path / "sweep")}
    assert_stops(lambda: raylm.sweep(sweep), "resources.gpus_per_worker=0")
    reward = shutil.copytree(tiny_model_dir, tmp_path / "reward")
    AutoModelForSequenceClassification.from_pretrained(tiny_model_dir, num_labels=1).save_pretrained(reward)
    assert_stops(lambda: raylm.score(model=str(reward), data=data, output=str(tmp_path / "out.jsonl")), "use_gpu=false")
