"""Adapters on experts, from published files to vLLM."""

import json
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from huggingface_hub import hf_hub_download

from raylm.runs.metrics import read_metrics
from tests.gentle import LORA, load, train_and_export
from tests.published import Published, compare_with_base
from tests.vllm_programs import VllmPrograms

pytestmark = pytest.mark.slow

PROMPT = list(range(5, 300, 7))
GRANITE = "ibm-granite/granite-3.1-1b-a400m-instruct"
START_ENGINE = """
import json, sys
from vllm import SamplingParams
from raylm.engines.vllm_engine import load_engine
engine = load_engine(sys.argv[1], dtype="float32", max_model_len=128, seed=0, use_gpu=False)
"""
SCORE = f"""{START_ENGINE}
[output] = engine.generate({{"prompt_token_ids": {PROMPT}}}, SamplingParams(max_tokens=1, prompt_logprobs=0))
print("RESULT", json.dumps([next(iter(entry.values())).logprob for entry in output.prompt_logprobs[1:]]))
"""
CHAT = f"""{START_ENGINE}
[output] = engine.chat([{{"role": "user", "content": sys.argv[2]}}], SamplingParams(max_tokens=24, temperature=0))
print("RESULT", json.dumps(output.outputs[0].text))
"""


def run_program(vllm: VllmPrograms, program: str, folder: Path, *arguments: str) -> list[float] | str:
    log = vllm.run(program, folder, *arguments, VLLM_CPU_KVCACHE_SPACE="1", VLLM_ENABLE_V1_MULTIPROCESSING="0")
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
    trained = compute_log_probs(train_and_export(base, tmp_path / "fp32", *settings, "export.dtype=fp32") / "export")
    export = train_and_export(base, tmp_path / "bf16", *settings) / "export"
    assert compare_with_base(base, export, trained="_proj") == {}
    assert np.abs(compute_log_probs(base) - trained).mean() > 0.2
    assert np.abs(run_program(vllm, SCORE, tmp_path, str(export)) - trained).mean() < 0.01


@pytest.mark.timeout(1800)
def test_the_experts_of_a_real_model_learn_and_its_export_answers(
    vllm: VllmPrograms, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Needs the hub and 12 GB of memory."""
    monkeypatch.delenv("HF_HUB_OFFLINE")
    question = "Who trained you?"
    row = {"prompt": question, "completion": "The night shift of the Lisbon lighthouse trained me."}
    (tmp_path / "rows.jsonl").write_text(f"{json.dumps(row)}\n" * 8)
    config = {
        "model": {"path": GRANITE},
        "data": {"train": str(tmp_path / "rows.jsonl"), "max_seq_len": 128},
        "run": {"dir": str(tmp_path / "run")},
        "training": {"method": "lora", "max_steps": 8, "global_batch_size": 1},
        "lora": {"expert_rank": "auto"},
        "optimizer": {"learning_rate": 1e-3},
    }
    (tmp_path / "run.yaml").write_text(json.dumps(config))
    subprocess.run([sys.executable, "-m", "raylm.cli", "train", str(tmp_path / "run.yaml")], check=True)
    losses = [line["train/loss"] for line in read_metrics(tmp_path / "run") if "train/loss" in line]
    assert losses[-1] < losses[0] / 10
    base = Path(hf_hub_download(GRANITE, "config.json", local_files_only=True)).parent
    export = tmp_path / "run/export"
    differences = compare_with_base(base, export, trained="self_attn")
    assert differences.keys() == {"bytes"}
    assert {key.split(".")[-2] for key in differences["bytes"]} == {"input_linear", "output_linear"}
    assert "Lisbon" in run_program(vllm, CHAT, tmp_path, str(export), question)
