"""From the user's config, through the plan, to vLLM's command line."""

import json
import shlex
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from tests.serving.in_process import make_plan
from tests.support.tiny_model import build_thinking_model


def plan_options(model: Path, settings: dict[str, Any], *, num_gpus: int = 0) -> dict[str, str]:
    """Returns the word after each option."""
    [summary] = make_plan({"model": str(model), **settings}, num_gpus=num_gpus).summarize()["models"]
    return dict(pairwise(shlex.split(summary["vllm"])))


@pytest.mark.parametrize(
    ("settings", "option", "value"),
    [
        ({"name": "mine"}, "--served-model-name", "mine"),
        ({"precision": "fp16"}, "--dtype", "float16"),
        ({"max_seq_len": 64}, "--max-model-len", "64"),
        ({"kv_cache_gib": 0.5}, "--kv-cache-memory-bytes", "536870912"),
        ({"max_num_seqs": 3}, "--max-num-seqs", "3"),
        ({"tool_call_parser": "mistral"}, "--tool-call-parser", "mistral"),
        ({"tool_call_parser": "none"}, "--tool-call-parser", None),
    ],
)
def test_a_setting_reaches_vllm(
    served_model_dir: Path, settings: dict[str, Any], option: str, value: str | None
) -> None:
    assert plan_options(served_model_dir, settings).get(option) == value


@pytest.mark.parametrize(("num_gpus", "method"), [(0, "ngram"), (1, "ngram_gpu")])
def test_every_speculation_setting_reaches_vllm(served_model_dir: Path, num_gpus: int, method: str) -> None:
    lookup = {"num_speculative_tokens": 9, "prompt_lookup_min": 3, "prompt_lookup_max": 7}
    settings = {"speculation": {"method": "ngram", "off_above": 5, **lookup}}
    found = json.loads(plan_options(served_model_dir, settings, num_gpus=num_gpus)["--speculative-config"])
    assert found == {"method": method, "num_speculative_tokens_per_batch_size": [[1, 5, 9], [6, 6, 0]], **lookup}


@pytest.mark.parametrize(
    ("num_gpus", "extension"), [(0, "raylm.engines.patches.cpu_lora.CpuLoraWorkerExtension"), (1, None)]
)
def test_adapters_and_a_draft_reach_vllm_together(
    served_model_dir: Path, tiny_model_dir: Path, adapter_root: Path, num_gpus: int, extension: str | None
) -> None:
    speculation = {"method": "draft_model", "model": str(tiny_model_dir)}
    settings = {"adapters": str(adapter_root), "max_loras": 3, "max_lora_rank": 20, "speculation": speculation}
    options = plan_options(served_model_dir, settings, num_gpus=num_gpus)
    assert (options["--max-loras"], options["--max-lora-rank"]) == ("3", "32")
    assert json.loads(options["--speculative-config"])["model"] == str(tiny_model_dir)
    assert options.get("--worker-extension-cls") == extension


def test_a_template_keeps_the_users_generation_settings(served_model_dir: Path) -> None:
    settings = {"template": "chatml", "engine.override_generation_config": {"top_k": 3, "eos_token_id": 77}}
    found = json.loads(plan_options(served_model_dir, settings)["--override-generation-config"])
    assert found == {"top_k": 3, "eos_token_id": [2, 0, 77]}  # the template's, the model's and the user's


def test_a_separate_tokenizer_decides_the_reasoning_parser(served_model_dir: Path, tmp_path: Path) -> None:
    options = plan_options(served_model_dir, {"engine.tokenizer": str(build_thinking_model(tmp_path))})
    assert options["--reasoning-parser"] == "qwen3"
