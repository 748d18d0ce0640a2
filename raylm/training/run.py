"""A training run from start to finish. `raylm train`, `raylm.train` and the files in jobs/ all end up here."""

import logging
import time
from contextlib import ExitStack
from dataclasses import replace

from raylm.config.train import TrainConfig
from raylm.data.sources.objects import LoadedConfig
from raylm.runs.control import stop_on_signals
from raylm.runs.metrics import EventsWriter, Phase
from raylm.runs.naming import claim_output
from raylm.runs.progress import watch_run
from raylm.runs.run_dir import open_run_dir
from raylm.runs.storage import keep_history_stored
from raylm.runs.trackers.uploader import send_metrics
from raylm.storage.locks import work_folder
from raylm.storage.urls import hide_secrets
from raylm.training.checks.cluster import check_cluster
from raylm.training.checks.run import check_before_start, check_destination, check_run
from raylm.training.data.datasets import prepare_data
from raylm.training.data.feeder import feed_workers
from raylm.training.data.run_length import note_small_dataset
from raylm.training.launch import ray_train
from raylm.training.launch.export_task import export_trained_model
from raylm.training.launch.in_process import fits_in_process, train_in_process
from raylm.training.launch.nodes import find_resources
from raylm.training.launch.startup import start_ray_and_import
from raylm.training.planning.hardware import find_machines
from raylm.training.resolve import resolve
from raylm.training.result import TrainResult, report_finished_run, report_run
from raylm.training.resume.copies import copy_into_run
from raylm.training.resume.point import name_output_in_advice
from raylm.training.resume.start import begin_attempt, check_resume, is_finished, link_parents

logger = logging.getLogger(__name__)


def run_training(loaded: LoadedConfig[TrainConfig], *, owns_process: bool = False) -> TrainResult:
    """Trains a model and exports it. An earlier run in the directory changes only after all checks have passed.

    Args:
        owns_process: Whether this is raylm's own process, not the user's program. A single CPU worker then runs right
            here.
    """
    with claim_output(loaded.config) as config:
        return _run(replace(loaded, config=config), owns_process=owns_process)


def _run(loaded: LoadedConfig[TrainConfig], *, owns_process: bool) -> TrainResult:
    # Resolve: save Python datasets with the run, and pin paths, files and Hub commits.
    start_time = time.time()
    logger.info("preparing to train %s", hide_secrets(loaded.config.model.path))
    loaded.check_without_rows(check_run)
    check_destination(loaded.config)
    resolved = resolve(copy_into_run(loaded))
    config = resolved.config
    in_process = owns_process and fits_in_process(config)

    with start_ray_and_import(config, in_process=in_process, owns_process=owns_process), ExitStack() as stack:
        # Check the model, the run to resume, and the nodes.
        resolved = check_before_start(resolved)
        config = resolved.config
        run = stack.enter_context(open_run_dir(config))
        stack.enter_context(name_output_in_advice(config))
        EventsWriter(run.start).write_start(start_time)
        resume_point = check_resume(resolved, run)
        stack.enter_context(watch_run(run.path))
        resources = find_resources(config)
        check_cluster(config, run, resources)

        # Prepare the data: tokenize its first window. Ray Data does that for all but small files.
        scratch = stack.enter_context(work_folder(run.scratch))
        data = prepare_data(resolved, run.start, scratch, run=run)
        if is_finished(resolved, run, resume_point, data, loaded.objects):
            return report_finished_run(run)

        # Choose the workers, the strategy and the pass size, before any weights are downloaded.
        from raylm.training.planning.shortage import advise_when_out_of_memory, check_disks, fit_run  # imports PyTorch

        fit = fit_run(config, data.workload, find_machines(config, resources), resumes=bool(resume_point.step))
        if fit and not fit.engine.is_shared:
            resources = replace(resources, engine_gpu_share=1.0)
        if fit:
            check_disks(replace(fit, config=data.resolve_auto(fit.config)), run, data.order.num_steps)
        job = begin_attempt(resolved, run, resume_point, data, resources, fit.config if fit else None)
        if not resume_point.checkpoint:
            note_small_dataset(config, round(sum(data.table.count_examples()) * data.scale))
        job = replace(link_parents(resolved, job), start_time=start_time)
        stack.enter_context(keep_history_stored(run))

        with send_metrics(job.config, run.path):
            # Train. Both launchers call `train_worker` in worker/main.py. A feeder streams the other windows in a
            # fixed order, which `datasets=` wouldn't keep.
            with (
                advise_when_out_of_memory(data, fit, run),
                feed_workers(job, data) as worker_data,
                stop_on_signals(run.path) as interruption,
            ):
                if in_process:
                    from raylm.utils.device import release_freed_memory  # imports PyTorch

                    result = train_in_process(job, worker_data)
                    release_freed_memory()  # or the export's memory would come on top of it
                else:
                    from ray.train.torch import TorchTrainer

                    trainer = TorchTrainer(ray_train.train_func, **ray_train.configure_trainer(job, worker_data))
                    with ray_train.supervise(trainer, job):
                        result = ray_train.collect_result(job, trainer.fit())

            # Export, now that the GPUs are free, and report.
            exported = export_trained_model(job, result)
            EventsWriter(run.path).write(Phase.SENDING_METRICS)
        return replace(report_run(run, result, exported), signal=interruption.signal)
