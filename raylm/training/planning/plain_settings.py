"""After a crash before an attempt's first step, suggests the plainest settings that fit in memory.

Such a failure usually comes from a kernel or a link that doesn't work on these machines, and the error rarely says
which. raylm never applies the settings itself, because they can be much slower and leave paid GPUs idle.
"""

import logging
import traceback
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError, FirstStepError, RaylmError, first_line
from raylm.models.attention.support import choose_reference_attention, find_unsupported_attention
from raylm.models.structure import unwrap_model
from raylm.optim.checks import check_optimizer_use
from raylm.storage.urls import redact_secrets
from raylm.trainer.job import WorkerJob
from raylm.training.attempt import OpenRun
from raylm.training.data.workload import Workload
from raylm.training.launch.failures import is_crash, record_failure
from raylm.training.planning.advice import Settings, list_overrides, remove_strategy_sections
from raylm.training.planning.estimator import load_estimator
from raylm.training.planning.hardware import Machines
from raylm.training.planning.search import LayoutEstimate, search_layouts
from raylm.training.resume.point import format_output

logger = logging.getLogger(__name__)

_KEEP_GPUS = "If the GPUs can't communicate, NCCL_DEBUG=INFO shows why, and NCCL_P2P_DISABLE=1 often fixes it."
_NOTHING_PLAINER = "No plainer settings fit, so check the PyTorch installation, the drivers and the free host memory."


@contextmanager
def advise_before_first_step(run: OpenRun, job: WorkerJob, workload: Workload, machines: Machines) -> Iterator[None]:
    """Adds plainer settings to a crash in the block, unless the attempt has completed a step."""
    try:
        yield
    except Exception as cause:
        if job.run_dir.stepped.is_file() or not is_crash(cause):
            raise
        error = cause if isinstance(cause, RaylmError) else _report_exception(cause)
        resumes = run.resume_point.earlier is not None
        settings = find_plain_settings(run.config, workload, machines, job.config, resumes=resumes)
        remedies = [error.remedy]
        if job.resources.use_gpu and job.config.cluster.max_workers > 1 and isinstance(error, FirstStepError):
            remedies.append(_KEEP_GPUS)
        if settings:
            output: Settings = {}
            if not (job.is_trial or run.config.training.resume or run.config.run.overwrite):  # the folder exists now
                settings["training.resume"] = "auto"
                output["output"] = format_output(run.config)
            error.overrides = list_overrides(settings | output)
            action = "Start a new sweep with" if job.is_trial else "Try"
            remedies.append(f"{action} these plainer but slower settings: {' '.join(list_overrides(settings))}.")
        else:
            remedies.append(_NOTHING_PLAINER)
        error.replace_remedy(" ".join(filter(None, remedies)))
        with record_failure(job.run_dir):
            if error is cause:
                raise
            raise error from cause


def find_plain_settings(
    config: TrainConfig, workload: Workload, machines: Machines, tried: TrainConfig, *, resumes: bool = False
) -> Settings:
    """Returns overrides that turn off optional optimizations. The costliest overrides are a last resort.

    Args:
        tried: `config` with the layout that has failed.
        resumes: Whether the run continues earlier steps, in which case its method can't change.
    """
    usual = _combine_fitting(_list_usual_changes(config, tried), config, workload, machines)
    return usual or _combine_fitting(_list_last_resorts(tried, resumes=resumes), config, workload, machines)


def _report_exception(cause: Exception) -> FirstStepError:
    """Logs an exception's traceback, and returns its summary."""
    logger.error("%s", redact_secrets("".join(traceback.format_exception(cause)).rstrip()))
    reason = redact_secrets(first_line(cause)).rstrip(".")
    return FirstStepError("training", f"failed before its first step: {type(cause).__name__}: {reason}.")


def _list_usual_changes(config: TrainConfig, tried: TrainConfig) -> Iterator[Settings]:
    """Yields the changes to try, starting with any that save memory. A later change can override an earlier one."""
    training = config.training
    if training.micro_batch_tokens != 1:  # no packing and no prefix trees
        yield {"training.micro_batch_tokens": "1"}
    if tried.training.compile is True:
        yield {"training.compile": "false"}
    attention = _find_plain_attention(config)
    if training.sequence_parallel_size > 1:
        yield {"model.attention": attention, "training.sequence_parallel_size": "1"}
    elif config.model.attention != attention:
        yield {"model.attention": attention}
    sections = remove_strategy_sections(config)
    if tried.strategy == "deepspeed":
        yield {"training.strategy": "fsdp", **sections}
    if tried.strategy != "single":
        yield {"cluster.num_workers": "1", "training.strategy": "single", **sections}
    if training.fast_layers and (training.precision != "fp32" or config.method.adapter):
        yield {"training.fast_layers": "false"}
    if training.gradient_checkpointing == "offload":
        yield {"training.gradient_checkpointing": "true"}


def _list_last_resorts(tried: TrainConfig, *, resumes: bool) -> Iterator[Settings]:
    training = tried.training
    if tried.method.quantized and not resumes:
        yield {"training.method": "lora"}
    if training.precision != "fp32":
        yield {"training.precision": "fp32"}
    if training.gradient_checkpointing:
        yield {"training.gradient_checkpointing": "false"}


def _find_plain_attention(config: TrainConfig) -> str:
    try:
        module = load_estimator(config.replace({"training.gradient_checkpointing": False}), "fp32").module
    except Exception:  # a model's own code may train, but not be prepared without weights
        return "eager"
    model = unwrap_model(module.model)
    if module.has_mixers:
        return "eager" if "segments" in find_unsupported_attention(model.config) else "segments"
    return choose_reference_attention(model)


def _combine_fitting(
    changes: Iterable[Settings], config: TrainConfig, workload: Workload, machines: Machines
) -> Settings:
    """Adds up the changes, skipping any that conflict with other settings or need too much memory."""
    settings: Settings = {}
    original = _estimate(config, workload, machines)
    for change in changes:
        try:
            changed = load_config(TrainConfig, config, list_overrides(settings | change))
            check_optimizer_use(changed)
        except ConfigError:
            continue
        if original is None:  # without a plan, assume that a sharded run needs its workers
            fits = config.strategy in ("single", "ddp") or changed.strategy != "single"
        else:
            candidate = _estimate(changed, workload, machines)
            fits = candidate is not None and (candidate.has_room() or _needs_no_more(candidate, original))
        if fits:
            settings |= change
    return settings


def _needs_no_more(candidate: LayoutEstimate, original: LayoutEstimate) -> bool:
    return candidate.peak_bytes <= original.peak_bytes and not candidate.fills_host


def _estimate(config: TrainConfig, workload: Workload, machines: Machines) -> LayoutEstimate | None:
    try:
        return search_layouts(config, workload, machines) if machines.has_known_size else None
    except Exception:  # as in `_find_plain_attention`
        return None
