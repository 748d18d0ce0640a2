"""Computes advantages from rewards. Arrays are (prompts, num_generations); NaN is a rollout without a reward."""

import numpy as np

_EPSILON = 1e-4
"""Added to the standard deviation, as in TRL."""


def penalize_length(rewards: np.ndarray, lengths: np.ndarray, *, max_tokens: int, overlong_tokens: int) -> np.ndarray:
    """Penalizes long completions. The penalty grows linearly from 0 to 1 over the last `overlong_tokens` tokens before
    the limit.

    Source: DAPO, arXiv:2503.14476, Eq. 13.

    Args:
        lengths: Number of tokens of each completion.
    """
    if not overlong_tokens:
        return rewards
    return rewards - np.clip((lengths - (max_tokens - overlong_tokens)) / overlong_tokens, 0.0, 1.0)


def has_signal(rewards: np.ndarray) -> np.ndarray:
    """Returns whether each prompt's rollouts differ in reward, (prompts,) bool. Equal rewards give no gradient."""
    is_scored = np.isfinite(rewards)
    highest = np.where(is_scored, rewards, -np.inf).max(1)
    lowest = np.where(is_scored, rewards, np.inf).min(1)
    return np.asarray(highest - lowest > 1e-6)


def compute_advantages(rewards: np.ndarray, estimator: str) -> np.ndarray:
    """Returns the advantages, using an estimator from `ObjectiveConfig.advantages`. Unscored rollouts get 0."""
    is_scored = np.isfinite(rewards)
    counts = is_scored.sum(1, keepdims=True)
    values = np.where(is_scored, rewards, 0.0)
    mean = values.sum(1, keepdims=True) / np.maximum(counts, 1)
    centered = np.where(is_scored, rewards - mean, 0.0)
    if estimator == "best":
        advantages = np.zeros_like(values)
        advantages[np.arange(len(values)), np.where(is_scored, rewards, -np.inf).argmax(1)] = 1.0
    elif estimator == "standardized":
        deviation = np.sqrt(np.square(centered).sum(1, keepdims=True) / np.maximum(counts - 1, 1))
        advantages = centered / (deviation + _EPSILON)
    elif estimator == "leave_one_out":
        advantages = centered * counts / np.maximum(counts - 1, 1)
    else:
        advantages = centered
    return np.where(has_signal(rewards)[:, None], advantages, 0.0)


def select_best_and_worst(rewards: np.ndarray) -> np.ndarray:
    """Returns the positions of the rollouts with the highest and the lowest reward for each prompt, (prompts, 2)."""
    is_scored = np.isfinite(rewards)
    return np.stack(
        [np.where(is_scored, rewards, -np.inf).argmax(1), np.where(is_scored, rewards, np.inf).argmin(1)], axis=1
    )
