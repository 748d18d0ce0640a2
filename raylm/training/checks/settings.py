"""Checks the settings that name something outside the configuration, such as a file or a metric."""

import re

from raylm.config.base import Mark
from raylm.config.deepspeed import check_deepspeed_json
from raylm.config.names import read_marked
from raylm.config.train import TrainConfig
from raylm.config.trainer import CheckpointConfig
from raylm.errors import ConfigError, suggest_name
from raylm.runs.metrics import list_run_metrics
from raylm.storage.urls import has_hidden_argument
from raylm.training.callbacks.load import load_callback
from raylm.utils.imports import load_function


def check_settings(config: TrainConfig) -> None:
    """Checks the DeepSpeed file, `checkpoint.metric`, and the user's code."""
    check_deepspeed_json(config)
    metric = config.checkpoint.metric
    known = list_run_metrics(config)
    is_default = metric == CheckpointConfig().metric
    is_task_metric = config.evaluation and re.fullmatch("eval/.+/accuracy", metric)  # TaskScores checks these
    if not (is_default or is_task_metric or metric in known):
        raise ConfigError("checkpoint.metric", f"{metric!r} is not a metric of this run.", suggest_name(metric, known))
    checked_later = read_marked(config, Mark.OWN_CHECK)
    for key, names in read_marked(config, Mark.CODE).items():
        if key not in checked_later:
            for name in names:
                load_function(name, key)
    for name in config.training.callbacks:
        load_callback(name).check(config)
    if config.evaluation:
        from raylm.training.callbacks.tasks import TaskScores

        TaskScores().check(config)
    rollout = config.rollout
    if rollout and rollout.agent and not rollout.replay and has_hidden_argument(rollout.agent):
        raise ConfigError("rollout.agent", "has a secret that raylm does not store.", "Set the full command again.")
