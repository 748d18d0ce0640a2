"""Names the score behind early stopping and the best checkpoint.

A resumed run may have another validation set, task or reward function, which puts its scores on a different scale. So
a score's name includes a digest of what it's measured on, and only scores with the same name are compared.
"""

import numpy as np

from raylm.config.metrics import REWARD_SOURCE_METRIC, TASK_SCORE
from raylm.config.train import TrainConfig
from raylm.data.tokenization.table import TokenTable, compute_row_digest, gather_sequences
from raylm.runs.metrics import EVAL_ROLLOUT_METRICS
from raylm.training.data.datasets import PreparedData
from raylm.training.resolve import ResolvedRun
from raylm.utils.keys import compute_key


def name_score(resolved: ResolvedRun, data: PreparedData) -> str:
    """Returns `checkpoint.metric` with a digest of its direction and its rows, such as `eval/loss@3f9a01c2d4e5b678`."""
    checkpoint = resolved.config.checkpoint
    digest = compute_key(checkpoint.is_maximized, digest_scored_rows(resolved.config, data), _digest_scoring(resolved))
    return f"{checkpoint.metric}@{digest[:16]}"


def digest_scored_rows(config: TrainConfig, data: PreparedData) -> str:
    """Returns a digest of the rows and tokens, or the task's questions, that `checkpoint.metric` is measured on.

    The digest covers nothing else, so adding an unrelated dataset or task keeps the best checkpoint.
    """
    metric = config.checkpoint.metric
    if not metric.startswith("eval/"):
        return ""
    if task := TASK_SCORE.fullmatch(metric):
        from raylm.trainer.callbacks.tasks import digest_task

        return digest_task(config, task[1])
    if data.prompts and _scores_rollouts(config):
        return _digest_rows(data.prompts)
    if data.evaluation is None:
        return ""
    table = data.evaluation
    dataset_losses = [f"eval/{name}/loss" for name in config.data.eval_names]
    if metric in dataset_losses:
        table = table.take(table.weights.sources == dataset_losses.index(metric))
    return _digest_rows(table)


def _digest_scoring(resolved: ResolvedRun) -> str:
    """Returns a digest of the prompt settings, rewards or custom loss that turn the rows into a score."""
    config = resolved.config
    metric = config.checkpoint.metric
    if not metric.startswith("eval/"):
        return ""
    if task := TASK_SCORE.fullmatch(metric):
        from raylm.trainer.callbacks.tasks import is_chat_task

        return compute_key(config.data.system, config.data.template_options) if is_chat_task(config, task[1]) else ""
    if config.rollout and _scores_rollouts(config):
        rollout = config.rollout
        code = {setting: digest for setting, digest in resolved.code.items() if setting.startswith("rollout.")}
        sources = [(source.weight, source.label) for source in rollout.rewards]
        return compute_key(code, sources, rollout.max_tokens, rollout.max_turns)
    return resolved.code.get("objective.function", "")


def _scores_rollouts(config: TrainConfig) -> bool:
    metric = config.checkpoint.metric
    return config.objective.is_online or metric in EVAL_ROLLOUT_METRICS or bool(REWARD_SOURCE_METRIC.fullmatch(metric))


def _digest_rows(table: TokenTable) -> str:
    """Returns a digest of the rows, their tokens and their loss masks, regardless of the rows' order."""
    sequences = gather_sequences(table, np.arange(len(table.lengths)))
    pairs = zip(sequences.input_ids, sequences.loss_masks, strict=True)
    token_digests = [compute_row_digest(ids.tobytes() + mask.tobytes()) for ids, mask in pairs]
    return compute_key(sorted(table.digests.tolist()), sorted(token_digests))
