"""The module that a strategy wraps. Its forward pass returns a batch's summed loss and metrics.

The decoder runs on all tokens, but the output layer runs only on labeled positions. The output layer must be linear,
and attention must not cross sequence boundaries. A model's name guarantees neither, so both are checked by running the
loaded model on short sequences.
"""

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor, nn

from raylm.data.batching.batch import PackedBatch, collate
from raylm.errors import ModelError, explain_non_finite
from raylm.models.attention.packed import SEGMENTS, WITH_PREFIXES, build_packed_arguments, register_segments
from raylm.models.attention.prefixes import TreeLayout
from raylm.models.attention.sparse import build_sparse_arguments, has_sparse_attention
from raylm.models.attention.state_space import find_mixers, has_kept_sequences_apart, prepare_mixers, set_boundaries
from raylm.models.attention.switch import get_attention, set_attention, use_attention
from raylm.models.experts.products import use_grouped_products
from raylm.models.experts.routers import ExpertChoices, prepare_routers, record_calls
from raylm.models.flops import count_step_flops, list_matrices
from raylm.models.precision import look_up_in_fp32
from raylm.models.rope import depends_on_batch
from raylm.models.structure import get_logit_scale, get_output_layer, unwrap_model
from raylm.models.vision import (
    build_image_arguments,
    get_vision_modules,
    make_zero_gradient_term,
    select_image_attention,
)
from raylm.objectives.balancing import BALANCING_METRIC, compute_balancing_loss
from raylm.objectives.base import Objective, select_states
from raylm.objectives.cross_entropy import compute_logits
from raylm.objectives.roles import POLICY, Role
from raylm.objectives.sft import SftObjective
from raylm.utils.device import autocast, copy_to_device

if TYPE_CHECKING:
    from peft import PeftModel
    from transformers import PreTrainedModel

logger = logging.getLogger(__name__)

Compute = Callable[["PreTrainedModel", Tensor, PackedBatch], Tensor]
"""A function of the Transformers model, the last hidden states (see Objective) and the batch."""

PROBE_LENGTHS = (5, 30, 17)
"""Lengths of the test sequences: longer than the attention windows of tiny test models, shorter than their context."""
MIXER_PROBE_LENGTH = 80
"""Longer than the 64-token chunks between which linear-attention kernels carry their state."""
PROBE_TOLERANCE = {"fp32": 1e-3, "bf16": 1e-1, "fp16": 3e-2}
"""Maximum difference, as a fraction of the largest value. Rounding errors grow with the number of layers: for a random
model with 28 layers, two implementations in bf16 differ by 3e-2. If attention ignores a window or a boundary, the
difference is above 0.3. Both passes use the same experts: another expert can change a token as much as a fault."""


class PackingError(ModelError):
    """A model can't keep the sequences in a micro-batch apart."""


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
        """Whether batches may be prefix trees. `try_prefix_sharing` sets it."""
        self._neftune_alpha = neftune_alpha
        self._router_aux_loss_coef = router_aux_loss_coef
        look_up_in_fp32(unwrap_model(model))
        if neftune_alpha:
            unwrap_model(model).get_input_embeddings().register_forward_hook(self._add_neftune_noise)
        self._trainable = frozenset(name for name, p in model.named_parameters() if p.requires_grad)
        self._matrices = list_matrices(model)
        self._vision = get_vision_modules(unwrap_model(model))
        self._mixers = prepare_mixers(unwrap_model(model))
        self._routers = prepare_routers(model)
        self._expert_choices: ExpertChoices | None = None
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

        Some may be frozen at the moment (training/callbacks/lisa.py).
        """
        return [(name, p) for name, p in self.model.named_parameters() if name in self._trainable]

    def count_flops(self, *, tokens: float, loss_tokens: float) -> float:
        """Returns a step's FLOPs, given the parameters that currently require gradients."""
        return count_step_flops(self.model, self._matrices, tokens=tokens, loss_tokens=loss_tokens)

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
            allows_kernels = attention not in ("eager", SEGMENTS)
            set_boundaries(self._mixers, lengths, ids.device, allows_kernels=allows_kernels)
        if self._expert_choices:
            self._expert_choices.set_tokens(ids, positions)
        arguments = build_image_arguments(model, ids, positions, lengths, batch.images)
        arguments |= build_packed_arguments(lengths, attention, ids.device, batch.group)
        if has_sparse_attention(model.config):
            arguments |= build_sparse_arguments(lengths, ids.device)
        output = _get_decoder(model)(input_ids=ids, use_cache=False, **arguments, **tree_arguments)
        scale = get_logit_scale(model)
        states = output.last_hidden_state[0]
        if scale != 1:
            states = states * scale
        if self._vision:  # the same weights need gradients on all ranks
            states = states + make_zero_gradient_term(self._vision)
        return states


def find_model_obstacle(model: "PreTrainedModel", max_seq_len: int) -> str:
    """Returns what keeps a model from sharing prefixes, or an empty string. It doesn't run the model."""
    layer_types = getattr(model.config.get_text_config(), "layer_types", None) or ()
    if find_mixers(model.get_decoder()) or "linear_attention" in layer_types:  # a test could miss their error in bf16
        return "recurrent layers"
    if get_attention(model) not in WITH_PREFIXES:
        return f"model.attention={get_attention(model)}"
    if depends_on_batch(model.config, max_seq_len):
        return "RoPE scaling that depends on the sequence length"
    return ""


@torch.no_grad()
def try_prefix_sharing(module: LossModule, precision: str = "fp32", *, max_seq_len: int = 0) -> None:
    """Sets `module.shares_prefixes` if a test tree has the same hidden states as each of its sequences alone.

    Args:
        precision: The compute precision.
        max_seq_len: The length of the longest sequence, if it's known.
    """
    model = unwrap_model(module.model)
    module.shares_prefixes = False
    if find_model_obstacle(model, max_seq_len):
        return
    device = next(module.parameters()).device
    ids = np.random.default_rng(0).integers(0, model.config.get_text_config().vocab_size, 60).astype(np.int32)
    sequences = [ids[:30], np.append(ids[:10], ids[30:45]), np.append(ids[:23], ids[45:])]
    batch = collate(sequences, [np.ones(len(sequence), bool) for sequence in sequences], as_tree=True).to(device)
    was_training = module.training
    module.eval()
    with autocast(precision, device), module.reuse_experts(ExpertChoices()), torch.compiler.set_stance("force_eager"):
        expected = torch.cat([_compute_probe_states(module, [sequence], device) for sequence in sequences])
        hidden = module.compute_hidden_states(model, batch)
    module.train(was_training)
    states = select_states(hidden, batch, torch.arange(batch.num_tokens, device=device))
    module.shares_prefixes = _is_close(states, expected, PROBE_TOLERANCE[precision])
    if not module.shares_prefixes:
        logger.info("the model's outputs change when prefixes are shared, so it computes each sequence in full")


@torch.no_grad()
def verify_model_outputs(
    module: LossModule,
    name: str,
    *,
    packing: bool,
    precision: str = "fp32",
    role: Role = POLICY,
    may_change: bool = False,
) -> None:
    """Checks the model's outputs against eager attention on short random sequences.

    Args:
        name: Name of the model, for messages.
        packing: Whether to compare packed sequences too.
        precision: The compute precision.
        role: Supplies the settings that errors name.
        may_change: If the outputs are wrong, use another attention implementation instead of raising an error
            (`model.attention=auto`).

    Raises:
        ModelError: The outputs or the logits differ, or are not finite.
        PackingError: No implementation is right when packed.
    """
    model = unwrap_model(module.model)
    mixers = find_mixers(model.get_decoder())
    device = next(module.parameters()).device
    rng = np.random.default_rng(0)
    text_config = model.config.get_text_config()
    attention = get_attention(model)
    lengths = (*PROBE_LENGTHS, MIXER_PROBE_LENGTH) if mixers else PROBE_LENGTHS
    sequences = [rng.integers(0, text_config.vocab_size, length).astype(np.int32) for length in lengths]
    batches = [sequences] if packing else [[ids] for ids in sequences]
    was_training = module.training
    module.eval()
    tolerance = PROBE_TOLERANCE[precision]
    has_logits = model.get_output_embeddings() is not None
    working_fallbacks = []
    with autocast(precision, device), module.reuse_experts(ExpertChoices()):
        states = torch.cat([_compute_probe_states(module, batch, device) for batch in batches])
        unknown = [type(mixer).__name__ for mixer in mixers if not has_kept_sequences_apart(mixer)]
        # Without force_eager, blocks would be compiled for each implementation.
        with use_attention(model, "eager"), torch.compiler.set_stance("force_eager"):
            expected = torch.cat([_compute_probe_states(module, [ids], device) for ids in sequences])
            is_wrong = not _is_close(states, expected, tolerance)
            if is_wrong:
                working_fallbacks = [
                    fallback
                    for fallback in list_attention_fallbacks(model)
                    if fallback != attention and _gives_expected_states(module, fallback, batches, expected, tolerance)
                ]
    with use_attention(model, "eager"), autocast(precision, device), torch.compiler.set_stance("force_eager"):
        logits = _compute_both_logits(model, sequences[0]) if has_logits else []
    module.train(was_training)
    if not all(output.isfinite().all() for output in (expected, *logits[:1])):
        raise explain_non_finite(name, precision, role.fp32_setting)
    if packing and unknown:  # the comparison can miss a leak through a recurrent state in bf16
        problem = f"has layers ({unknown[0]}) that can't keep packed sequences apart."
        raise PackingError(name, problem, "Use another model.")
    if has_logits and not (logits and _is_close(logits[0], logits[1], tolerance / 10)):
        raise ModelError(name, "computes its logits in an unsupported way.")
    if is_wrong:
        wrong_name = str(attention).removeprefix("raylm_")
        problem = f"gives wrong outputs with model.attention={wrong_name}"
        if packing:
            problem += ", or attends across the boundaries of packed sequences"
        if not working_fallbacks:
            raise (PackingError if packing else ModelError)(name, f"{problem}.", "Use another model.")
        right_name = working_fallbacks[0].removeprefix("raylm_")
        if not may_change:
            raise ModelError(name, f"{problem}.", f"Set model.attention={right_name}.")
        logger.warning(
            "%s gives wrong outputs with %s attention, so it uses %s attention instead", name, wrong_name, right_name
        )
        set_attention(model, working_fallbacks[0])


def list_attention_fallbacks(model: "PreTrainedModel") -> list[str]:
    """Returns the attention implementations that need no mask or build their own, fastest first."""
    accepts_functions = getattr(model, "_can_set_attn_implementation", lambda: False)()
    if accepts_functions and not has_sparse_attention(model.config):
        return [register_segments(), "eager"]
    return ["eager"]


def _gives_expected_states(
    module: LossModule, attention: str, batches: Sequence[list[np.ndarray]], expected: Tensor, tolerance: float
) -> bool:
    """Returns whether the hidden states of some batches are as expected with an implementation of attention."""
    try:
        with use_attention(unwrap_model(module.model), attention):
            states = torch.cat([_compute_probe_states(module, batch, expected.device) for batch in batches])
    except ModelError:  # `segments` does not support the model's arguments
        return False
    return _is_close(states, expected, tolerance)


def _compute_both_logits(model: "PreTrainedModel", input_ids: np.ndarray) -> list[Tensor]:
    """Returns the logits from `compute_logits` and the model's own, or neither if the model bypasses its decoder."""
    states: list[Tensor] = []
    hook = _get_decoder(model).register_forward_hook(lambda *call: states.append(call[-1].last_hidden_state))
    ids = torch.from_numpy(input_ids.astype(np.int64))[None].to(next(model.parameters()).device)
    logits = model(input_ids=ids, use_cache=False).logits
    hook.remove()
    return [compute_logits(states[0] * get_logit_scale(model), get_output_layer(model)), logits] if states else []


def _get_decoder(model: "PreTrainedModel") -> nn.Module:
    """Returns the module that computes the hidden states. Llama 4 has a wrong prefix, and no such module for images."""
    decoder = getattr(model, model.base_model_prefix, None) or getattr(model, "model", None)
    if decoder is None:
        return _get_decoder(model.get_decoder())
    children = dict(decoder.named_children())
    if list(children) == ["decoder"]:  # OPT has a wrapper around it, which the model does not call
        return children["decoder"]
    return decoder


def _compute_probe_states(module: LossModule, sequences: list[np.ndarray], device: torch.device) -> Tensor:
    batch = collate(sequences, [np.ones(len(ids), bool) for ids in sequences])
    return module.compute_hidden_states(unwrap_model(module.model), batch.to(device))


def _is_close(actual: Tensor, expected: Tensor, tolerance: float) -> bool:
    actual = actual.float()
    expected = expected.float()
    return bool((actual - expected).abs().max() <= tolerance * expected.abs().max().clamp(min=1.0))
