"""Data parallelism with PyTorch's DDP: each rank has the full model, and gradients are summed over ranks.

DDP only moves gradients into its buckets in a step's last backward pass, so earlier passes would allocate a second set.
To avoid that, each step starts with zeroed views of the buckets. `zero_grad(set_to_none=False)` isn't enough: it still
needs both sets in the first two steps of a run or a LISA interval.
"""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

import torch
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from raylm.data.batching.batch import PackedBatch
from raylm.trainer.strategies.base import Strategy


class DdpStrategy(Strategy):
    """DistributedDataParallel. Needs an initialized process group (gloo on CPUs, nccl on GPUs)."""

    averages_gradients = True
    _wrapper: DistributedDataParallel | None = None
    _has_synced_weights = False
    _has_final_buckets = False
    """DDP replaces its buckets once, at the start of its second step."""
    _next_gradients: dict[Tensor, Tensor]
    """The tensor in which each parameter's gradient starts the next step."""

    def _get_wrapper(self) -> DistributedDataParallel:
        """Returns the module wrapped in DDP, which creates buckets for the parameters that currently require gradients.

        Gradients are views of the buckets. The first call copies the weights of rank 0 to all ranks.
        """
        if self._wrapper is None:
            self._next_gradients = self._make_placeholders()
            self._attach_gradients()
            self._wrapper = DistributedDataParallel(
                self.module,
                device_ids=[self.device.index] if self.device.type == "cuda" else None,
                init_sync=not self._has_synced_weights,
                forward_sync_buffers=False,
                gradient_as_bucket_view=True,
            )
            self._has_synced_weights = True
            self._has_final_buckets = False
            self._next_gradients = self._get_bucket_views()
            self.module.zero_grad()
        return self._wrapper

    def train_only(self, names: frozenset[str]) -> None:
        """Selects the parameters to train, and drops the wrapper: DDP expects a gradient for each parameter it
        wraps."""
        self._wrapper = None
        self._next_gradients = {}
        super().train_only(names)

    def compute_loss(self, batch: PackedBatch) -> Tensor:
        """Returns the summed loss of a micro-batch, through DDP's wrapper."""
        loss: Tensor = self._get_wrapper()(batch)
        return loss

    @contextmanager
    def accumulate(self, *, last: bool) -> Iterator[None]:
        """Returns a context that synchronizes the gradients only for the last micro-batch of a step."""
        wrapper = self._get_wrapper()
        self._attach_gradients()
        with nullcontext() if last else wrapper.no_sync():
            yield
        if last:
            self._next_gradients = self._get_bucket_views() if self._has_final_buckets else self._make_placeholders()
            self._has_final_buckets = True

    def optimizer_step(self) -> None:
        """Updates the weights. Seeds all ranks alike first, in case the optimizer draws random numbers."""
        torch.manual_seed(torch.initial_seed() - self.rank + self.world_size)  # the loop's seed includes the rank
        super().optimizer_step()

    def _attach_gradients(self) -> None:
        for parameter, gradient in self._next_gradients.items():
            if parameter.grad is None:
                parameter.grad = gradient.zero_()

    def _get_bucket_views(self) -> dict[Tensor, Tensor]:
        return {parameter: parameter.grad for parameter in self._next_gradients}

    def _make_placeholders(self) -> dict[Tensor, Tensor]:
        """Returns gradients that take no memory. When DDP creates buckets, it replaces existing gradients by views."""
        trained = (parameter for parameter in self.module.parameters() if parameter.requires_grad)
        return {parameter: parameter.new_zeros(()).expand_as(parameter) for parameter in trained}
