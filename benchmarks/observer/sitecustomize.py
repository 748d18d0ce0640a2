"""Logs any trainer's AdamW steps to BENCHMARK_STEPS, without changing its code or making it import PyTorch.

whole_command.py puts this folder on PYTHONPATH, so that each of a command's Python processes runs this file first.
"""

import json
import os
import sys
import time
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType


def observe_steps() -> None:
    """Starts counting the tokens that are embedded with gradients enabled, and logs a line after each step."""
    import torch
    from torch.optim.optimizer import register_optimizer_step_post_hook

    embed = torch.nn.Embedding.forward
    passes: list[tuple[float, int]] = []

    def count_tokens(module: torch.nn.Embedding, ids: torch.Tensor) -> torch.Tensor:
        is_real = type(ids) is torch.Tensor and not module.weight.is_meta  # unlike a memory plan's tensors
        if is_real and torch.is_grad_enabled():
            passes.append((time.time(), ids.numel()))
        return embed(module, ids)

    def log_step(optimizer: torch.optim.Optimizer, *_: object) -> None:
        if not passes or not isinstance(optimizer, torch.optim.AdamW):
            return
        weights = [weight for group in optimizer.param_groups for weight in group["params"]]
        step = {
            "start": passes[0][0],
            "end": time.time(),
            "tokens": sum(count for _, count in passes),
            "trained": sum(weight.numel() for weight in weights if weight.grad is not None),
            "state_bytes": sum(value.nbytes for state in optimizer.state.values() for value in state.values()),
            "threads": torch.get_num_threads(),
            "on_ray": "RAY_RAYLET_PID" in os.environ,
            "raylm": getattr(sys.modules.get("raylm"), "__file__", None),
        }
        passes.clear()
        with open(os.environ["BENCHMARK_STEPS"], "a") as file:
            print(json.dumps(step), file=file)

    torch.nn.Embedding.forward = count_tokens
    register_optimizer_step_post_hook(log_step)


class _TorchLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        observe_steps()


class _TorchFinder:
    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path, target) if name == "torch" else None
        if spec and spec.origin:
            spec.loader = _TorchLoader(name, spec.origin)
        return spec


sys.meta_path.insert(0, _TorchFinder())
