"""Starts a run's rollout engines, and distributes requests and weights to them."""

import shutil
from collections.abc import Iterator, Sequence
from itertools import cycle, pairwise
from pathlib import Path
from typing import TYPE_CHECKING

from raylm.cluster.connection import uses_local_ray
from raylm.cluster.node_calls import get_results
from raylm.cluster.placement import GpuAddress
from raylm.config.engine import count_engine_gpus
from raylm.config.train import TrainConfig
from raylm.engines.vllm_engine import (
    check_vllm,
    make_engine_environment,
)
from raylm.rollouts.engine import CPU_CACHE_GIB, PolicyWeights, Rollout, RolloutEngine, RolloutRequest
from raylm.runs.events import Send

if TYPE_CHECKING:
    import torch
    from ray.actor import ActorHandle


_MAX_CONCURRENCY = 100_000
"""Maximum number of concurrent requests to an engine. vLLM queues them."""


def start_engines(
    config: TrainConfig,
    *,
    use_gpu: bool,
    gpu_fraction: float,
    send: Send,
    worker_gpus: Sequence[GpuAddress] = (),
    unfit_precisions: Sequence[str] = (),
) -> "list[ActorHandle]":
    """Starts the run's engines as Ray actors that exit with this process.

    Args:
        gpu_fraction: Fraction of a GPU for each engine; below 1 if it is colocated with a worker.
        send: Gets their warnings.
        worker_gpus: The GPUs that they share with workers. Each engine is pinned to one and reserves nothing, because
            Ray could assign a fraction of any GPU, such as another engine's or another run's.
        unfit_precisions: The precisions that spoil the model.
    """
    import ray

    assert config.rollout is not None
    if uses_local_ray():  # before the workers load the model
        check_vllm(config.model.path, config.model.revision)
    options = config.rollout.engine
    environment = make_engine_environment(CPU_CACHE_GIB, options, use_gpu=use_gpu)
    if not use_gpu:  # engines and workers take turns, so both use all cores; waiting threads must release them
        environment["OMP_WAIT_POLICY"] = "PASSIVE"
    actor = ray.remote(
        num_cpus=0,
        num_gpus=count_engine_gpus(options) if use_gpu and not worker_gpus else 0,
        max_restarts=config.cluster.max_failures,
        max_task_retries=config.cluster.max_failures,
        max_concurrency=_MAX_CONCURRENCY,
        scheduling_strategy="DEFAULT",  # not on the resources of the worker that starts them
        runtime_env={"env_vars": environment},
        **config.rollout.inherit_nodes(config.cluster).placement.to_options(),
    )(RolloutEngine)
    fraction = gpu_fraction if use_gpu else None
    actors = [actor.options(**gpu.to_options(environment)) for gpu in worker_gpus]
    if config.rollout.num_engines != "auto":
        actors = actors[: config.rollout.num_engines]
    actors = actors or [actor] * config.rollout.min_engines
    return [each.remote(config, gpu_fraction=fraction, send=send, unfit_precisions=unfit_precisions) for each in actors]


class EnginePool:
    """Distributes work to the engines of a run.

    Args:
        actors: Handles to RolloutEngine actors.
    """

    def __init__(self, actors: "Sequence[ActorHandle]") -> None:
        self._actors = actors

    def close(self) -> None:
        """Stops the engines."""
        for actor in self._actors:
            actor.__ray_terminate__.options(max_task_retries=0).remote()

    def start(self) -> "torch.dtype":
        """Waits until all engines have started. Returns the data type of their weights."""
        return get_results([actor.start.remote() for actor in self._actors])[0]

    def load(self, weights: PolicyWeights) -> None:
        """Loads the weights into all engines."""
        get_results([actor.load.remote(weights) for actor in self._actors])

    def sleep(self) -> None:
        """Frees the memory of GPUs that the engines share with workers."""
        get_results([actor.sleep.remote() for actor in self._actors])

    def generate(
        self, weights: PolicyWeights, requests: Sequence[RolloutRequest]
    ) -> Iterator[tuple[int, list[Rollout]]]:
        """Yields the index of each request and its rollouts as soon as they are complete."""
        import ray

        assigned = assign_requests(requests, len(self._actors))
        calls = [[self._actors[engine].generate.remote(weights, part) for engine, part in parts] for parts in assigned]
        pending = {reference: index for index, references in enumerate(calls) for reference in references}
        while pending:
            (reference,), _ = ray.wait(list(pending))
            index = pending.pop(reference)
            if pending.keys().isdisjoint(calls[index]):
                yield index, [rollout for part in get_results(calls[index]) for rollout in part]


def assign_requests(requests: Sequence[RolloutRequest], num_engines: int) -> list[list[tuple[int, RolloutRequest]]]:
    """Returns each request's parts, with the engine that generates them.

    A prompt stays on one engine, which then has it in its prefix cache, unless there are more engines than prompts.
    """
    rows = list(dict.fromkeys(request.prompt.row for request in requests))
    engines = {row: range(number % num_engines, num_engines, len(rows)) for number, row in enumerate(rows)}
    turns = {row: cycle(numbers) for row, numbers in engines.items()}
    assigned = []
    for request in requests:
        row = request.prompt.row
        num_parts = min(request.num_generations, len(engines[row]))
        bounds = [request.num_generations * part // num_parts for part in range(num_parts + 1)]
        parts = [request._replace(first_sample=start, num_generations=end - start) for start, end in pairwise(bounds)]
        assigned.append([(next(turns[row]), part) for part in parts])
    return assigned


def choose_weights_folder(rollouts_folder: Path, num_bytes: int) -> Path:
    """Returns the folder for passing weights to the engines: shared memory on a single node with room for num_bytes,
    otherwise the run's `rollouts_folder`."""
    import ray

    shared_memory = Path("/dev/shm")
    has_one_node = ray.is_initialized() and sum(node["Alive"] for node in ray.nodes()) == 1
    has_space = shared_memory.is_dir() and shutil.disk_usage(shared_memory).free > num_bytes
    return shared_memory / "raylm-weights" if has_one_node and has_space else rollouts_folder / "weights"
