"""The gated delta rule (arXiv:2412.06464, section 3.3) over packed sequences and prefix trees, for CPUs.

Like any chunked scan, it mixes a chunk's tokens with matmuls, and passes a state from chunk to chunk. But a token reads
its ancestors, rather than all earlier tokens, so a chunk can hold several sequences or branches. No token is padded
or scanned twice. A chunk's tensors fit in the cache, but a GPU would be idle between so many small operators.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

CHUNK_SIZE = 64
_NORM_EPSILON = 1e-6
_MIN_LOG_DECAY = -30.0
"""Smaller decays count as zero. They're far below rounding, and would produce denormals, on which CPUs are slow."""


class _Place(NamedTuple):
    chunk: int
    row: int


@dataclass(frozen=True, slots=True)
class _Chunk:
    """Tokens that need the state after at most one earlier token, the one at `source`.

    Attributes:
        ancestors: (tokens, tokens) fp32, 1 where the column is the row's token or one of its ancestors, and else 0.
        inherits: (tokens,) bool, whether the token descends from `source`.
    """

    ancestors: Tensor
    inherits: Tensor
    source: _Place | None


@dataclass(frozen=True, slots=True)
class _Scanned:
    """What it takes to compute the state after any of a chunk's tokens.

    Attributes:
        state: (heads, key_dim, value_dim), before the chunk.
        state_decays: (heads, tokens, 1), how much of that state is left at each token.
        keys: (heads, tokens, key_dim).
        updates: (heads, tokens, value_dim). A token adds the outer product of its key and update to the state.
        decays: (heads, tokens, tokens), how much of the column's update is left at the row's token.
    """

    state: Tensor
    state_decays: Tensor
    keys: Tensor
    updates: Tensor
    decays: Tensor

    def compute_state(self, row: int) -> Tensor:
        updates = self.updates * self.decays[:, row, :, None]
        return torch.baddbmm(self.state * self.state_decays[:, row, None], self.keys.mT, updates)


class DeltaRule:
    """The gated delta rule for one micro-batch. All layers share it."""

    def __init__(self, paths: Sequence[np.ndarray]) -> None:
        """Takes each sequence's token positions, which for a PrefixTree are its `paths`."""
        parents = _order_depth_first(paths)
        self._order = torch.tensor(list(parents))
        self._chunks = list(_cut_chunks(parents))

    def scan(self, query: Tensor, key: Tensor, value: Tensor, log_decay: Tensor, beta: Tensor) -> Tensor:
        """Returns each token's output, with the shape of `value` and the dtype of `query`. It's computed in fp32.

        Args:
            query: (1, tokens, key_heads, key_dim). Queries and keys are L2-normalized here.
            key: (1, tokens, key_heads, key_dim). Consecutive heads may share a query and key.
            value: (1, tokens, heads, value_dim).
            log_decay: (1, tokens, heads), at most 0.
            beta: (1, tokens, heads).
        """
        if (group_size := value.shape[2] // key.shape[2]) > 1:
            query = query.repeat_interleave(group_size, dim=2)
            key = key.repeat_interleave(group_size, dim=2)
        sizes = [len(chunk.inherits) for chunk in self._chunks]
        inputs = (query, key, value, log_decay[..., None], beta[..., None])
        parts = [tensor.squeeze(0).index_select(0, self._order).float().split(sizes) for tensor in inputs]
        zeros = torch.zeros(*key.shape[2:], value.shape[-1], dtype=torch.float32, device=key.device)
        scanned: list[_Scanned] = []
        outputs = []
        with torch.autocast("cpu", enabled=False):
            for chunk, tensors in zip(self._chunks, zip(*parts, strict=True), strict=True):
                state = scanned[chunk.source.chunk].compute_state(chunk.source.row) if chunk.source else zeros
                output, result = _scan_chunk(chunk, state, *(tensor.transpose(0, 1) for tensor in tensors))
                outputs.append(output.transpose(0, 1))
                scanned.append(result)
        return torch.cat(outputs).to(query.dtype).index_select(0, self._order.argsort())[None]


def _order_depth_first(paths: Sequence[np.ndarray]) -> dict[int, int | None]:
    """Returns each token's parent. At a fork, the side with fewer paths is first, so that both often share a chunk."""
    num_paths = np.bincount(np.concatenate(paths))
    ranks = num_paths.argsort(kind="stable").argsort()
    parents: dict[int, int | None] = {}
    for path in sorted(paths, key=lambda path: ranks[path].tolist()):
        tokens = path.tolist()
        parents.update(zip(tokens, [None, *tokens], strict=False))
    return parents


def _cut_chunks(parents: dict[int, int | None]) -> Iterator[_Chunk]:
    """Yields consecutive tokens. A chunk ends when it's full, or when the next token needs a different state."""
    tokens = list(parents)
    places: dict[int | None, _Place] = {}
    index = 0
    while remaining := tokens[len(places) : len(places) + CHUNK_SIZE]:
        source = places.get(parents[remaining[0]])
        ancestors = np.eye(len(remaining), dtype=np.float32)
        inherits: list[bool] = []
        for row, token in enumerate(remaining):
            parent = places.get(parents[token])
            if parent and parent.chunk == index:
                ancestors[row] += ancestors[parent.row]
                inherits.append(inherits[parent.row])
            elif parent in (None, source):
                inherits.append(parent is not None)
            else:
                break
            places[token] = _Place(index, row)
        size = len(inherits)
        yield _Chunk(torch.from_numpy(ancestors[:size, :size]), torch.tensor(inherits), source)
        index += 1


def _scan_chunk(
    chunk: _Chunk, state: Tensor, query: Tensor, key: Tensor, value: Tensor, log_decay: Tensor, beta: Tensor
) -> tuple[Tensor, _Scanned]:
    """Returns a chunk's outputs. The inputs and outputs are (heads, tokens, size).

    A token's update is `beta` times the difference between its value and what the state predicts for its key. That
    depends on its ancestors' updates, so together they solve a triangular system. Decays multiply along a path, which
    lets them be applied after solving. The norms of queries and keys scale the small matrices instead of the vectors.
    """
    total = chunk.ancestors @ log_decay
    state_decays = _exponentiate(total, chunk.inherits[:, None])
    # The diagonal's gradients would cancel, but leave rounding errors that exceed a strong decay's whole gradient.
    decays = _exponentiate((total - total.mT).tril(-1), chunk.ancestors.bool())
    query_scales = _compute_inverse_norms(query) / math.sqrt(query.shape[-1])
    key_scales = _compute_inverse_norms(key)
    rates = beta * key_scales
    overlaps = (key @ key.mT) * (rates * key_scales * chunk.ancestors)
    mixing = torch.linalg.solve_triangular(overlaps, rates.squeeze(-1).diag_embed(), upper=False, unitriangular=True)
    errors = torch.addcmul(value, key @ state, -state_decays * key_scales)
    updates = (mixing * decays) @ errors
    scores = (query @ key.mT) * (decays * query_scales)
    output = torch.baddbmm((query @ state) * (state_decays * query_scales), scores, updates)
    return output, _Scanned(state, state_decays, key, updates, decays)


def _exponentiate(log_decays: Tensor, mask: Tensor) -> Tensor:
    return log_decays.where(mask & (log_decays > _MIN_LOG_DECAY), -math.inf).exp()


def _compute_inverse_norms(vectors: Tensor) -> Tensor:
    norms: Tensor = torch.linalg.vector_norm(vectors, dim=-1, keepdim=True)
    return (norms.square() + _NORM_EPSILON).rsqrt()
