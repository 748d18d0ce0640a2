"""Optimizers as users write them. Tests name them by this file's path, or pass the classes."""

import torch
from torch.optim import Optimizer


class Stateful(Optimizer):
    """Keeps a tensor named like raylm's moving average, an int and a float, and needs whole weights for its norm."""

    def __init__(self, params, lr, beta=0.8, weight_decay=0.3):
        super().__init__(params, {"lr": lr, "beta": beta, "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self):
        for group, p in self.list_trained():
            state = self.state[p]
            if not state:
                state.update(step=0, norm=0.0, ema=torch.zeros_like(p))
            state["step"] += 1
            state["norm"] = 0.9 * state["norm"] + 0.1 * p.grad.norm().item()
            state["ema"].lerp_(p.grad, 1 - group["beta"])
            scale = group["lr"] / (1 - group["beta"] ** state["step"]) / (state["norm"] + 1e-2)
            p.data = p.data * (1 - group["lr"] * group["weight_decay"]) - scale * state["ema"]

    def list_trained(self):
        return [(group, p) for group in self.param_groups for p in group["params"] if p.grad is not None]


class Sgd(Stateful):
    @torch.no_grad()
    def step(self):
        for group, p in self.list_trained():
            p.sub_(self.compute_direction(group, p), alpha=group["lr"])

    def compute_direction(self, group, p):
        return p.grad


class CountsSteps(Sgd):
    """Counts steps in its groups, and has a `step` of its own in each weight's state."""

    def step(self):
        for group in self.param_groups:
            group["step"] = group.get("step", 0) + 1
        super().step()

    def compute_direction(self, group, p):
        self.state[p]["step"] = self.state[p].get("step", 0) + 2
        return p.grad * self.state[p]["step"] / group["step"] ** 2


class SwitchesLate(CountsSteps):
    def compute_direction(self, group, p):
        if group["step"] == 20:
            group["phase"] = "late"
        return p.grad


class NeedsRank(Sgd):
    """Only updates as many rows as its group's rank, if there is one."""

    def __init__(self, params, lr, **defaults):
        Optimizer.__init__(self, params, {"lr": lr, **defaults})

    def compute_direction(self, group, p):
        direction = p.grad.clone()
        direction[group.get("rank", len(p)) :] = 0
        return direction


class CountsInGroup(Sgd):
    """Counts updated weights instead of steps. The count matters only after the toy steps."""

    def compute_direction(self, group, p):
        group["step"] = group.get("step", 0) + 1
        return p.grad / (1 + group["step"] // 1000)


class CountsInAttribute(Sgd):
    def compute_direction(self, group, p):
        self.count = getattr(self, "count", 0) + 1
        return p.grad / (1 + self.count // 1000)


class StateFromConstructor(Sgd):
    def __init__(self, params, lr):
        super().__init__(params, lr)
        for group in self.param_groups:
            for p in group["params"]:
                self.state[p]["scale"] = 2.0

    def compute_direction(self, group, p):
        return self.state[p].get("scale", 1.0) * p.grad


class KeepsNorm(Sgd):
    """Keeps a count on the CPU, and a norm on the weight's device."""

    def compute_direction(self, group, p):
        self.state[p].setdefault("step", torch.tensor(0.0)).add_(1)
        return p.grad / self.state[p].setdefault("norm", p.new_zeros(())).add_(p.grad.norm())


class KeepsList(Sgd):
    def compute_direction(self, group, p):
        self.state[p].setdefault("history", []).append(p.grad.norm().item())
        return p.grad


class WrapsAnother(Optimizer):
    def __init__(self, params, lr):
        super().__init__(params, {"lr": lr})
        self.inner = torch.optim.Adam(self.param_groups)

    def step(self):
        self.inner.step()


class GlobalNorm(Sgd):
    def compute_direction(self, group, p):
        return p.grad / torch.nn.utils.get_total_norm([other.grad for _, other in self.list_trained()])


class KeepsGradient(Sgd):
    def compute_direction(self, group, p):
        previous = self.state[p].get("previous", 0)
        self.state[p]["previous"] = p.grad
        return p.grad + previous


class Noisy(Sgd):
    def compute_direction(self, group, p):
        return p.grad + 0.01 * torch.randn_like(p)


class ShrinksFrozen(Sgd):
    def list_trained(self):
        return [(group, p) for group in self.param_groups for p in group["params"]]

    def compute_direction(self, group, p):
        return p if p.grad is None else p.grad


class FirstGroupOnly(Stateful):
    def list_trained(self):
        return [(group, p) for group, p in super().list_trained() if group is self.param_groups[0]]


class NeedsValues(Sgd):
    """Keeps a copy of the gradient, and a number for each row."""

    def compute_direction(self, group, p):
        if not p.grad.isnan().any():
            self.state[p].update(last=p.grad.flatten().clone(), rows=p.grad.reshape(len(p), -1).sum(1))
        return p.grad


class ReplacesState(Sgd):
    def compute_direction(self, group, p):
        self.state[p] = {"last": p.grad.clone()}
        return p.grad


class DropsFrozen(Sgd):
    def __init__(self, groups, lr):
        super().__init__([{**group, "params": [p for p in group["params"] if p.requires_grad]} for group in groups], lr)
