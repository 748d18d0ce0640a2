"""vLLM's sampling for Transformers, which lacks two of the penalties and has one seed for a whole batch."""

import secrets
from collections.abc import Sequence

import torch
from torch import Tensor
from transformers import MinPLogitsWarper, RepetitionPenaltyLogitsProcessor, TopKLogitsWarper, TopPLogitsWarper

from raylm.config.inference import SamplingConfig


class BatchSampler:
    """A logits processor whose highest score is the sampled token, for use with greedy decoding.

    Args:
        seeds: One per row, in place of `sampling.seed`.
        prompt_length: Number of tokens in the padded prompts.
    """

    def __init__(
        self, sampling: SamplingConfig, seeds: Sequence[int | None], prompt_length: int, device: torch.device
    ) -> None:
        self._sampling = sampling
        self._prompt_length = prompt_length
        self._generators = [
            torch.Generator(device).manual_seed(secrets.randbits(63) if seed is None else seed) for seed in seeds
        ]

    def keep_rows(self, rows: Sequence[int]) -> None:
        """Forgets the other rows, which have left the batch."""
        self._generators = [self._generators[row] for row in rows]

    def __call__(self, input_ids: Tensor, scores: Tensor) -> Tensor:
        """Returns new scores (rows, vocab_size) in fp32, given the tokens so far (rows, tokens)."""
        sampling = self._sampling
        if sampling.repetition_penalty:
            scores = RepetitionPenaltyLogitsProcessor(float(sampling.repetition_penalty))(input_ids, scores)
        if sampling.presence_penalty or sampling.frequency_penalty:
            generated = input_ids[:, self._prompt_length :]
            counts = torch.zeros_like(scores).scatter_add_(1, generated, scores.new_ones(generated.shape))
            scores = scores - (sampling.frequency_penalty or 0) * counts
            scores = scores - (sampling.presence_penalty or 0) * counts.sign()
        if sampling.temperature == 0:
            return scores
        scores = scores / (sampling.temperature or 1)
        if sampling.min_p:
            scores = MinPLogitsWarper(sampling.min_p)(input_ids, scores)
        if sampling.top_k:
            scores = TopKLogitsWarper(sampling.top_k)(input_ids, scores)
        if sampling.top_p is not None and sampling.top_p < 1:
            scores = TopPLogitsWarper(sampling.top_p)(input_ids, scores)
        noise = torch.empty_like(scores)
        for row, generator in zip(noise, self._generators, strict=True):
            row.exponential_(generator=generator)
        return scores.softmax(-1) / noise.clamp_(min=torch.finfo(noise.dtype).tiny)  # the Gumbel-max trick
