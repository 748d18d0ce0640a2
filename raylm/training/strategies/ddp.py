"""Data parallelism with PyTorch's DDP: each rank has the full model, and gradients are summed over ranks."""

from contextlib import AbstractContextManager, nullcontext
from typing import Any

from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from raylm.data.batching.batch import PackedBatch
from raylm.training.strategies.base import Strategy


class DdpStrategy(Strategy):
    """Needs an initialized process group (gloo on CPUs, nccl on GPUs)."""

    averages_gradients = True
    _wrapped: Any = None
    _weights_agree = False

    def _ddp(self) -> Any:
        """Returns the module wrapped in DDP, which creates buckets for the parameters that currently require gradients.

        Gradients are views of the buckets. The first call copies the weights of rank 0 to all ranks.
        """
        if self._wrapped is None:
            self._wrapped = DistributedDataParallel(
                self.module,
                device_ids=[self.device.index] if self.device.type == "cuda" else None,
                init_sync=not self._weights_agree,
                forward_sync_buffers=False,
                gradient_as_bucket_view=True,
            )
            self._weights_agree = True
        return self._wrapped

    def train_only(self, names: frozenset[str]) -> None:
        """See Strategy. DDP expects a gradient for each parameter that it was created with, so it is created again."""
        self._wrapped = None
        super().train_only(names)

    def loss(self, batch: PackedBatch) -> Tensor:
        """See Strategy."""
        loss: Tensor = self._ddp()(batch)
        return loss

    def accumulate(self, *, last: bool) -> AbstractContextManager[None]:
        """See Strategy."""
        without: AbstractContextManager[None] = self._ddp().no_sync()
        return nullcontext() if last else without
