"""Checks and loads every model that raylm runs on packed sequences: the policy, a teacher, and the model of `raylm
evaluate`. The reference model is the policy with its initial weights. reward_scoring.py needs only `check_classifier`.

`check_model_use` runs the checks that need no weights. `load_checked` loads the weights, and checks the outputs after
a strategy has placed them. The roles differ only in their `ModelUse`, so no role can miss a check.
"""

import logging
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol, TypeVar

import torch

from raylm.config.train import TrainConfig
from raylm.errors import CustomCodeError, ModelError, join_names
from raylm.models.classes import check_decoder_only
from raylm.models.files.folder import has_score_head
from raylm.models.files.generation_config import check_generation_config
from raylm.models.files.opened import open_model
from raylm.models.files.weight_files import check_conversion
from raylm.models.load import (
    check_attention_support,
    check_chunked_attention,
    check_max_seq_len,
    check_num_labels,
    check_quantization,
    load_for_sharding,
    load_model,
    load_model_config,
    read_stored_dtype,
)
from raylm.models.precision import choose_precision, convert_weights
from raylm.models.quantized_layers import disable_input_quantization
from raylm.models.remote_code import CODE_GUIDE
from raylm.models.rope import depends_on_batch
from raylm.objectives.module import LossModule
from raylm.objectives.probe import ModelProbe, PackingError, Verdict
from raylm.objectives.roles import POLICY, REWARD_MODEL, TEACHER, ModelUse, make_teacher_use
from raylm.utils.formatting import quote_argument

if TYPE_CHECKING:
    from transformers import PretrainedConfig, PreTrainedModel

logger = logging.getLogger(__name__)

_VERDICTS: dict[str, Verdict] = {}
"""What the probe has found in this process, by `probe_key`."""


class PlacedModel(Protocol):
    """A model whose weights are in place and ready to run: a Strategy or a FrozenModel."""

    module: LossModule

    def call(self, function: Callable[[], None]) -> None:
        """Calls a function that runs the model without gradients. All ranks must call it."""


Placed = TypeVar("Placed", bound=PlacedModel)


@dataclass(slots=True)
class FrozenModel:
    """A model that isn't trained. All ranks must call `release` after each use to free the gathered weights."""

    module: LossModule
    release: Callable[[], None] = lambda: None

    def call(self, function: Callable[[], None]) -> None:
        """Calls a function that runs the model without gradients, then frees the gathered weights."""
        self.module.call(function)
        self.release()


def check_model_use(use: ModelUse) -> "PretrainedConfig":
    """Returns a model's Transformers config without reading the weights.

    Raises:
        ModelError: The model can't be loaded, or its head, context length or attention doesn't suit its use.
    """
    config = use.config
    model_config = _load_config(use)
    check_decoder_only(model_config, config.path)
    _check_config(use, model_config)
    check_num_labels(model_config, config.path)
    check_chunked_attention(model_config, use.forward_tokens)
    check_attention_support(config, model_config)
    if not use.scores:
        check_generation_config(config.path, config.revision)
    return model_config


def check_classifier(use: ModelUse) -> "PretrainedConfig":
    """Returns a reward model's Transformers config. Raises ModelError if it's unusable or needs another label."""
    model_config = _load_config(use)
    _check_config(use, model_config)
    path = use.config.path
    labels = list(model_config.id2label.values())
    if use.label not in labels and (use.label or len(labels) > 1):
        problem = f"has no label {use.label}." if use.label else "is a classifier with several labels."
        settings = f"rewards.path={quote_argument(path)} rewards.label=NAME"
        fix = f"Write it as {settings}" if use.role is REWARD_MODEL else "Set label=NAME"
        raise ModelError(path, problem, f"{fix}, where NAME is the label to reward: {join_names(labels)}.")
    return model_config


def choose_training_precision(
    config: TrainConfig, *, on_gpu: bool, has_bf16: bool, unfit: Collection[str] | None = None, kept: str | None = None
) -> str:
    """Returns a run's `choose_precision`. A teacher runs inside the policy's steps, so it has to suit both."""
    models = [config.model, make_teacher_use(config).config] if config.objective.teacher else [config.model]
    return choose_precision(
        config.training.precision,
        [open_model(model.path, model.revision) for model in models],
        has_bf16=has_bf16,
        has_fp16=on_gpu and config.strategy != "deepspeed",  # it has no loss scaling
        unfit=unfit or (),
        keep_update=False,
        kept=kept,
    )


def load_checked(
    use: ModelUse,
    device: torch.device,
    precision: str,
    place: Callable[["PreTrainedModel"], Placed],
    *,
    probe_key: str | None = None,
) -> Placed:
    """Loads a model, places it, and checks its outputs.

    All ranks must call it.

    Args:
        precision: The compute precision.
        place: Gets the result of `load_weights`, and adds adapters, converts it or shards it.
        probe_key: From `make_probe_key`. If a model with this key has passed the check, its verdict is reused.

    Returns:
        The result of `place`.

    Raises:
        ModelError: No attention implementation gives the right outputs.
    """
    placed = place(load_weights(use, device, precision))
    if probe_key in _VERDICTS:
        _VERDICTS[probe_key].apply(placed.module)
        return placed
    placed.call(lambda: check_outputs(placed.module, use, device, precision))
    if probe_key:
        _VERDICTS[probe_key] = Verdict.read(placed.module)
    return placed


def load_weights(use: ModelUse, device: torch.device, precision: str) -> "PreTrainedModel":
    """Loads the Transformers model in its stored dtype, on `device` or, if `use.kept_rows` is set, memory-mapped on the
    CPU.

    Raises:
        ModelError: The model can't be loaded or doesn't fit the settings.
    """
    if use.kept_rows:
        return load_for_sharding(
            use.config,
            device,
            precision=precision,
            scores=use.scores,
            rows=use.kept_rows,
            experts_folder=use.experts_folder,
        )
    return load_model(use.config, device, precision=precision, scores=use.scores, dtype=read_stored_dtype(use.config))


def check_outputs(module: LossModule, use: ModelUse, device: torch.device, precision: str) -> None:
    """Checks which kinds of micro-batches give the right outputs. Raises ModelError if those that `use` needs don't."""
    name = use.config.path
    probe = ModelProbe(module, use, device, precision)
    module.packs_sequences = use.packs_sequences
    if use.role in (POLICY, TEACHER) and depends_on_batch(module.model.config, use.max_seq_len or 0):
        logger.info("%s scales RoPE by the longest sequence in a micro-batch, so each example gets its own", name)
        module.packs_sequences = False
    with disable_input_quantization(module.model):
        probe.check_reference()
        try:
            probe.check_attention(packing=module.packs_sequences or use.has_pairs)
        except PackingError as error:
            if use.has_pairs or use.scores:
                raise
            probe.check_attention(packing=False)
            logger.info("%s %s Each sequence gets its own micro-batch, which is slower.", name, error.problem)
            module.packs_sequences = False
        if use.shares_prefixes and (module.packs_sequences or use.has_pairs):
            module.shares_prefixes = probe.can_share_prefixes()


def freeze_model(model: "PreTrainedModel", precision: str) -> FrozenModel:
    """Places a model that is neither trained nor sharded. Its matrices keep their stored dtype, which halves memory use
    without changing the outputs (`select_weights_kept_as_stored`)."""
    model.requires_grad_(False)
    convert_weights(model, precision)
    return FrozenModel(LossModule(model).eval())


def _check_config(use: ModelUse, model_config: "PretrainedConfig") -> None:
    config = use.config
    check_quantization(model_config, config.path)
    check_conversion(config)
    _check_head(use, model_config)
    if use.max_seq_len:
        alternative = (
            f"extend the context with {use.role.rope_setting}" if use.role.rope_setting else "use another model"
        )
        check_max_seq_len(config, model_config, use.max_seq_len, use.role.length_setting, alternative)


def _load_config(use: ModelUse) -> "PretrainedConfig":
    """Calls `load_model_config`. Its errors name the role's settings instead of the `model` section."""
    try:
        return load_model_config(use.config, setting=use.role.path_setting)
    except CustomCodeError as error:
        remedy = f"If you trust its authors, set {use.role.trust_setting}. Older models need converting: {CODE_GUIDE}."
        raise CustomCodeError(error.where, error.problem, remedy) from None


def _check_head(use: ModelUse, model_config: "PretrainedConfig") -> None:
    path = use.config.path
    is_reward_model = has_score_head(model_config.architectures)
    if is_reward_model and not use.scores:
        remedy = "Set objective=reward, or use another model." if use.role is POLICY else "Use a language model."
        raise ModelError(path, "is a reward model, which has no output layer.", remedy)
    if use.scores and not is_reward_model and use.role is not POLICY:  # training adds the head to a language model
        remedy = "Train one with objective=reward, and use its run directory."
        raise ModelError(path, "has no score head, so it is not a reward model.", remedy)
