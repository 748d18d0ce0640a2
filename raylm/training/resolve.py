"""Resolves the configuration of a run once: paths, storage, the commit of the model, files, date and code.

Everything later takes the ResolvedRun. A folder that gets another file, or a new commit on the hub, then cannot make
two stages of a start disagree. `resolve` also makes the checks that need no heavy package.
"""

import os
import re
import time
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.config.data import SourceConfig
from raylm.config.deepspeed import read_deepspeed_json
from raylm.config.rollout import RewardConfig
from raylm.config.train import TrainConfig
from raylm.config.trainer import CheckpointConfig
from raylm.data.sources.feedback import resolve_recorded_format
from raylm.data.sources.resolve import SourceFile, list_files
from raylm.data.sources.rows import check_first_rows
from raylm.errors import ConfigError, suggest_name
from raylm.models.folder import find_exported_model, locate_model, resolve_commit, resolve_model_folder
from raylm.models.lora.files import adopt_adapter_settings
from raylm.optim.checks import check_optimizer_use
from raylm.runs.metrics import list_run_metrics
from raylm.runs.run_dir import RunDir, locate_run_dir, resolve_storage_uri
from raylm.runs.trackers.uploader import check_trackers
from raylm.training.callbacks.load import load_callback
from raylm.training.code_fingerprints import digest_code
from raylm.training.fingerprint import pin_dates
from raylm.training.resume import find_origin, read_earlier_fingerprint
from raylm.utils.filesystem import get_scheme, join_url
from raylm.utils.imports import load_function
from raylm.utils.urls import has_hidden_argument

if TYPE_CHECKING:
    from raylm.data.tokenization.pipeline import TokenizerSource


@dataclass(frozen=True, slots=True)
class ResolvedRun:
    """A run whose inputs are decided. It means the same on every node and in every working directory."""

    config: TrainConfig
    """The settings with absolute paths, the commits of hub models, and the date of the run's first start."""
    tokenizer: "TokenizerSource"
    train_files: tuple[SourceFile, ...]
    """Empty for a session."""
    eval_files: tuple[SourceFile, ...]
    code: Mapping[str, str]
    """Setting that names code of the user -> digest of this code."""
    deadline: float | None
    """Unix time at which `training.max_time_s` is over."""
    agent_ignores_columns: bool = False
    """Whether `rollout.environment` gets no columns of the rows. `check_before_start` imports it and sets this."""


def resolve(config: TrainConfig, *, now: datetime | None = None) -> ResolvedRun:
    """Resolves a configuration, and checks its settings, its files and their first rows. Raises RaylmError.

    now: a new run uses the answers that a server has recorded until this time. Default: the current time.
    """
    max_time_s = config.training.max_time_s
    deadline = None if max_time_s is None else time.time() + max_time_s
    config = make_paths_absolute(config)
    _check_settings(config)
    run = RunDir(Path(config.run.dir), uri=resolve_storage_uri(config))
    if origin := find_origin(config, run):
        config = config.model_copy(update={"training": config.training.model_copy(update={"resume": origin})})
    config = pin_dates(config, read_earlier_fingerprint(config, run), now=now or datetime.now(UTC))
    train_files = tuple(list_files(config.data.train, "data.train"))
    eval_files = tuple(list_files(config.data.eval, "data.eval"))
    check_optimizer_use(config)
    locate_model(config.model.path)
    if not config.objective.is_online:
        for files in (train_files, eval_files):
            check_first_rows(files, config.data.role_map, config.objective, on_bad_row=config.data.on_bad_row)
    from raylm.data.tokenization.pipeline import TokenizerSource

    config = _with_commits(config)
    model = config.model
    tokenizer = TokenizerSource(resolve_model_folder(model.path), model.path, model.revision, model.trust_remote_code)
    return ResolvedRun(config, tokenizer, train_files, eval_files, digest_code(config), deadline)


def make_paths_absolute(config: TrainConfig) -> TrainConfig:
    """Returns the configuration for workers on any node: `make_inputs_absolute`, and the locations of the run directory
    and of its checkpoints. Raises RunDirError, for example for a relative `run.dir` in a Ray job."""
    address = resolve_storage_uri(config)
    mirror = join_url(address, "checkpoints") if address else _absolute_location(config.checkpoint.mirror)
    sections = {
        "run": config.run.model_copy(update={"dir": str(locate_run_dir(config))}),
        "checkpoint": config.checkpoint.model_copy(update={"mirror": mirror}),
    }
    return make_inputs_absolute(config).model_copy(update=sections)


def make_inputs_absolute(config: TrainConfig) -> TrainConfig:
    """Returns the configuration with absolute paths of the files that a run reads, the content of the DeepSpeed JSON
    file, and the LoRA settings of `lora.adapter`. For callers that do not use the run directory."""
    data = config.data
    rows = config.objective.spec.row_kind
    resume = config.training.resume
    sources = [
        tuple(resolve_recorded_format(_at_absolute_path(one), rows) for one in some) for some in (data.train, data.eval)
    ]
    changes: dict[str, dict[str, Any]] = {
        "data": {
            "train": sources[0],
            "eval": sources[1],
            "template": _absolute_yaml(data.template),
        },
        "model": {"path": _absolute(config.model.path)},
        "training": {
            "callbacks": tuple(map(_absolute, config.training.callbacks)),
            "resume": resume if resume == "auto" else _absolute_location(resume),
        },
        "objective": {
            "function": _absolute(config.objective.function),
            "teacher": (teacher := config.objective.teacher) and _absolute(find_exported_model(teacher)),
        },
    }
    if (zero := config.deepspeed) is not None and isinstance(zero.config, str):
        changes["deepspeed"] = {"config": read_deepspeed_json(zero.config)}
    if (rollout := config.rollout) is not None:
        rewards = tuple(one.model_copy(update={"path": _absolute(one.path)}) for one in rollout.rewards)
        given = rollout.environment
        environment = tuple(map(_absolute, given)) if isinstance(given, tuple) else _absolute(given)
        others = {key: _absolute(getattr(rollout, key)) for key in ("replay", "agent")}
        changes["rollout"] = {"rewards": rewards, "environment": environment, **others}
    if (tasks := config.evaluation) is not None:
        names = tuple(map(_absolute_yaml, tasks.tasks))
        changes["evaluation"] = {"tasks": names, "task_data": _absolute(tasks.task_data)}
    sections = {name: getattr(config, name).model_copy(update=update) for name, update in changes.items()}
    lora = adopt_adapter_settings(config.lora) if config.lora and config.lora.adapter else config.lora
    return config.model_copy(update={**sections, "lora": lora})


def _absolute(path: str | None) -> str | None:
    """Makes the path of an existing file or folder absolute, also in `file.py:Name`."""
    file, mark, name = (path or "").partition(".py:")
    local = Path(f"{file}.py" if mark else file).expanduser()
    return f"{local.resolve()}{mark[3:]}{name}" if path and local.exists() else path


def _absolute_yaml(setting: str) -> str:
    return str(Path(setting).expanduser().resolve()) if setting.endswith((".yaml", ".yml")) else setting


def _at_absolute_path(source: SourceConfig) -> SourceConfig:
    """Makes a local path or pattern absolute. Does not change URLs and paths that do not exist."""
    path = source.path
    local = Path(source.path).expanduser()
    is_local = not get_scheme(path) and (local.exists() or any(sign in path for sign in "*?["))
    template = source.template and _absolute_yaml(source.template)
    return source.model_copy(update={"path": os.path.abspath(local) if is_local else path, "template": template})


def _with_commits(config: TrainConfig) -> TrainConfig:
    """Returns the configuration with the commits of all hub models: the policy, the teacher and reward models."""
    model = config.model
    objective = config.objective
    sections: dict[str, Any] = {
        "model": model.model_copy(update={"revision": resolve_commit(model.path, model.revision)})
    }
    if objective.teacher:
        commit = resolve_commit(objective.teacher, objective.teacher_revision)
        sections["objective"] = objective.model_copy(update={"teacher_revision": commit})
    if config.rollout:
        rewards = tuple(map(_with_commit, config.rollout.rewards))
        sections["rollout"] = config.rollout.model_copy(update={"rewards": rewards})
    return config.model_copy(update=sections)


def _with_commit(source: RewardConfig) -> RewardConfig:
    if source.is_function:
        return source
    return source.model_copy(update={"revision": resolve_commit(find_exported_model(source.path), source.revision)})


def _absolute_location(location: str | None) -> str | None:
    """Makes a path absolute, also one that does not exist. Does not change an address."""
    return str(Path(location).expanduser().resolve()) if location and not get_scheme(location) else location


def _check_settings(config: TrainConfig) -> None:
    """Checks the trackers, the metric of checkpoints, and the callbacks and the loss of the user."""
    check_trackers(config.metrics)
    metric = config.checkpoint.metric
    known = list_run_metrics(config)
    is_default = metric == CheckpointConfig().metric
    if not is_default and metric not in known and not (config.evaluation and re.fullmatch("eval/.+/accuracy", metric)):
        raise ConfigError("checkpoint.metric", f"{metric!r} is not a metric of this run.", suggest_name(metric, known))
    for name in config.training.callbacks:
        load_callback(name).check(config)
    if config.evaluation:
        from raylm.training.callbacks.tasks import TaskScores

        TaskScores().check(config)
    if config.objective.function:
        load_function(config.objective.function, "objective.function")
    rollout = config.rollout
    if rollout and rollout.agent and not rollout.replay and has_hidden_argument(rollout.agent):
        raise ConfigError("rollout.agent", "has a secret that raylm does not store.", "Set the full command again.")
