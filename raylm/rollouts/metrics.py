"""Summarizes a step's rollouts as metrics, and as a sample for the terminal."""

import textwrap
from collections.abc import Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raylm.reports.explain import extract_prompt_text
from raylm.rollouts.advantages import has_signal
from raylm.rollouts.batches import index_rollouts
from raylm.rollouts.scores import describe_reward_sources, describe_rewards

_SAMPLE_END_CHARS = 300
"""How much of a long text's start and end to show. The answer usually comes last."""


def compute_rollout_metrics(rows: pa.Table, reward_names: Sequence[str]) -> dict[str, float]:
    """Returns a step's rollout metrics. Reward metrics are omitted if no rollout was scored.

    `train/entropy` is the sampled tokens' mean negative log-probability, which estimates the entropy in nats per token.

    Args:
        rows: The step's rows in its generation batch, with ROLLOUT_SCHEMA (collector.py).
        reward_names: See `RolloutConfig.reward_names`.
    """
    _, first_rows = index_rollouts(rows)
    is_sampled = pc.list_flatten(rows["weights_steps"]).to_numpy() >= 0
    metrics = {
        "train/completions/mean_length": float(is_sampled.sum() / len(first_rows)),
        "train/completions/clipped_ratio": float(np.asarray(rows["is_truncated"])[first_rows].mean()),
    }
    if is_sampled.any():
        metrics["train/entropy"] = -float(pc.list_flatten(rows["log_probs"]).to_numpy()[is_sampled].mean())
    if not reward_names:
        return metrics
    rewards = rows["reward"].to_numpy()[first_rows].astype(np.float64)
    metrics |= describe_rewards("train", rewards.tolist(), rows["status"].take(first_rows).to_pylist())
    metrics |= describe_reward_sources("train", reward_names, rows["rewards"].take(first_rows).to_pylist())
    if "train/reward" in metrics:
        by_prompt = rewards.reshape(len(pc.unique(rows["group"])), -1)
        is_scored = np.isfinite(by_prompt).any(1)
        metrics["train/reward_std"] = float(np.nanstd(rewards))
        metrics["train/frac_reward_zero_std"] = 1.0 - float(has_signal(by_prompt[is_scored]).mean())
    return metrics


def format_sample(rows: pa.Table, reward_names: Sequence[str]) -> str:
    """Returns the first rollout's prompt, completion and rewards. The best rollout would flatter the model."""
    [row] = rows.slice(0, 1).to_pylist()
    notes = [f"{name} {reward:.4g}" for name, reward in zip(reward_names, row["rewards"], strict=True)]
    if row["is_truncated"]:
        notes.append("cut off")
    heading = ", ".join([f"sample from step {row['step'] + 1}", *notes])
    return "\n".join([heading, _quote(extract_prompt_text(row["prompt"]), "  > "), _quote(row["text"], "    ")])


def _quote(text: str, prefix: str) -> str:
    if len(text) > 2 * _SAMPLE_END_CHARS:
        text = f"{text[:_SAMPLE_END_CHARS]} […] {text[-_SAMPLE_END_CHARS:]}"
    text = "".join(character if character.isprintable() or character == "\n" else " " for character in text)
    return textwrap.indent(text.strip() or "(empty)", prefix)
