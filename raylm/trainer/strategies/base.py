"""The base class for strategies, which distribute a training step across ranks, and the single-rank strategy."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import partial
from typing import TYPE_CHECKING, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from raylm.data.batching.batch import PackedBatch
from raylm.objectives.load import FrozenModel, freeze_model
from raylm.objectives.module import LossModule
from raylm.runs.checkpoints.state import TensorRange, collect_state, read_full, restore_state, select_rank_ranges
from raylm.trainer.strategies.master_weights import MasterWeights

if TYPE_CHECKING:
    from transformers import PreTrainedModel

BuildOptimizer = Callable[[Sequence[tuple[str, nn.Parameter]]], torch.optim.Optimizer]
"""Function that creates an optimizer for named parameters. It is called after the strategy has sharded them."""

GradientVisitor = Callable[[str, Tensor, int], None]
"""Called with a parameter's name, its gradient (or some of its rows), and the first element's index."""

T = TypeVar("T")


class Strategy:
    """Distributes a training step across ranks. Gradients are taken of the loss summed over all ranks.

    The default methods assume a single process with the full model. Subclasses override them.
    """

    has_full_weights = True
    """True if each rank has the full model in `module` and can run it alone."""
    averages_gradients = False
    """True if a backward pass averages gradients over ranks instead of summing them."""
    sequence_group: dist.ProcessGroup | None = None
    """Process group of the ranks that split each micro-batch (sequence_parallel.py), or None."""
    master_weights: MasterWeights | None = None
    """The exact values of LISA's frozen blocks, which are rounded in `module`. None unless they're offloaded."""

    def __init__(
        self,
        module: LossModule,
        build_optimizer: BuildOptimizer,
        device: torch.device,
        master_weights: MasterWeights | None = None,
    ) -> None:
        self.master_weights = master_weights
        self.module = module
        self.device = device
        self.optimizer: torch.optim.Optimizer = build_optimizer(module.named_trainable_parameters())
        self.rank: int = dist.get_rank() if dist.is_initialized() else 0
        self.world_size: int = dist.get_world_size() if dist.is_initialized() else 1

    def place_frozen(self, model: "PreTrainedModel", precision: str) -> FrozenModel:
        """Places a frozen second model, such as a teacher, on the devices. All ranks must call it."""
        return freeze_model(model, precision)

    def compute_loss(self, batch: PackedBatch) -> Tensor:
        """Returns the summed loss of a micro-batch."""
        loss: Tensor = self.module(batch)
        return loss

    def backward(self, loss: Tensor) -> None:
        """Accumulates a loss's gradients into the current step."""
        loss.backward()

    def call(self, function: Callable[[], None]) -> None:
        """Calls a function that runs the model without gradients. All ranks must call it."""
        function()

    def inspect_gradients(
        self, batch: PackedBatch, forward_context: AbstractContextManager[None], visit: GradientVisitor
    ) -> None:
        """Computes a batch's gradients, passes them to `visit`, and discards them without affecting training.

        Summed over ranks, the visited values equal the gradients of all ranks' batches. All ranks must call it, before
        `load_state` and the first step. The default bypasses DDP and DeepSpeed, and holds one gradient at a time.
        """

        def consume(name: str, parameter: Tensor) -> None:
            visit(name, parameter.grad, 0)
            parameter.grad = None

        with ExitStack() as hooks:
            for name, parameter in self.module.named_trainable_parameters():
                if parameter.requires_grad:
                    hooks.enter_context(parameter.register_post_accumulate_grad_hook(partial(consume, name)))
            with forward_context:
                sums = self.module(batch)
            sums[0].backward()

    def accumulate(self, *, last: bool) -> AbstractContextManager[None]:
        """Returns the gradient accumulation context for one forward and backward pass.

        Args:
            last: Whether this is the last micro-batch of the step.
        """
        return nullcontext()

    def compute_grad_norm(self) -> Tensor:
        """Returns the global norm of the gradients, 0-d."""
        gradients = [parameter.grad for parameter in self._list_parameters() if parameter.grad is not None]
        norm = torch.nn.utils.get_total_norm(gradients)
        return norm.full_tensor() if isinstance(norm, DTensor) else norm

    def clip_gradients(self, max_norm: float, norm: Tensor) -> None:
        """Scales the gradients, whose global norm is `norm`, to max_norm."""
        torch.nn.utils.clip_grads_with_norm_(self._list_parameters(), max_norm, norm)

    def _list_parameters(self) -> list[nn.Parameter]:
        return [parameter for group in self.optimizer.param_groups for parameter in group["params"]]

    def optimizer_step(self) -> None:
        """Updates the weights and deletes the gradients."""
        self.optimizer.step()
        self.optimizer.zero_grad(set_to_none=True)

    def sum_over_ranks(self, value: Tensor) -> Tensor:
        """Returns the sum of the value over all ranks."""
        if self.world_size == 1:
            return value
        total = value.clone()
        dist.all_reduce(total)
        return total

    def sum_numbers(self, values: Sequence[int]) -> Tensor:
        """Returns the sums of some numbers over all ranks, int64. For a single rank they stay on the CPU."""
        device = self.device if self.world_size > 1 else None
        return self.sum_over_ranks(torch.tensor(values, device=device))

    def is_true_on_all_ranks(self, condition: bool) -> bool:
        """Returns whether a condition holds on every rank. All ranks must call it."""
        return int(self.sum_numbers([int(condition)])) == self.world_size

    def broadcast(self, value: T) -> T:
        """Returns rank 0's value, which must be picklable. All ranks must call it."""
        values = [value]
        if self.world_size > 1:
            dist.broadcast_object_list(values, src=0)  # on the CPU, if the process group has gloo
        return values[0]

    def gather(self, value: T) -> list[T]:
        """Returns the value of each rank, which must be picklable. All ranks must call it."""
        values = [value] * self.world_size
        if self.world_size > 1:
            dist.all_gather_object(values, value)
        return values

    def train_only(self, names: frozenset[str]) -> None:
        """Selects the parameters to train from now on (LISA). All ranks must call it.

        Freezes the other parameters, and deletes their optimizer state.
        """
        if self.master_weights:
            self.master_weights.train_only(names)
        select_trained(self.optimizer, self.module.named_trainable_parameters(), names)

    def collect_ranges(self) -> dict[str, TensorRange]:
        """Returns this rank's ranges of the trainable weights and the optimizer state (runs/checkpoints/state.py).

        If several ranks have the same tensor, only one returns it. The ranges are not copies, so the next step changes
        them. All ranks must call this method.
        """
        state = collect_state(self.module.named_trainable_parameters(), self.optimizer)
        ranges = select_rank_ranges(state, rank=self.rank, world_size=self.world_size)
        return self.master_weights.restore_ranges(ranges) if self.master_weights else ranges

    def get_local_weights(self) -> list[Tensor]:
        """Returns this rank's shard of each trainable weight. After a write, call `refresh_gathered_weights`.

        Matrices with offloaded master weights are rounded, as in a forward pass. Writes don't reach the master weights.
        """
        weights = [parameter.detach() for _, parameter in self.module.named_trainable_parameters()]
        return [weight.to_local() if isinstance(weight, DTensor) else weight for weight in weights]

    def refresh_gathered_weights(self) -> None:
        """Updates gathered copies of the weights after the shards were overwritten. All ranks must call it."""

    def load_state(self, state: Mapping[str, Tensor]) -> None:
        """Restores the weights and optimizer state from unsharded tensors, which `state` may load lazily."""
        read = self.master_weights.keep_loaded_values(read_full) if self.master_weights else read_full
        restore_state(self.module.named_trainable_parameters(), self.optimizer, state, read=read)


def select_trained(
    optimizer: torch.optim.Optimizer, trainable: Iterable[tuple[str, nn.Parameter]], names: frozenset[str]
) -> None:
    """Freezes all parameters except `names`, and deletes their optimizer state."""
    for name, parameter in trainable:
        parameter.requires_grad_(name in names)
        if name not in names:
            parameter.grad = None
            optimizer.state.pop(parameter, None)


class SingleStrategy(Strategy):
    """Training in a single process. All other strategies must give the same results."""
