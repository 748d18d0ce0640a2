"""Starts a planned engine, in this process, a child process or Ray actors, and frees it afterward."""

import logging
import threading
from collections.abc import Generator, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from raylm.cluster.connection import connect_to_ray
from raylm.cluster.gpus import hide_busy_gpus
from raylm.cluster.node_calls import get_results
from raylm.cluster.nodes import find_nodes
from raylm.cluster.placement import Demand, Node, list_nodes, plan_replicas
from raylm.cluster.waiting import describe_wait, has_room
from raylm.config.engine import count_engine_gpus
from raylm.config.inference import InferenceConfig
from raylm.config.score import ScoreConfig
from raylm.engines.precision import SHORT_NAMES
from raylm.engines.vllm_engine import make_engine_environment
from raylm.errors import EngineStartError, ModelError
from raylm.inference.backends.protocol import Completion, Engine, Refusal, Reply, Request
from raylm.inference.backends.vllm_backend import VllmBackend, start_vllm
from raylm.inference.backends.vllm_process import VllmProcess
from raylm.inference.plan import EnginePlan, fall_back
from raylm.inference.sharing import can_share_engine
from raylm.utils.cores import count_cores, read_requested_threads

if TYPE_CHECKING:
    from ray.actor import ActorHandle

logger = logging.getLogger(__name__)


class EngineSlot:
    """Holds one model at a time, until it's closed. A vLLM engine keeps running if the next model can use it."""

    def __init__(self) -> None:
        self._stack = ExitStack()
        self._held: _HeldEngine | None = None

    def load(self, plan: EnginePlan, *, key_setting: str = "api_key_env") -> Engine:
        """Returns the engine for a model, always on its planned backend. The previous one is no longer usable."""
        if self._held is None or not self._held.switch_to(plan):
            self.close()
            engine = self._stack.enter_context(open_engine(plan, key_setting=key_setting, may_fall_back=False))
            self._held = _HeldEngine(engine, first=plan, current=plan)
        return self._held.engine

    def close(self) -> None:
        """Frees the model."""
        self._held = None
        self._stack.close()


@dataclass(slots=True)
class _HeldEngine:
    engine: Engine
    first: EnginePlan
    current: EnginePlan

    def switch_to(self, plan: EnginePlan) -> bool:
        """Returns whether the engine now has this model. If not, it may no longer be usable."""
        if plan is self.current:
            return True
        if not isinstance(self.engine, VllmProcess | _RemoteEngine):
            return False
        if not can_share_engine(self.first.config, plan.config):
            return False
        logger.info("loading %s into the same engine", plan.model)
        try:
            self.engine.switch_model(plan.config)
        except ModelError as error:
            logger.info("%s", error)
            return False
        self.current = plan
        return True


@contextmanager
def open_engine(plan: EnginePlan, *, key_setting: str = "api_key_env", may_fall_back: bool = True) -> Iterator[Engine]:
    """Loads a model or connects to its server, for the duration of the block.

    Args:
        may_fall_back: False if the caller needs to know the backend, and calls `fall_back` itself.

    Raises:
        RaylmError: The model can't be loaded, or its server or cluster can't be reached.
    """
    with ExitStack() as stack:
        try:
            engine = stack.enter_context(_start_engine(plan, key_setting))
        except EngineStartError as error:
            if not may_fall_back:
                raise
            engine = stack.enter_context(_start_engine(fall_back([plan], error)[0], key_setting))
        yield engine


def load_backend(config: InferenceConfig, *, key_setting: str = "api_key_env") -> Engine:
    """Returns the engine for planned settings, in this process."""
    if config.is_server:
        from raylm.inference.backends.server_backend import ServerBackend

        return ServerBackend(config, key_setting=key_setting)
    if config.backend == "vllm":
        return VllmBackend(config, start_vllm(config))
    from raylm.inference.backends.transformers_backend import TransformersBackend

    return TransformersBackend(config)


def log_loading(plan: EnginePlan) -> None:
    """Logs which model is about to load, in which precision, and on which backend."""
    if plan.model:
        reason = f", since {plan.backend_reason}" if plan.backend_reason else ""
        logger.info("loading %s with backend=%s%s", plan.model, plan.config.backend, reason)
        log_precision(plan)


def log_precision(plan: EnginePlan) -> None:
    """Logs a planned model's precision. It's only `auto` if the hardware is unknown."""
    precision = SHORT_NAMES.get(plan.config.dtype, "bf16 where the device and the model allow it")
    logger.info("%s runs in %s", plan.model, precision)


def count_local_cpus(config: InferenceConfig | ScoreConfig) -> int:
    """Returns how many logical CPUs a local Ray needs for the replicas and one reader."""
    return max(count_cores(), config.num_replicas * (config.num_cpus or 1) + 1)


def make_actor_options(config: InferenceConfig | ScoreConfig) -> dict[str, Any]:
    """Returns Ray's options for one replica of a planned model or a reward model.

    Raises:
        ClusterError: The connected cluster has no room for the replicas.
    """
    placement = config.placement
    nodes = list_nodes()
    num_cpus = config.num_cpus or 1  # reserving a CPU for each thread would wait forever beside a server
    demand = _plan_demand(config, nodes, num_cpus)
    if not has_room(demand):
        logger.info("%s", describe_wait(demand))
    use_gpu = demand.resources["GPU"] > 0
    environment = {}
    if isinstance(config, InferenceConfig) and config.backend == "vllm":
        environment = make_engine_environment(config.kv_cache_gib, config.engine, use_gpu=use_gpu)
    if not use_gpu:
        cpus = [int(node.resources.get("CPU", 0)) for node in placement.select(nodes)]
        share = max(1, min(filter(None, cpus), default=1) // config.num_replicas)
        environment["OMP_NUM_THREADS"] = str(config.num_cpus or read_requested_threads() or share)
    return {
        "num_cpus": num_cpus,
        "num_gpus": _count_gpus(config) if use_gpu else 0,
        "runtime_env": {"env_vars": environment},
        **placement.to_options(),
    }


def uses_local_gpus(config: InferenceConfig | ScoreConfig) -> bool:
    """Returns whether a model that runs without Ray gets GPUs. Raises ClusterError if this machine has too few."""
    return _plan_demand(config, find_nodes(config.cluster_address), num_cpus=0).resources["GPU"] > 0


def _plan_demand(config: InferenceConfig | ScoreConfig, nodes: Sequence[Node], num_cpus: int) -> Demand:
    return plan_replicas(
        config.placement,
        nodes,
        count=config.num_replicas,
        cpus=num_cpus,
        gpus=_count_gpus(config),
        use_gpu=config.use_gpu,
    )


def _count_gpus(config: InferenceConfig | ScoreConfig) -> int:
    return count_engine_gpus(config.engine) if isinstance(config, InferenceConfig) else 1


@contextmanager
def _start_engine(plan: EnginePlan, key_setting: str) -> Iterator[Engine]:
    config = plan.config
    log_loading(plan)
    if plan.uses_ray:
        with connect_to_ray(config.cluster_address, num_cpus=count_local_cpus(config)) as ray:
            actor_class = ray.remote(**make_actor_options(config))(_EngineActor)
            with closing(_RemoteEngine([actor_class.remote() for _ in range(config.num_replicas)])) as remote:
                remote.load(config)
                yield remote
    elif config.backend == "vllm":
        with closing(VllmProcess(config, _make_local_environment(config))) as process:
            yield process
    else:
        with closing(load_backend(config, key_setting=key_setting)) as engine:
            yield engine


def _make_local_environment(config: InferenceConfig) -> dict[str, str]:
    """Returns the variables of a vLLM engine that runs without Ray."""
    use_gpu = uses_local_gpus(config)
    environment = make_engine_environment(config.kv_cache_gib, config.engine, use_gpu=use_gpu)
    if use_gpu:
        return environment | hide_busy_gpus()
    return environment | {"OMP_NUM_THREADS": str(config.num_cpus or read_requested_threads() or count_cores())}


class _EngineActor:
    """Holds one replica. It loads in a method, because Ray keeps only the text of a constructor's error."""

    def load(self, config: InferenceConfig) -> None:
        self._engine = load_backend(config)

    def switch_model(self, config: InferenceConfig) -> None:
        assert isinstance(self._engine, VllmBackend)
        self._engine.switch_model(config)

    def generate(
        self, requests: Sequence[Request], indices: Sequence[int]
    ) -> Generator[tuple[int, Completion | Refusal], None, None]:
        for position, result in self._engine.generate(requests):
            yield indices[position], result

    def start_stream(self, request: Request) -> None:
        self._stream = self._engine.stream(request)

    def read_stream(self) -> Reply | None:
        return next(self._stream, None)

    def close_stream(self) -> None:
        self._stream.close()


class _RemoteEngine:
    """An `Engine` that spreads its requests over replicas in Ray actors."""

    def __init__(self, actors: Sequence["ActorHandle"]) -> None:
        self._model = ""
        self._actors = actors
        self._stream_lock = threading.Lock()

    def load(self, config: InferenceConfig) -> None:
        self._model = config.model
        with self._explain_death():
            get_results([actor.load.remote(config) for actor in self._actors])

    def switch_model(self, config: InferenceConfig) -> None:
        self._model = config.model
        with self._explain_death():
            get_results([actor.switch_model.remote(config) for actor in self._actors])

    def generate(self, requests: Sequence[Request]) -> Generator[tuple[int, Completion | Refusal], None, None]:
        import ray

        running = []
        for number, actor in enumerate(self._actors):
            indices = range(number, len(requests), len(self._actors))
            running.append(actor.generate.remote([requests[index] for index in indices], indices))
        with self._explain_death():
            while running:
                (ready,), _ = ray.wait(running)
                reference = next(ready, None)
                if reference is None:
                    running.remove(ready)
                else:
                    yield from get_results([reference])

    def stream(self, request: Request) -> Generator[Reply, None, None]:
        actor = self._actors[0]
        with self._stream_lock, self._explain_death():
            get_results([actor.start_stream.remote(request)])
            try:
                yield from iter(lambda: get_results([actor.read_stream.remote()])[0], None)
            finally:
                actor.close_stream.remote()

    def close(self) -> None:
        import ray

        for actor in self._actors:
            ray.kill(actor)

    @contextmanager
    def _explain_death(self) -> Iterator[None]:
        from ray.exceptions import OutOfMemoryError, RayActorError

        try:
            yield
        except (RayActorError, OutOfMemoryError):
            remedy = "It may have run out of memory, or lost its node. Run the same command again to continue."
            raise ModelError(self._model, "its engine died.", remedy) from None
