"""Builds the model of a run without weights, for the planner."""

import torch

from raylm.config.train import TrainConfig
from raylm.models.attention.packed import resolve_attention
from raylm.models.attention.sparse import has_sparse_attention
from raylm.models.experts.quantized import replace_with_nf4_experts
from raylm.models.load import build_meta_model, read_stored_dtype
from raylm.models.nf4 import quantize_weights
from raylm.models.precision import convert_weights
from raylm.models.prepare import prepare_model
from raylm.models.structure import get_decoder_blocks
from raylm.objectives.module import LossModule
from raylm.training.planning.lisa import convert_parked_matrices, freeze_inactive_blocks


def build_meta_module(config: TrainConfig, precision: str) -> tuple[LossModule, int]:
    """Returns the module of a training step on the meta device, and the number of parameters that the run
    trains. With QLoRA, the experts are quantized, but not the linear modules: memory.py computes their size."""
    model = build_meta_model(config.model, scores=config.objective.spec.scores)
    model.to(read_stored_dtype(config.model, download=False))
    attention = "sdpa" if has_sparse_attention(model.config) else "segments"
    model.set_attn_implementation(resolve_attention(attention, torch.device("cpu")))
    model.config.use_cache = False
    # After a trace of a compiled block, PyTorch would never compile its code again in this process.
    training = config.training.model_copy(update={"compile": False})
    with torch.device("meta"):
        model = prepare_model(model, config.model_copy(update={"training": training}))
        if config.method.quantized:
            replace_with_nf4_experts(get_decoder_blocks(model))
        module = LossModule(model)
    quantize_weights(model, torch.device("meta"))
    convert_weights(module.model, precision)
    trainable = sum(parameter.numel() for _, parameter in module.named_trainable_parameters())
    if config.training.method == "lisa":
        freeze_inactive_blocks(module, config.lisa.num_active_layers)
        convert_parked_matrices(module, config, precision)
    return module, trainable
