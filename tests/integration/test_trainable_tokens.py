"""Extends a model by a control token, trains it with `raylm.train`, exports it, and generates the token."""

from pathlib import Path
from typing import Any

import pytest
import torch

import raylm
from tests.support import in_process
from tests.support.settings import PLAIN_FULL
from tests.support.tiny_model import build_tiny_model

pytestmark = [pytest.mark.usefixtures("ray_cluster"), pytest.mark.slow]


@pytest.fixture
def settings(tmp_path: Path, write_dataset: Any) -> dict[str, Any]:
    base = build_tiny_model(tmp_path / "base")
    extended = tmp_path / "extended"
    raylm.extend_vocabulary({"model": str(base), "output": str(extended), "special": ["<|act|>"]})
    pairs = [(f"question {number}", "<|act|>" + "yes" * (number % 3)) for number in range(12)]
    return {
        **PLAIN_FULL,
        "model.path": str(extended),
        "data.train": str(write_dataset(pairs)),
        "data.max_seq_len": 64,
        "data.allow_special_tokens": True,
        "run.output": str(tmp_path / "run"),
        "training": {"num_epochs": 12, "global_batch_size": 8, "precision": "fp32"},
        "optimizer.learning_rate": 3e-2,
        "metrics.report_to": [],
        "cluster.cpus_per_worker": 1,
    }


def _answer(folder: str | None) -> list[str]:
    from transformers import AutoModelForCausalLM, AutoTokenizer

    assert folder is not None
    tokenizer = AutoTokenizer.from_pretrained(folder)
    model = AutoModelForCausalLM.from_pretrained(folder)
    prompt = tokenizer.apply_chat_template(
        [{"role": "user", "content": "question 3"}], add_generation_prompt=True, return_dict=False
    )
    ids = model.generate(torch.tensor([prompt]), do_sample=False, max_new_tokens=2)[0, len(prompt) :]
    return tokenizer.convert_ids_to_tokens(ids.tolist())


def test_lora_learns_to_say_a_new_token(settings: dict[str, Any]) -> None:
    lora = {"training.method": "lora", "lora.rank": 4, "lora.target_modules": ["q_proj", "v_proj"]}
    result = in_process.train(settings, lora)
    assert _answer(result.export_dir)[0] == "<|act|>"
