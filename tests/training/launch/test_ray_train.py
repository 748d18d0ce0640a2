import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch
from ray import cloudpickle
from ray.exceptions import ActorDiedError, NodeDiedError, RayActorError
from torch.distributed import distributed_c10d

from raylm.cluster.ray_internals import make_controller_callback
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.errors import ClusterError, TrainingError
from raylm.runs.control import STOP_FILE
from raylm.runs.events import Phase, read_events
from raylm.runs.run_dir import RunDir
from raylm.trainer.channel import Channel
from raylm.trainer.job import Resources, WorkerJob
from raylm.training.launch import ray_train
from raylm.training.launch.ray_train import _select_backend, _WorkerWait, configure_trainer, guard
from tests.support.conversations import PAIRS, WriteDataset
from tests.support.history import connect
from tests.support.ray_head import BIN, head_node
from tests.support.waiting import wait_until
from tests.support.worker_data import GivenData


@pytest.mark.parametrize("on_cluster", [True, False])
def test_only_a_cluster_s_dashboard_is_asked_about_the_controller(
    on_cluster: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from ray.train.torch import TorchTrainer

    monkeypatch.setattr("raylm.training.launch.ray_train.is_on_cluster", lambda: on_cluster)
    config = load_config(TrainConfig, {"model.path": "m", "data.train": "d"})
    trainer = TorchTrainer(print)
    with guard(trainer, SimpleNamespace(config=config, run_dir=RunDir(tmp_path))):
        names = {type(callback).__name__ for callback in trainer._create_default_callbacks()}
    assert ("PlacementGroupCleanerCallback" in names) == on_cluster


@pytest.mark.parametrize("is_full", [False, True])
def test_the_wait_for_resources_is_reported_and_limited(
    is_full: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from ray.train.v2._internal.execution.controller.state import InitializingState, RunningState

    config = load_config(TrainConfig, {"model.path": "m", "data.train": "d"})
    job: Any = SimpleNamespace(
        config=config, run_dir=RunDir(tmp_path), resources=Resources(1, 2, use_gpu=True), is_trial=False
    )
    clock = SimpleNamespace(now_s=0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr("raylm.cluster.waiting.time", clock)
    monkeypatch.setattr("raylm.training.launch.ray_train.has_room", lambda demand: not is_full)
    callback = make_controller_callback(_WorkerWait(job, connect(job.run_dir)).update)
    callback.after_controller_state_update(None, InitializingState())
    assert len(read_events(tmp_path)) == is_full
    clock.now_s = 15
    for _ in range(2):
        callback.after_controller_state_update(None, InitializingState())
    assert [event["label"] for event in read_events(tmp_path)] == ["waiting for 1 worker with 2 CPUs and 1 GPU"]
    with mock.patch.object(Channel, "__reduce__", return_value=(str, ())):  # its supervisor would be an actor
        cloudpickle.dumps(callback)  # as Ray Train does for the workers
    (tmp_path / STOP_FILE).touch()
    with pytest.raises(ClusterError, match="asked to stop"):
        callback.after_controller_state_update(None, InitializingState())
    clock.now_s = 1801
    with pytest.raises(ClusterError, match="1800 s"):
        callback.after_controller_state_update(None, InitializingState())
    callback.after_controller_state_update(None, RunningState())
    callback.after_controller_state_update(None, InitializingState())  # a restart has its own timeout


@pytest.mark.parametrize(
    ("settings", "backend"),
    [
        ({}, "nccl"),
        ({"training.strategy": "fsdp", "fsdp.cpu_offload": True}, "cpu:gloo,cuda:nccl"),
        ({"objective.name": "grpo", "rollout.rewards": ["exact_match"]}, "cpu:gloo,cuda:nccl"),
    ],
)
def test_gpu_workers_get_gloo_only_if_they_need_it(settings: dict[str, object], backend: str) -> None:
    config = load_config(TrainConfig, {"model.path": "m", "data.train": "d", "cluster.num_workers": 2, **settings})
    assert _select_backend(config, Resources(2, 1, use_gpu=True)) == backend


def test_a_local_ray_has_no_gpu_that_pytorch_cannot_use(ray_cluster: Any) -> None:
    """The fixture makes Ray detect one."""
    assert "GPU" not in ray_cluster.cluster_resources()


@pytest.mark.skipif(torch.version.cuda is not None, reason="this PyTorch could use a real GPU")
@pytest.mark.slow
def test_a_gpu_of_a_cluster_that_pytorch_cannot_use_is_named_before_nccl_starts(
    tiny_model_dir: Path, write_dataset: WriteDataset, tmp_path: Path
) -> None:
    settings = [f"model.path={tiny_model_dir}", f"data.train={write_dataset(PAIRS)}", f"output={tmp_path / 'run'}"]
    with head_node(num_cpus=2, num_gpus=1) as head:
        environment = head.environment | {"RAY_ADDRESS": head.address}
        command = [str(BIN / "raylm"), "train", str(Path(__file__).parents[3] / "examples/tiny.yaml"), *settings]
        done = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert done.returncode != 0
    assert "cannot use this node's GPU" in done.stderr.splitlines()[-1], done.stderr[-3000:]
    assert "Or set use_gpu=false" in done.stderr
    assert "are restarting" not in done.stderr


CLUSTER = {
    "accelerator_type": "A100",
    "label_selector": {"zone": "a"},
    "resources_per_worker": {"disk": 2},
    "placement_strategy": "SPREAD",
    "resize_interval_s": 7,
    "max_failures": 1,
    "start_timeout_s": 1e-9,
}


@pytest.fixture
def arguments(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """What `TorchTrainer` gets for `CLUSTER`, with two to four GPU workers."""
    monkeypatch.setattr("ray.put", lambda value: value)  # it would start Ray
    config = load_config(TrainConfig, {"model.path": "m", "data.train": "d", "cluster": CLUSTER})
    job = WorkerJob(config, RunDir(tmp_path), 1, (1,), None, resources=Resources((2, 4), 3, True, 0.5))
    return configure_trainer(job, GivenData(), connect(job.run_dir))


def test_the_cluster_section_reaches_ray_train(arguments: dict[str, Any], tmp_path: Path) -> None:
    from ray.train import ScalingConfig

    assert arguments["scaling_config"] == ScalingConfig(
        num_workers=(2, 4),
        use_gpu=True,
        resources_per_worker={"CPU": 3, "GPU": 0.5, "disk": 2},
        accelerator_type="A100",
        label_selector={"zone": "a"},
        placement_strategy="SPREAD",
        elastic_resize_monitor_interval_s=7,
    )
    assert arguments["torch_config"].backend == "nccl"
    run_config = arguments["run_config"]
    assert run_config.worker_runtime_env["env_vars"]
    assert Path(run_config.storage_path).is_relative_to(tmp_path)


@pytest.mark.parametrize("is_local", [True, False])
@pytest.mark.parametrize(("stuck_timeout_s", "expected_s"), [(20, 1800), (7200, 7260)])
def test_no_process_group_times_out_before_the_heartbeat(
    monkeypatch: pytest.MonkeyPatch, is_local: bool, stuck_timeout_s: int, expected_s: int
) -> None:
    config = load_config(TrainConfig, {"model.path": "m", "data.train": "d", "stuck_timeout_s": stuck_timeout_s})
    monkeypatch.setattr(ray_train, "uses_local_ray", lambda: is_local)
    assert ray_train._configure_process_group(config, Resources(2, 1, True)).timeout_s == expected_s
    for name in ("default_pg_timeout", "default_pg_nccl_timeout"):  # restores them afterwards
        monkeypatch.setattr(distributed_c10d, name, getattr(distributed_c10d, name))
    ray_train._set_subgroup_timeout(config)
    for backend in ("nccl", "gloo", "cpu:gloo,cuda:nccl"):  # what `new_group` asks
        assert distributed_c10d._get_default_timeout(distributed_c10d.Backend(backend)).total_seconds() == expected_s


def fail_workers(arguments: dict[str, Any], error: Exception) -> None:
    """Calls the callbacks as Ray Train's controller does during a preemption, when it polls more than once."""
    from ray.train.v2._internal.execution.controller.state import InitializingState, RunningState

    on_error, on_state, _ = arguments["run_config"].callbacks
    for state in (RunningState(), InitializingState()):
        on_error.after_exception(None, {0: error})
        on_state.after_controller_state_update(None, state)
    on_state.after_controller_state_update(None, InitializingState())


def test_ray_train_restarts_lost_workers_but_not_after_an_error_that_would_recur(
    arguments: dict[str, Any], tmp_path: Path
) -> None:
    with pytest.raises(TrainingError):
        fail_workers(arguments, TrainingError("step 1", "the loss is nan."))
    fail_workers(arguments, NodeDiedError("preempted"))
    phase, message = read_events(tmp_path)
    assert phase["phase"] == Phase.RESTARTING_WORKERS
    assert "preempted" in message["warning"]


@pytest.mark.parametrize(("error", "kind"), [(ActorDiedError(), TrainingError), (ConnectionError(), ConnectionError)])
def test_failures_count_since_the_last_checkpoint_and_preemptions_never_do(
    error: Exception, kind: type[Exception], arguments: dict[str, Any], tmp_path: Path
) -> None:
    run = RunDir(tmp_path)
    run.ranks.mkdir(exist_ok=True)
    run.stepped.touch()
    fail_workers(arguments, error)
    for step in (2, 4):
        run.saved_step.write_text(str(step))
        fail_workers(arguments, error)
    fail_workers(arguments, RayActorError(preempted=True))
    with pytest.raises(kind):
        fail_workers(arguments, error)


def test_ray_train_waits_no_longer_than_the_start_timeout(arguments: dict[str, Any]) -> None:
    from ray.train.v2._internal.execution.controller.state import InitializingState

    *_, on_state = arguments["run_config"].callbacks
    with pytest.raises(ClusterError):
        wait_until(lambda: on_state.after_controller_state_update(None, InitializingState()), "it gives up")
