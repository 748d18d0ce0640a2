"""Reward functions without their processes."""

from collections.abc import Sequence

from raylm.config.rollout import RewardConfig
from raylm.data.formats.reasoning import ReasoningMarkers
from raylm.rollouts.groups import RolloutGroup, TrainerState
from raylm.rollouts.rewards import FunctionScorer
from raylm.rollouts.scores import Score


class LocalScorers:
    """Stands in for ScorerPool."""

    def __init__(
        self, source: RewardConfig, timeout_s: float, markers: Sequence[ReasoningMarkers], send: object
    ) -> None:
        self._scorer = FunctionScorer(source.path, markers)

    def score(self, groups: Sequence[RolloutGroup], state: TrainerState | None, on_call: object) -> list[list[Score]]:
        return [self._scorer.score(group, state) for group in groups]
