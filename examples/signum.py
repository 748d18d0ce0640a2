"""An optimizer of your own: `raylm train ... optimizer=examples/signum.py:Signum learning_rate=1e-4`."""

import torch


class Signum(torch.optim.Optimizer):
    """Moves each weight by the sign of its momentum (arXiv:1802.04434, Algorithm 2)."""

    def __init__(self, params, lr, beta=0.9):
        super().__init__(params, {"lr": lr, "beta": beta})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for p in group["params"]:
                if p.grad is not None:
                    momentum = self.state[p].setdefault("momentum", torch.zeros_like(p))
                    momentum.lerp_(p.grad, 1 - group["beta"])
                    p.sub_(momentum.sign(), alpha=group["lr"])
