"""Builds each trial's training configuration, and checks it before Ray starts."""

import json
import logging
import os
import random
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import date
from pathlib import Path
from typing import Any

from raylm.cluster.connection import would_start_ray
from raylm.cluster.ray_jobs import make_job_paths_relative
from raylm.config.base import Mark, attach_objects, flatten_settings, read_scalars
from raylm.config.load import check_key, load_config, update_setting_names
from raylm.config.metrics import TASK_SCORE
from raylm.config.migration import refuse_other_tool
from raylm.config.names import map_marked
from raylm.config.placement import WORKER_PLACEMENT_KEYS
from raylm.config.search_space import flatten_overrides
from raylm.config.sweep import LEARNING_RATE_KEY, SweepConfig
from raylm.config.train import TrainConfig
from raylm.config.trainer import CheckpointConfig
from raylm.config.yaml_files import read_yaml
from raylm.errors import ConfigError, RaylmError, suggest_name
from raylm.optim.checks import check_optimizer_use
from raylm.optim.registry import OPTIMIZERS, is_own_optimizer
from raylm.runs.attempts import read_attempts
from raylm.runs.trackers.uploader import check_trackers
from raylm.runs.untrusted import check_locations
from raylm.storage.absolute_paths import make_path_absolute
from raylm.training.resolve import ResolvedRun, resolve, resolve_with_tokenizer
from raylm.tuning.earlier_trials import EarlierTrials
from raylm.tuning.resources import count_local_cpus
from raylm.tuning.space import (
    AUTO_BATCH_SIZE_KEY,
    OPTIMIZER_KEY,
    SEED_KEY,
    Settings,
    build_grid,
    find_base_rate,
    format_settings,
    read_positive_number,
    sample_point,
)
from raylm.tuning.sweep_dir import SweepDir
from raylm.tuning.trials import read_trials

logger = logging.getLogger(__name__)

MANAGED_SETTINGS = ("run.output", "run.overwrite", "training.resume", "export.enabled")
"""Settings that the sweep sets for each trial."""
_DEFINED_BY = {"loss": "objective", "reward": "rollout.rewards"}
"""For each kind of metric, the setting that determines what it measures."""
_CHANGE_THE_LOSS = ("objective", "data", "model", "lora.adapter", "rollout")
"""Settings that can change what the validation loss measures: its formula, its tokens or its reference model."""
NUM_SAMPLES = 256
"""Number of random points that are checked before the first trial, unless the search is a grid."""
Samples = list[tuple[Settings, ResolvedRun]]
"""Validated sample trials that together cover every choice and both ends of every range."""


def read_base(config: SweepConfig) -> dict[str, Any]:
    """Returns the settings in a sweep's `base`.

    Raises:
        ConfigError: The base file can't be read or parsed, or the settings were written for another tool.
    """
    if isinstance(config.base, str):
        base: dict[str, Any] = read_scalars(read_yaml(Path(config.base)), {Any})
        where = config.base
        update_setting_names(TrainConfig, base, where)
    else:
        base = config.base
        where = "base"
    refuse_other_tool(base, where)
    return base


def inherit_metric(config: SweepConfig) -> SweepConfig:
    """Returns the sweep with the trials' `checkpoint.metric` and its mode, unless it has its own metric."""
    shared = flatten_overrides(read_base(config)) | config.set
    metric = shared.get("checkpoint.metric", "eval/loss")
    if config.metric or metric == "eval/loss":
        return config
    checkpoint = load_config(CheckpointConfig, {"metric": metric, "mode": shared.get("checkpoint.mode")})
    mode = "max" if checkpoint.is_maximized else "min"
    return config.replace({"metric": metric, "mode": config.mode if "mode" in config.model_fields_set else mode})


class TrialConfigs:
    """Builds and checks the training configurations of a sweep."""

    def __init__(self, config: SweepConfig, sweep_dir: SweepDir) -> None:
        """Reads the base config and chooses the metric.

        Args:
            sweep_dir: The sweep's output. If it has trials, it must be open.

        Raises:
            ConfigError: The base, a key, a condition or the metric is invalid.
        """
        self._base_name = f"base {config.base}" if isinstance(config.base, str) else "base"
        # The base's file could be edited later, and all trials need the same date.
        self.config = config.replace({"base": {"data.date": date.today().isoformat(), **read_base(config)}})
        self.dir = sweep_dir
        assert isinstance(self.config.base, dict)
        self._base = flatten_overrides(self.config.base)
        self.working_dir: str = make_job_paths_relative(os.getcwd())
        self._checked: dict[str, ResolvedRun] = {}
        self._templates: dict[tuple[str, str | None], str] = {}
        self.earlier = EarlierTrials()
        self._auto_workers: dict[str, int] = {}
        is_left_over = sweep_dir.uri and not sweep_dir.has_trials()  # the working copy of a deleted sweep
        earlier = {} if is_left_over else read_trials(sweep_dir.path)
        for number, trial in earlier.items():
            check_locations(sweep_dir.locate_trial(number).store, dict(trial.settings), named=self.config)
            for attempt in read_attempts(self.trial_dir(number)):
                self.earlier.add(trial.settings, attempt)
        self._commits = dict(self.earlier.commits)
        self._check_keys()
        self.config = inherit_metric(self.config)
        self._set = self.config.set
        if self._lacks_validation_set():
            self._set = self._set | {"data.eval_ratio": "auto"}
        first_config = self._build_first_config()
        self.base_settings = {
            key: value for key, value in flatten_settings(first_config).items() if key not in self.config.space
        }
        """Flat settings of the base and `set`. They apply if the space gives a setting no value."""
        with suppress(ConfigError):  # the base may be invalid until the space fills in its settings
            self.base_settings = flatten_settings(load_config(TrainConfig, self._base, self._set))
        self.seed: int = self.base_settings.get(SEED_KEY, 0)
        """Seed for the search."""
        self.metric = self.config.metric or ("eval/loss" if first_config.data.has_evaluation else "train/loss")
        """Metric by which trials are compared."""
        self.has_comparable_loss = not any(key.startswith(_CHANGE_THE_LOSS) for key in self.config.space)
        _check_metric(self.metric, first_config)

    def _check_keys(self) -> None:
        config = self.config
        for where, keys in ((self._base_name, self._base), ("set", config.set), ("space", config.space)):
            for key in keys:
                check_key(TrainConfig, key, where)
                if key in MANAGED_SETTINGS and where in ("set", "space"):
                    raise ConfigError(
                        f"{where}.{key}",
                        "is set by the sweep.",
                        "Remove it, or move it to the base, where it's ignored.",
                    )
                if key == "run.storage_path" and where == "space":
                    raise ConfigError(f"{where}.{key}", "is the same for all trials.", "Remove it.")
                if key == "checkpoint.keep_last" and where in ("set", "space") and str(config.set.get(key)) != "1":
                    raise ConfigError(f"{where}.{key}", "is always 1 in a sweep.", "Remove it.")
        for key in config.space.keys() & config.set.keys():
            raise ConfigError(f"set.{key}", "is also in the space.", "Remove one of them.")
        if self._base.get("training.resume") is not None:
            problem = "is not supported in a sweep, whose trials start from scratch."
            raise ConfigError(f"{self._base_name}: training.resume", problem, "Remove it.")
        chosen = [name for dimension in config.space.get(OPTIMIZER_KEY, ()) for name in dimension.choice or ()]
        optimizers = [*OPTIMIZERS, *map(str, chosen), str((self._base | config.set).get(OPTIMIZER_KEY, "adamw"))]
        for key, alternatives in config.space.items():
            for name, wanted in [pair for dimension in alternatives for pair in dimension.when.items()]:
                where = f"space.{key}: when"
                for value in wanted if isinstance(wanted, list | tuple) else [wanted]:
                    check_key(TrainConfig, name, where, value)
                    if name == OPTIMIZER_KEY and value not in optimizers:
                        raise ConfigError(
                            where, f"{name} is never {value!r}.", suggest_name(str(value), set(optimizers))
                        )

    def _lacks_validation_set(self) -> bool:
        """Returns whether the sweep has to hold out rows, because its metric needs some and the user has named none."""
        given = self._base | self.config.set | self.config.space
        if given.get("data.eval") or given.get("data.eval_ratio") is not None:
            return False
        if given.get("objective.name") == "online_distill" and not given.get("rollout.rewards"):
            return False  # it would have nothing to score the rows with
        metric = self.config.metric or "eval/loss"
        return metric.startswith("eval/") and not TASK_SCORE.fullmatch(metric)

    def _build_first_config(self) -> TrainConfig:
        """Returns the config for one sampled point. Evaluates `when` conditions against the raw base, which may not be
        a valid config without the space's settings."""
        base = {OPTIMIZER_KEY: "adamw", **self._base, **self.config.set}
        return self.merge(sample_point(self.config.space, base, random.Random(0), edges=True))

    def merge(self, settings: Mapping[str, Any]) -> TrainConfig:
        """Applies `set` and then `settings` to the base. Unlike `build`, adds none of the sweep's managed settings.

        Raises:
            ConfigError: The result is invalid. The message names the source of the problem: the base, `set`, or the
                settings of a trial.
        """
        try:
            return load_config(TrainConfig, self._base, {**self._set, **settings})
        except ConfigError as error:
            where = f"trial with {format_settings(settings)}"
            for source, overrides in (("set", self._set), (self._base_name, {})):
                try:
                    load_config(TrainConfig, self._base, overrides)
                except ConfigError as other:
                    if other.problem == error.problem:
                        where = source
            raise ConfigError(where, error.problem, error.remedy, faults=error.faults) from None

    def build(self, number: int, settings: Mapping[str, Any]) -> TrainConfig:
        """Returns a trial's complete configuration.

        Raises:
            ConfigError: The settings are invalid, conflict with the sweep's resources, or ask for elastic training.
        """
        settings = attach_objects(dict(settings), self.config)  # trial.json has only their names
        merged = self.merge(settings)
        resources = self.config.resources
        if merged.cluster.is_elastic and resources.num_workers is None:
            raise ConfigError(
                "cluster.num_workers", "is elastic, but a trial has a fixed number of workers.", "Set a single number."
            )
        workers = resources.num_workers or merged.cluster.max_workers
        if self._auto_workers and self.has_auto_workers(settings):
            workers = self._auto_workers.get(_name_size(merged)) or max(self._auto_workers.values())
        if resources.gpus_per_worker and resources.gpus_per_worker < 1 and workers > 1:
            raise ConfigError(
                "resources.gpus_per_worker",
                f"{resources.gpus_per_worker:g} conflicts with num_workers={workers}: a trial's workers cannot "
                "share a GPU.",
                "Set gpus_per_worker=1.",
            )
        folder = None if merged.run.storage_uri else merged.run.storage_path  # only decides where the token cache is
        managed = {
            "run.output": str(self.trial_dir(number)),
            "run.storage_path": self.dir.storage_path or folder,
            "run.overwrite": False,
            "export.enabled": False,
            "checkpoint.keep_last": 1,
            "checkpoint.keep_best": True,
            "checkpoint.metric": self.metric,
            "checkpoint.mode": self.config.mode,
            "metrics.run_name": f"{self.dir.path.name}-{number:04d}",
            "metrics.group": merged.metrics.group or self.dir.path.name,
            "cluster.num_workers": workers,
            "cluster.cpus_per_worker": resources.cpus_per_worker or merged.cluster.cpus_per_worker or 1,
        }
        managed |= self.select_best_step(merged)
        if merged.training.eval_on_start == "auto":  # every trial would score the same base model
            managed["training.eval_on_start"] = False
        if self.metric.startswith("train/"):
            managed["metrics.log_interval_steps"] = 1
        placement = resources.model_dump(include=WORKER_PLACEMENT_KEYS, exclude_defaults=True)
        managed |= {f"cluster.{name}": value for name, value in placement.items()}
        if resources.gpus_per_worker is not None:
            managed["cluster.use_gpu"] = resources.gpus_per_worker > 0
        try:
            config = load_config(TrainConfig, self._base, {**self._set, **settings, **managed})
        except ConfigError as error:  # `merge` has checked the other settings
            raise ConfigError(
                f"trial with {format_settings(settings)}, resources", error.problem, error.remedy
            ) from None
        return self.earlier.keep_choices(config, settings)

    def has_auto_workers(self, settings: Mapping[str, Any]) -> bool:
        """Returns whether a trial's number of workers is left to `auto`. A fraction of a GPU means a single worker."""
        resources = self.config.resources
        merged = self.merge(attach_objects(dict(settings), self.config))
        is_open = resources.num_workers is None and (resources.gpus_per_worker or 1) == 1
        return is_open and merged.cluster.num_workers == "auto" and merged.training.strategy != "single"

    def require_workers(self, settings: Mapping[str, Any], count: int) -> None:
        """Gives at least `count` workers to trials with this model and method. A model and method that no sample
        covers get the highest count of any sample."""
        size = _name_size(self.merge(attach_objects(dict(settings), self.config)))
        self._auto_workers[size] = max(count, self._auto_workers.get(size, 1))

    def note_batch_size(self, batch_size: int | None) -> None:
        """Records what `global_batch_size=auto` means for this sweep's data, since the default rate depends on it."""
        self.base_settings[AUTO_BATCH_SIZE_KEY] = batch_size

    def trial_dir(self, number: int) -> Path:
        """Returns a trial's run directory, or its working copy."""
        return self.dir.locate_trial(number).path

    def select_best_step(self, config: TrainConfig) -> Settings:
        """Returns settings that export the best checkpoint by the sweep's metric. Empty unless that's an `eval/` metric
        and the run evaluates during training."""
        if not (self.metric.startswith("eval/") and config.evaluates_during_run):
            return {}
        ranking = {"checkpoint.metric": self.metric, "checkpoint.mode": self.config.mode}
        return {**ranking, "checkpoint.keep_best": True, "export.which": "best"}

    def build_grid(self) -> list[Settings]:
        """Returns all points of a grid search in order, or the points that a walk starts from."""
        points = build_grid(self.config.space, self.base_settings)
        if self.config.search_name == "walk":
            for point in points:
                start = read_positive_number(point, LEARNING_RATE_KEY)
                point[LEARNING_RATE_KEY] = start or self.find_start_rate(point)
            given = read_positive_number(self.base_settings, LEARNING_RATE_KEY)
            if given and LEARNING_RATE_KEY in self._set and all(point[LEARNING_RATE_KEY] != given for point in points):
                remedy = "Remove it, or give each its own in the space, with `when` (docs/sweeps.md)."
                raise ConfigError(LEARNING_RATE_KEY, "could be meant for any of the optimizers.", remedy)
        return points

    def find_start_rate(self, settings: Settings) -> float:
        """Returns the learning rate that a trial would have if the sweep didn't search it.

        A rate suits only one optimizer. So if several are compared, the base's rate is for the user's own optimizers,
        or else for the base's optimizer, and the others get their defaults.

        Raises:
            ConfigError: The optimizer is the user's own, and the base has no rate.
        """
        values = self.base_settings | settings
        optimizer = values.get(OPTIMIZER_KEY)
        compared = [name for one in self.config.space.get(OPTIMIZER_KEY, ()) for name in one.choice or ()]
        if any(is_own_optimizer(str(name)) for name in compared):
            has_base_rate = is_own_optimizer(str(optimizer))
        else:
            has_base_rate = optimizer == self.base_settings.get(OPTIMIZER_KEY, "adamw")
        base_rate = self.base_settings.get(LEARNING_RATE_KEY) if has_base_rate else None
        return find_base_rate(values | {LEARNING_RATE_KEY: base_rate})

    def check(self) -> Samples:
        """Runs every check that's possible before Ray starts.

        Every grid point (or, for other searches, a sample of choices and range endpoints) must be a valid configuration
        that its optimizer supports. A subset that covers every value also goes through the `raylm train` checks, and is
        returned.

        Raises:
            RaylmError: A check fails.
        """
        if self.config.search_name in ("grid", "walk"):
            points = self.build_grid()
        else:
            rng = random.Random(self.seed)
            drawn = [sample_point(self.config.space, self.base_settings, rng, edges=True) for _ in range(NUM_SAMPLES)]
            points = list({repr(point): point for point in drawn}.values())
        for key in self.config.space:
            if not any(key in point for point in points):
                logger.warning("space.%s is not used, because its `when` conditions are not met", key)
            if key.startswith(_DEFINED_BY.get(self.metric.rpartition("/")[2], ())):
                logger.warning(
                    "space.%s can change what %s measures. Rank trials by accuracy instead", key, self.metric
                )
        space = self.config.space.keys()
        if space and all(space.isdisjoint(point) for point in points):
            raise ConfigError(
                "space", "no `when` condition is ever met: all trials would equal the base.", "Correct the conditions."
            )
        configs = [self.build(number, point) for number, point in enumerate(points)]
        if would_start_ray(configs[0].cluster.address):
            count_local_cpus(configs, self.config.max_concurrent_trials)
        pairs = list(zip(configs, points, strict=True))
        samples = [pairs[index] for index in _cover_values(points)]
        for config, settings in samples:  # the fast checks first
            with name_trial_in_errors(settings):
                check_trackers(config.metrics)
                self._commits |= resolve(config, commits=self._commits).commits
        for config, settings in pairs:
            _check_scheduler(self.config.scheduler.name, config)
            _check_optimizer(config, settings)
        return [(settings, self.check_trial(config, settings)) for config, settings in samples]

    def check_trial(self, config: TrainConfig, settings: Mapping[str, Any]) -> ResolvedRun:
        """Resolves a trial and runs the checks that `raylm train` runs before starting Ray. Slow checks aren't repeated
        for trials that differ only in irrelevant settings.

        Raises:
            RaylmError: A check fails. The message has the trial's settings.
        """
        _check_optimizer(config, settings)
        relevant_settings = json.dumps(config.model_dump(mode="json", exclude=_IGNORED_SETTINGS), sort_keys=True)
        with name_trial_in_errors(settings):
            resolved = resolve(config, commits=self._commits)
            if relevant_settings not in self._checked:
                self._checked[relevant_settings] = resolve_with_tokenizer(resolved)
        checked = self._checked[relevant_settings]
        chosen = checked.config.data.model_dump(include={"template", "chat_template_kwargs", "max_seq_len"})
        data = resolved.config.data.replace(chosen)
        config = resolved.config.replace({"data": data, "rollout": checked.config.rollout})
        if tokens := checked.config.lora.trainable_token_indices:
            config = config.replace({"lora.trainable_token_indices": tokens})
        if "data.template" not in self.config.space:
            self._check_same_template(config)
        return replace(resolved, config=config, agent_ignores_columns=checked.agent_ignores_columns)

    def _check_same_template(self, config: TrainConfig) -> None:
        """Raises ConfigError if `auto` gives one model several templates, since their losses can't be compared."""
        start = (config.model.path, config.lora.adapter)
        if self._templates.setdefault(start, config.data.template) != config.data.template:
            problem = "would be `plain` in only some trials, because of the end token, so their losses would differ."
            raise ConfigError("data.template", problem, "Set it for all trials, to plain or another preset.")


_IGNORED_SETTINGS: dict[str, bool | set[str]] = {
    **dict.fromkeys(("run", "optimizer", "schedule", "loss", "checkpoint", "export", "metrics", "cluster"), True),
    "lora": {"rank", "alpha", "dropout"},
    "training": {"resume"},
}
"""Settings that the slow checks do not depend on. The optimizer is checked for every trial."""


def _check_metric(metric: str, config: TrainConfig) -> None:
    """Raises ConfigError for a metric that the trials do not report."""
    from raylm.runs.metrics import METRIC_NAMES, list_run_metrics

    known = list_run_metrics(config)
    if config.evaluation:
        from raylm.evaluation.questions.tasks import load_tasks

        tasks = load_tasks(config.evaluation.tasks, folder=config.evaluation.task_data)
        known += [f"eval/{name}/accuracy" for name in tasks]
    if metric not in known:
        if metric in METRIC_NAMES and metric.startswith("eval/") and not config.data.has_evaluation:
            remedy = "Set data.eval or data.eval_ratio, or choose another metric."
            raise ConfigError("metric", f"{metric} needs data.eval.", remedy)
        raise ConfigError("metric", f"{metric!r} is not a known metric.", suggest_name(metric, known))


def _check_scheduler(name: str, config: TrainConfig) -> None:
    key = "checkpoint.interval_steps"
    has_reports = bool(config.checkpoint.interval_steps or config.checkpoint.saves_per_epoch)
    if config.checkpoint.metric.startswith("eval/"):
        key = "training.evals_per_epoch"
        has_reports = config.evaluates_during_run
    if name != "none" and not has_reports:
        problem = "needs intermediate reports, but trials report only when they finish."
        raise ConfigError(f"scheduler {name}", problem, f"Set {key}.")


def _check_optimizer(config: TrainConfig, settings: Mapping[str, Any]) -> None:
    from raylm.optim.build import check_optimizer
    from raylm.training.checks.optimizer import check_own_optimizer

    config = map_marked(config, Mark.CODE, make_path_absolute)
    with name_trial_in_errors(settings):
        check_optimizer_use(config)
        check_optimizer(config.optimizer)
        check_own_optimizer(config)


@contextmanager
def name_trial_in_errors(settings: Mapping[str, Any]) -> Iterator[None]:
    """Adds the settings of a trial to the errors raised in the block."""
    try:
        yield
    except RaylmError as error:
        where = f"trial with {format_settings(settings)}"
        raise type(error)(where, f"{error.where}: {error.problem}", error.remedy) from None


def _name_size(config: TrainConfig) -> str:
    return f"{config.model.path} {config.training.method}"


def _cover_values(points: Sequence[Settings]) -> Iterator[int]:
    """Yields the indices of a subset of points that covers every setting's values, every combination of data settings
    and model, and every combination of model and method."""
    seen: set[tuple[str, str]] = set()
    for index, settings in enumerate(points):
        data = {key: value for key, value in settings.items() if key.startswith(("data.", "model.path"))}
        size = (settings.get("model.path"), settings.get("training.method"))
        new = {(key, repr(value)) for key, value in (*settings.items(), ("data", data), ("size", size))} - seen
        if new or not index:
            seen |= new
            yield index
