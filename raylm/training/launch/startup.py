"""Shortens the wait for the first step, which is mostly spent importing packages and starting Ray."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from importlib import import_module

from raylm.cluster.connection import connect_when_needed, require_ray
from raylm.cluster.gpus import read_visible_gpus
from raylm.config.base import Mark
from raylm.config.names import read_marked
from raylm.config.train import TrainConfig
from raylm.training.launch.controller import keep_controller_ready
from raylm.utils.cores import count_cores
from raylm.utils.garbage import freeze_imports, skip_full_collections

_IMPORTING = threading.Lock()
"""The garbage collector's thresholds are global. Overlapping imports would leave full collections off for good."""


@contextmanager
def start_ray_and_import(config: TrainConfig, *, in_process: bool, owns_process: bool) -> Iterator[None]:
    """Connects to Ray for the block, and imports PyTorch and Transformers while Ray and its Train controller start.

    A run that trains in this process starts Ray only for rollouts, or once its data turns out to need Ray Data.
    """
    cluster = config.cluster
    num_workers = max(1, len(read_visible_gpus())) if cluster.num_workers == "auto" else cluster.max_workers
    needed_cpus = num_workers * (cluster.cpus_per_worker or 1) + 1
    with connect_when_needed(cluster.address, num_cpus=max(count_cores(), needed_cpus)), ExitStack() as stack:
        if in_process and not config.rollout:
            import_model_code(config, owns_process=owns_process)
        else:
            for name in ("ray.data", "ray.train"):  # first, because two threads must not import the same packages
                import_module(name)
            with ThreadPoolExecutor(1) as thread:
                importing = thread.submit(import_model_code, config, owns_process=owns_process)
                require_ray()
                if not in_process:
                    stack.enter_context(keep_controller_ready())
                importing.result()
        yield


def import_model_code(config: TrainConfig, *, owns_process: bool) -> None:
    """Imports PyTorch, Transformers and, for adapters, PEFT. Their millions of objects live forever, so in raylm's own
    processes, the garbage collector is told to skip them."""
    name = "peft" if config.method.adapter else "transformers.modeling_utils"
    freezing = freeze_imports(name, runs_user_code=bool(read_marked(config, Mark.CODE)))
    with _IMPORTING, freezing if owns_process else skip_full_collections():
        import_module(name)
