"""Computes gradients for a short test batch in different ways, and reduces them to comparable sketches.

trainer/callbacks/gradient_check.py decides which ways to compare. Two full sets of gradients would need more memory
than a step, so each gradient G is reduced to the sketch L^T G R, where L and R are fixed matrices of random signs. A
sketch is linear in G: the sketches of sequences and of shards can be added, and the distance between two sketches
estimates the distance between their gradients, within about a quarter.
"""

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

from raylm.data.batching.batch import PackedBatch, collate
from raylm.models.experts.quantized import Nf4Matrices
from raylm.models.fast_layers import FastLayer
from raylm.models.prepare import find_dropout_rates
from raylm.models.structure import get_decoder_blocks, get_output_layer, unwrap_model
from raylm.objectives.base import compute_sequence_log_probs, select_labeled
from raylm.objectives.cross_entropy import next_token_loss
from raylm.objectives.module import LossModule
from raylm.objectives.sft import SftObjective

if TYPE_CHECKING:
    from bitsandbytes.nn import Linear4bit
    from transformers import PreTrainedModel

MAX_PROBE_TOKENS = 256
"""Tokens in the test batch. Its longest sequence spans two attention kernel tiles of up to 128 tokens each."""
SKETCH_SIZE = 32
"""A sketch's height and width."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ComputePath:
    """A way to compute gradients. The defaults are the plain way."""

    packs_sequences: bool = False
    shares_prefixes: bool = False
    is_plain: bool = True
    """Use the reference attention and PyTorch's cross-entropy, bypass fast layers, and run the last block without
    gradient checkpointing and 4-bit kernels. One block is enough to show a fault, and doing this in all blocks would
    need more memory than a step."""
    perturbs: bool = False
    """Whether to nudge the embeddings by one rounding error, which changes all later rounding."""


class GradientSketches:
    """Running sums of gradient sketches."""

    def __init__(self, names: Sequence[str], device: torch.device) -> None:
        self._indices = {name: index for index, name in enumerate(names)}
        self._signs: dict[tuple[int, int, torch.device], Tensor] = {}
        self.values = torch.zeros(len(names), SKETCH_SIZE, SKETCH_SIZE, device=device)
        """(parameters, SKETCH_SIZE, SKETCH_SIZE) fp32, in the order of `names`."""

    def add(self, name: str, gradient: Tensor, start: int) -> None:
        """Adds a gradient, or a range of its rows that begins at element `start` of the flattened parameter."""
        if not gradient.numel():
            return
        num_columns = gradient.shape[-1] if gradient.ndim > 1 else 1
        matrix = gradient.detach().reshape(-1, num_columns).float()
        left = self._get_signs(len(matrix), 1 + start, matrix.device)
        right = self._get_signs(num_columns, 0, matrix.device)
        self.values[self._indices[name]].add_((left.t() @ matrix @ right).to(self.values.device))

    def _get_signs(self, num_rows: int, seed: int, device: torch.device) -> Tensor:
        """Returns random signs, (num_rows, SKETCH_SIZE) fp32. PyTorch's generators do not change."""
        key = (num_rows, seed, device)
        if key not in self._signs:
            bits = np.random.default_rng(seed).integers(0, 2, (num_rows, SKETCH_SIZE), np.int8)
            self._signs[key] = torch.from_numpy(2 * bits - 1).to(device).float()
        return self._signs[key]


def compare_sketches(names: Sequence[str], actual: Tensor, expected: Tensor, perturbed: Tensor) -> Tensor:
    """Returns the differences that rounding does not explain, as fractions of the larger gradient, (parameters,).

    A missing gradient scores 1, a doubled gradient 0.5, and a non-finite gradient infinity.

    Args:
        actual: `GradientSketches.values`.
        expected: The values to compare with, which must be finite.
        perturbed: Finite values computed like `expected`, but with other rounding errors. Twice their distance counts
            as rounding.
    """

    def measure(sketches: Tensor) -> Tensor:
        return sketches.double().flatten(1).norm(dim=1)

    excess = (measure(actual - expected) - 2 * measure(perturbed - expected)).clamp(min=0)
    # By chance, a parameter with few elements can have a gradient near 0, next to which any rounding is large.
    norms = torch.maximum(measure(expected), _take_medians_over_blocks(names, measure(expected)))
    sizes = excess / torch.maximum(norms, measure(actual)).clamp(min=torch.finfo(torch.float64).tiny)
    return sizes.nan_to_num(nan=math.inf, posinf=math.inf)


def _take_medians_over_blocks(names: Sequence[str], values: Tensor) -> Tensor:
    """Returns for each parameter the median of the values of those whose names differ only in numbers."""
    indices_by_kind = defaultdict(list)
    for index, name in enumerate(names):
        indices_by_kind[tuple(part for part in name.split(".") if not part.isdigit())].append(index)
    medians = torch.empty_like(values)
    for indices in indices_by_kind.values():
        medians[indices] = values[indices].median()
    return medians


def make_probe_batches(vocab_size: int, max_tokens: int, path: ComputePath, *, seed: int) -> list[PackedBatch]:
    """Returns the test input as one batch, or as one batch per sequence if `path` doesn't pack.

    It has four random sequences. Three of them form a tree: they share a prompt without labels, and two of those also
    share a turn with labels.

    Args:
        max_tokens: The limit for all of them together, which have at least 18.
    """
    rng = np.random.default_rng(seed)
    num_tokens = min(max_tokens, MAX_PROBE_TOKENS)
    first, prompt, turn, long, short, other = (
        rng.integers(0, vocab_size, max(2, int(fraction * num_tokens))).astype(np.int32)
        for fraction in (0.09, 0.08, 0.05, 0.41, 0.08, 0.08)
    )
    sequences = [first, *map(np.concatenate, ([prompt, turn, long], [prompt, turn, short], [prompt, other]))]
    masks = [np.ones(len(first), bool), *(np.arange(len(ids)) >= len(prompt) for ids in sequences[1:])]
    if path.packs_sequences or path.shares_prefixes:
        return [collate(sequences, masks, as_tree=path.shares_prefixes)]
    return [collate([ids], [mask]) for ids, mask in zip(sequences, masks, strict=True)]


@contextmanager
def follow_path(module: LossModule, path: ComputePath, *, label_smoothing: float, epsilon: float) -> Iterator[None]:
    """Temporarily makes the module compute summed cross-entropy as `path` specifies, without dropout or NEFTune.

    The model is in training mode, because gradient checkpointing needs it, and because steps can then use the same
    compiled blocks.

    Args:
        epsilon: Relative size of a rounding error.
    """
    from transformers.modeling_layers import GradientCheckpointingLayer

    model = unwrap_model(module.model)
    with ExitStack() as stack:

        def override(owner: object, name: str, value: object) -> None:
            stack.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, value)

        stack.callback(module.train, module.training)
        module.train()
        override(module, "training", False)  # only NEFTune reads it
        for owner, name in find_dropout_rates(model):
            override(owner, name, 0.0)
        if path.is_plain:
            stack.enter_context(module.use_reference())
            for layer in model.modules():
                if isinstance(layer, FastLayer):
                    override(layer, "is_bypassed", True)
            blocks = [part for part in model.get_decoder().modules() if isinstance(part, GradientCheckpointingLayer)]
            checkpointed = [block for block in blocks if block.gradient_checkpointing]
            if checkpointed:
                override(checkpointed[-1], "gradient_checkpointing", False)
        if path.is_plain and any(hasattr(layer, "quant_state") for layer in model.modules()):
            for layer in get_decoder_blocks(model)[-1].modules():
                if hasattr(layer, "quant_state"):
                    override(layer, "forward", partial(_multiply_dequantized, layer))
                elif isinstance(layer, Nf4Matrices):
                    override(layer, "forward", partial(_multiply_each_expert, layer))
        if path.perturbs:
            stack.enter_context(model.get_input_embeddings().register_forward_hook(partial(_perturb, epsilon)))
        is_sft = type(module.objective) is SftObjective
        smoothing = label_smoothing if is_sft else 0
        loss = partial(_compute_loss, fuses=not path.is_plain, is_sft=is_sft, smoothing=smoothing)
        stack.enter_context(module.override_objective(loss))
        yield


def _compute_loss(
    model: "PreTrainedModel", hidden: Tensor, batch: PackedBatch, *, fuses: bool, is_sft: bool, smoothing: float
) -> Tensor:
    """Returns the summed cross-entropy, (1,). With `fuses`, it uses the objective's function from cross_entropy.py."""
    states, labels = select_labeled(hidden, batch)
    if model.get_output_embeddings() is None:
        # A new score head is 0, and would give the decoder no gradient. So the hidden states serve as logits.
        loss = functional.cross_entropy(states.float(), labels % states.shape[1], reduction="sum")
    elif not fuses:
        head = get_output_layer(model)
        logits = functional.linear(states, head.weight, head.bias).float()
        if head.cap is not None:
            logits = torch.tanh(logits / head.cap) * head.cap
        loss = functional.cross_entropy(logits, labels, reduction="sum", label_smoothing=smoothing)
    elif is_sft:
        head = get_output_layer(model)
        loss = next_token_loss(states, head, labels, label_smoothing=smoothing)
    else:
        loss = -compute_sequence_log_probs(model, hidden, batch)[0].sum()
    return torch.stack([loss])  # FSDP warns of views


def _multiply_dequantized(layer: "Linear4bit", inputs: Tensor) -> Tensor:
    from bitsandbytes.functional import dequantize_4bit

    weight = dequantize_4bit(layer.weight.data, layer.quant_state).to(inputs.dtype)
    bias = None if layer.bias is None else layer.bias.to(inputs.dtype)
    return functional.linear(inputs, weight, bias).to(inputs.dtype)


def _multiply_each_expert(matrices: Nf4Matrices, rows: Tensor, ends: Tensor) -> Tensor:
    """Each product is checkpointed, because the dequantized experts of one layer can need more memory than a step."""

    def multiply(inputs: Tensor, index: int) -> Tensor:
        return functional.linear(inputs, matrices.dequantize(slice(index, index + 1), inputs.dtype)[0])

    groups = enumerate(rows.tensor_split(ends[:-1].tolist()))
    return torch.cat([checkpoint(multiply, group, index, use_reentrant=False) for index, group in groups if len(group)])


def _perturb(epsilon: float, embedding: nn.Module, inputs: tuple[Tensor, ...], embedded: Tensor) -> Tensor:
    errors = np.random.default_rng(0).uniform(-epsilon, epsilon, embedded.shape).astype(np.float32)
    return embedded * (1 + torch.from_numpy(errors).to(embedded.device))
