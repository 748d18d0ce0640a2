"""Prepares a sweep's data once for all trials, and makes sure that they're all scored on the same rows and tokens."""

import shutil
from pathlib import Path

from raylm.config.train import TrainConfig
from raylm.data.cache import compute_key
from raylm.errors import ConfigError
from raylm.runs.metrics import EVENTS_FILE
from raylm.training.datasets import PreparedData, prepare_data
from raylm.training.resolve import ResolvedRun
from raylm.training.score_name import digest_scored_rows
from raylm.tuning.space import Settings, format_settings
from raylm.tuning.trial_configs import Samples

_MAX_DATASETS = 16
"""Datasets that stay in memory. Trials read any others from the cache."""


class SweepData:
    """The prepared datasets of a sweep."""

    def __init__(self, samples: Samples, scratch: Path) -> None:
        """Prepares the data of sample trials. Raises DataError, and ConfigError if their scores aren't comparable."""
        self._scratch = scratch
        self._datasets: dict[str, PreparedData] = {}
        self._first_settings, _ = samples[0]
        self.scored_rows = ""
        for settings, resolved in samples:
            key = compute_data_key(resolved.config)
            if key in self._datasets:
                continue
            (scratch / key).mkdir(exist_ok=True)
            data = self._prepare(settings, resolved, scratch / key, scratch)
            if len(self._datasets) < _MAX_DATASETS:
                self._datasets[key] = data

    def load(self, settings: Settings, resolved: ResolvedRun, folder: Path, scratch: Path) -> PreparedData:
        """Returns a trial's data, like `prepare_data`. Raises ConfigError if its score wouldn't be comparable."""
        key = compute_data_key(resolved.config)
        if key in self._datasets and (data := self._datasets[key].reuse_for(resolved.config)):
            shutil.copytree(self._scratch / key, folder, ignore=shutil.ignore_patterns(EVENTS_FILE), dirs_exist_ok=True)
            return data
        return self._prepare(settings, resolved, folder, scratch)

    def _prepare(self, settings: Settings, resolved: ResolvedRun, folder: Path, scratch: Path) -> PreparedData:
        data = prepare_data(resolved, folder, scratch)
        metric = resolved.config.checkpoint.metric
        digest = data.table.compute_digest() if metric == "train/loss" else digest_scored_rows(resolved.config, data)
        self.scored_rows = self.scored_rows or digest
        if digest != self.scored_rows:
            raise ConfigError(
                "space",
                f"{metric} would be measured on different rows or tokens for {format_settings(self._first_settings)} "
                f"and for {format_settings(settings)}, so these trials can't be ranked.",
                "Give all trials one data.eval whose rows fit the shortest data.max_seq_len. To compare tokenizers, "
                "templates or data.loss_on, rank by a task score: set evaluation.tasks and metric=eval/TASK/accuracy.",
            )
        return data


def compute_data_key(config: TrainConfig) -> str:
    """Returns a key that's equal for trials with the same tokenized rows, evaluation batches and tasks."""
    settings = config.model_dump(mode="json", include={"data", "evaluation"}, exclude={"data": {"shuffle", "cache"}})
    if config.rollout:  # these decide which prompts can be used
        settings |= config.rollout.model_dump(mode="json", include={"max_tokens", "rewards", "environment", "agent"})
    model = config.model
    row_kind = config.objective.spec.row_kind
    return compute_key(settings, model.path, model.revision, config.training.micro_batch_size, row_kind)[:16]
