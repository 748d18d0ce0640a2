"""Computes the log-probabilities of a probe (probe.py) with a memory-mapped model on the CPU."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from raylm.models.layerwise import pad_token_ids, run_in_fp32
from raylm.models.structure import get_decoder_blocks

if TYPE_CHECKING:
    from peft import PeftModel
    from transformers import PreTrainedModel


def compute_probe_log_probs(
    model: "PreTrainedModel | PeftModel", prompts: Sequence[Sequence[int]], *hooks: AbstractContextManager[None]
) -> list[float]:
    """Returns the log-probability of every token after each prompt's first, in nats, computed in fp32.

    Args:
        hooks: Context managers of this module, which change or observe the forward pass.
    """
    ids, mask = pad_token_ids(prompts)
    with torch.no_grad(), torch.compiler.set_stance("force_eager"), run_in_fp32(model), ExitStack() as stack:
        for hook in hooks:
            stack.enter_context(hook)
        logits = model(input_ids=ids, attention_mask=mask.long(), use_cache=False).logits[:, :-1].float()
    log_probs = logits.gather(2, ids[:, 1:, None])[..., 0] - logits.logsumexp(-1)
    return [round(value, 6) for value in log_probs[mask[:, 1:]].tolist()]


def replace_weights(
    model: "PreTrainedModel | PeftModel", read_weight: Callable[[str], Tensor]
) -> AbstractContextManager[None]:
    """Returns a context in which a model computes with other weights. One decoder block at a time is in memory.

    Args:
        read_weight: Returns a weight by its name, on any device. A tied weight has the first of its names.
    """
    names = {weight: name for name, weight in model.named_parameters()}
    stored = {weight: weight.data for weight in names}  # before a hook converts them
    blocks = get_decoder_blocks(model)
    block_modules = set(blocks.modules())

    def replace(weights: Sequence[nn.Parameter], *_: nn.Module | tuple[Tensor, ...] | Tensor) -> None:
        for weight in weights:
            weight.data = read_weight(names[weight]).detach().to("cpu", torch.float32)

    def restore(weights: Sequence[nn.Parameter], *_: nn.Module | tuple[Tensor, ...] | Tensor) -> None:
        for weight in weights:
            weight.data = stored[weight]

    @contextmanager
    def hooks() -> Iterator[None]:
        with ExitStack() as stack:
            stack.callback(restore, list(names))
            # A block gets all of its weights, because some modules use their submodules' weights without calling them.
            for module in (*blocks, *(module for module in model.modules() if module not in block_modules)):
                weights = list(module.parameters(recurse=module in block_modules))
                stack.enter_context(module.register_forward_pre_hook(partial(replace, weights)))
                stack.enter_context(module.register_forward_hook(partial(restore, weights)))
            yield

    return hooks()


def round_outputs(model: nn.Module, dtype: torch.dtype = torch.bfloat16) -> AbstractContextManager[None]:
    """Returns a context in which each module rounds its result, as a 16-bit engine does."""
    return _hook_outputs(model, lambda output: output.to(dtype).to(output.dtype))


def record_peaks(model: nn.Module, peaks: list[float]) -> AbstractContextManager[None]:
    """Returns a context in which each module appends the largest magnitude of its result to `peaks`."""
    return _hook_outputs(model, lambda output: peaks.extend(abs(float(end)) for end in torch.aminmax(output)))


@contextmanager
def track_blocks(model: "PreTrainedModel | PeftModel", advance: Callable[[float], None]) -> Iterator[None]:
    """Within the block, calls `advance` after each decoder block, with the block's fraction of a forward pass."""
    blocks = get_decoder_blocks(model)
    with ExitStack() as stack:
        for block in blocks:
            stack.enter_context(block.register_forward_hook(lambda *_: advance(1 / len(blocks))))
        yield


@contextmanager
def _hook_outputs(model: nn.Module, function: Callable[[Tensor], Tensor | None]) -> Iterator[None]:
    def call(module: nn.Module, inputs: tuple[Tensor, ...], output: Tensor | tuple[Tensor, ...]) -> Tensor | None:
        if isinstance(output, Tensor) and output.is_floating_point() and output.numel():
            return function(output)
        return None

    with ExitStack() as stack:
        for module in model.modules():
            stack.enter_context(module.register_forward_hook(call))
        yield
