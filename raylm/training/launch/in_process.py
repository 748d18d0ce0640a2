"""Launches the worker function with a plain call, which saves starting Ray and importing PyTorch three times.

A worker seeds its process's random generators and ends the process if a step hangs, so this is only for processes that
raylm owns: the `raylm` command and a sweep's actors.
"""

from raylm.cluster.connection import is_on_cluster, uses_local_ray, would_start_ray
from raylm.cluster.discovery import LOCAL
from raylm.cluster.nodes import find_nodes
from raylm.cluster.ray_internals import is_node_draining
from raylm.config.train import TrainConfig
from raylm.console.worker_log import log_to_events
from raylm.models.files.opened import hold_models
from raylm.trainer.channel import Channel
from raylm.trainer.data import WorkerData
from raylm.trainer.job import THIS_PROCESS, Launcher, WorkerJob, WorkerResult
from raylm.training.launch.failures import explain_worker_errors, record_failure
from raylm.training.launch.nodes import read_node_resources, resolve_use_gpu
from raylm.utils.cores import count_cores


def fits_in_process(config: TrainConfig) -> bool:
    """Returns whether a run has a single CPU worker on this machine."""
    cluster = config.cluster
    if config.strategy != "single" or cluster.placement.selects_nodes:
        return False
    if not (would_start_ray(cluster.address) or uses_local_ray()):
        return False
    return not (resolve_use_gpu(cluster, find_nodes(LOCAL)) if cluster.use_gpu == "auto" else cluster.use_gpu)


def train_in_process(job: WorkerJob, data: WorkerData, channel: Channel) -> WorkerResult:
    """Trains as the only worker. If that fails, marks the run as failed and raises the error."""
    import torch

    from raylm.trainer.main import train_worker
    from raylm.utils.device import check_gpu, release_freed_memory

    if job.resources.use_gpu:
        check_gpu("cluster.use_gpu", "Or set use_gpu=false.")
        device = torch.device("cuda", 0)  # Ray hides the node's other GPUs
    else:
        device = torch.device("cpu")
    host_share = job.resources.compute_host_share(read_node_resources()) if job.resources.shares_nodes else 1.0
    torch.set_num_threads(job.resources.threads or count_cores())
    with (
        record_failure(job.run_dir),
        explain_worker_errors(channel),
        log_to_events(channel.send, rank=0, is_driver=True),
        hold_models(job.models),
    ):
        result = train_worker(
            job,
            data,
            device,
            channel,
            world_size=1,
            launcher=Launcher("the Ray Tune trial's process") if job.is_trial else THIS_PROCESS,
            is_node_preempted=lambda: is_on_cluster() and is_node_draining(),
            host_share=host_share,
        )
    release_freed_memory()  # otherwise, the export's memory would come on top of training's
    return result
