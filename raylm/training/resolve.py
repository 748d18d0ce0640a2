"""Resolves the configuration of a run once: paths, storage, the commit of the model, files, date and code.

Everything later takes the ResolvedRun. A folder that gets another file, or a new commit on the hub, then cannot make
two stages of a start disagree. `resolve` also makes the checks that need no heavy package.
"""

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import BaseModel

from raylm.config.data import SourceConfig
from raylm.config.engine import make_engine_paths_absolute
from raylm.config.rollout import RewardConfig
from raylm.config.train import TrainConfig
from raylm.data.sources.resolve import SourceFile, list_files
from raylm.data.sources.rows import check_first_rows
from raylm.models.folder import find_exported_model, locate_model, resolve_commit, resolve_model_folder
from raylm.models.lora.files import adopt_adapter_settings
from raylm.optim.checks import check_optimizer_use
from raylm.runs.run_dir import RunDir, locate_run_dir, resolve_storage_uri
from raylm.training.auto_steps import pin_steps
from raylm.training.checks.settings import check_settings
from raylm.training.code_fingerprints import digest_code
from raylm.training.fingerprint import pin_date, pin_learning_rate
from raylm.training.resume import find_origin, find_resumed_attempt, read_earlier_fingerprint
from raylm.utils.filesystem import get_scheme, join_url
from raylm.utils.hub_files import get_commit
from raylm.utils.ray_jobs import check_shared_folder

if TYPE_CHECKING:
    from raylm.data.tokenization.source import TokenizerSource


@dataclass(frozen=True, slots=True)
class ResolvedRun:
    """A run whose inputs are decided. It means the same on every node and in every working directory."""

    config: TrainConfig
    """The settings with absolute paths, the commits of hub models, and the date of the run's first start."""
    tokenizer: "TokenizerSource"
    train_files: tuple[SourceFile, ...]
    eval_files: tuple[SourceFile, ...]
    code: Mapping[str, str]
    """Setting that names code of the user -> digest of this code."""
    agent_ignores_columns: bool = False
    """Whether `rollout.environment` gets no columns of the rows. `check_before_start` imports it and sets this."""


def resolve(config: TrainConfig, *, needs_weights: bool = True) -> ResolvedRun:
    """Resolves a configuration, and checks its settings, its files and their first rows. Raises RaylmError.

    needs_weights: False accepts model folders without weights, for `raylm plan`.
    """
    config = make_paths_absolute(config)
    check_settings(config)
    run = RunDir(Path(config.run.dir), uri=resolve_storage_uri(config))
    if origin := find_origin(config, run):
        config = config.model_copy(update={"training": config.training.model_copy(update={"resume": origin})})
    earlier_fingerprint = read_earlier_fingerprint(config, run)
    config = pin_date(config, earlier_fingerprint)
    config = pin_learning_rate(config, earlier_fingerprint)
    if earlier_attempt := find_resumed_attempt(config, run):
        config = pin_steps(config, earlier_attempt.settings)
        config = _keep_dataset_commits(config, earlier_attempt.settings["data"])
    train_files = tuple(list_files(config.data.train, "data.train"))
    eval_files = tuple(list_files(config.data.eval, "data.eval"))
    pinned = {
        "train": _pin_datasets(config.data.train, train_files),
        "eval": _pin_datasets(config.data.eval, eval_files),
    }
    config = config.model_copy(update={"data": config.data.model_copy(update=pinned)})
    check_optimizer_use(config)
    for path in filter(None, (config.model.path, config.objective.teacher)):
        locate_model(path, needs_weights=needs_weights)
    if not config.objective.is_online:
        for files in (train_files, eval_files):
            check_first_rows(files, config.data.role_map, config.objective, on_bad_row=config.data.on_bad_row)
    from raylm.data.tokenization.source import TokenizerSource

    config = _pin_commits(config)
    model = config.model
    folder = resolve_model_folder(model.path, needs_weights=needs_weights)
    tokenizer = TokenizerSource(folder, model.path, model.revision, model.trust_remote_code)
    return ResolvedRun(config, tokenizer, train_files, eval_files, digest_code(config))


def make_paths_absolute(config: TrainConfig) -> TrainConfig:
    """Returns the configuration for workers on any node: `make_inputs_absolute`, and the locations of the run directory
    and of its checkpoints. Raises RunDirError, for example for a relative `run.dir` in a Ray job."""
    storage_uri = resolve_storage_uri(config)
    if config.checkpoint.mirror and not get_scheme(config.checkpoint.mirror):
        check_shared_folder(config.checkpoint.mirror, "checkpoint.mirror")
    mirror = join_url(storage_uri, "checkpoints") if storage_uri else _make_location_absolute(config.checkpoint.mirror)
    sections = {
        "run": config.run.model_copy(update={"dir": str(locate_run_dir(config))}),
        "checkpoint": config.checkpoint.model_copy(update={"mirror": mirror}),
    }
    return make_inputs_absolute(config).model_copy(update=sections)


def make_inputs_absolute(config: TrainConfig) -> TrainConfig:
    """Returns the configuration with absolute paths of the files that a run reads, and the LoRA settings of
    `lora.adapter`. For callers that do not use the run directory."""
    data = config.data
    resume = config.training.resume
    teacher = config.objective.teacher
    changes: dict[str, dict[str, Any]] = {
        "data": {
            "train": tuple(map(_make_source_absolute, data.train)),
            "eval": tuple(map(_make_source_absolute, data.eval)),
            "template": _make_yaml_absolute(data.template),
        },
        "model": {"path": _make_absolute(config.model.path)},
        "training": {
            "callbacks": tuple(map(_make_absolute, config.training.callbacks)),
            "resume": resume if resume == "auto" else _make_location_absolute(resume),
        },
        "objective": {
            "function": _make_absolute(config.objective.function),
            "teacher": teacher and _make_absolute(find_exported_model(teacher)),
        },
    }
    if (rollout := config.rollout) is not None:
        rewards = tuple(reward.model_copy(update={"path": _make_absolute(reward.path)}) for reward in rollout.rewards)
        changes["rollout"] = {
            "rewards": rewards,
            "replay": _make_absolute(rollout.replay),
            "agent": _make_absolute(rollout.agent),
            "engine": make_engine_paths_absolute(rollout.engine),
        }
        if isinstance(rollout.environment, tuple):
            changes["rollout"]["environment"] = tuple(map(_make_absolute, rollout.environment))
        else:
            changes["rollout"]["environment"] = _make_absolute(rollout.environment)
    if (tasks := config.evaluation) is not None:
        names = tuple(map(_make_yaml_absolute, tasks.tasks))
        changes["evaluation"] = {"tasks": names, "task_data": _make_absolute(tasks.task_data)}
    sections = {name: getattr(config, name).model_copy(update=update) for name, update in changes.items()}
    lora = config.lora
    if lora and lora.adapter:
        lora = adopt_adapter_settings(lora)
    return config.model_copy(update={**sections, "lora": lora})


def _make_absolute(path: str | None) -> str | None:
    """Makes the path of an existing file or folder absolute, also in `file.py:Name`."""
    if not path:
        return path
    file, separator, name = path.partition(".py:")
    local = Path(f"{file}.py" if separator else file).expanduser()
    if not local.exists():
        return path
    return f"{local.resolve()}:{name}" if separator else str(local.resolve())


def _make_yaml_absolute(setting: str) -> str:
    """Makes a setting absolute if it is the path of a YAML file, and not a name."""
    if not setting.endswith((".yaml", ".yml")):
        return setting
    return str(Path(setting).expanduser().resolve())


def _make_source_absolute(source: SourceConfig) -> SourceConfig:
    """Makes a local path or pattern absolute. Does not change URLs and paths that do not exist."""
    path = source.path
    local = Path(source.path).expanduser()
    is_local = not get_scheme(path) and (local.exists() or any(sign in path for sign in "*?["))
    if is_local:
        path = os.path.abspath(local)
    return source.model_copy(update={"path": path})


def _keep_dataset_commits(config: TrainConfig, earlier: Mapping[str, Any]) -> TrainConfig:
    """Gives Hub datasets without a `revision` the commit that the resumed run had. earlier: its `data` section."""
    update = {}
    for setting in ("train", "eval"):
        commits = {source["path"]: source["revision"] for source in earlier[setting]}
        update[setting] = tuple(
            source.model_copy(update={"revision": source.revision or commits.get(source.path)})
            for source in getattr(config.data, setting)
        )
    return config.model_copy(update={"data": config.data.model_copy(update=update)})


def _pin_datasets(sources: tuple[SourceConfig, ...], files: tuple[SourceFile, ...]) -> tuple[SourceConfig, ...]:
    """Sets each Hub dataset's `revision` to the commit of its files, so the run's config.yaml names the same rows."""
    commits = {file.source: get_commit(file.path) for file in files}
    return tuple(source.model_copy(update={"revision": commits[number]}) for number, source in enumerate(sources))


def _pin_commits(config: TrainConfig) -> TrainConfig:
    """Returns the configuration with the commits of all hub models: the policy, the teacher and reward models."""
    model = config.model
    objective = config.objective
    sections: dict[str, BaseModel] = {
        "model": model.model_copy(update={"revision": resolve_commit(model.path, model.revision)})
    }
    if objective.teacher:
        commit = resolve_commit(objective.teacher, objective.teacher_revision)
        sections["objective"] = objective.model_copy(update={"teacher_revision": commit})
    if config.rollout:
        rewards = tuple(map(_pin_reward_commit, config.rollout.rewards))
        sections["rollout"] = config.rollout.model_copy(update={"rewards": rewards})
    return config.model_copy(update=sections)


def _pin_reward_commit(source: RewardConfig) -> RewardConfig:
    if source.is_function:
        return source
    return source.model_copy(update={"revision": resolve_commit(find_exported_model(source.path), source.revision)})


def _make_location_absolute(location: str | None) -> str | None:
    """Makes a path absolute, also one that does not exist. Does not change a URI."""
    if not location or get_scheme(location):
        return location
    return str(Path(location).expanduser().resolve())
