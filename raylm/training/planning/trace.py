"""Measures a micro-batch's tensor memory without doing the computation.

The module runs forward and backward on meta tensors, which have shapes but no memory, and each storage is counted from
allocation to last use. This needs no activation formula, so it works for any architecture, method and gradient
checkpointing mode. Memory that kernels allocate internally isn't counted. The dispatch and autograd hooks are private
in PyTorch 2.13, and are needed until it has a public memory tracker.
"""

import weakref
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeVar, cast

import torch
from torch import Tensor, nn
from torch.autograd.function import FunctionCtx
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from raylm.data.batching.batch import PackedBatch
from raylm.models.structure import unwrap_model
from raylm.objectives.module import LossModule
from raylm.objectives.sft import SftObjective
from raylm.training.data.workload import MicroBatchShape
from raylm.utils.device import autocast
from raylm.utils.dtypes import DTYPES

if TYPE_CHECKING:
    from transformers import PreTrainedModel

T = TypeVar("T")

CPU = torch.device("cpu")
META = torch.device("meta")
_MIN_SEQ_LEN = 256
"""Shorter sequences would barely save memory, and each one takes time to trace."""
_PRODUCTS = {
    torch.nn.functional.linear,
    torch.nn.functional.scaled_dot_product_attention,
    torch.matmul,
    Tensor.matmul,
    Tensor.__matmul__,
    torch.bmm,
    torch.addmm,
}


@dataclass(frozen=True, slots=True)
class TracedMemory:
    """Memory in addition to the weights, in bytes.

    Attributes:
        activations: The tensors saved for the backward pass, at the end of the decoder's forward pass.
        loss: Peak on top of the activations while the loss is computed, including the output layer's gradient.
        peak: Maximum at any time, including gradients.
        offloaded: Inputs of checkpointed blocks in host memory. The other fields do not include them.
        temporary: Peak on top of the activations during the decoder's forward pass.
    """

    activations: int = 0
    loss: int = 0
    peak: int = 0
    offloaded: int = 0
    temporary: int = 0


def trace_micro_batch(
    module: LossModule,
    shape: MicroBatchShape,
    *,
    precision: str,
    accumulated: bool,
    scattered: Collection[nn.Parameter] = (),
    converted: bool = False,
) -> TracedMemory:
    """Traces one forward and backward pass of a module on the meta device.

    Args:
        accumulated: Whether gradients of an earlier micro-batch exist, as with gradient accumulation.
        scattered: Parameters whose gradients leave this rank as soon as they are complete.
        converted: Whether the `scattered` matrices are gathered in the matmul dtype, so that the backward pass keeps no
            converted copies.
    """
    dtype = DTYPES[precision]
    masters = {parameter: parameter.data for parameter in scattered if converted and parameter.ndim > 1}
    for parameter in masters:
        parameter.data = parameter.data.to(dtype)
    live = LiveMemoryMode([*module.parameters(), *module.buffers()])
    trainable = [p for p in module.parameters() if p.requires_grad]
    scattered_ids = {id(parameter) for parameter in scattered}
    for parameter in trainable:
        parameter.grad = None
        if accumulated and id(parameter) not in scattered_ids:
            parameter.grad = torch.empty_like(parameter)
            live.count(parameter.grad)
    hooks = [p.register_post_accumulate_grad_hook(_drop_gradient) for p in trainable if id(p) in scattered_ids]
    earlier_gradients = live.now
    model = unwrap_model(module.model)
    module.train()
    batch = _build_meta_batch(shape)
    try:
        with autocast(precision, CPU), _MetaOperatorMode(dtype), live:
            hidden = module.compute_hidden_states(model, batch)
            activations = live.now
            forward_peak = live.peak
            live.peak = live.now
            loss = _compute_loss(model, hidden, batch, dtype)
            loss_peak = live.peak
            live.peak = max(live.peak, forward_peak)
            del hidden
            _backward(loss)
            del loss
    finally:
        for hook in hooks:
            hook.remove()
        for parameter in trainable:
            parameter.grad = None
        for parameter, data in masters.items():
            parameter.data = data
    return TracedMemory(
        activations - earlier_gradients, loss_peak - activations, live.peak, live.offloaded, forward_peak - activations
    )


def trace_evaluation(module: LossModule, shape: MicroBatchShape, *, precision: str) -> int:
    """Returns the peak of a forward pass without gradients, in addition to the weights."""
    dtype = DTYPES[precision]
    live = LiveMemoryMode([*module.parameters(), *module.buffers()])
    model = unwrap_model(module.model)
    module.eval()
    batch = _build_meta_batch(shape)
    with torch.no_grad(), autocast(precision, CPU), _MetaOperatorMode(dtype), live:
        _compute_loss(model, module.compute_hidden_states(model, batch), batch, dtype)
    return live.peak


def _compute_loss(model: "PreTrainedModel", hidden: Tensor, batch: PackedBatch, dtype: torch.dtype) -> Tensor:
    if model.get_output_embeddings() is None:  # a reward model
        return cast(Tensor, model.score(hidden[: len(batch.seq_lengths)]).sum())
    return SftObjective()(model, hidden, batch, dtype)


class LiveMemoryMode(TorchDispatchMode):
    """Tracks the total size of the live storages that operators allocate on a device, ignoring `known` tensors."""

    def __init__(self, known: Collection[Tensor], device: torch.device = META) -> None:
        super().__init__()
        self._device = device
        self._seen: weakref.WeakKeyDictionary[torch.UntypedStorage, bool] = weakref.WeakKeyDictionary()
        for tensor in known:
            self._seen[tensor.untyped_storage()] = True
        self.now = 0
        self.peak = 0
        self.offloaded = 0

    def count(self, tensor: Tensor) -> None:
        storage = tensor.untyped_storage()
        if storage in self._seen:
            return
        self._seen[storage] = True
        size = storage.nbytes()
        self.now += size
        self.peak = max(self.peak, self.now)
        weakref.finalize(storage, self._release, size)

    def _release(self, size: int) -> None:
        self.now -= size

    def __torch_dispatch__(
        self,
        func: Callable[..., Any],
        types: Sequence[type],
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        kwargs = kwargs or {}
        if func is torch.ops.aten._to_copy.default and kwargs.get("non_blocking") and kwargs.get("device") == CPU:
            self.offloaded += args[0].nbytes  # by models/gradient_checkpointing.py. A meta tensor has no values to copy
            return torch.empty((), dtype=args[0].dtype).expand(args[0].shape)
        output = func(*args, **kwargs)
        for leaf in tree_leaves(output):
            if isinstance(leaf, Tensor) and leaf.device == self._device:
                self.count(leaf)
        return output


class _MetaOperatorMode(TorchFunctionMode):
    """Replaces operators that behave differently on meta tensors.

    Attention is sized like the fused kernels, because PyTorch would pick the kernel that stores a probability for each
    pair of tokens. Matrix products use the autocast dtype.
    """

    def __init__(self, dtype: torch.dtype) -> None:
        super().__init__()
        self._dtype = dtype

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Sequence[type],
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        if func is torch._grouped_mm:
            # `_grouped_mm` doesn't support fp32 on meta tensors. A product with one expert has the same shape.
            return torch.matmul(args[0], args[1][0])
        if func in _PRODUCTS and self._dtype != torch.float32:
            args = tuple(self._autocast(value) for value in args)
        if func is torch.nn.functional.scaled_dot_product_attention:
            return _FusedAttention.apply(*args[:3])
        return func(*args, **(kwargs or {}))

    def _autocast(self, value: T) -> T:
        if isinstance(value, Tensor) and value.dtype == torch.float32:
            return value.to(self._dtype)
        return value


class _FusedAttention(torch.autograd.Function):
    """Fused attention, which saves its inputs, its output, and one number per head and query."""

    @staticmethod
    def forward(ctx: FunctionCtx, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        output = query.new_empty(*query.shape[:3], value.shape[-1])
        normalizer = torch.empty(query.shape[:3], dtype=torch.float32, device=query.device)
        ctx.save_for_backward(query, key, value, output, normalizer)
        return output

    @staticmethod
    def backward(ctx: FunctionCtx, gradient: Tensor) -> tuple[Tensor, ...]:
        return tuple(torch.empty_like(tensor) for tensor in ctx.saved_tensors[:3])


def _backward(loss: Tensor) -> None:
    """Like `loss.backward()`, but stays in the function mode, which checkpointed blocks need when they recompute."""
    engine = torch.autograd.Variable._execution_engine
    engine.run_backward((loss,), (torch.ones_like(loss),), False, False, (), True, accumulate_grad=True)


def _drop_gradient(parameter: nn.Parameter) -> None:
    parameter.grad = None


def _build_meta_batch(shape: MicroBatchShape) -> PackedBatch:
    seq_len = max(shape.seq_len, _MIN_SEQ_LEN)
    lengths = torch.tensor([min(seq_len, shape.tokens - start) for start in range(0, shape.tokens, seq_len)])
    input_ids = torch.empty(1, shape.tokens, dtype=torch.int64, device=META)
    return PackedBatch(input_ids, input_ids, input_ids[0], lengths, shape.loss_tokens)
