"""Speculative decoding on a GPU, where vLLM uses other model runners and drafters than on a CPU.

Run by `make test-gpu`. docs/gpu-status.md says how far these tests have run on a GPU.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from tests.serving.servers import MODEL, running_server
from tests.serving.speculation_support import dflash_head, eagle3_head, prompts
from tests.support.published_models import Published
from tests.support.tiny_model import build_tiny_model, build_tokenizer

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(900)]

ROUNDING = 0.2
"""How far a chosen token's logit may be below the best, in standard deviations. A random token's is about 3."""


def check_server(model: Path, folder: Path, *settings: str) -> float:
    """Checks greedy completions against Transformers, and returns the fraction of drafted tokens that were accepted."""
    asked = prompts(4, 250)
    body = {"model": MODEL, "prompt": asked, "max_tokens": 32, "temperature": 0, "ignore_eos": True}
    with running_server(model, folder, ["max_model_len=128", *settings]) as server:
        response = server.get("/v1/completions", "POST", json={**body, "return_token_ids": True}).raise_for_status()
        metrics = server.metrics()
    reference = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32, device_map="auto")
    for prompt, choice in zip(asked, response.json()["choices"], strict=True):
        ids = torch.tensor([*prompt, *choice["token_ids"]], device=reference.device)
        logits = reference(ids[None]).logits[0, len(prompt) - 1 : -1]
        chosen = logits.gather(1, ids[len(prompt) :, None])[:, 0]
        assert (logits.amax(1) - chosen).max() < ROUNDING * logits.std()
    num_drafted = metrics["vllm:spec_decode_num_draft_tokens_total"]
    assert num_drafted > 0
    return metrics["vllm:spec_decode_num_accepted_tokens_total"] / num_drafted


@pytest.fixture(scope="module")
def llama(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_tiny_model(tmp_path_factory.mktemp("llama") / "model", hidden_size=128, num_hidden_layers=8)


def test_ngrams(llama: Path, tmp_path: Path) -> None:
    check_server(llama, tmp_path, "speculation={method: ngram, prompt_lookup_min: 1, off_above: 8}")


def test_suffixes(llama: Path, tmp_path: Path) -> None:
    check_server(llama, tmp_path, "speculation=suffix")


def test_a_model_accepts_its_own_drafts(llama: Path, tmp_path: Path) -> None:
    assert check_server(llama, tmp_path, "speculation.method=draft_model", f"speculation.model={llama}") > 0.7


@pytest.mark.parametrize(("method", "write"), [("eagle3", eagle3_head), ("dflash", dflash_head)])
def test_a_head(llama: Path, tmp_path: Path, method: str, write: Callable[[Path, Path], str]) -> None:
    head = write(llama, tmp_path / "head")
    check_server(llama, tmp_path, f"speculation.method={method}", f"speculation.model={head}")


def test_qwen_3_5_with_its_mtp_layer(published: Published, tmp_path: Path) -> None:
    check_server(published("qwen3_5"), tmp_path, "speculation.method=mtp", "engine.language_model_only=true")


def test_gemma_4_with_its_assistant(tmp_path: Path) -> None:
    tokenizer = build_tokenizer()
    text: dict[str, Any] = {
        "vocab_size": len(tokenizer),
        "intermediate_size": 128,
        "num_hidden_layers": 2,
        "layer_types": ["sliding_attention", "full_attention"],
        "head_dim": 64,
        "global_head_dim": 128,
        "hidden_size_per_layer_input": 0,
        "vocab_size_per_layer_input": 0,
    }
    configs = {
        "model": AutoConfig.for_model("gemma4_text", hidden_size=128, **text),
        "draft": AutoConfig.for_model(
            "gemma4_assistant", text_config={**text, "hidden_size": 64}, backbone_hidden_size=128
        ),
    }
    for name, config in configs.items():
        AutoModelForCausalLM.from_config(config).save_pretrained(tmp_path / name)
        tokenizer.save_pretrained(tmp_path / name)
    check_server(tmp_path / "model", tmp_path, "speculation.method=mtp", f"speculation.model={tmp_path / 'draft'}")
