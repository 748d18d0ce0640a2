"""Which backend a job gets, and which files it loads."""

import json
import sys
import tempfile
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from transformers import LlamaConfig

from raylm.config.inference import InferenceConfig
from raylm.errors import ConfigError, ModelError
from raylm.inference.backends.transformers_backend import TransformersBackend
from raylm.inference.launch import open_engine
from raylm.inference.plan import EnginePlan, GenerationLoad, check_settings_apply, plan_engines
from tests.serving.lora.support import build_adapter

SMALL = GenerationLoad(64, 64 * 256)
LARGE = GenerationLoad(65, 65 * 256)


def plan(model: Path, load: GenerationLoad, **settings: Any) -> EnginePlan:
    return plan_engines([InferenceConfig.model_validate({"model": str(model), **settings})], load)[0]


@pytest.mark.needs_vllm
@pytest.mark.parametrize(
    ("load", "settings", "backend", "uses_ray"),
    [
        (SMALL, {}, "transformers", False),
        (SMALL, {"num_replicas": 2}, "transformers", True),
        (LARGE, {}, "vllm", False),
        (LARGE, {"num_replicas": 2}, "vllm", True),
        (LARGE, {"engine": {"distributed_executor_backend": "ray"}}, "vllm", True),
        (GenerationLoad(32, 32 * 4096), {}, "vllm", False),
        (LARGE, {"backend": "transformers"}, "transformers", False),
        (SMALL, {"engine": {"max_num_seqs": 4}}, "vllm", False),
        (SMALL, {"speculation": {"method": "ngram"}}, "vllm", False),
        (GenerationLoad(vllm_setting="logprobs"), {}, "vllm", False),
    ],
)
def test_the_backend_suits_the_job(
    asked_model_dir: Path, load: GenerationLoad, settings: dict[str, Any], backend: str, uses_ray: bool
) -> None:
    planned = plan(asked_model_dir, load, **settings)
    assert (planned.config.backend, planned.uses_ray) == (backend, uses_ray)


@pytest.mark.parametrize(
    ("num_requests", "max_tokens", "settings", "is_small"),
    [
        (4, 1024, {}, True),
        (12, 1024, {}, False),
        (60, 64, {}, True),
        (64, 1024, {"use_gpu": True}, True),
        (12, 1024, {"kv_cache_gib": 0.1}, True),
        (12, 1024, {"kv_cache_gib": 0.1, "max_model_len": 1024}, False),
    ],
)
def test_a_few_long_answers_are_much_work_for_a_cpu(
    tmp_path: Path, num_requests: int, max_tokens: int, settings: dict[str, Any], is_small: bool
) -> None:
    LlamaConfig(num_hidden_layers=2).save_pretrained(tmp_path)
    header = json.dumps({"weight": {"dtype": "U8", "shape": [2**30], "data_offsets": [0, 2**30]}}).encode()
    with (tmp_path / "model.safetensors").open("wb") as weights:  # a sparse file
        weights.truncate(weights.write(len(header).to_bytes(8, "little") + header) + 2**30)
    config = InferenceConfig.model_validate({"model": str(tmp_path), "dtype": "float32", "use_gpu": False, **settings})
    load = GenerationLoad(num_requests, num_requests * max_tokens)
    assert load.is_small(config) == is_small


def test_without_vllm_a_large_job_uses_transformers(asked_model_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.inference.plan.explain_missing_vllm", lambda: "It isn't installed.")
    assert plan(asked_model_dir, LARGE).config.backend == "transformers"


@pytest.mark.needs_vllm
def test_heads_that_vllm_has_no_cpu_kernel_for_are_known_before_it_starts(tiny_model_dir: Path) -> None:
    assert plan(tiny_model_dir, LARGE).config.backend == "transformers"
    with pytest.raises(ModelError, match="heads of size 8"):
        plan(tiny_model_dir, LARGE, backend="vllm")


@pytest.mark.needs_vllm
@pytest.mark.parametrize(
    ("signal_name", "load", "settings", "falls_back"),
    [
        ("ILL", LARGE, {}, True),
        ("KILL", LARGE, {}, False),  # as the kernel does when memory runs out
        ("ILL", LARGE, {"backend": "vllm"}, False),
        ("ILL", LARGE, {"engine": {"max_num_seqs": 4}}, False),
        ("ILL", replace(LARGE, vllm_setting="logprobs"), {}, False),
    ],
)
def test_transformers_takes_over_only_if_vllm_was_optional_and_had_enough_memory(
    asked_model_dir: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    signal_name: str,
    load: GenerationLoad,
    settings: dict[str, Any],
    falls_back: bool,
) -> None:
    planned = plan(asked_model_dir, load, **settings)
    python = tmp_path / "python"
    python.write_text(f"#!/bin/sh\nulimit -c 0\nkill -{signal_name} $$\n")
    python.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(python))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))  # for the log
    with nullcontext() if falls_back else pytest.raises(ModelError), open_engine(planned) as engine:
        assert isinstance(engine, TransformersBackend)


def test_both_sides_get_the_backend_that_one_of_them_needs(asked_model_dir: Path, tmp_path: Path) -> None:
    adapter = build_adapter(tmp_path / "dora", asked_model_dir, seed=0, use_dora=True)
    base, tuned = plan_engines([InferenceConfig(model=str(name)) for name in (asked_model_dir, adapter)], LARGE)
    assert base.config.backend == tuned.config.backend == "transformers"
    assert (tuned.config.model, tuned.config.adapter) == (str(asked_model_dir), str(adapter))


def test_a_setting_that_the_backend_would_ignore_is_refused(tiny_model_dir: Path) -> None:
    with pytest.raises(ConfigError) as raised:
        plan(tiny_model_dir, SMALL, backend="transformers", engine={"max_num_seqs": 4})
    assert raised.value.where == "engine.max_num_seqs"
    for model, name, value in (("http://host#m", "dtype", "float32"), ("org/model", "concurrency", 2)):
        with pytest.raises(ConfigError) as raised:
            check_settings_apply(InferenceConfig.model_validate({"model": model, name: value}))
        assert raised.value.where == name
    check_settings_apply(InferenceConfig(model="http://host#m", concurrency=2, template="none"))


@pytest.mark.slow
@pytest.mark.needs_vllm
def test_a_kernel_that_only_fails_on_a_request_is_found_at_the_start(
    tiny_model_dir: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("raylm.inference.checks.check_cpu_head_sizes", lambda _: None)
    with open_engine(plan(tiny_model_dir, LARGE, kv_cache_gib=1)) as engine:
        assert isinstance(engine, TransformersBackend)
    assert "head_dim=8" in caplog.text
