"""Runs on a bf16 base whose changes are about as small as a step of bf16."""

from pathlib import Path
from typing import Any

import torch
import transformers
import yaml
from peft import PeftModel
from transformers import AutoModelForCausalLM

from tests.support.tiny_model import build_tiny_model
from tests.trainer.support import Rows, make_config, run_in_process

LORA = ("training.method=lora", "lora.rank=4", "lora.dropout=0")
GENTLE = "optimizer.learning_rate=3e-5"
"""With LORA, bf16 loses most of the change, and fp16 much."""


def build_bf16_model(folder: Path, **settings: Any) -> Path:
    """Writes the tiny model in bf16."""
    build_tiny_model(folder, **settings)
    load(folder).bfloat16().save_pretrained(folder)
    return folder


def load(folder: Path) -> Any:
    """Loads a model in fp32 with transformers alone."""
    return AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)


def train_and_export(base: Path, run: Path, *settings: str, seed: int = 0) -> Path:
    """Trains in this process. Returns the run directory, from which `raylm.export` can export again."""
    config = make_config(base, run, "export.enabled=true", *settings)
    run_in_process(config, Rows(seed=seed))
    (run / "config.yaml").write_text(yaml.safe_dump(config.model_dump(mode="json", exclude_unset=True)))
    return run


@torch.no_grad()
def compute_log_probs(folder: Path, ids: list[int], adapter: Path | None = None) -> torch.Tensor:
    """Returns the log-probabilities of all tokens but the first, from Transformers and PEFT alone."""
    (architecture,) = transformers.AutoConfig.from_pretrained(folder).architectures
    model = getattr(transformers, architecture).from_pretrained(folder, dtype=torch.float32)
    if adapter:
        model = PeftModel.from_pretrained(model, adapter)
    return model(input_ids=torch.tensor([ids])).logits[0].log_softmax(-1)[range(len(ids) - 1), ids[1:]]
