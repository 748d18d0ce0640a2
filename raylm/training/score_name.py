"""Names the score behind early stopping and the best checkpoint.

A resumed run may have another validation set, task or reward function, which puts its scores on a different scale. So
a score's name includes a digest of what it's measured on, and only scores with the same name are compared.
"""

import re

import numpy as np

from raylm.data.cache import compute_key
from raylm.data.tokenization.row_tokenizer import compute_row_digest
from raylm.data.tokenization.table import TokenTable, gather_sequences
from raylm.runs.metrics import EVAL_ROLLOUT_METRICS
from raylm.training.datasets import PreparedData
from raylm.training.resolve import ResolvedRun


def name_score(resolved: ResolvedRun, data: PreparedData) -> str:
    """Returns `checkpoint.metric` with a digest of its direction and its rows, such as `eval/loss@3f9a01c2d4e5b678`."""
    checkpoint = resolved.config.checkpoint
    digest = compute_key(checkpoint.is_maximized, _digest_inputs(resolved, data))
    return f"{checkpoint.metric}@{digest[:16]}"


def _digest_inputs(resolved: ResolvedRun, data: PreparedData) -> str:
    """Covers only the metric's own inputs, so adding an unrelated dataset or task keeps the best checkpoint."""
    config = resolved.config
    metric = config.checkpoint.metric
    if not metric.startswith("eval/"):
        return ""
    if task := re.fullmatch("eval/(.+)/accuracy", metric):
        from raylm.training.callbacks.tasks import digest_task

        return digest_task(config, task[1])
    if config.rollout and data.prompts and (config.objective.is_online or metric in EVAL_ROLLOUT_METRICS):
        rollout = config.rollout
        code = {setting: digest for setting, digest in resolved.code.items() if setting.startswith("rollout.")}
        weights = [source.weight for source in rollout.rewards]
        return compute_key(_digest_rows(data.prompts), code, weights, rollout.max_tokens, rollout.max_turns)
    if data.evaluation is None:
        return ""
    table, _ = data.evaluation
    dataset_losses = [f"eval/{name}/loss" for name in config.data.eval_names]
    if metric in dataset_losses:
        table = table.take(table.weights.sources == dataset_losses.index(metric))
    return compute_key(_digest_rows(table), resolved.code.get("objective.function"))


def _digest_rows(table: TokenTable) -> str:
    """Returns a digest of the rows, their tokens and their loss masks, regardless of the rows' order."""
    sequences = gather_sequences(table, np.arange(len(table.lengths)))
    pairs = zip(sequences.input_ids, sequences.loss_masks, strict=True)
    token_digests = [compute_row_digest(ids.tobytes() + mask.tobytes()) for ids, mask in pairs]
    return compute_key(sorted(table.digests.tolist()), sorted(token_digests))
