"""The supported optimizers and their properties. Doesn't import torch."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, Literal

from raylm.errors import ConfigError, suggest_name
from raylm.user_code.imports import remove_fingerprint


@dataclass(frozen=True, slots=True)
class OptimizerSpec:
    """An optimizer and its properties.

    Attributes:
        factory: "package.module:attribute", imported on use.
        source: The paper that defines the update rule.
        options: Keyword arguments, with the paper's defaults.
        learning_rates: Suggested peak learning rate range for full fine-tuning of a 7B model. `auto` uses its middle.
        family: What sets the size of a step, and so how the range scales to other runs (optim/learning_rate.py).
        decay: "decoupled", or "L2" if it is added to the gradient.
        state: Values stored per matrix element, in fp32 unless noted.
        eight_bit: Number of 8-bit tensors in the state.
        from_full_weight: Values that it computes from a full weight. Empty for elementwise updates. If it is set, one
            rank gathers each sharded weight and updates it.
        counters: Values that the library keeps per group, and `count_per_parameter` per parameter.
        group_hidden: Matrices inside decoder blocks have separate groups, marked `hidden`.
        group_heads: Query and key matrices have separate groups, with the rows of a head as `block_rows`.
        mixes_rows: It rotates or projects a matrix, so the update of one row depends on the gradients of the others.
        averages: Evaluation and export use averages of the trained weights (schedule-free).
        estimates_curvature: The training loop runs an additional pass every `hessian_interval_steps` steps.
        note: Differences from `source`.
    """

    factory: str
    source: str
    options: dict[str, Any]
    learning_rates: tuple[float, float] = (1e-6, 1e-4)
    family: Literal["adam", "sgd", "relative"] = "adam"
    decay: Literal["decoupled", "L2"] = "decoupled"
    state: str = "2"
    eight_bit: int = 0
    from_full_weight: str = ""
    counters: tuple[str, ...] = ()
    group_hidden: bool = False
    group_heads: bool = False
    mixes_rows: bool = False
    averages: bool = False
    estimates_curvature: bool = False
    note: str = ""

    @property
    def paged(self) -> bool:
        """Whether the state lives in paged memory, which bitsandbytes never frees."""
        return bool(self.options.get("is_paged"))


_COUNT = ("step",)

OPTIMIZERS = {
    "adabelief": OptimizerSpec(
        "pytorch_optimizer:AdaBelief",
        "arXiv:2010.07468, Algorithm 2",
        {"betas": (0.9, 0.999), "eps": 1e-16},
        counters=_COUNT,
    ),
    "adabound": OptimizerSpec(
        "pytorch_optimizer:AdaBound",
        "arXiv:1902.09843, Algorithm 1",
        {"betas": (0.9, 0.999), "final_lr": 1e-3, "gamma": 1e-3, "eps": 1e-8},
        counters=_COUNT,
        note="final_lr is 1e-3, not 0.1, because fine-tuning uses lower learning rates. It follows the schedule.",
    ),
    "adadelta": OptimizerSpec(
        "torch.optim:Adadelta",
        "arXiv:1212.5701, Algorithm 1",
        {"rho": 0.9, "eps": 1e-6},
        learning_rates=(0.01, 1.0),
        family="sgd",  # a language model's gradients are mostly below sqrt(eps), where the update is the gradient
        decay="L2",
    ),
    "adafactor": OptimizerSpec(
        "torch.optim:Adafactor",
        "arXiv:1804.04235, Algorithm 5",
        {"beta2_decay": -0.8, "eps": (None, 1e-3), "d": 1.0, "foreach": False},
        learning_rates=(1e-4, 0.01),
        family="relative",
        state="rows + columns",
        from_full_weight="rows, columns, norms of weight and update",
        note="the step size is min(learning rate, 1/sqrt(t)) times the weight's root mean square.",
    ),
    "adagrad": OptimizerSpec(
        "torch.optim:Adagrad",
        "Duchi, Hazan and Singer, JMLR 12 (2011)",
        {"eps": 1e-10},
        learning_rates=(1e-5, 1e-3),
        decay="L2",
        state="1",
    ),
    "adam": OptimizerSpec(
        "torch.optim:Adam",
        "arXiv:1412.6980, Algorithm 1",
        {"betas": (0.9, 0.999), "eps": 1e-8, "fused": True},
        decay="L2",
    ),
    "adam_mini": OptimizerSpec(
        "raylm.optim.elementwise:AdamMini",
        "arXiv:2406.16793, Algorithms 1 and 3",
        {"betas": (0.9, 0.999), "eps": 1e-8},
        state="1 + rows",
        from_full_weight="means of squares over rows and heads",
        group_heads=True,
        note="one second moment per matrix row, attention head (q_proj, k_proj, query, key) or vector.",
    ),
    "adamax": OptimizerSpec(
        "torch.optim:Adamax",
        "arXiv:1412.6980, Algorithm 2",
        {"betas": (0.9, 0.999), "eps": 1e-8},
        learning_rates=(2e-6, 2e-4),
        decay="L2",
    ),
    "adamp": OptimizerSpec(
        "pytorch_optimizer:AdamP",
        "arXiv:2006.08217, Algorithm 2",
        {"betas": (0.9, 0.999), "eps": 1e-8, "delta": 0.1, "wd_ratio": 0.1},
        from_full_weight="norms and products of weight, gradient and update",
        counters=_COUNT,
    ),
    "adamw": OptimizerSpec(
        "torch.optim:AdamW", "arXiv:1711.05101, Algorithm 2", {"betas": (0.9, 0.999), "eps": 1e-8, "fused": True}
    ),
    "adamw_8bit": OptimizerSpec(
        "raylm.optim.bnb_8bit:AdamW",
        "arXiv:1711.05101, Algorithm 2; arXiv:2110.02861",
        {"betas": (0.9, 0.999), "eps": 1e-8, "min_8bit_size": 4096},
        state="2 (8-bit)",
        eight_bit=2,
        from_full_weight="blocks of 256 elements with a scale each",
        note="runs on CPUs too. Parameters with fewer than min_8bit_size elements keep fp32 state.",
    ),
    "adan": OptimizerSpec(
        "pytorch_optimizer:Adan",
        "arXiv:2208.06677, Algorithm 1",
        {"betas": (0.98, 0.92, 0.99), "eps": 1e-8, "foreach": False},
        learning_rates=(5e-6, 5e-4),
        state="4",
        counters=_COUNT,
        note="betas are 1 minus the paper's. Decay divides the weight by 1 + learning rate x decay.",
    ),
    "ademamix": OptimizerSpec(
        "pytorch_optimizer:AdEMAMix",
        "arXiv:2409.03137, Algorithm 1",
        {"betas": (0.9, 0.999, 0.9999), "alpha": 5.0, "eps": 1e-8, "weight_decouple": True},
        state="3",
        counters=_COUNT,
        note="set t_alpha_beta3 to the number of steps for the paper's alpha and beta3 warmup.",
    ),
    "apollo": OptimizerSpec(
        "raylm.optim.matrix_optimizers:Apollo",
        "arXiv:2412.05270, Algorithm 1",
        {
            "betas": (0.9, 0.999),
            "eps": 1e-8,
            "rank": 128,
            "interval_steps": 200,
            "scale": 1.0,
            "scale_type": "channel",
            "max_growth": 1.01,
        },
        learning_rates=(1e-5, 1e-3),
        state="2 (rank x longer side) + rank x shorter",
        from_full_weight="projections of the gradient, its channels' and its update's norms",
        group_hidden=True,
        mixes_rows=True,
        note="only for matrices inside decoder blocks; other parameters use AdamW. For APOLLO-Mini, set rank=1, "
        "scale_type=tensor and scale=11.3.",
    ),
    "came": OptimizerSpec(
        "pytorch_optimizer:CAME",
        "arXiv:2307.02047, Algorithm 2",
        {"betas": (0.9, 0.999, 0.9999), "eps1": 1e-30, "eps2": 1e-16, "clip_threshold": 1.0},
        learning_rates=(1e-7, 1e-5),  # without bias correction, step t is about 100 / sqrt(t) times Adam's
        state="1 + 2 (rows + columns)",
        from_full_weight="rows, columns, norm of the update",
    ),
    "galore": OptimizerSpec(
        "raylm.optim.matrix_optimizers:GaLore",
        "arXiv:2403.03507, Algorithm 2",
        {"betas": (0.9, 0.999), "eps": 1e-8, "rank": 128, "interval_steps": 200, "scale": 0.25},
        learning_rates=(1e-5, 1e-3),
        state="2 (rank x longer side) + rank x shorter",
        from_full_weight="singular vectors of the gradient",
        group_hidden=True,
        mixes_rows=True,
        note="only for matrices inside decoder blocks; other parameters use AdamW.",
    ),
    "lamb": OptimizerSpec(
        "raylm.optim.elementwise:Lamb",
        "arXiv:1904.00962, Algorithm 2",
        {"betas": (0.9, 0.999), "eps": 1e-6},
        learning_rates=(1e-5, 1e-3),
        family="relative",
        from_full_weight="norms of weight and update",
    ),
    "lars": OptimizerSpec(
        "pytorch_optimizer:LARS",
        "arXiv:1708.03888, Algorithm 1",
        {"momentum": 0.9, "trust_coefficient": 1e-3},
        learning_rates=(1e-3, 0.1),
        family="relative",
        decay="L2",
        state="1",
        from_full_weight="norms of weight and gradient",
        note="the learning rate multiplies the momentum. Vectors use plain momentum.",
    ),
    "lion": OptimizerSpec(
        "pytorch_optimizer:Lion",
        "arXiv:2302.06675, Algorithm 2",
        {"betas": (0.9, 0.99)},
        learning_rates=(1e-7, 3e-05),
        state="1",
    ),
    "lion_8bit": OptimizerSpec(
        "raylm.optim.bnb_8bit:Lion",
        "arXiv:2302.06675, Algorithm 2; arXiv:2110.02861",
        {"betas": (0.9, 0.99), "min_8bit_size": 4096},
        learning_rates=(1e-7, 3e-05),
        state="1 (8-bit)",
        eight_bit=1,
        from_full_weight="blocks of 256 elements with a scale each",
        note="runs on CPUs too. Parameters with fewer than min_8bit_size elements keep fp32 state.",
    ),
    "muon": OptimizerSpec(
        "raylm.optim.matrix_optimizers:Muon",
        "arXiv:2502.16982, Algorithm 1",
        {"momentum": 0.95, "nesterov": True, "ns_steps": 5, "betas": (0.9, 0.999), "eps": 1e-8},
        state="1",
        from_full_weight="the matrix, which is orthogonalized",
        group_hidden=True,
        mixes_rows=True,
        note="only for matrices inside decoder blocks; other parameters use AdamW with the same learning rate.",
    ),
    "nadam": OptimizerSpec(
        "torch.optim:NAdam",
        "Dozat, ICLR workshop 2016, Algorithm 8",
        {"betas": (0.9, 0.999), "eps": 1e-8, "momentum_decay": 0.004, "decoupled_weight_decay": True},
    ),
    "novograd": OptimizerSpec(
        "pytorch_optimizer:NovoGrad",
        "arXiv:1905.11286, Algorithm 1",
        {"betas": (0.95, 0.98), "eps": 1e-8},
        learning_rates=(1e-5, 1e-3),
        family="sgd",
        decay="L2",
        state="1",
        from_full_weight="the gradient's norm",
        note="decay is added to the normalized gradient, as in the paper.",
    ),
    "radam": OptimizerSpec(
        "torch.optim:RAdam",
        "arXiv:1908.03265, Algorithm 2",
        {"betas": (0.9, 0.999), "eps": 1e-8, "decoupled_weight_decay": True},
    ),
    "rmsprop": OptimizerSpec(
        "torch.optim:RMSprop",
        "Tieleman and Hinton, lecture 6e, 2012",
        {"alpha": 0.99, "eps": 1e-8},
        learning_rates=(1e-7, 1e-4),  # without bias correction, its early steps are up to ten times Adam's
        decay="L2",
        state="1",
    ),
    "schedulefree_adamw": OptimizerSpec(
        "pytorch_optimizer:ScheduleFreeAdamW",
        "arXiv:2405.15682, Algorithm 1",
        {"betas": (0.9, 0.999), "eps": 1e-8},
        learning_rates=(2e-6, 3e-4),
        counters=("step", "weight_sum", "lr_max"),
        averages=True,
    ),
    "schedulefree_sgd": OptimizerSpec(
        "pytorch_optimizer:ScheduleFreeSGD",
        "arXiv:2405.15682, equations 1 to 3",
        {"momentum": 0.9},
        learning_rates=(1e-3, 1.0),
        family="sgd",
        decay="L2",
        state="1",
        counters=("step", "weight_sum", "lr_max"),
        averages=True,
    ),
    "sgd": OptimizerSpec(
        "torch.optim:SGD",
        "Sutskever et al., ICML 2013",
        {"momentum": 0.9},
        learning_rates=(1e-4, 0.1),
        family="sgd",
        decay="L2",
        state="1",
        note="the learning rate multiplies the momentum.",
    ),
    "sgdp": OptimizerSpec(
        "pytorch_optimizer:SGDP",
        "arXiv:2006.08217, Algorithm 1",
        {"momentum": 0.9, "delta": 0.1, "wd_ratio": 0.1},
        learning_rates=(1e-4, 0.1),
        family="sgd",
        state="1",
        from_full_weight="norms and products of weight, gradient and update",
        note="decay is divided by 1 - momentum, as in the authors' code.",
    ),
    "soap": OptimizerSpec(
        "raylm.optim.soap:Soap",
        "arXiv:2409.11321, Algorithm 3",
        {"betas": (0.95, 0.95), "eps": 1e-8, "precondition_frequency": 10, "max_precondition_dim": 10000},
        state="2 + 2 (rows x rows + columns x columns)",
        from_full_weight="products of the matrix with itself, and their eigenvectors",
        mixes_rows=True,
        counters=_COUNT,
        note="dimensions above max_precondition_dim aren't preconditioned. The first step only computes the bases.",
    ),
    "sophia": OptimizerSpec(
        "raylm.optim.elementwise:Sophia",
        "arXiv:2305.14342, Algorithms 2 and 3",
        {"betas": (0.96, 0.99), "gamma": 0.05, "eps": 1e-12, "hessian_interval_steps": 10},
        learning_rates=(5e-7, 5e-05),
        estimates_curvature=True,
        note="Sophia-G: estimates curvature with an extra pass over the batch every hessian_interval_steps steps.",
    ),
    "yogi": OptimizerSpec(
        "pytorch_optimizer:Yogi",
        "Zaheer et al., NeurIPS 2018, Algorithm 2",
        {"betas": (0.9, 0.999), "initial_accumulator": 1e-6, "eps": 1e-3},
        learning_rates=(1e-5, 1e-3),
        counters=_COUNT,
    ),
}

for _name in ("adamw_8bit", "lion_8bit"):
    _spec = OPTIMIZERS[_name]
    _note = f"{_name} with paged state, which the CUDA driver moves between GPU and host memory."
    OPTIMIZERS[f"paged_{_name}"] = replace(_spec, options={**_spec.options, "is_paged": True}, note=_note)


_OTHER_NAMES = {
    "adamwschedulefree": "schedulefree_adamw",
    "sgdschedulefree": "schedulefree_sgd",
    "lion32bit": "lion",
    "adamwtorch": "adamw",
    "adamwtorchfused": "adamw",
    "adamwbnb8bit": "adamw_8bit",
    "pagedadamw32bit": "adamw",
    "galoreadamw": "galore",
    "apolloadamw": "apollo",
}
"""Other libraries' names, lowercased and without separators -> the name to suggest."""


def is_own_optimizer(name: str) -> bool:
    """Returns whether `optimizer.name` refers to the user's code."""
    return ":" in name


def get_optimizer_spec(name: str) -> OptimizerSpec:
    """Returns an optimizer's properties, without importing it. Raises ConfigError for an unknown name."""
    if is_own_optimizer(name):
        return OptimizerSpec(name, source="", options={}, from_full_weight="anything", counters=_COUNT)
    if name not in OPTIMIZERS:
        spelled = _find_built_in(name) or name.lower()
        remedy = f"{suggest_name(spelled, OPTIMIZERS)} For your own, write file.py:Class or package.module:Class."
        raise ConfigError("optimizer.name", f"{name!r} is not an optimizer.", remedy)
    return OPTIMIZERS[name]


@contextmanager
def suggest_built_in(name: str) -> Iterator[None]:
    """Adds advice to a ConfigError about a user's optimizer, if raylm has one with the same name as its class."""
    try:
        yield
    except ConfigError as error:
        built_in = _find_built_in(re.split(r"[:.]", remove_fingerprint(name))[-1])
        if is_own_optimizer(name) and built_in and not error.overrides:
            error.replace_remedy(f"Set optimizer={built_in} to use the built-in version. {error.remedy}".strip())
        raise


def _find_built_in(name: str) -> str | None:
    names = {known.replace("_", ""): known for known in OPTIMIZERS} | _OTHER_NAMES
    return names.get(re.sub(r"[-_]", "", name.lower()))


def supports_strategy(name: str, strategy: str) -> bool:
    """Returns whether an optimizer supports a strategy. With ZeRO, averaged weights are not available during
    updates."""
    return strategy != "deepspeed" or not get_optimizer_spec(name).averages
