"""Data parallelism with PyTorch's DDP: each rank has the full model, and gradients are summed over ranks."""

from contextlib import AbstractContextManager, nullcontext

from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from raylm.data.batching.batch import PackedBatch
from raylm.training.strategies.base import Strategy


class DdpStrategy(Strategy):
    """DistributedDataParallel. Needs an initialized process group (gloo on CPUs, nccl on GPUs)."""

    averages_gradients = True
    _wrapper: DistributedDataParallel | None = None
    _has_synced_weights = False

    def _get_wrapper(self) -> DistributedDataParallel:
        """Returns the module wrapped in DDP, which creates buckets for the parameters that currently require gradients.

        Gradients are views of the buckets. The first call copies the weights of rank 0 to all ranks.
        """
        if self._wrapper is None:
            self._wrapper = DistributedDataParallel(
                self.module,
                device_ids=[self.device.index] if self.device.type == "cuda" else None,
                init_sync=not self._has_synced_weights,
                forward_sync_buffers=False,
                gradient_as_bucket_view=True,
            )
            self._has_synced_weights = True
        return self._wrapper

    def train_only(self, names: frozenset[str]) -> None:
        """Selects the parameters to train, and drops the wrapper: DDP expects a gradient for each parameter it
        wraps."""
        self._wrapper = None
        super().train_only(names)

    def compute_loss(self, batch: PackedBatch) -> Tensor:
        """Returns the summed loss of a micro-batch, through DDP's wrapper."""
        loss: Tensor = self._get_wrapper()(batch)
        return loss

    def accumulate(self, *, last: bool) -> AbstractContextManager[None]:
        """Returns a context that synchronizes the gradients only for the last micro-batch of a step."""
        no_sync: AbstractContextManager[None] = self._get_wrapper().no_sync()
        return nullcontext() if last else no_sync
