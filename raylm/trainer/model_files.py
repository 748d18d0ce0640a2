"""Downloads a run's models and converts quantized ones to bf16, on all nodes at once, before any rank loads a model.

Each node has its own cache, so one may download for an hour while another already has the model. The ranks
wait in short collectives, because a long one would exceed the timeout of the process group. The check for stuck ranks
starts later (callbacks/heartbeat.py).
"""

import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from contextvars import copy_context

import torch
import torch.distributed as dist

from raylm.config.train import TrainConfig
from raylm.models.files.download import watch_hub_download
from raylm.models.files.weight_files import is_converted, resolve_weights_folder
from raylm.objectives.roles import make_reward_model_use, make_teacher_use
from raylm.utils.activity import report_activity

_POLL_S = 1.0


def fetch_models(config: TrainConfig, device: torch.device, world_size: int) -> None:
    """Blocks until every node has the policy, the teacher and any converted reward models. All ranks must call it.

    Raises:
        ModelError: A download or conversion fails on this node.
    """
    models = [config.model]
    if config.objective.teacher:
        models.append(make_teacher_use(config).config)
    if config.rollout:
        rewards = [make_reward_model_use(source).config for source in config.rollout.rewards if not source.is_function]
        models += filter(is_converted, rewards)

    def fetch() -> None:
        if os.environ.get("LOCAL_RANK", "0") == "0":  # so that the progress appears in rank 0's log, which is shown
            for model in models:
                with watch_hub_download(model.path):
                    resolve_weights_folder(model)

    if world_size == 1:
        fetch()
    else:
        run_on_all_ranks(fetch, device)


def run_on_all_ranks(function: Callable[[], None], device: torch.device) -> None:
    """Runs a function in a thread and waits, with no timeout, for all ranks to finish. An error on this rank is raised
    immediately."""
    threads = ThreadPoolExecutor(1, "model-files")
    pending = threads.submit(copy_context().run, function)
    threads.shutdown(wait=False)
    while True:
        is_done = bool(wait([pending], _POLL_S).done)
        if is_done:
            pending.result()
        num_busy = torch.tensor(int(not is_done), device=device)
        dist.all_reduce(num_busy)
        if not num_busy.item():
            report_activity("")
            return
        if is_done:
            report_activity("waiting for other nodes to get the model")
