"""The worker function: it loads the model and trains it on one rank.

It doesn't import Ray, and it doesn't know whether Ray Train or a plain call started it (training/launch/).
"""

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import torch

from raylm.cluster.placement import locate_own_gpu
from raylm.config.train import TrainConfig
from raylm.data.batching.batch import PackedBatch
from raylm.errors import LateDataError, UnscoredError
from raylm.models.attention.switch import get_attention
from raylm.models.nf4 import count_original_elements
from raylm.models.sizes import list_head_dims
from raylm.models.structure import find_tied_names
from raylm.objectives.build import make_module
from raylm.objectives.load import choose_training_precision, load_checked
from raylm.objectives.module import LossModule
from raylm.objectives.roles import make_policy_use
from raylm.optim.build import build_optimizer
from raylm.optim.grad_scaler import LossScaler
from raylm.optim.registry import get_optimizer_spec
from raylm.runs.environment import describe_host
from raylm.runs.events import ModelLoaded, Phase, PhaseStart
from raylm.trainer.callbacks.base import Callback, Run
from raylm.trainer.callbacks.checkpoints import Checkpoints, compute_score
from raylm.trainer.callbacks.data_end import DataEnd
from raylm.trainer.callbacks.ema import MovingAverage
from raylm.trainer.callbacks.evaluation import Evaluation, evaluate
from raylm.trainer.callbacks.heartbeat import Heartbeat
from raylm.trainer.callbacks.history import History
from raylm.trainer.callbacks.load import load_callback
from raylm.trainer.callbacks.metrics import Metrics
from raylm.trainer.callbacks.prefix_sharing import PrefixSharingLog
from raylm.trainer.callbacks.profiler import Profiler
from raylm.trainer.callbacks.reports import Reports
from raylm.trainer.callbacks.stopping import EarlyStopping, StopRequests
from raylm.trainer.callbacks.trial import TrialReports, compute_trial_score
from raylm.trainer.channel import Channel
from raylm.trainer.data import WorkerData, receive_steps
from raylm.trainer.host_memory import choose_experts_folder
from raylm.trainer.job import THIS_PROCESS, Launcher, Report, WorkerJob, WorkerResult
from raylm.trainer.loop import needs_checkpoint, train_loop
from raylm.trainer.methods.base import load_method
from raylm.trainer.model_files import fetch_models
from raylm.trainer.overview import log_overview
from raylm.trainer.precision import UnfitPrecision, check_precision, find_unfit_precisions
from raylm.trainer.probe_key import make_probe_key
from raylm.trainer.strategies.base import Strategy
from raylm.trainer.strategies.build import build_strategy
from raylm.trainer.supervisor import HostFound, Measured
from raylm.utils.device import avoid_fragmentation
from raylm.utils.display import details
from raylm.utils.dtypes import has_native_bf16

if TYPE_CHECKING:
    from transformers import PreTrainedModel


def train_worker(
    job: WorkerJob,
    data: WorkerData,
    device: torch.device,
    channel: Channel,
    *,
    world_size: int,
    launcher: Launcher = THIS_PROCESS,
    is_node_preempted: Callable[[], bool] = lambda: False,
    host_share: float = 1.0,
    report: Report = lambda metrics, checkpoint: None,
) -> WorkerResult:
    """Trains on this rank, and ends with a complete checkpoint, unless it's a trial that can't win its sweep, or the
    model needs another precision (precision.py).

    Args:
        channel: This rank's link to the outside.
        is_node_preempted: Returns whether a node of this run will be preempted soon. Called on rank 0.
        host_share: The fraction of the node's host memory that this worker may use.
        report: Tells the launcher about new metrics and checkpoints.
    """
    job.check_planned()
    config = job.config
    rank = channel.rank
    channel.send(HostFound(describe_host()))
    if device.type == "cuda":
        avoid_fragmentation()
    channel.send(PhaseStart(Phase.LOADING_MODEL))
    start = job.read_start()
    unfit = job.unfit_precisions or start.unfit_precisions
    precision = choose_training_precision(
        config, on_gpu=device.type == "cuda", has_bf16=has_native_bf16(device), unfit=unfit, kept=start.auto_precision
    )
    log_overview(job, device, precision, launcher, rank=rank, world_size=world_size)
    fetch_models(config, device, world_size)

    def place_model(model: "PreTrainedModel") -> Strategy:
        module = make_module(model, config, device, precision)
        _report_model(module, config, channel)
        head_dims = list_head_dims(module.model.config)
        tied_names = find_tied_names(module.model)
        build = partial(build_optimizer, config=config.optimizer, head_dims=head_dims, tied_names=tied_names)
        strategy = build_strategy(config, module, build, device, precision=precision)
        channel.send(PhaseStart(Phase.CHECKING_MODEL))  # what `load_checked` does next
        module.unfit_precisions = find_unfit_precisions(strategy, config, data.first_window) if unfit is None else unfit
        check_precision(job, precision, module.unfit_precisions, rank=rank)
        return strategy

    experts_folder = choose_experts_folder(job, host_share, rank=rank, world_size=world_size)
    use = replace(make_policy_use(config), experts_folder=experts_folder)
    probe_key = make_probe_key(job, use, device, precision)
    try:
        strategy = load_checked(use, device, precision, place_model, probe_key=probe_key)
    except UnfitPrecision as found:
        return WorkerResult(0, None, unfit_precisions=found.unfit)
    if rank == 0:
        attention = get_attention(strategy.module.model).removeprefix("raylm_")
        channel.send(Measured({"device": device.type, "training.precision": precision, "model.attention": attention}))
    strategy.module.packs_sequences = strategy.is_true_on_all_ranks(strategy.module.packs_sequences)
    strategy.module.shares_prefixes = strategy.is_true_on_all_ranks(strategy.module.shares_prefixes)
    group_size = config.training.sequence_parallel_size
    if group_size > 1:
        strategy.sequence_group, _ = torch.distributed.new_subgroups(group_size=group_size)
    scaler = LossScaler() if precision == "fp16" else None
    run = Run(job, strategy, precision, scaler, start.step, send=channel.send, read_metrics=channel.read_metrics)
    steps: Iterable[Sequence[PackedBatch]] = itertools.repeat(())  # the Rollouts callback provides the micro-batches
    if not config.objective.is_online:
        steps = receive_steps(run, data.read_training(run))
    reports = Reports(report)
    score = compute_trial_score if job.is_trial else compute_score
    checkpoints = Checkpoints(data, channel, score, host_share=host_share)
    trial = TrialReports(channel.supervisor, checkpoints) if job.is_trial else None
    callbacks = [*build_callbacks(run, data, channel, is_node_preempted, checkpoints, trial), reports]
    try:
        train_loop(run, steps, callbacks, should_save=trial.needs_checkpoint if trial else needs_checkpoint)
    except (UnscoredError, LateDataError):
        # The first error ends all workers, so no rank may raise it before the checkpoint of all ranks is complete.
        strategy.sum_numbers([0]).tolist()
        raise
    # `Callback.close` can't send the last report: it also runs after an error, when a rank may be missing.
    reports.send(run)
    return WorkerResult(run.step, run.stopped, saved_step=run.saved_step or 0)


def build_callbacks(
    run: Run,
    data: WorkerData,
    channel: Channel,
    is_node_preempted: Callable[[], bool],
    checkpoints: Checkpoints,
    trial: TrialReports | None,
) -> Iterator[Callback]:
    """Yields all callbacks of a run in the order in which they are called. Imports only those that the run uses."""
    config = run.config
    training = run.config.training
    measures: list[Callable[[Run], dict[str, float]]] = []
    if data.evaluation:
        measures.append(lambda run: evaluate(run, data.read_evaluation(run), config.data.eval_names))
    if data.order.has_open_end:
        yield DataEnd(data.open_steps(run))
    if training.profile_steps:  # early, so that a trace includes rollouts and the reference model
        yield Profiler()
    if config.rollout:  # early, so that a step whose rewards fail has changed nothing
        from raylm.trainer.callbacks.rollouts import RolloutEvaluation, Rollouts

        worker_gpus = run.strategy.gather(locate_own_gpu()) if run.job.resources.engine_gpu_share < 1 else []
        start_collector = partial(data.start_collector, run, worker_gpus) if run.strategy.rank == 0 else None
        rollouts: RolloutEvaluation
        if config.objective.is_online:
            rollouts = Rollouts(config.rollout, start_collector)
        else:
            rollouts = RolloutEvaluation(start_collector)
        yield rollouts
        if config.data.has_evaluation:
            measures.append(rollouts.evaluate)
    method = load_method(config)
    yield method
    if training.check_gradients is True or (training.check_gradients == "auto" and run.strategy.device.type != "cpu"):
        from raylm.trainer.callbacks.gradient_check import GradientCheck

        yield GradientCheck(method.select_weights)
    if config.objective.spec.needs_reference:
        from raylm.trainer.callbacks.reference import Reference

        yield Reference(partial(data.read_unknown, run), run.job.reference_caches)
    if config.objective.teacher:
        from raylm.trainer.callbacks.teacher import Teacher

        yield Teacher()
    if config.objective.compares_online:
        from raylm.trainer.callbacks.online_reference import OnlineReference

        yield OnlineReference()
    # From here on, the weights are the checkpoint's.
    yield checkpoints
    yield Heartbeat(channel)  # before anything waits for the supervisor
    yield History(channel)
    yield StopRequests(channel, is_node_preempted)
    if get_optimizer_spec(config.optimizer.name).estimates_curvature:
        from raylm.trainer.callbacks.hessian import HessianEstimate

        yield HessianEstimate()
    if config.objective.name == "kto":
        from raylm.trainer.callbacks.kto import KtoBaseline

        yield KtoBaseline()
    if training.ema_decay:
        yield MovingAverage(training.ema_decay)
    yield Metrics()
    if run.strategy.rank == 0:
        yield PrefixSharingLog(data.first_window, data.order)
    if measures:
        yield Evaluation(*measures)
    if config.evaluation:
        from raylm.trainer.callbacks.tasks import TaskScores

        yield TaskScores()
    yield from map(load_callback, training.callbacks)
    yield EarlyStopping()  # after all metrics of the step
    if trial:
        yield trial


def _report_model(module: LossModule, config: TrainConfig, channel: Channel) -> None:
    total = sum(count_original_elements(module).values())
    trained = module.num_trainable
    channel.send(ModelLoaded(Phase.PLACING_MODEL, parameters=total, trainable_parameters=trained))
    if config.method.rotates_blocks:
        details.info("%s of %s parameters are trained, a few layers at a time", f"{trained:,}", f"{total:,}")
    else:
        details.info("%s of %s parameters are trained (%.3g%%)", f"{trained:,}", f"{total:,}", 100 * trained / total)
    details.info("attention implementation: %s", get_attention(module.model).removeprefix("raylm_"))
