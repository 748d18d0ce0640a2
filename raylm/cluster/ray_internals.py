"""Wraps every private Ray API that raylm uses, each with its reason. Works on Ray 2.58 to 2.61.

Remove a wrapper once the oldest supported Ray has a public equivalent, unless its docstring gives another condition.
Review this file when upgrading Ray. `make lint` fails if another file uses a private part of Ray.
Ray is imported inside the functions, so this module imports quickly. Numbers such as #60134 are issues and pull
requests at https://github.com/ray-project/ray.
"""

import inspect
import json
import os
import signal
import site
import threading
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

from raylm.cluster.node_calls import start_actor
from raylm.utils.environment import set_variables

if TYPE_CHECKING:
    from ray.actor import ActorHandle
    from ray.air.execution._internal.tracked_actor_task import TrackedActorTask
    from ray.data import Dataset
    from ray.serve import Deployment
    from ray.serve._private.client import ServeControllerClient
    from ray.serve._private.deployment_info import DeploymentInfo
    from ray.serve.config import HTTPOptions
    from ray.serve.handle import DeploymentHandle
    from ray.train.torch import TorchTrainer
    from ray.train.v2._internal.execution.callback import ControllerCallback
    from ray.train.v2._internal.execution.controller.state import TrainControllerState
    from ray.tune.execution.tune_controller import TuneController
    from ray.tune.experiment import Trial
    from ray.tune.schedulers import TrialScheduler

_STARTING_STATES = ("InitializingState", "SchedulingState", "ReschedulingState", "RestartingState")
"""States of Ray Train's controller in which it waits for workers."""
_REPLICA_OPTIONS = (
    "ray_actor_options",
    "placement_group_bundles",
    "placement_group_strategy",
    "placement_group_bundle_label_selector",
    "max_replicas_per_node",
)


# Ray Core


def has_started_ray() -> bool:
    """Returns whether this process started the Ray instance it's connected to. No public API reveals this."""
    from ray._private import worker

    return bool(worker._global_node and worker._global_node.is_head())


@contextmanager
def keep_sigterm_handler() -> Iterator[None]:
    """Keeps `ray.init` from replacing this process's SIGTERM handler, and starts a local Ray in other process groups.

    If there was no handler, Ray's Python handler stays, which exits the process. The separate groups protect Ray from
    `timeout`, Slurm and shells, which signal a whole group.

    While it connects, Ray's core installs a handler that prints a stack trace and aborts
    (RayLog::InstallFailureSignalHandler, #64830). SIGTERM is blocked until the previous handler is restored, but not
    during all of `ray.init`, because processes that start there would inherit the block. Ray has no hook for either.
    """
    import ray._private.services as services
    import ray._private.worker as worker

    connect = worker.connect
    popen = services.ConsolePopen
    previous_handler = signal.getsignal(signal.SIGTERM)
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    def connect_without_sigterm(*arguments: Any, **options: Any) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        try:
            return connect(*arguments, **options)
        finally:
            handler = previous_handler
            if handler in (None, signal.SIG_DFL):
                handler = signal.getsignal(signal.SIGTERM)
            signal.signal(signal.SIGTERM, handler)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])

    worker.connect = connect_without_sigterm
    services.ConsolePopen = partial(popen, process_group=0)
    try:
        yield
    finally:
        worker.connect = connect
        services.ConsolePopen = popen


@contextmanager
def ignore_uv_run() -> Iterator[None]:
    """Makes `ray.init` give its workers this process's environment, even under `uv run`.

    Ray would upload the working directory and have uv build the environment again, which only helps on other machines.
    The environment variable that disables this is read at import, before we know whether Ray will be local (#53060).
    """
    from ray._private import ray_constants

    was_enabled = ray_constants.RAY_ENABLE_UV_RUN_RUNTIME_ENV
    ray_constants.RAY_ENABLE_UV_RUN_RUNTIME_ENV = False
    try:
        yield
    finally:
        ray_constants.RAY_ENABLE_UV_RUN_RUNTIME_ENV = was_enabled


@contextmanager
def require_token() -> Iterator[None]:
    """Turns on token authentication within the block, for this process and those that it starts. Ray reads the variable
    only once, and has no public way to read it again."""
    from ray._raylet import AuthenticationTokenLoader, Config  # type: ignore[attr-defined]

    def read_mode() -> None:
        Config.initialize("")
        AuthenticationTokenLoader.instance().reset_cache()

    try:
        with set_variables({"RAY_AUTH_MODE": "token"}):
            read_mode()
            yield
    finally:
        read_mode()


@contextmanager
def skip_log_monitor() -> Iterator[None]:
    """Keeps `ray.init` from starting the process that polls the log files for the driver, even with
    `log_to_driver=False`. `ray start` has an option for this, but `ray.init` doesn't."""
    from ray._private import parameter

    ray_params = parameter.RayParams
    vars(parameter)["RayParams"] = partial(ray_params, include_log_monitor=False)
    try:
        yield
    finally:
        vars(parameter)["RayParams"] = ray_params


@contextmanager
def skip_cloud_detection() -> Iterator[None]:
    """Keeps a head node that starts within the block from asking the clouds' metadata services where it's running.

    Ray's dashboard process does that even with usage statistics and the dashboard turned off. No setting prevents it,
    and only this process may get `make_dashboard_environment`, since workers need the user's home folder.
    """
    from ray._private import ray_constants, services

    start = services.start_ray_process

    def start_process(command: list[str], process_type: str, *arguments: Any, **options: Any) -> Any:
        if process_type == ray_constants.PROCESS_TYPE_DASHBOARD:
            options["env_updates"] = make_dashboard_environment() | (options.get("env_updates") or {})
        return start(command, process_type, *arguments, **options)

    vars(services)["start_ray_process"] = start_process
    try:
        yield
    finally:
        vars(services)["start_ray_process"] = start


def make_dashboard_environment() -> dict[str, str]:
    """Returns variables that give Ray's dashboard a home folder with a cluster config, so that it has no cloud to
    detect. They also point to the files that it needs from the user's home."""
    variables = {"HOME": str(Path(__file__).with_name("dashboard_home")), "PYTHONUSERBASE": site.getuserbase()}
    for name, file in (("RAY_AUTH_TOKEN_PATH", "auth_token"), ("RAY_USAGE_STATS_CONFIG_PATH", "config.json")):
        path = os.path.expanduser(f"~/.ray/{file}")
        if name not in os.environ and os.access(path, os.R_OK):
            variables[name] = path
    if os.environ.get("RAY_USAGE_STATS_ENABLED") == "0":
        variables["RAY_USAGE_STATS_REPORT_URL"] = ""  # after `ray start`, it would report that statistics are off
    return variables


def run_ray_start() -> None:
    """Runs `ray start` in this process, with this process's arguments, and exits."""
    from ray.scripts.scripts import start

    start()


def size_object_store(free_bytes: int) -> int:
    """Returns Ray's default object store size for this much memory. Ray itself misses nested cgroups, like Slurm's."""
    from ray._private.utils import resolve_object_store_memory

    return resolve_object_store_memory(free_bytes)


def stop_failed_node(error: Exception) -> None:
    """Stops the processes of a failed `ray.init`. If the node's constructor raised, `ray.shutdown` can't find them."""
    from ray._private.node import Node

    for frame, _ in traceback.walk_tb(error.__traceback__):
        node = frame.f_locals.get("self")
        if isinstance(node, Node) and hasattr(node, "all_processes"):
            node.kill_all_processes(check_alive=False, wait=True)


def read_started_cluster_address(temp_dir: str | None = None) -> str | None:
    """Returns the address that `ray start` recorded in `temp_dir` (default: Ray's). No public function reads it."""
    from ray._private.utils import read_ray_address

    with suppress(OSError, ValueError):  # all users share the folder
        return read_ray_address(temp_dir)
    return None


@dataclass(frozen=True, slots=True)
class Raylet:
    """A Ray node on this machine.

    Attributes:
        address: Its cluster's `HOST:PORT`.
        is_own: Whether the current user started it.
    """

    address: str
    session_name: str
    temp_dir: str
    is_own: bool


def list_raylets() -> list[Raylet]:
    """Returns this machine's running Ray nodes. Parses their command lines, since Ray's API needs a connection."""
    import psutil

    raylets = []
    for process in psutil.process_iter(["name"]):
        if process.info["name"] != "raylet":
            continue
        with suppress(psutil.Error, KeyError):  # it has ended, or belongs to another version of Ray
            options = dict(word.split("=", 1) for word in process.cmdline() if "=" in word)
            is_own = process.uids().real == os.getuid()
            raylets.append(Raylet(options["--gcs-address"], options["--session-name"], options["--temp_dir"], is_own))
    return raylets


def fetch_session_name(dashboard_url: str) -> str:
    """Returns the session name of the cluster behind a dashboard. Ray's job client doesn't expose it, and the auth
    token for a direct request is only available from a private function.

    Raises:
        OSError: The request fails.
        ValueError: The response isn't JSON.
        KeyError: The response has no session name.
    """
    from urllib.request import ProxyHandler, Request, build_opener

    from ray._private.authentication.http_token_authentication import get_auth_headers_if_auth_enabled

    request = Request(f"{dashboard_url.rstrip('/')}/api/version", headers=get_auth_headers_if_auth_enabled({}))
    with build_opener(ProxyHandler({})).open(request, timeout=10) as response:
        return str(json.load(response)["session_name"])


def read_from_cluster(key: bytes) -> bytes | None:
    """Returns a value stored by `write_to_cluster`, or None."""
    from ray.experimental.internal_kv import _internal_kv_get

    return _internal_kv_get(key, namespace=b"raylm")


def write_to_cluster(key: bytes, value: bytes) -> None:
    """Stores a value in the head node's key-value store, where Serve also keeps its state. The public alternative, a
    detached actor, would lose the value if its node died. #18688 asked to make the store public."""
    from ray.experimental.internal_kv import _internal_kv_put

    _internal_kv_put(key, value, overwrite=True, namespace=b"raylm")


def describe_selector_problem(selector: dict[str, str]) -> str | None:
    """Returns why Ray would reject a label selector, or None. Ray only validates selectors when a process starts."""
    from ray._private.label_utils import validate_label_selector

    return validate_label_selector(selector)


def matches_labels(labels: Mapping[str, str], selector: Mapping[str, str]) -> bool:
    """Returns whether Ray's scheduler accepts a node with these labels for a label selector. Ray has no public
    way to ask, and a copy of its rules could drift."""
    from ray._raylet import node_labels_match_selector  # type: ignore[attr-defined]

    return bool(node_labels_match_selector(dict(labels), dict(selector)))


def detect_gpu_type() -> str | None:
    """Returns the `accelerator_type` that Ray would detect on this machine. Ray only reports it after startup."""
    from ray._private.accelerators import get_accelerator_manager_for_resource

    manager = get_accelerator_manager_for_resource("GPU")
    return manager.get_current_node_accelerator_type() if manager else None


def import_nvml() -> ModuleType:
    """Returns Ray's copy of NVIDIA's NVML bindings, which every node has. It saves a dependency."""
    from ray._private.thirdparty import pynvml

    return pynvml


# Ray Train


def start_train_controller(prepare: Callable[[], None]) -> "ActorHandle":
    """Starts Ray Train's controller on this node, and the actor through which it asks for workers, before their run is
    known. `fit()` would start one after the other, and wait for the imports of each. Neither reserves a CPU or GPU.

    Args:
        prepare: Runs in the controller while it waits for `use_controller`.
    """
    import ray
    from ray.data._internal.cluster_autoscaler.default_autoscaling_coordinator import (
        get_or_create_autoscaling_coordinator,
    )
    from ray.train.v2._internal.constants import get_env_vars_to_propagate
    from ray.train.v2._internal.execution import controller

    class TrainController(controller.TrainController):
        def __init__(self) -> None:
            prepare()

        def begin(self, **arguments: Any) -> None:
            super().__init__(**arguments)

    get_or_create_autoscaling_coordinator()
    variables = {"RAY_WARN_BLOCKING_GET_INSIDE_ASYNC": "0", **get_env_vars_to_propagate()}
    node = ray.get_runtime_context().get_node_id()
    return start_actor(node, TrainController, runtime_env={"env_vars": variables})


def use_controller(trainer: "TorchTrainer", take_controller: Callable[[], "ActorHandle"]) -> None:
    """Makes a trainer's `fit()` run on a controller from `start_train_controller`. It then leaves out its Ctrl-C
    handler too, which aborts without a checkpoint (#53600)."""
    import ray

    def run_controller(**arguments: Any) -> Any:
        controller = take_controller()  # it ends with its last handle, so the trainer must not keep one
        ray.get(controller.begin.remote(**arguments))
        ray.get(controller.run.remote())
        result = ray.get(controller.get_result.remote())
        ray.kill(controller)  # its graceful exit can hang, and then it outlives a local Ray
        return result

    vars(trainer)["_initialize_and_run_controller"] = run_controller


def skip_dataset_manager(trainer: "TorchTrainer") -> None:
    """Keeps a trainer from starting the actor that deals out `datasets=`. Ray 2.61 starts it even if there are none."""
    from ray.train.v2._internal.callbacks.datasets import DatasetsCallback

    _drop_callback(trainer, DatasetsCallback)


def skip_placement_group_cleaner(trainer: "TorchTrainer") -> None:
    """Keeps a trainer from starting the actor that asks the dashboard whether its controller is alive (#58515).

    Without a dashboard, that actor sends Ray's token to whoever listens on port 8265. If another cluster answers,
    it won't know the controller, so the actor releases the running workers' resources. Remove this once the actor works
    without a dashboard, which it doesn't in Ray 2.61.
    """
    from ray.train.v2._internal.callbacks.placement_group_callback import PlacementGroupCleanerCallback

    _drop_callback(trainer, PlacementGroupCleanerCallback)


def _drop_callback(trainer: "TorchTrainer", kind: type) -> None:
    others = [callback for callback in trainer._create_default_callbacks() if not isinstance(callback, kind)]
    vars(trainer)["_create_default_callbacks"] = lambda: others


def limit_elastic_workers(trainer: "TorchTrainer", limit: Callable[[int, int], int]) -> None:
    """Makes an elastic trainer pass its proposed and current worker counts to `limit`, and use the result.

    Ray Train counts the workers that fit on all nodes, ignoring the label selector and the placement strategy, and
    then waits forever for workers that it can't place. Remove this once it considers both; Ray 2.61 doesn't.
    """
    from ray.train.v2._internal.execution.scaling_policy import ElasticScalingPolicy

    class LimitedPolicy(ElasticScalingPolicy):
        num_running = 0

        def make_decision_for_running_worker_group(self, worker_group_state: Any, worker_group_status: Any) -> Any:
            self.num_running = worker_group_state.num_workers
            return super().make_decision_for_running_worker_group(worker_group_state, worker_group_status)

        def make_decision_for_non_running_worker_group(self) -> Any:
            self.num_running = 0
            return super().make_decision_for_non_running_worker_group()

        def _count_possible_workers(self, reserved_resources: Any) -> int:
            return limit(super()._count_possible_workers(reserved_resources), self.num_running)

    run_controller = trainer._initialize_and_run_controller
    policy = LimitedPolicy(trainer.scaling_config)

    def run_with_policy(**arguments: Any) -> Any:
        return run_controller(**{**arguments, "scaling_policy": policy})

    vars(trainer)["_initialize_and_run_controller"] = run_with_policy


def read_free_resources() -> dict[str, dict[str, float]]:
    """Returns each node's free resources by node id. Ray's public function only gives the cluster total (#60134)."""
    from ray._private.state import available_resources_per_node

    return dict(available_resources_per_node())


def has_pending_placement_group() -> bool:
    """Returns whether one of this job's placement groups is waiting for resources. Ray's table doesn't name a group's
    job, but the group's ID ends with the job's ID."""
    import ray

    job_id = ray.get_runtime_context().get_job_id()
    groups = ray.util.placement_group_table()
    return any(group["state"] == "PENDING" and group_id.endswith(job_id) for group_id, group in groups.items())


def make_controller_callback(report: Callable[[bool], None]) -> "ControllerCallback":
    """Returns a Ray Train callback that tells `report` whether the controller is waiting for workers. It fires several
    times a minute during the wait, whereas public callbacks only fire once the workers have started."""
    from ray.train.v2._internal.execution.callback import ControllerCallback

    class ReportState(ControllerCallback):
        def after_controller_state_update(
            self, previous_state: "TrainControllerState", current_state: "TrainControllerState"
        ) -> None:
            report(type(current_state).__name__ in _STARTING_STATES)

    return ReportState()


def is_preempted() -> bool:
    """Returns whether a node in this worker's run is about to be preempted. The public `ray.train.get_preemption_info`
    would add a barrier to every step."""
    from ray.train.v2._internal.execution.context import get_train_context

    return get_train_context().preemption_context.preemption_info is not None


# Ray Tune


def is_node_draining() -> bool:
    """Returns whether this node will be preempted. Only Ray Train's workers have a public way to find out."""
    import ray

    return ray.get_runtime_context().get_node_id() in ray._private.state.state.get_draining_nodes()


def watch_trial_errors(scheduler: "TrialScheduler", on_error: "Callable[[Trial, Exception], None]") -> None:
    """Calls `on_error` when a trial fails, early enough to veto the restart that Tune attempts after any error.

    Also keeps the experiment alive when Ray's memory monitor kills an actor, an error that Tune doesn't expect. Hooks
    into the scheduler because that's the only object that receives Tune's controller.
    """
    from ray.exceptions import RayActorError, RayTaskError

    add_trial = scheduler.on_trial_add

    def fail_task(controller: "TuneController", tracked_actor_task: "TrackedActorTask", exception: Exception) -> None:
        if trial := controller._actor_to_trial.get(tracked_actor_task._tracked_actor):
            on_error(trial, exception)
        if not isinstance(exception, RayActorError | RayTaskError):
            exception = RayActorError(error_msg=str(exception))
        manager = controller._actor_manager
        type(manager)._actor_task_failed(manager, tracked_actor_task, exception)

    def on_trial_add(wrapper: "TuneController", trial: "Trial") -> None:
        controller = vars(wrapper)["_tune_controller"]
        vars(controller._actor_manager)["_actor_task_failed"] = partial(fail_task, controller)
        add_trial(wrapper, trial)

    vars(scheduler)["on_trial_add"] = on_trial_add


def read_tune_arguments(instance: object) -> dict[str, Any]:
    """Recovers the constructor arguments of a searcher, a scheduler or one of their components from attributes of the
    same name, with or without a leading underscore. Ray Tune has no public way to read them."""
    attributes = {name.removeprefix("_"): value for name, value in getattr(instance, "__dict__", {}).items()}
    bases = type(instance).__mro__
    if any(base.__name__ == "AsyncHyperBandScheduler" for base in bases):
        brackets = attributes["brackets"]
        attributes["grace_period"], _ = brackets[0]._rungs[-1]
        attributes["brackets"] = len(brackets)
    constructors = filter(inspect.isfunction, (vars(base).get("__init__") for base in bases))
    names = {name for constructor in constructors for name in inspect.signature(constructor).parameters}
    return {name: value for name, value in attributes.items() if name in names}


# Ray Serve


@dataclass(frozen=True, slots=True)
class DeploymentTarget:
    """The settings Serve uses to start a deployment's replicas.

    Attributes:
        env_vars: Variables of the replicas' runtime environment.
        options: Arguments of `Deployment.options` that keep the running replicas.
    """

    env_vars: Mapping[str, str]
    options: dict[str, Any]


def read_deployment_target(deployment: str, application: str) -> DeploymentTarget:
    """Returns the settings that Serve starts a deployment's replicas with. The public status lacks them."""
    client = _find_serve_client()
    assert client is not None
    info, _ = client.get_deployment_info(deployment, application)
    return describe_deployment(info)


def read_pickled_kwargs(deployment: str, application: str) -> bytes:
    """Returns a deployment's constructor kwargs still pickled, since unpickling could run another program's code.
    Empty if the deployment no longer exists. The public status doesn't include them."""
    client = _find_serve_client()
    if client is None:
        return b""
    try:
        info, _ = client.get_deployment_info(deployment, application)
    except KeyError:
        return b""
    return info.replica_config.serialized_init_kwargs or b""


@contextmanager
def unpickle_results_with(read: Callable[[bytes], Any], marker: bytes) -> Iterator[None]:
    """Makes `read` unpickle the results of remote calls that contain `marker`. Ray never hands out the pickle."""
    from ray import cloudpickle

    loads = cloudpickle.loads

    def load(pickled: bytes, **options: Any) -> Any:
        return read(bytes(pickled)) if marker in bytes(pickled) else loads(pickled, **options)

    vars(cloudpickle)["loads"] = load
    try:
        yield
    finally:
        vars(cloudpickle)["loads"] = loads


def describe_deployment(info: "DeploymentInfo") -> DeploymentTarget:
    """Converts Serve's private description of a deployment for `read_deployment_target`."""
    autoscaling = info.deployment_config.autoscaling_config
    options = {
        "version": info.version,
        "autoscaling_config": autoscaling and autoscaling.model_copy(update={"initial_replicas": None}),
        "num_replicas": None if autoscaling else info.deployment_config.num_replicas,
        **{name: getattr(info.replica_config, name) for name in _REPLICA_OPTIONS},
    }
    runtime_env = info.replica_config.ray_actor_options.get("runtime_env") or {}
    return DeploymentTarget(runtime_env.get("env_vars", {}), options)


def set_deployment_options(deployment: "Deployment", **options: Any) -> "Deployment":
    """Returns a deployment with new options, which may include `version`. That option is internal to Serve, but without
    it every upgrade would replace all replicas."""
    return deployment.options(**options, _internal=True)


def is_serve_running() -> bool:
    """Returns whether Serve is running on the connected cluster. Also drops the cached client if another program has
    shut Serve down, so that `serve.status` won't query a dead instance."""
    return _find_serve_client() is not None


def make_haproxy_additions(backend_rules: str) -> dict[str, str]:
    """Returns Serve controller variables that inject lines into HAProxy's config, including per-backend rules.

    Ray has no setting for such lines, so they're appended to settings that Ray copies to the right place.
    """
    return {
        # Ray 2.61's template sets `splice-request`. If a request body arrives in a separate packet, HAProxy 2.8 does
        # not notice that a client disconnects before the response begins, despite `abortonclose`. Remove this when
        # Ray's template no longer has the option.
        "RAY_SERVE_HAPROXY_RETRY_ON": "conn-failure\nno option splice-request",
        "RAY_SERVE_HAPROXY_HEALTH_CHECK_INTER": f"5s\n{backend_rules}default-server",
    }


def stream_over_grpc(handle: "DeploymentHandle") -> "DeploymentHandle":
    """Returns a handle that streams over gRPC, which takes half the CPU time of a Ray object per message.

    Every replica already has its gRPC port open, protected by Ray's token. The public switch,
    RAY_SERVE_USE_GRPC_BY_DEFAULT, would have to be set in the user's process, which creates the handle.
    """
    return handle.options(stream=True, _by_reference=False)


def find_http_options() -> "HTTPOptions | None":
    """Returns Serve's HTTP options, or None if Serve isn't running. No public function returns them without starting
    Serve."""
    client = _find_serve_client()
    return client.http_config if client else None


def list_route_prefixes() -> dict[str, str | None]:
    """Returns the route prefix of each Serve application by name. `serve.status` does not have it."""
    client = _find_serve_client()
    if client is None:
        return {}
    return {name: details["route_prefix"] for name, details in client.get_serve_details()["applications"].items()}


def _find_serve_client() -> "ServeControllerClient | None":
    from ray.serve.context import _check_cached_client_alive, _get_global_client

    _check_cached_client_alive()  # forgets a dead controller
    return _get_global_client(raise_if_no_controller_running=False)


# Ray Data


def copy_with_own_context(dataset: "Dataset") -> "Dataset":
    """Returns a copy of a Dataset whose DataContext can be changed. Datasets derived through public methods share
    the original's context."""
    return type(dataset).copy(dataset, _deep_copy=True)
