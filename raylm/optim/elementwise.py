"""Optimizers that the installed libraries do not have, or implement incorrectly.

In pytorch-optimizer 4.1.0, Adam-mini partitions parameters as in the first version of the paper. LAMB does not correct
the bias of the second moment, applies weight decay outside the trust ratio and limits the norm of the weight to 10. Of
Sophia, there is only Sophia-H.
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
    """Updates one parameter at a time. The table (optim/registry.py) has the options of each rule and their
    defaults."""

    def __init__(
        self, params: Iterable[Tensor] | Iterable[dict[str, Any]], lr: float, weight_decay: float = 0.0, **options: Any
    ) -> None:
        """Raises ValueError for an option outside its range."""
        for name, value in options.items():
            if name == "betas" and (len(value) != 2 or not all(0 <= beta < 1 for beta in value)):
                raise ValueError(f"betas must be two numbers from 0 to below 1, not {list(value)}")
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
    """Returns the update of Adam for a learning rate of 1. `state` holds the moments. Source: arXiv:1412.6980,
    Algorithm 1."""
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
    """arXiv:2406.16793, Algorithms 1 and 3: one second moment for each block of Hessian structure.

    A matrix has one for each row. Rows are outputs or tokens if weights are stored as in torch.nn.Linear, and inputs in
    GPT-2 and GPT-OSS. Queries and keys have one for each head of `block_rows` rows. A vector has one.
    """

    def update(self, group: dict[str, Any], parameter: Tensor, gradient: Tensor, state: dict[str, Any]) -> None:
        """Applies Adam with the mean of the squared gradients of each block as its second moment."""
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
    """arXiv:1904.00962, Algorithm 2, with phi as the identity function."""

    def update(self, group: dict[str, Any], parameter: Tensor, gradient: Tensor, state: dict[str, Any]) -> None:
        """Applies Adam's update with weight decay, scaled by the trust ratio: weight norm / update norm."""
        direction = compute_adam_direction(group, gradient, state).add_(parameter, alpha=group["weight_decay"])
        weight_norm = parameter.norm()
        norm = direction.norm()
        ratio = torch.where((weight_norm > 0) & (norm > 0), weight_norm / norm, 1.0)
        parameter.addcmul_(direction, ratio, value=-group["lr"])


class Sophia(UpdateRule):
    """Sophia-G: arXiv:2305.14342, Algorithm 3 with the estimator of Algorithm 2 (Gauss-Newton-Bartlett).

    The size of an update is the learning rate if the momentum is larger than gamma x curvature, and smaller otherwise.
    A callback estimates the curvature (training/callbacks/hessian.py): it sets `num_sampled_labels` for a step, which
    then has the gradients of the mean loss over these labels, and changes only the estimate.
    """

    def update(self, group: dict[str, Any], parameter: Tensor, gradient: Tensor, state: dict[str, Any]) -> None:
        """Updates the estimate of the Hessian's diagonal if `num_sampled_labels` is set, and otherwise the
        parameter."""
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
