"""Which backend a job gets, and which files it loads."""

import json
import shutil
import sys
import tempfile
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
    tiny_model_dir: Path, load: GenerationLoad, settings: dict[str, Any], backend: str, uses_ray: bool
) -> None:
    planned = plan(tiny_model_dir, load, **settings)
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


def test_without_vllm_a_large_job_uses_transformers(tiny_model_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.inference.plan.explain_missing_vllm", lambda: "It isn't installed.")
    assert plan(tiny_model_dir, LARGE).config.backend == "transformers"


@pytest.mark.needs_vllm
def test_a_model_that_vllm_fails_on_runs_on_transformers(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "executable", shutil.which("false"))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))  # for the log
    with open_engine(plan(tiny_model_dir, LARGE)) as engine:
        assert isinstance(engine, TransformersBackend)
    with pytest.raises(ModelError, match="engine died"), open_engine(plan(tiny_model_dir, LARGE, backend="vllm")):
        pass


def test_both_sides_get_the_backend_that_one_of_them_needs(tiny_model_dir: Path, tmp_path: Path) -> None:
    adapter = build_adapter(tmp_path / "dora", tiny_model_dir, seed=0, use_dora=True)
    base, tuned = plan_engines([InferenceConfig(model=str(name)) for name in (tiny_model_dir, adapter)], LARGE)
    assert base.config.backend == tuned.config.backend == "transformers"
    assert (tuned.config.model, tuned.config.adapter) == (str(tiny_model_dir), str(adapter))


def test_a_setting_that_the_backend_would_ignore_is_refused(tiny_model_dir: Path) -> None:
    with pytest.raises(ConfigError) as raised:
        plan(tiny_model_dir, SMALL, backend="transformers", engine={"max_num_seqs": 4})
    assert raised.value.where == "engine.max_num_seqs"
    for model, name, value in (("http://host#m", "dtype", "float32"), ("org/model", "concurrency", 2)):
        with pytest.raises(ConfigError) as raised:
            check_settings_apply(InferenceConfig.model_validate({"model": model, name: value}))
        assert raised.value.where == name
    check_settings_apply(InferenceConfig(model="http://host#m", concurrency=2, template="none"))
