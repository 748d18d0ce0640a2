"""Adapters on experts, from published files to vLLM."""

import json
from pathlib import Path

import numpy as np
import pytest
import torch

from tests.support.published_models import Published, compare_with_base
from tests.support.small_updates import LORA, load, train_and_export
from tests.support.vllm_programs import VllmPrograms

pytestmark = pytest.mark.slow

PROMPT = list(range(5, 300, 7))
SCORE = f"""
import json, sys
from vllm import SamplingParams
from raylm.engines.vllm_engine import load_engine
engine = load_engine(sys.argv[1], dtype="float32", max_model_len=128, seed=0, use_gpu=False)
[output] = engine.generate({{"prompt_token_ids": {PROMPT}}}, SamplingParams(max_tokens=1, prompt_logprobs=0))
print("RESULT", json.dumps([next(iter(entry.values())).logprob for entry in output.prompt_logprobs[1:]]))
"""


def score_with_vllm(vllm: VllmPrograms, model: Path, folder: Path) -> list[float]:
    log = vllm.run(SCORE, folder, str(model), VLLM_CPU_KVCACHE_SPACE="1", VLLM_ENABLE_V1_MULTIPROCESSING="0")
    return json.loads(log.rpartition("RESULT ")[2].splitlines()[0])


@torch.no_grad()
def compute_log_probs(folder: Path) -> np.ndarray:
    ids = torch.tensor(PROMPT)
    return load(folder)(ids[None]).logits[0, :-1].log_softmax(-1).gather(1, ids[1:, None])[:, 0].numpy()


def test_vllm_computes_the_merged_bf16_export_as_the_trainer_did(
    published: Published, vllm: VllmPrograms, tmp_path: Path
) -> None:
    base = published("qwen3_moe")
    settings = (*LORA, "lora.expert_rank=auto", "training.max_steps=4")
    trained = train_and_export(base, tmp_path / "fp32", *settings, "export.dtype=fp32") / "export"
    export = train_and_export(base, tmp_path / "bf16", *settings) / "export"
    assert compare_with_base(base, export, trained="_proj") == {}
    # Rounding can send a token to another expert, so it's checked on the weights rather than on the outputs.
    torch.testing.assert_close(load(export).state_dict(), load(trained).state_dict(), rtol=2**-7, atol=1e-6)
    expected = compute_log_probs(export)
    assert np.abs(compute_log_probs(base) - expected).mean() > 0.2
    assert np.abs(score_with_vllm(vllm, export, tmp_path) - expected).mean() < 0.001
