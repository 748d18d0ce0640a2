"""The automatic tensor parallelism, for published models on described machines."""

import logging
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM

from raylm.cluster.hardware import Gpu, Hardware
from raylm.cluster.placement import Node
from raylm.config.generate import GenerateConfig
from raylm.config.serving import ModelArgs, ServeConfig
from raylm.engines.footprint import estimate_footprint, read_footprint
from raylm.engines.tensor_parallel import plan_split
from raylm.errors import ModelError
from raylm.inference.fit import fit_models
from raylm.models.files.opened import open_model
from raylm.runs.resolve import resolve_model
from raylm.serving.checks import check_weights_fit
from raylm.serving.plan import ServePlan, plan_server
from raylm.serving.upgrade import check_upgrade
from tests.support.machines import write_model
from tests.support.tiny_model import build_tiny_model

GIB = 2**30
H100 = Hardware(Gpu("H100", 79 * GIB), (8,), (8,))
L4 = Hardware(Gpu("L4", 22 * GIB), (8,), (8,))
LLAMA_8B = {
    "model_type": "llama",
    "num_key_value_heads": 8,
    "intermediate_size": 14336,
    "max_position_embeddings": 131072,
}
LLAMA_70B = LLAMA_8B | {"hidden_size": 8192, "num_attention_heads": 64, "num_hidden_layers": 80}
QWEN_7B = LLAMA_8B | {"hidden_size": 3584, "num_attention_heads": 28, "num_key_value_heads": 4}
AWQ = {"quantization_config": {"quant_method": "awq", "group_size": 128}}
BNB = {"quantization_config": {"quant_method": "bitsandbytes", "load_in_4bit": True}, "vocab_size": 128256}


@pytest.mark.parametrize(
    ("config", "gib", "arguments", "hardware", "size", "fits"),
    [
        (LLAMA_8B, 15, {}, L4, 1, True),
        (LLAMA_8B, 15, {"max_model_len": 65536}, L4, 2, True),
        (LLAMA_8B, 15, {"max_model_len": 32768, "kv_cache_dtype": "fp8"}, L4, 1, True),
        (LLAMA_8B, 15, {"kv_cache_memory_bytes": 12 * GIB}, L4, 4, True),
        (LLAMA_8B, 15, {"gpu_memory_utilization": 0.5}, L4, 2, True),
        (LLAMA_8B, 15, {"dtype": "float32"}, L4, 2, True),
        (LLAMA_8B | {"dtype": "float32"}, 30, {}, L4, 1, True),
        (LLAMA_70B, 132, {}, H100, 4, True),
        (LLAMA_70B, 132, {"quantization": "fp8"}, H100, 2, True),
        (LLAMA_70B, 132, {"quantization": "bitsandbytes"}, H100, 1, True),
        (LLAMA_8B | BNB, 5, {}, L4, 1, True),
        (LLAMA_70B | BNB, 37, {}, H100, 4, True),
        (LLAMA_70B | AWQ, 37, {"quantization": "awq"}, L4, 4, True),
        (LLAMA_70B | AWQ | {"intermediate_size": 29568}, 37, {}, L4, 1, False),
        (LLAMA_70B, 132, {}, replace(H100, free_gpus=(0,)), 4, True),
        (LLAMA_70B, 132, {}, replace(L4, total_gpus=(4, 4)), 4, False),
        (LLAMA_70B, 132, {"distributed_executor_backend": "ray"}, replace(L4, total_gpus=(4, 4)), 8, True),
        ({"model_type": "gemma3_text"}, 10, {}, L4, 1, True),
        ({"model_type": "gemma3_text"}, 10, {}, replace(L4, gpu=Gpu("no bf16", 22 * GIB, (7, 5))), 2, True),
        (LLAMA_8B, 15, {}, replace(H100, gpu=Gpu("H100", GIB, idle_bytes=80 * GIB)), 1, False),
        (QWEN_7B, 100, {}, L4, 4, False),
        (LLAMA_70B, 132, {}, replace(H100, gpu=None), 1, True),
        ({"model_type": "unheard_of"}, 132, {}, H100, 1, True),
        (LLAMA_70B | {"model_type": "unheard_of"}, 132, {}, H100, 4, True),
    ],
)
def test_the_smallest_size_that_fits_is_chosen(
    config: dict[str, Any],
    gib: int,
    arguments: dict[str, Any],
    hardware: Hardware,
    size: int,
    fits: bool,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    assert plan_split(write_model(tmp_path, config, gib), arguments, hardware).size == size
    assert any(record.levelno == logging.WARNING for record in caplog.records) != fits


def test_a_draft_counts_and_must_be_divisible_too(tmp_path: Path) -> None:
    draft = {"speculative_config": {"model": write_model(tmp_path / "draft", QWEN_7B, 2)}}
    assert plan_split(write_model(tmp_path, LLAMA_8B, 15), draft, L4).size == 2
    assert plan_split(write_model(tmp_path, LLAMA_70B, 132), draft, L4).size == 4


def test_the_footprint_matches_transformers_weights_and_cache(tmp_path: Path) -> None:
    model = AutoModelForCausalLM.from_pretrained(build_tiny_model(tmp_path / "whole"))
    model.save_pretrained(tmp_path, max_shard_size="50KB")
    (tmp_path / "consolidated.safetensors").write_bytes(bytes(2**20))
    cache = model(torch.zeros(1, 256, dtype=torch.long), use_cache=True).past_key_values
    footprint = read_footprint(str(tmp_path), {"dtype": "float32"})
    assert footprint
    assert footprint.weight_bytes == pytest.approx(4 * model.num_parameters(), rel=0.05)
    assert footprint.count_cache_bytes(1) == sum(layer.keys.nbytes + layer.values.nbytes for layer in cache.layers)
    assert footprint.count_cache_bytes(4) == footprint.count_cache_bytes(2) == footprint.count_cache_bytes(1) / 2


@pytest.mark.parametrize(
    ("model_type", "num_values"),
    [
        ("gpt2", 12 * 2 * 768 * 1024),
        ("deepseek_v3", 61 * 576 * 4096),
        ("qwen3_next", 12 * 2 * 512 * 16384),
        ("gpt_oss", 18 * 2 * 512 * (16384 + 128 + 8192)),
    ],
)
def test_other_kinds_of_attention(model_type: str, num_values: int) -> None:
    assert estimate_footprint({"text_config": {"model_type": model_type}}, 0, {}).count_cache_bytes(1) == 2 * num_values


def test_a_cached_hub_model_is_measured_offline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    snapshot = tmp_path / "models--org--m" / "snapshots" / ("a" * 40)
    snapshot.mkdir(parents=True)
    (snapshot / "model.safetensors").write_bytes(bytes(7))
    for name in ("config.json", "tokenizer.json"):
        (snapshot / name).write_text("{}")
    assert open_model("org/m", snapshot.name).read_weight_sizes() == {snapshot / "model.safetensors": 7}


def plan(model: str, hardware: Hardware, running: ServePlan | None = None, **settings: Any) -> ServePlan:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raylm.serving.plan.find_hardware", lambda *_, **__: hardware)
        config = ServeConfig(model=model, name="m", **settings)
        return plan_server(config, [Node({"CPU": 8, "GPU": 8})], running=running.models if running else ())


@pytest.mark.parametrize(
    ("settings", "size", "num_gpus"),
    [
        ({}, 4, 4),
        ({"num_replicas": 4}, 2, 2),
        ({"num_gpus": 2}, 2, 2),
        ({"num_gpus": 0.5}, None, 0.5),
        ({"engine": {"tensor_parallel_size": 1}}, 1, 1),
        ({"engine": {"pipeline_parallel_size": 2}}, None, 2),
    ],
)
def test_a_servers_settings_win(settings: dict[str, Any], size: int | None, num_gpus: float, tmp_path: Path) -> None:
    [model] = plan(write_model(tmp_path, LLAMA_70B, 0), L4, max_model_len=131072, **settings).models
    assert (model.args.engine.get("tensor_parallel_size"), model.num_gpus) == (size, num_gpus)


def test_an_upgrade_chooses_again_only_if_the_needs_change(tmp_path: Path) -> None:
    model = write_model(tmp_path, LLAMA_70B, 0)
    running = plan(model, L4, max_model_len=65536)
    for hardware in (H100, Hardware(can_grow=True), replace(L4, gpu=Gpu("L4", 9 * GIB))):
        [upgraded] = plan(model, hardware, running, max_model_len=65536, num_replicas=2).models
        assert (upgraded.num_gpus, upgraded.version) == (2, running.models[0].version)
    shorter = plan(model, L4, running, max_model_len=4096)
    assert shorter.models[0].num_gpus == 1
    check_upgrade(running, shorter)
    assert running.model_dump_json()


def test_generation_is_split_too(tmp_path: Path) -> None:
    model = write_model(tmp_path, LLAMA_70B, 132)
    for engine, size in (({}, 4), ({"tensor_parallel_size": 8}, 8)):
        config = GenerateConfig(model=model, prompts=("Hi",), output="out.jsonl", use_gpu=True, engine=engine)
        (fitted,) = fit_models([resolve_model(model)], [config], H100, is_here=False, can_split=True)
        assert fitted.engine == {"tensor_parallel_size": size}


@pytest.mark.parametrize(("gib", "advice"), [(22, None), (15, "engine.quantization=bitsandbytes"), (4, "GPUs")])
def test_a_server_whose_weights_cannot_fit_is_refused(tmp_path: Path, gib: int, advice: str | None) -> None:
    model = write_model(tmp_path, LLAMA_8B, 15)
    hardware = Hardware(Gpu("GPU", gib * GIB), (1,), (1,))
    with pytest.raises(ModelError, match=advice) if advice else nullcontext():
        check_weights_fit(ModelArgs(model=model), plan_split(model, {}, hardware), hardware)
