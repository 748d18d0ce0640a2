"""A training run from start to finish. `raylm train`, `raylm.train` and the files in jobs/ all end up here."""

import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace

from raylm.cluster.launchers import check_launcher
from raylm.cluster.waiting import hold_gpu_node
from raylm.config.train import TrainConfig
from raylm.console.progress import watch_run
from raylm.console.worker_log import record_driver_warnings
from raylm.data.snapshots.objects import LoadedConfig
from raylm.errors import UnfitPrecisionError
from raylm.models.files.opened import hold_models
from raylm.runs.control import Interruption, stop_on_signals
from raylm.runs.events import Activity, Phase, PhaseStart, append_event
from raylm.runs.kept_rows import keep_rows
from raylm.runs.naming import claim_output
from raylm.runs.recording import record_locations
from raylm.runs.storage import keep_history_stored
from raylm.runs.trackers.results import send_model
from raylm.runs.trackers.uploader import send_metrics
from raylm.storage.urls import hide_secrets
from raylm.trainer.channel import Channel, open_channel
from raylm.trainer.data import WorkerData
from raylm.trainer.job import Resources, WorkerJob, WorkerResult
from raylm.trainer.supervisor import Supervisor
from raylm.training.attempt import OpenRun, begin_attempt, is_finished, link_parents, open_run, restart_attempt
from raylm.training.checks.cluster import check_cluster
from raylm.training.choices import Choices
from raylm.training.data.datasets import PreparedData, prepare_data
from raylm.training.data.feeder import feed_workers
from raylm.training.data.steps import note_small_dataset
from raylm.training.launch import ray_train
from raylm.training.launch.export_task import export_trained_model, keep_exporter_ready
from raylm.training.launch.in_process import fits_in_process, train_in_process
from raylm.training.launch.nodes import find_resources, make_worker_demand
from raylm.training.launch.startup import start_ray_and_import
from raylm.training.planning.hardware import Machines, find_machines
from raylm.training.preflight import check_destination, check_run
from raylm.training.resolve import ResolvedRun, resolve, resolve_with_tokenizer
from raylm.training.restarts import Failure, find_restart
from raylm.training.result import TrainResult, report_finished_run, report_run
from raylm.training.resume.point import name_chosen_output
from raylm.training.snapshots import snapshot_into_run
from raylm.training.supervisor import RunSupervisor, open_supervisor
from raylm.utils.activity import listen_to_activity

logger = logging.getLogger(__name__)


@hold_models()
def run_training(loaded: LoadedConfig[TrainConfig], *, owns_process: bool = False) -> TrainResult:
    """Trains a model and exports it. An earlier run in the directory changes only after all checks have passed.

    Args:
        owns_process: Whether this is raylm's own process, not the user's program. A single CPU worker then runs right
            here.
    """
    check_launcher()
    start_time = time.time()
    with claim_output(loaded.config) as requested, record_driver_warnings() as write_warnings_to:
        resolved = _check_and_resolve(replace(loaded, config=requested))
        in_process = owns_process and fits_in_process(resolved.config)
        with (
            start_ray_and_import(resolved.config, in_process=in_process, owns_process=owns_process),
            name_chosen_output(resolved.config) if loaded.config.run.output == "auto" else nullcontext(),
            open_run(resolve_with_tokenizer(resolved), start_time=start_time) as run,
            watch_run(run.dir.path),
        ):
            write_warnings_to(run.dir)
            resources = find_resources(run.config)
            check_cluster(run.config, run.dir, resources)

            data = prepare_data(  # Ray Data; chooses the steps
                run.resolved, run.dir.start, run.scratch, run=run.dir, always_on_ray=loaded.trains_on_ray_dataset
            )
            if is_finished(run, data, loaded.objects):
                record_locations(run.dir, run.config)
                return report_finished_run(run.dir)

            with _hold_checked_node(run, resources) as resources:
                machines = find_machines(run.config, resources)
                choices = decide_run(run, data, machines)

            job = link_parents(run.resolved, begin_attempt(run, data, choices, resources))  # the first change to a run
            if not job.start_from:
                note_small_dataset(job.config, round(sum(data.table.count_examples()) * data.scale))
            with keep_history_stored(run.dir), keep_exporter_ready(job.config):
                with send_metrics(job.config, run.dir.path) as set_status:
                    with _supervise(job, data, in_process=in_process) as (supervisor, interruption):
                        result = launch(run, job, choices, data, machines, supervisor, in_process=in_process)
                    set_status("stopped" if result.stopped else "finished")

                    exported = export_trained_model(job, result)
                    append_event(run.dir.path, PhaseStart(Phase.SENDING_METRICS))
                finished = report_run(run.dir, result, exported)
                if exported:
                    send_model(run.dir, exported.step, job.config.metrics)
                return replace(finished, signal=interruption.signal)


def decide_run(run: OpenRun, data: PreparedData, machines: Machines) -> Choices:
    """Returns the choices for a run or trial, once it's clear that they fit on the machines."""
    from raylm.training.planning.decide import decide  # imports PyTorch
    from raylm.training.planning.layout import check_decision

    decision = decide(run.resolved, data.steps, data.workload, machines)
    check_decision(decision.asked, decision.estimate, data, run.dir, resumes=bool(run.resume_point.step))
    return decision.choices


def has_other_processes(job: WorkerJob, data: PreparedData, *, in_process: bool) -> bool:
    """Returns whether workers, engines, reward sources or a feeder have to reach the supervisor from outside."""
    return not in_process or bool(job.config.rollout) or data.needs_feeder


def launch(
    run: OpenRun,
    job: WorkerJob,
    choices: Choices,
    data: PreparedData,
    machines: Machines,
    supervisor: Supervisor,
    *,
    in_process: bool,
) -> WorkerResult:
    """Runs attempts until one ends the run. Each failure in restarts.py leads to another, with changed choices."""
    from raylm.training.planning.decide import assume_precision
    from raylm.training.planning.layout import advise_when_out_of_memory
    from raylm.training.planning.plain_settings import advise_before_first_step
    from raylm.utils.device import release_freed_memory

    with keep_rows(run.dir, data.dataset):
        while True:
            try:
                return _run_attempt(job, data, supervisor, in_process=in_process)
            except Exception as error:
                restart = find_restart(Failure(error, choices, run, data, machines))
                if restart is None:
                    asked = assume_precision(run.config, machines, choices.precision)
                    with (
                        advise_when_out_of_memory(asked, job, data.workload, machines),
                        advise_before_first_step(run, job, data.workload, machines),
                    ):
                        raise
            release_freed_memory()  # in this process, the error has held on to the model until now
            append_event(run.dir.path, PhaseStart(Phase.RESTARTING_WORKERS))
            append_event(run.dir.path, restart.message)
            choices = restart.choices
            job = restart_attempt(job, choices)


@contextmanager
def _supervise(job: WorkerJob, data: PreparedData, *, in_process: bool) -> Iterator[tuple[Supervisor, Interruption]]:
    """Yields the run's supervisor, and any signal that asks it to stop."""
    is_actor = has_other_processes(job, data, in_process=in_process)
    with (
        stop_on_signals(job.run_dir.path) as interruption,
        open_supervisor(RunSupervisor, job.run_dir, is_actor=is_actor) as supervisor,
    ):
        yield supervisor, interruption


def _run_attempt(job: WorkerJob, data: PreparedData, supervisor: Supervisor, *, in_process: bool) -> WorkerResult:
    """Runs `train_worker` (trainer/main.py) on Ray Train or in this process, and waits until it ends."""
    start_workers = train_in_process if in_process else _train_on_ray
    # A feeder streams the windows in a fixed order, which `datasets=` wouldn't keep.
    with (
        open_channel(supervisor, timeout_s=job.config.cluster.stuck_timeout_s) as channel,
        feed_workers(job, data, channel.send) as worker_data,
    ):
        result = start_workers(job, worker_data, channel)
    if result.unfit_precisions:
        problem = f"{' and '.join(result.unfit_precisions)} would spoil this model."
        error = UnfitPrecisionError(hide_secrets(job.config.model.path), problem)
        error.unfit = result.unfit_precisions
        raise error
    return result


def _train_on_ray(job: WorkerJob, data: WorkerData, channel: Channel) -> WorkerResult:
    from ray.train.torch import TorchTrainer

    trainer = TorchTrainer(ray_train.train_func, **ray_train.configure_trainer(job, data, channel))
    with ray_train.guard(trainer, job):
        return ray_train.collect_result(job, trainer.fit())


@contextmanager
def _hold_checked_node(run: OpenRun, resources: Resources) -> Iterator[Resources]:
    """Holds a GPU node to plan from, and yields the resources that suit the cluster now. This comes after the data, so
    bad rows and finished runs never rent a GPU."""
    cluster = run.config.cluster
    with (
        listen_to_activity(lambda text: append_event(run.dir.start, Activity(text))),
        hold_gpu_node(make_worker_demand(cluster, resources), cluster.start_timeout_s) as autoscales,
    ):
        if autoscales:  # its nodes may have changed since the first checks
            resources = find_resources(run.config)
            check_cluster(run.config, run.dir, resources)
        yield resources


def _check_and_resolve(loaded: LoadedConfig[TrainConfig]) -> ResolvedRun:
    """Saves Python datasets with the run, and pins its paths, files and Hub commits."""
    logger.info("preparing to train %s", hide_secrets(loaded.config.model.path))
    checked = loaded.check_without_rows(check_run)
    check_destination(loaded.config)
    ignores_columns = bool(checked and checked.agent_ignores_columns)
    saved = snapshot_into_run(loaded, lambda config: [replace(resolve(config), agent_ignores_columns=ignores_columns)])
    return resolve(saved)
