"""Prepares a sweep's data once for all trials, and makes sure that they're all scored on the same rows and tokens."""

import logging
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np

from raylm.config.metrics import TASK_SCORE
from raylm.config.train import TrainConfig
from raylm.console.progress import watch_run
from raylm.errors import ConfigError
from raylm.runs.events import EVENTS_FILE
from raylm.training.data.datasets import PreparedData, fingerprint_data, prepare_data
from raylm.training.data.steps import choose_steps
from raylm.training.resolve import ResolvedRun
from raylm.training.resume.fingerprint import fingerprint_inputs
from raylm.training.score_name import digest_scored_rows
from raylm.tuning.space import Settings, format_settings
from raylm.tuning.trial_configs import Samples
from raylm.utils.formatting import format_count
from raylm.utils.keys import compute_key

logger = logging.getLogger(__name__)

_MAX_DATASETS = 16
"""How many prepared datasets stay in memory. Trials read the rest from the cache."""
_MIN_VALIDATION_ROWS = 50
_SPEED_METRICS = ("train/tokens_per_second", "train/mfu", "train/step_s", "train/data_wait_s")

PlanTrial = Callable[[Settings, TrainConfig, PreparedData], None]


class SweepData:
    """The prepared datasets of a sweep."""

    def __init__(
        self,
        samples: Samples,
        scratch: Path,
        plan_trial: PlanTrial = lambda *sample: None,
        batch_size: int | None = None,
        *,
        always_on_ray: bool = False,
    ) -> None:
        """Prepares the data of sample trials, and passes each to `plan_trial`.

        Args:
            samples: The trials from `TrialConfigs.check`.
            scratch: A temporary folder for the prepared data.
            batch_size: What `global_batch_size=auto` stood for in earlier trials.
            always_on_ray: See `prepare_data`.

        Raises:
            DataError: The data can't be read or used.
            ConfigError: The trials' scores aren't comparable.
        """
        self._scratch = scratch
        self._always_on_ray = always_on_ray
        self._datasets: dict[str, PreparedData] = {}
        self._first_settings, _ = samples[0]
        self.batch_size = batch_size
        """The smallest `auto` batch size among the samples. All trials share it, so that searching over datasets
        doesn't vary the batch size too."""
        self._num_epochs = 0.0
        """The epoch count that replaces `auto` in every trial when the batch size is searched. Otherwise, larger
        batches would get more epochs."""
        varies_batch_size = len({settings.get("training.global_batch_size") for settings, _ in samples}) > 1
        self._scored_rows = ""
        self._parents = {model.name: model for _, run in samples for model in run.parents.values() if model.run}
        for parent in self._parents.values():  # not linked into each trial, which would bloat a copy of the sweep
            logger.info("this sweep needs %s, so don't replace or delete it yet", parent)
        self._fingerprints: list[tuple[TrainConfig, dict[str, str]]] = []
        for settings, resolved in samples:
            key = compute_data_key(resolved.config)
            (scratch / key).mkdir(exist_ok=True)
            config = resolved.config
            data = self._reuse(config)
            if data is None:
                with watch_run(scratch / key):
                    data = prepare_data(resolved, scratch / key, scratch, always_on_ray=always_on_ray, is_trial=True)
            if config.training.global_batch_size == "auto" and not batch_size:
                self.batch_size = min(data.steps.batch_size, self.batch_size or data.steps.batch_size)
            if varies_batch_size and config.training.num_epochs == "auto":
                with_auto_batch = config.replace({"training.global_batch_size": "auto"})
                default = choose_steps(with_auto_batch, data.table, scale=data.scale)
                self._num_epochs = max(self._num_epochs, default.num_epochs or 0)
            if not self._datasets:
                _warn_if_validation_set_is_small(config, data)
            self._check_rows(settings, config.replace_auto(global_batch_size=self.batch_size), data)
            plan_trial(settings, config, data)
            self._fingerprints.append((config, fingerprint_data(data.dataset, data.table)))
            if len(self._datasets) < _MAX_DATASETS:
                self._datasets[key] = data

    def compute_fingerprint(self) -> dict[str, str]:
        """Returns a digest of each training and scoring input, keyed by the name that error messages use for it."""
        digests = {"the data behind the metric": {self._scored_rows}}
        for config, data_fingerprint in self._fingerprints:
            for name, digest in (fingerprint_inputs(config) | data_fingerprint).items():
                digests.setdefault(name, set()).add(digest)
        return {name: compute_key(sorted(values)) for name, values in digests.items()}

    def load(self, settings: Settings, resolved: ResolvedRun, folder: Path, scratch: Path) -> PreparedData:
        """Returns a trial's data, like `prepare_data`. Raises ConfigError if its score wouldn't be comparable."""
        self._check_parents(resolved)
        key = compute_data_key(resolved.config)
        config = resolved.config.replace_auto(global_batch_size=self.batch_size, num_epochs=self._num_epochs)
        if data := self._reuse(config):
            shutil.copytree(self._scratch / key, folder, ignore=shutil.ignore_patterns(EVENTS_FILE), dirs_exist_ok=True)
        else:
            resolved = replace(resolved, config=config)
            data = prepare_data(resolved, folder, scratch, always_on_ray=self._always_on_ray, is_trial=True)
        self._check_rows(settings, config, data)
        return data

    def _reuse(self, config: TrainConfig) -> PreparedData | None:
        """Returns already prepared data with this trial's step settings, or None if the trial must prepare its own."""
        data = self._datasets.get(compute_data_key(config))
        if data is None:
            return None
        data = replace(data, steps=choose_steps(config, data.table, scale=data.scale))
        return None if data.needs_counts else data

    def _check_parents(self, resolved: ResolvedRun) -> None:
        for setting, now in resolved.parents.items():
            before = self._parents.get(now.name, now)
            if (before.step, before.ancestors[:1]) != (now.step, now.ancestors[:1]):
                problem = f"{before} was replaced during the sweep, so later trials can't be ranked with earlier ones."
                raise ConfigError(setting, problem, "Export that step again, or start a new sweep.")

    def _check_rows(self, settings: Settings, config: TrainConfig, data: PreparedData) -> None:
        metric = config.checkpoint.metric
        digest = digest_scored_rows(config, data)
        if metric.startswith("train/") and metric not in _SPEED_METRICS:  # these metrics depend on the batch
            steps = choose_steps(config, data.table, scale=data.scale)
            length = (steps.batch_size, steps.num_epochs, steps.max_steps)
            digest = compute_key(data.table.compute_digest(), steps.shuffle, steps.seed, length)
        self._scored_rows = self._scored_rows or digest
        if digest != self._scored_rows:
            raise ConfigError(
                "space",
                f"{metric} would be measured on different rows or tokens for {format_settings(self._first_settings)} "
                f"and for {format_settings(settings)}, so these trials can't be ranked.",
                "Rank them on one data.eval whose rows fit the shortest data.max_seq_len. To compare tokenizers, "
                "templates or data.loss_on, rank by a task score: set evaluation.tasks and metric=eval/TASK/accuracy.",
            )


def _warn_if_validation_set_is_small(config: TrainConfig, data: PreparedData) -> None:
    table = data.evaluation or data.prompts
    metric = config.checkpoint.metric
    if table is None or not metric.startswith("eval/") or TASK_SCORE.fullmatch(metric):
        return
    num_rows = len(np.unique(table.rows))
    if num_rows < _MIN_VALIDATION_ROWS:
        logger.warning(
            "The validation set has only %s, so the best trial may just be the luckiest. Aim for %d or more, with %s.",
            format_count(num_rows, "row"),
            _MIN_VALIDATION_ROWS,
            "a higher eval_ratio or more data" if config.data.eval_ratio else "a larger data.eval",
        )


def compute_data_key(config: TrainConfig) -> str:
    """Returns a key that's equal for trials with the same tokenized rows."""
    settings = config.model_dump(mode="json", include={"data"}, exclude={"data": {"cache"}})
    if config.rollout:  # these decide which prompts can be used
        settings |= config.rollout.model_dump(mode="json", include={"max_tokens", "rewards", "environment", "agent"})
    model = config.model
    row_kind = config.objective.spec.row_kind
    return compute_key(settings, model.path, model.revision, row_kind)[:16]
