"""Scores rollouts with a reward model. Only a reward model's actor imports this module, because it needs PyTorch."""

import json
import logging
import math
from collections.abc import Sequence

import torch

from raylm.config.data import DataConfig, SourceConfig
from raylm.config.rollout import RewardConfig
from raylm.data.detection.resolve import SourceFile
from raylm.data.formats.parsed_row import ParsedRow
from raylm.data.formats.reasoning import ReasoningMarkers
from raylm.data.problems import RowProblem
from raylm.objectives.reward_scoring import RewardModel
from raylm.objectives.roles import make_reward_model_use
from raylm.rollouts.groups import RolloutGroup, TrainerState, remove_reasoning, to_turns
from raylm.rollouts.scores import Score, Status, read_score
from raylm.utils.display import warn_once

logger = logging.getLogger(__name__)


class ModelScorer:
    """Scores completions with a reward model, which doesn't see their thinking."""

    def __init__(self, config: RewardConfig, markers: Sequence[ReasoningMarkers] = (), *, use_gpu: bool) -> None:
        data = DataConfig(train=(SourceConfig(path=config.path),))
        device = torch.device("cuda" if use_gpu else "cpu")
        self._model = RewardModel(make_reward_model_use(config), data, [SourceFile(config.path)], device)
        self._name = config.path
        self._markers = markers

    def score(self, group: RolloutGroup, state: TrainerState | None = None) -> list[Score]:
        """Returns the score of each completion of a prompt."""
        row = json.loads(group.row)
        prompt = row["prompt"]
        history = [{"role": "user", "content": prompt}] if isinstance(prompt, str) else prompt
        template_input = row.get("template_input", {"messages": history})
        sequences = {}
        scores = {}
        for index, turns in enumerate(to_turns(group.completions)):
            messages = [*template_input["messages"], *remove_reasoning(turns, self._markers)]
            is_text = isinstance(prompt, str) and len(messages) == 2
            conversation = ParsedRow("conversation", {**template_input, "messages": messages}, has_text_prompt=is_text)
            try:
                sequences[index] = self._truncate(self._model.encode(conversation))
            except RowProblem as problem:
                scores[index] = Score(Status.FAILED, problem=str(problem).rstrip("."))
        diverged = Score(Status.DIVERGED, problem=str(self._model.non_finite_error).rstrip("."))
        for index, reward in zip(sequences, self._model.score(list(sequences.values())), strict=True):
            scores[index] = read_score(reward) if math.isfinite(reward) else diverged
        return [scores[index] for index in sorted(scores)]

    def _truncate(self, ids: list[int]) -> list[int]:
        """Keeps a start token such as [CLS], and the end. Cutting the end would make a long prompt's rollouts tie."""
        limit = self._model.max_seq_len
        if len(ids) <= limit:
            return ids
        warn_once(logger, f"{self._name} reads at most {limit} tokens, so it scores only the end of longer rollouts.")
        start = ids[:1] if ids[0] in self._model.tokenizer.all_special_ids else []
        return start + ids[len(start) - limit :]
