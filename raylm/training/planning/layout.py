"""Plans a run's layout before the download, and refuses the run if it can't fit.

The planner has few checks on real GPUs, so it refuses a run only if the weights, gradients and optimizer state alone
don't fit, since their sizes are certain, or if raylm itself raised `max_seq_len` for long rows.
"""

import logging
import math
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial

from raylm.config.train import TrainConfig
from raylm.errors import DoesNotFitError, HostMemoryError, OutOfMemoryError, RaylmError, first_line
from raylm.runs.changes import MAY_CHANGE, matches
from raylm.runs.run_dir import RunDir
from raylm.trainer.job import WorkerJob
from raylm.training.checks.disk import find_disk_shortage
from raylm.training.checks.optimizer import check_own_optimizer
from raylm.training.data.datasets import PreparedData
from raylm.training.data.workload import Workload
from raylm.training.launch.failures import record_failure
from raylm.training.planning.advice import Settings, advise_after_failure, advise_settings, list_overrides
from raylm.training.planning.duration import estimate_min_seconds
from raylm.training.planning.hardware import Machines
from raylm.training.planning.memory import FP32, estimate_file_bytes
from raylm.training.planning.network import warn_about_network
from raylm.training.planning.search import LayoutEstimate, search_layouts
from raylm.training.planning.step_time import estimate_computed_ratio
from raylm.utils.display import warn_once
from raylm.utils.formatting import format_count, format_gib, format_labeled

logger = logging.getLogger(__name__)

_TRY_ANYWAY = "To try anyway, set on_shortage=warn."


def check_decision(
    config: TrainConfig, estimate: LayoutEstimate | None, data: PreparedData, run: RunDir, *, resumes: bool = False
) -> None:
    """Checks that a run's memory and disks suffice, as far as that's known. See `check_memory` for `resumes`.

    Raises:
        DoesNotFitError: See `is_refused`.
        RunDirError: What the run is expected to write doesn't fit on the workers' disks.
    """
    if estimate:
        _check_estimate(config, data.workload, estimate, resumes=resumes)
        _check_disks(estimate, data, run)


def check_memory(
    config: TrainConfig, workload: Workload, machines: Machines, *, fewest: bool = False, resumes: bool = False
) -> LayoutEstimate | None:
    """Returns the best layout's estimate, and warns if memory is tight. Returns None if the run can't be planned.

    Args:
        resumes: Whether the run continues from a checkpoint, which limits the settings that can change.

    Raises:
        DoesNotFitError: See `is_refused`.
    """
    estimate = find_layout(config, workload, machines, fewest=fewest)
    if estimate:
        _check_estimate(config, workload, estimate, resumes=resumes)
    return estimate


def find_layout(
    config: TrainConfig, workload: Workload, machines: Machines, *, fewest: bool = False
) -> LayoutEstimate | None:
    """Like `search_layouts`, but only warns and returns None if the run can't be planned."""
    if not machines.has_known_size:
        settings = (config.cluster.num_workers, config.training.strategy, config.training.micro_batch_tokens)
        if machines.use_gpu and "auto" in settings:
            problem = "The GPUs' size is unknown, so `auto` means one GPU, no sharding and small micro-batches."
            warn_once(logger, f"{problem} Set num_workers, strategy and micro_batch_tokens yourself.")
        return None
    if machines.gpu and machines.gpu.is_busy:
        logger.warning(
            "Another program leaves only %s GiB on a GPU that Ray may assign, so the run is planned for that. Stop the "
            "program, or start Ray with a CUDA_VISIBLE_DEVICES that leaves its GPU out.",
            format_gib(machines.gpu.memory_bytes),
        )
    try:
        estimate = search_layouts(config, workload, machines, fewest=fewest)
    except Exception as error:  # a model's own code may train, but not be prepared without weights
        logger.warning(
            "The run's memory can't be planned, so set num_workers and training.strategy yourself: %s",
            first_line(error),
        )
        return None
    if estimate.config.strategy != config.strategy:  # `auto` chose a strategy that wasn't rehearsed
        check_own_optimizer(estimate.config)
    return estimate


def is_refused(estimate: LayoutEstimate, workload: Workload) -> bool:
    """Returns whether the weights, gradients and optimizer state alone are too large, or the length that `auto` chose
    for long rows is."""
    return estimate.is_impossible or (workload.has_grown_length and not estimate.has_room())


def _check_estimate(config: TrainConfig, workload: Workload, estimate: LayoutEstimate, *, resumes: bool) -> None:
    machines = estimate.machines
    if estimate.caveat:
        warn_once(logger, estimate.caveat)
    if estimate.is_impossible:
        refuse_or_warn(_make_refusal(config, workload, estimate, resumes=resumes), config)
    elif is_refused(estimate, workload):
        refuse_or_warn(_make_length_refusal(config, workload, estimate), config)
    elif not estimate.has_room():
        logger.warning(
            "The run may run out of memory: %s. `raylm plan` shows what would help.", describe_memory(estimate)
        )
    elif machines.use_gpu:
        logger.info("%s", format_labeled([("memory", describe_memory(estimate))]))
    warn_about_network(estimate, workload)
    if config.export.enabled and 0 < machines.host_bytes < estimate.memory.exporting:
        logger.warning(
            "The export needs %s GiB of host memory, but a node has %s GiB. If it fails, run `raylm export` elsewhere.",
            format_gib(estimate.memory.exporting),
            format_gib(machines.host_bytes),
        )


def refuse_or_warn(shortage: RaylmError, config: TrainConfig, *, is_certain: bool = True) -> None:
    """Raises a memory or disk shortage, or only logs it if it's uncertain or with `cluster.on_shortage=warn`."""
    if is_certain and config.cluster.on_shortage == "error":
        shortage.replace_remedy(f"{shortage.remedy} {_TRY_ANYWAY}")
        raise shortage
    logger.warning("%s", shortage)


def describe_memory(estimate: LayoutEstimate) -> str:
    """Describes the planned and the available memory."""
    if estimate.fills_host:
        host_bytes = estimate.machines.host_bytes
        return f"{format_gib(estimate.node_bytes)} of {format_gib(host_bytes)} GiB of host memory planned"
    amounts = f"{format_gib(estimate.peak_bytes)} of {format_gib(estimate.limit_bytes)} GiB planned"
    if not estimate.machines.use_gpu:
        return f"{amounts} per worker, without activations"
    engine = f"; {estimate.engine.describe()}" if estimate.engine.limit else ""
    return f"{amounts} per GPU, on {format_count(estimate.memory.workers, 'GPU')}{engine}"


@contextmanager
def advise_when_out_of_memory(
    config: TrainConfig, job: WorkerJob, workload: Workload, machines: Machines
) -> Iterator[None]:
    """If the block raises OutOfMemoryError, adds advice on how to change `config` so that it needs less memory."""
    try:
        yield
    except OutOfMemoryError as error:
        on_host = isinstance(error, HostMemoryError)
        settings: Settings = {}
        with suppress(Exception):  # as in `find_layout`
            if machines.has_known_size:
                settings = advise_after_failure(config, workload, machines, job.config, on_host=on_host)
        overrides = " ".join(list_overrides(settings))
        if _needs_new_run(settings):
            error.replace_remedy(f"To need less, start a new run with {overrides}.")
        elif settings:
            error.replace_remedy(f"To need less, continue with {overrides} resume=auto.")
        with record_failure(job.run_dir):
            raise


def _check_disks(estimate: LayoutEstimate, data: PreparedData, run: RunDir) -> None:
    config = data.steps.apply(estimate.config)
    checkpoint_bytes, export_bytes = estimate_file_bytes(config, estimate.estimator.module)
    if run.uri:  # the export downloads the checkpoint's weights
        export_bytes += FP32 * estimate.estimator.num_trainable
    find_shortage = partial(
        find_disk_shortage,
        config,
        run,
        checkpoint_bytes=checkpoint_bytes,
        export_bytes=export_bytes,
        num_steps=data.order.num_steps,
    )
    if not find_shortage(min_step_s=math.inf):  # there's room at any speed, so it needn't be estimated
        return
    if shortage := find_shortage(min_step_s=_estimate_min_step_s(config, estimate, data.workload)):
        refuse_or_warn(shortage.error, config, is_certain=shortage.is_certain)


def _estimate_min_step_s(config: TrainConfig, estimate: LayoutEstimate, workload: Workload) -> float:
    """Returns the least time that a step is expected to take. It leaves out attention, the loss and recomputation."""
    module = estimate.estimator.module
    tokens = workload.count_step_tokens(config)
    if not config.objective.is_online:
        tokens *= estimate_computed_ratio(config, module, workload)
    flops = module.count_flops(tokens=tokens, loss_tokens=0)
    precision = estimate.estimator.precision
    return estimate_min_seconds(flops, estimate.machines, precision=precision, workers=config.cluster.max_workers)


def _make_refusal(
    config: TrainConfig, workload: Workload, estimate: LayoutEstimate, *, resumes: bool
) -> DoesNotFitError:
    machines = estimate.machines
    device = machines.gpu.name if machines.gpu else "CPU worker"
    place = f"on each {device}"
    needed = estimate.required_bytes
    available = estimate.limit_bytes
    parts = "its weights, gradients and optimizer state" + (
        ", plus vLLM's share," if estimate.engine.is_shared else " alone"
    )
    if estimate.engine.required > estimate.engine.limit:
        parts = f"vLLM's weights and its KV cache for max_seq_len={config.max_seq_len}"
        place = f"in its share of each {device}"
        needed = estimate.engine.required
        available = estimate.engine.limit
    elif needed <= available:
        place = "in a node's host memory"
        needed = estimate.node_bytes
        available = machines.host_bytes
    workers = format_count(estimate.memory.workers, "worker")
    problem = (
        f"doesn't fit with method={config.training.method} on {workers}: "
        f"{parts} need {format_gib(needed)} GiB {place}, where {format_gib(available)} GiB are available."
    )
    settings: Settings = {}
    with suppress(Exception):  # as in `find_layout`
        settings = advise_settings(config, workload, machines)
    overrides = list_overrides(settings)
    if not overrides:
        return DoesNotFitError(config.model.path, problem, "Use a smaller model, or more or larger GPUs.")
    if resumes and _needs_new_run(settings):
        remedy = f"Resume it on larger machines, or start a new run with {' '.join(overrides)}."
        return DoesNotFitError(config.model.path, problem, remedy)
    error = DoesNotFitError(config.model.path, problem, f"It fits with {' '.join(overrides)}.")
    error.overrides = overrides
    return error


def _make_length_refusal(config: TrainConfig, workload: Workload, estimate: LayoutEstimate) -> DoesNotFitError:
    problem = (
        f"the rows need {config.max_seq_len:,} tokens, which leaves too little memory: {describe_memory(estimate)}."
    )
    remedy = "Use more or larger GPUs, or set a lower max_seq_len to skip long rows (data.truncation shortens them)."
    with suppress(Exception):  # as in `find_layout`
        if overrides := list_overrides(advise_settings(config, workload, estimate.machines)):
            remedy = f"It fits with {' '.join(overrides)}. {remedy}"
    return DoesNotFitError("data.max_seq_len", problem, remedy)


def _needs_new_run(settings: Settings) -> bool:
    return not all(matches(key, MAY_CHANGE) for key in settings)
