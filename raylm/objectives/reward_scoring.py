"""Scores conversations with a reward model, in packed sequences without padding as in training."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np
import torch

from raylm.data.batching.batch import collate
from raylm.data.batching.packing import pack_best_fit
from raylm.data.schema import RowProblem
from raylm.data.templates.segments import Segment
from raylm.data.tokenization.encoder import Encoder, TokenSequence
from raylm.errors import explain_non_finite
from raylm.models.load import load_model_config
from raylm.models.precision import resolve_precision
from raylm.models.rope import get_max_positions
from raylm.objectives.load import freeze_model, load_checked
from raylm.objectives.reward_model import compute_sequence_scores
from raylm.objectives.roles import MAX_FORWARD_TOKENS, ModelUse
from raylm.utils.device import autocast

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


class BoundedEncoder(Encoder):
    """Rejects conversations that are too long for a reward model to score meaningfully."""

    def __init__(self, tokenizer: "PreTrainedTokenizerBase", max_seq_len: int | None) -> None:
        """max_seq_len: in tokens; None for no limit."""
        super().__init__(tokenizer)
        self._max_seq_len = max_seq_len

    def encode(self, rows: Sequence[Sequence[Segment]]) -> list[TokenSequence | RowProblem]:
        """Returns each row's tokens, or a RowProblem if it's too long or can't be encoded."""
        return [self._check_length(tokens) for tokens in super().encode(rows)]

    def _check_length(self, tokens: TokenSequence | RowProblem) -> TokenSequence | RowProblem:
        if isinstance(tokens, TokenSequence) and self._max_seq_len and len(tokens.input_ids) > self._max_seq_len:
            return RowProblem(f"has {len(tokens.input_ids)} tokens, more than max_seq_len={self._max_seq_len}.")
        return tokens


class RewardModel:
    """A loaded reward model. max_seq_len: its context in tokens, or None if it has no limit."""

    def __init__(self, use: ModelUse, device: torch.device, precision: str = "auto") -> None:
        """Loads and checks the model. Raises ModelError."""
        self._device = device
        self._precision = resolve_precision(precision, load_model_config(use.config), device)
        self.non_finite_error = explain_non_finite(use.config.path, self._precision, use.role.fp32_setting)
        """What to report if a score is NaN or infinite."""
        frozen = load_checked(use, device, self._precision, lambda model: freeze_model(model, self._precision))
        self._module = frozen.module
        self.max_seq_len = get_max_positions(self._module.model.config)

    def score(self, sequences: Sequence[TokenSequence]) -> list[float]:
        """Returns the score of each sequence. Sequences of similar length are packed into one forward pass."""
        scores = [0.0] * len(sequences)
        lengths = np.array([len(tokens.input_ids) for tokens in sequences], np.int64)
        capacity = max(MAX_FORWARD_TOKENS, int(lengths.max(initial=0)))
        for members in pack_best_fit(lengths, capacity):
            parts = [sequences[index] for index in members]
            batch = collate([part.input_ids for part in parts], [part.loss_mask for part in parts])
            with (
                torch.no_grad(),
                autocast(self._precision, self._device),
                self._module.override_objective(compute_sequence_scores),
            ):
                batch_scores = self._module(batch.to(self._device)).tolist()
            for index, score in zip(members, batch_scores, strict=True):
                scores[index] = score
        return scores
