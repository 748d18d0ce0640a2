"""Scores conversations with a reward model, in packed rows without padding as in training."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from raylm.data.batching.batch import collate
from raylm.data.batching.packing import pack_best_fit
from raylm.data.schema import RowProblem
from raylm.data.templates.segments import Segment
from raylm.data.tokenization.encoder import Encoder, TokenSequence
from raylm.models.rope import get_max_positions
from raylm.objectives.load import freeze_model, load_checked
from raylm.objectives.preference import compute_sequence_scores
from raylm.objectives.roles import MAX_FORWARD_TOKENS, ModelUse
from raylm.utils.device import autocast, resolve_precision


class BoundedEncoder(Encoder):
    """Rejects conversations that are too long for a reward model, whose scores would have no meaning."""

    def __init__(self, tokenizer: Any, max_seq_len: int | None) -> None:
        """max_seq_len: in tokens; None for no limit."""
        super().__init__(tokenizer)
        self._max_seq_len = max_seq_len

    def encode(self, rows: Sequence[Sequence[Segment]]) -> list[TokenSequence | RowProblem]:
        """See Encoder."""
        return [self._check_length(tokens) for tokens in super().encode(rows)]

    def _check_length(self, tokens: TokenSequence | RowProblem) -> TokenSequence | RowProblem:
        if isinstance(tokens, TokenSequence) and self._max_seq_len and len(tokens.input_ids) > self._max_seq_len:
            return RowProblem(f"has {len(tokens.input_ids)} tokens, more than max_seq_len={self._max_seq_len}.")
        return tokens


class RewardModel:
    """A loaded reward model. max_seq_len: its context in tokens, or None if it has no limit."""

    def __init__(self, use: ModelUse, device: torch.device) -> None:
        """Raises ModelError."""
        self._device = device
        self._precision = resolve_precision("auto", device)
        frozen = load_checked(use, device, self._precision, lambda model: freeze_model(model, self._precision))
        self._module = frozen.module
        self.max_seq_len = get_max_positions(self._module.model.config)

    def score(self, sequences: Sequence[TokenSequence]) -> list[float]:
        """Returns the score of each sequence. Sequences of similar length are packed into one forward pass."""
        scores = [0.0] * len(sequences)
        lengths = np.array([len(tokens.input_ids) for tokens in sequences], np.int64)
        capacity = max(MAX_FORWARD_TOKENS, int(lengths.max(initial=0)))
        for members in pack_best_fit(lengths, capacity):
            parts = [sequences[place] for place in members]
            packed = collate([part.input_ids for part in parts], [part.loss_mask for part in parts])
            with (
                torch.no_grad(),
                autocast(self._precision, self._device),
                self._module.override_objective(compute_sequence_scores),
            ):
                values = self._module(packed.to(self._device)).tolist()
            for place, score in zip(members, values, strict=True):
                scores[place] = score
        return scores
