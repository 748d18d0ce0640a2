"""Adam-mini, LAMB and Sophia-G, implemented as published.

We can't use pytorch-optimizer 4.1.0 for these. Its Adam-mini partitions parameters as in the paper's first version. Its
LAMB skips second-moment bias correction, applies weight decay outside the trust ratio and caps the weight norm at 10.
Its only Sophia variant is Sophia-H.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

_COUNTS = ("rank", "interval_steps", "ns_steps", "hessian_interval_steps")
_SCALE_TYPES = ("channel", "tensor")


class UpdateRule(torch.optim.Optimizer, ABC):
    """Base class for optimizers that update one parameter at a time. Options and defaults are in optim/registry.py."""

    def __init__(
        self, params: Iterable[Tensor] | Iterable[dict[str, Any]], lr: float, weight_decay: float = 0.0, **options: Any
    ) -> None:
        """Raises ValueError for an option outside its range."""
        for name, value in options.items():
            if name == "betas" and (len(value) != 2 or not all(0 <= beta < 1 for beta in value)):
                raise ValueError(f"betas must be two numbers in [0, 1), not {list(value)}")
            if name in _COUNTS and (value < 1 or value != int(value)):
                raise ValueError(f"{name} must be a positive integer, not {value!r}")
            if name == "scale_type" and value not in _SCALE_TYPES:
                raise ValueError(f"scale_type must be {' or '.join(_SCALE_TYPES)}, not {value!r}")
        options |= {name: int(options[name]) for name in _COUNTS if name in options}
        super().__init__(params, {"lr": lr, "weight_decay": weight_decay, **options})

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        """Performs one step."""
        for group in self.param_groups:
            if not group.get("hidden", True):  # MatrixRule updates these groups with AdamW
                continue
            for parameter in group["params"]:
                if parameter.grad is not None:
                    self.update(group, parameter, parameter.grad, self.state[parameter])

    @abstractmethod
    def update(self, group: dict[str, Any], parameter: Tensor, gradient: Tensor, state: dict[str, Any]) -> None:
        """Updates a parameter and its state in place."""


def compute_adam_direction(group: dict[str, Any], gradient: Tensor, state: dict[str, Any]) -> Tensor:
    """Returns Adam's update at learning rate 1 (arXiv:1412.6980, Algorithm 1). `state` holds the moments."""
    if "exp_avg" not in state:
        state["step"] = torch.tensor(0.0)
        state["exp_avg"] = torch.zeros_like(gradient)
        state["exp_avg_sq"] = torch.zeros_like(gradient)
    state["step"] += 1
    count = int(state["step"])
    beta1, beta2 = group["betas"]
    state["exp_avg"].lerp_(gradient, 1 - beta1)
    state["exp_avg_sq"].mul_(beta2).addcmul_(gradient, gradient, value=1 - beta2)
    # The corrections of both biases are in the scalars, which saves passes over the moments.
    correction = 1 - beta1**count
    scale = state["exp_avg_sq"].sqrt().mul_(correction / math.sqrt(1 - beta2**count)).add_(group["eps"] * correction)
    return torch.div(state["exp_avg"], scale, out=scale)


class AdamMini(UpdateRule):
    """Adam with one second moment per Hessian block (arXiv:2406.16793, Algorithms 1 and 3).

    A block is a matrix row, a query or key head (`block_rows` rows), or a whole vector. Rows are outputs or tokens in
    torch.nn.Linear's layout, and inputs in GPT-2 and GPT-OSS.
    """

    def update(self, group: dict[str, Any], parameter: Tensor, gradient: Tensor, state: dict[str, Any]) -> None:
        """Applies Adam, using each block's mean squared gradient as its second moment."""
        num_blocks = 1
        if parameter.ndim > 1:
            num_blocks = math.prod(parameter.shape[:-1]) // group.get("block_rows", 1)
        if "exp_avg" not in state:
            state["step"] = torch.tensor(0.0)
            state["exp_avg"] = torch.zeros_like(parameter)
            state["exp_avg_sq"] = parameter.new_zeros(num_blocks)
        state["step"] += 1
        count = int(state["step"])
        beta1, beta2 = group["betas"]
        state["exp_avg"].lerp_(gradient, 1 - beta1)
        state["exp_avg_sq"].lerp_(gradient.reshape(num_blocks, -1).square().mean(1), 1 - beta2)
        scale = (state["exp_avg_sq"] / (1 - beta2**count)).sqrt_().add_(group["eps"]).mul_(1 - beta1**count)
        parameter.mul_(1 - group["lr"] * group["weight_decay"])
        parameter.view(num_blocks, -1).addcdiv_(
            state["exp_avg"].view(num_blocks, -1), scale[:, None], value=-group["lr"]
        )


class Lamb(UpdateRule):
    """LAMB (arXiv:1904.00962, Algorithm 2), with phi as the identity function."""

    def update(self, group: dict[str, Any], parameter: Tensor, gradient: Tensor, state: dict[str, Any]) -> None:
        """Applies Adam's update with weight decay, scaled by the trust ratio: weight norm / update norm."""
        direction = compute_adam_direction(group, gradient, state).add_(parameter, alpha=group["weight_decay"])
        weight_norm = parameter.norm()
        norm = direction.norm()
        ratio = torch.where((weight_norm > 0) & (norm > 0), weight_norm / norm, 1.0)
        parameter.addcmul_(direction, ratio, value=-group["lr"])


class Sophia(UpdateRule):
    """Sophia-G (arXiv:2305.14342, Algorithm 3), with the Gauss-Newton-Bartlett estimator (Algorithm 2).

    Updates are clipped to the learning rate wherever momentum exceeds gamma x curvature. To estimate the curvature,
    trainer/callbacks/hessian.py sets `num_sampled_labels` and takes a step with the mean loss's gradients over those
    labels. That step changes only the estimate.
    """

    def update(self, group: dict[str, Any], parameter: Tensor, gradient: Tensor, state: dict[str, Any]) -> None:
        """Updates the parameter, or only its Hessian diagonal estimate if `num_sampled_labels` is set."""
        if "hessian" not in state:
            state["exp_avg"] = torch.zeros_like(parameter)
            state["hessian"] = torch.zeros_like(parameter)
        beta1, beta2 = group["betas"]
        if num_labels := group.get("num_sampled_labels"):
            state["hessian"].mul_(beta2).addcmul_(gradient, gradient, value=(1 - beta2) * num_labels)
            return
        momentum = state["exp_avg"].lerp_(gradient, 1 - beta1)
        scale = (state["hessian"] * group["gamma"]).clamp_(min=group["eps"])
        parameter.mul_(1 - group["lr"] * group["weight_decay"])
        parameter.add_((momentum / scale).clamp_(-1, 1), alpha=-group["lr"])
