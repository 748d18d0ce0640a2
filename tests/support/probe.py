"""Runs the startup probe on a model that a test has built itself."""

from raylm.config.shared import ModelConfig
from raylm.objectives.module import LossModule
from raylm.objectives.probe import ModelProbe
from raylm.objectives.roles import POLICY, ModelUse


def start_probe(module: LossModule, precision: str = "fp32", *, max_seq_len: int | None = None) -> ModelProbe:
    """Measures a model's logits, and returns a probe that raises an error instead of switching the attention."""
    use = ModelUse(POLICY, ModelConfig(path="model", attention="segments"), max_seq_len)
    probe = ModelProbe(module, use, next(module.parameters()).device, precision)
    probe.check_reference()
    return probe
