"""Which backend a job gets, and which files it loads."""

from pathlib import Path
from typing import Any

import pytest
from transformers import LlamaConfig

from raylm.config.inference import InferenceConfig
from raylm.errors import ConfigError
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
    ("num_requests", "max_tokens", "use_gpu", "is_small"),
    [(4, 1024, False, True), (12, 1024, False, False), (60, 64, False, True), (64, 1024, True, True)],
)
def test_a_few_long_answers_are_much_work_for_a_cpu(
    tmp_path: Path, num_requests: int, max_tokens: int, use_gpu: bool, is_small: bool
) -> None:
    LlamaConfig(num_hidden_layers=2).save_pretrained(tmp_path)
    load = GenerationLoad(num_requests, num_requests * max_tokens)
    assert load.is_small(InferenceConfig(model=str(tmp_path), use_gpu=use_gpu)) == is_small


def test_without_vllm_a_large_job_uses_transformers(tiny_model_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.inference.plan.explain_missing_vllm", lambda: "It isn't installed.")
    assert plan(tiny_model_dir, LARGE).config.backend == "transformers"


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
