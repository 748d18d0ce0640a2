"""Records and replays routing decisions in a mixture-of-experts model.

A router sends each token to the highest-scoring experts. Rounding can flip a near tie, changing the token's output as
much as a real bug would. Checks that compare two forward passes therefore give both the same experts (`ExpertChoices`),
since a looser tolerance would hide bugs.

Routers run outside compiled graphs, so checks can reuse the blocks compiled for training. This costs one graph break
per block with experts.
"""

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from raylm.models.structure import add_mixin

RouterOutput = tuple[Tensor, ...]
"""Logits, weights of the chosen experts, and their indices. The content and the order depend on the family."""
_Interceptor = Callable[[nn.Module, Callable[[], RouterOutput]], RouterOutput]
"""Replaces the forward pass of a router. It gets the router, and a function that computes the original result."""


@dataclass(frozen=True, slots=True)
class RouterCall:
    """A router and the result of one of its forward passes."""

    router: nn.Module
    output: RouterOutput


class ExpertChoices:
    """The experts that routers have chosen for each token. Later passes repeat the first choice.

    Only the indices that `topk` returns in a router are replaced. The router computes the weights of these experts in
    its own way, with gradients. Routers without `topk`, as in Jamba and PhiMoE, choose freely.
    """

    def __init__(self) -> None:
        self._tokens: list[tuple[int, int]] | None = None
        self._indices: dict[tuple[nn.Module, int], dict[Hashable, list[int]]] = defaultdict(dict)
        """(router, number of the call of `topk` in it) -> token -> indices. Some routers first choose groups."""

    def set_tokens(self, input_ids: Tensor, position_ids: Tensor) -> None:
        """Sets the tokens of the next forward pass and of its recomputation. Both arguments are (1, tokens).

        A token is identified by its id and its position, which packing, prefix trees and sequence parallelism keep.
        Without this call, all passes must have the same input.
        """
        self._tokens = list(zip(input_ids[0].tolist(), position_ids[0].tolist(), strict=True))

    def reuse(self, routers: Sequence[nn.Module]) -> AbstractContextManager[None]:
        """Returns a context in which routers (from `prepare_routers`) replay these choices and record new ones."""
        return _intercept(routers, self._route)

    def _route(self, router: nn.Module, forward: Callable[[], RouterOutput]) -> RouterOutput:
        numbers = count()
        with _TopKMode(lambda indices: self._choose(router, next(numbers), indices)):
            return forward()

    def _choose(self, router: nn.Module, number: int, indices: Tensor) -> Tensor:
        """Returns the experts originally chosen for each token, as (tokens, ..., k) int64 like `indices`."""
        tokens: Sequence[Hashable] = self._tokens or range(len(indices))
        if len(tokens) != len(indices):  # a router with another layout
            return indices
        first_choices = self._indices[router, number]
        rows = [first_choices.setdefault(token, row) for token, row in zip(tokens, indices.tolist(), strict=True)]
        return torch.tensor(rows).to(indices.device)


def find_routers(model: nn.Module) -> list[nn.Module]:
    """Returns a model's routers, found by Transformers' naming convention. Empty for a dense model."""
    return [module for module in model.modules() if type(module).__name__.endswith("Router")]


def prepare_routers(model: nn.Module) -> list[nn.Module]:
    """Returns the routers of a model, ready for `ExpertChoices.reuse` and `record_calls`. No output changes."""
    routers = find_routers(model)
    for router in routers:
        if not isinstance(router, _RouterMixin):
            add_mixin(router, _RouterMixin)
    return routers


@contextmanager
def record_calls(routers: Sequence[nn.Module]) -> Iterator[list[RouterCall]]:
    """Yields a list to which the calls of routers are appended within the block.

    Nothing is computed here, so a block with gradient checkpointing can be recomputed after the context has ended.

    Args:
        routers: From `prepare_routers`.
    """
    calls: list[RouterCall] = []

    def record(router: nn.Module, forward: Callable[[], RouterOutput]) -> RouterOutput:
        output = forward()
        calls.append(RouterCall(router, output))
        return output

    with _intercept(routers, record):
        yield calls


@contextmanager
def _intercept(routers: Sequence[nn.Module], interceptor: _Interceptor) -> Iterator[None]:
    for router in routers:
        assert router.interceptor is None, "router contexts cannot be nested"
        router.interceptor = interceptor
    try:
        yield
    finally:
        for router in routers:
            router.interceptor = None


class _RouterMixin(nn.Module):
    """Replaces the forward pass of a router. It is not a hook, because compiled code ignores hooks that change."""

    interceptor: _Interceptor | None = None

    @torch.compiler.disable
    def forward(self, *args: Any, **kwargs: Any) -> RouterOutput:
        """Returns the router's result, or its interceptor's."""
        forward: Callable[[], RouterOutput] = partial(super().forward, *args, **kwargs)
        return forward() if self.interceptor is None else self.interceptor(self, forward)


class _TopKMode(TorchFunctionMode):
    """Makes `topk` over the last dimension return the indices that a function gives for its own, with their values."""

    def __init__(self, choose: Callable[[Tensor], Tensor]) -> None:
        super().__init__()
        self._choose = choose

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Sequence[type],
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        if func not in (torch.topk, Tensor.topk) or result.indices.shape[:-1] != args[0].shape[:-1]:
            return result
        indices = self._choose(result.indices)
        return type(result)((args[0].gather(-1, indices), indices))
