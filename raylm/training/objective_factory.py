"""Creates the objective that a configuration selects.

A separate module, because policy.py imports objectives.py, and this one imports both.
"""

from raylm.config.tree import TrainConfig
from raylm.training.distill import DistillObjective
from raylm.training.objectives import KtoObjective, NextToken, Objective, OwnLoss, PairObjective
from raylm.training.policy import PolicyObjective


def make_objective(config: TrainConfig) -> Objective:
    """Returns the objective of a configuration."""
    section = config.objective
    rollout = config.rollout if section.is_online else None
    if section.function:
        return OwnLoss(section.function)
    if section.name == "sft":
        return NextToken(config.loss)
    if section.distills:
        return DistillObjective(section, rollout.temperature if rollout else 1.0)
    if rollout and section.name != "online_dpo":
        return PolicyObjective(section, rollout.temperature)
    if section.name == "kto":
        return KtoObjective(section)
    return PairObjective(section)
