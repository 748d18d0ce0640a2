"""The module that a strategy wraps. Its forward pass returns a batch's summed loss and metrics.

The decoder runs on all tokens, but the output layer runs only on labeled positions. The output layer must be linear,
and attention must not cross sequence boundaries. probe.py checks both.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel

from raylm.data.batching.batch import PackedBatch
from raylm.models.attention.packed import SEGMENTS, WITH_PREFIXES, build_packed_arguments
from raylm.models.attention.prefixes import TreeLayout
from raylm.models.attention.spans import Spans
from raylm.models.attention.sparse import build_sparse_arguments, has_sparse_attention
from raylm.models.attention.state_space import prepare_mixers, set_boundaries
from raylm.models.attention.support import choose_reference_attention
from raylm.models.attention.switch import get_attention, use_attention
from raylm.models.experts.products import use_grouped_products
from raylm.models.experts.routers import ExpertChoices, prepare_routers, record_calls
from raylm.models.flops import count_step_flops, list_matrices
from raylm.models.precision import look_up_in_fp32
from raylm.models.structure import get_backbone, get_logit_transform, unwrap_model
from raylm.models.vision import (
    build_image_arguments,
    get_vision_modules,
    make_zero_gradient_term,
    select_image_attention,
)
from raylm.objectives.balancing import BALANCING_METRIC, compute_balancing_loss
from raylm.objectives.base import Objective
from raylm.objectives.sft import SftObjective
from raylm.utils.device import copy_to_device

if TYPE_CHECKING:
    from peft import PeftModel
    from transformers import PreTrainedModel

Compute = Callable[["PreTrainedModel", Tensor, PackedBatch], Tensor]
"""A function of the Transformers model, the last hidden states (see Objective) and the batch."""


class LossModule(nn.Module):
    """A Transformers or PEFT model whose forward pass computes a training objective."""

    def __init__(
        self,
        model: "PreTrainedModel | PeftModel",
        objective: Objective | None = None,
        *,
        neftune_alpha: float = 0.0,
        router_aux_loss_coef: float = 0.0,
    ) -> None:
        """Combines a model with its objective.

        Args:
            objective: By default the next-token loss.
            neftune_alpha: Strength of the noise that NEFTune adds to the embeddings.
            router_aux_loss_coef: Weight of the routers' balancing loss. The model must pass `check_balancing`.
        """
        super().__init__()
        self.model = model
        self.objective = objective or SftObjective()
        self._compute: Compute = self.objective
        self.compute_output: Callable[..., Tensor] = lambda function, *arguments: function(*arguments)
        """Calls a function that uses the output layer. FSDP replaces it, and gathers the layer for the call."""
        self.packs_sequences = True
        """Whether a batch may have several examples. `load_checked` sets it."""
        self.shares_prefixes = False
        """Whether batches may be prefix trees. `load_checked` sets it."""
        self.unfit_precisions: tuple[str, ...] | None = None
        """The precisions that spoil the model, if they're known (models/rounding.py). Whoever places it sets them."""
        self._neftune_alpha = neftune_alpha
        self._router_aux_loss_coef = router_aux_loss_coef
        look_up_in_fp32(unwrap_model(model))
        if neftune_alpha:
            unwrap_model(model).get_input_embeddings().register_forward_hook(self._add_neftune_noise)
        self._trainable = frozenset(name for name, p in model.named_parameters() if p.requires_grad)
        self.num_trainable = sum(parameter.numel() for _, parameter in self.named_trainable_parameters())
        """Number of trainable elements. It can't be counted later, because ZeRO-3 empties the parameters."""
        self._matrices = list_matrices(model)
        self._vision = get_vision_modules(unwrap_model(model))
        self._mixers = prepare_mixers(unwrap_model(model))
        self._routers = prepare_routers(model)
        self._expert_choices: ExpertChoices | None = None
        self._is_reference = False
        use_grouped_products(model)

    @property
    def training_metrics(self) -> tuple[str, ...]:
        """Names of the metrics that a forward pass returns after the loss in training mode."""
        if self._router_aux_loss_coef:
            return (*self.objective.metrics, BALANCING_METRIC)
        return self.objective.metrics

    def forward(self, batch: PackedBatch) -> Tensor:
        """Returns the objective's sums over the batch (see Objective), or the `override_objective` function's result.
        In training mode, the objective includes the router balancing loss."""
        model = unwrap_model(self.model)
        if not (self._router_aux_loss_coef and self.training and self._compute is self.objective):
            return self.compute_output(self._compute, model, self.compute_hidden_states(model, batch), batch)
        with record_calls(self._routers) as calls:
            hidden = self.compute_hidden_states(model, batch)
        balancing_loss = compute_balancing_loss(calls, batch)
        sums = self.compute_output(self._compute, model, hidden, batch)
        loss = sums[:1] + self._router_aux_loss_coef * balancing_loss
        return torch.cat([loss, sums[1:], balancing_loss.detach()])

    def call(self, function: Callable[[], None]) -> None:
        """Calls a function that uses the weights outside of a forward pass. FSDP gathers the weights for this call."""
        function()

    @contextmanager
    def override_objective(self, function: Compute) -> Iterator[None]:
        """Within the block, a forward pass returns the result of `function` instead of the objective."""
        self._compute = function
        try:
            yield
        finally:
            self._compute = self.objective

    @contextmanager
    def reuse_experts(self, choices: ExpertChoices) -> Iterator[None]:
        """Within the block, routes each token to the same experts as in its first pass with `choices`, in any batch."""
        self._expert_choices = choices
        try:
            with choices.reuse(self._routers):
                yield
        finally:
            self._expert_choices = None

    @contextmanager
    def use_reference(self) -> Iterator[None]:
        """Within the block, the model runs uncompiled, with its most exact attention and without fused kernels."""
        model = unwrap_model(self.model)
        attention = choose_reference_attention(model)
        self._is_reference = True
        try:
            with (
                use_attention(model, attention),
                sdpa_kernel(SDPBackend.MATH),
                torch.compiler.set_stance("force_eager"),
            ):
                yield
        finally:
            self._is_reference = False

    def _add_neftune_noise(self, embedding: nn.Module, inputs: tuple[Tensor, ...], embedded: Tensor) -> Tensor:
        """Adds noise to the embeddings (NEFTune, arXiv:2310.05914, Algorithm 1). Its strength depends on the length of
        each packed sequence."""
        if not self.training:
            return embedded
        lengths = self._seq_lengths.to(embedded.device)
        spread = self._neftune_alpha / (lengths * embedded.shape[-1]).sqrt()
        widths = torch.repeat_interleave(spread, lengths, output_size=embedded.shape[1])[None, :, None]
        return embedded + (torch.rand_like(embedded) * 2 - 1) * widths.to(embedded.dtype)

    def named_trainable_parameters(self) -> list[tuple[str, nn.Parameter]]:
        """Returns the parameters that required gradients when this object was created, with their names in the model.

        Some may be frozen at the moment (trainer/methods/lisa.py).
        """
        return [(name, p) for name, p in self.model.named_parameters() if name in self._trainable]

    def count_flops(self, *, tokens: float, loss_tokens: float) -> float:
        """Returns a step's FLOPs, given the parameters that currently require gradients."""
        return count_step_flops(self.model, self._matrices, tokens=tokens, loss_tokens=loss_tokens)

    @property
    def has_mixers(self) -> bool:
        """Whether the model has state-space layers, whose kernels only `segments` and `eager` attention turn off."""
        return bool(self._mixers)

    def compute_hidden_states(self, model: "PreTrainedModel", batch: PackedBatch) -> Tensor:
        """Returns the last hidden states, (computed tokens, hidden_size), multiplied by the logit scale."""
        ids = batch.input_ids
        positions = batch.position_ids
        lengths = batch.seq_lengths
        select_image_attention(model, has_images=bool(batch.images))
        attention = get_attention(model)
        tree_arguments = {}
        if tree := batch.tree:
            assert attention in WITH_PREFIXES, f"{attention} would ignore the prefixes"
            computed = copy_to_device(torch.from_numpy(tree.computed), ids.device)
            ids = ids[:, computed]
            positions = positions[:, computed]
            lengths = torch.from_numpy(tree.branch_lengths)
            layout = TreeLayout(lengths.tolist(), tree.paths, ids.device, is_segments=attention == SEGMENTS)
            tree_arguments = {"tree_layout": layout}
        self._seq_lengths = lengths  # for the noise of NEFTune
        if self._mixers:  # without kernels in the plain implementations, which the checks compare with and fall back to
            allows_kernels = not self._is_reference and attention not in ("eager", SEGMENTS)
            paths = tree.paths if tree else None
            set_boundaries(
                self._mixers,
                lengths,
                ids.device,
                paths=paths,
                allows_kernels=allows_kernels,
                is_reference=self._is_reference,
            )
        if self._expert_choices:
            self._expert_choices.set_tokens(ids, positions)
        arguments = build_image_arguments(model, ids, positions, lengths, batch.images)
        arguments |= build_packed_arguments(lengths, attention, ids.device, batch.group)
        if attention == SEGMENTS and ids.is_cpu:
            arguments["spans"] = Spans(lengths.tolist(), tree.paths if tree else None)
        if has_sparse_attention(model.config):
            arguments |= build_sparse_arguments(lengths, ids.device)
        output = get_backbone(model)(input_ids=ids, use_cache=False, **arguments, **tree_arguments)
        scale = get_logit_transform(model).scale
        states = output.last_hidden_state[0]
        if scale != 1:
            states = states * scale
        if self._vision:  # the same weights need gradients on all ranks
            states = states + make_zero_gradient_term(self._vision)
        return states
