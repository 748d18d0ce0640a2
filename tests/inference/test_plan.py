"""Which backend a job gets, and which files it loads."""

from pathlib import Path
from typing import Any

import pytest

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
    ("load", "settings", "backend", "in_process"),
    [
        (SMALL, {}, "transformers", True),
        (SMALL, {"num_replicas": 2}, "transformers", False),
        (LARGE, {}, "vllm", False),
        (GenerationLoad(32, 32 * 4096), {}, "vllm", False),
        (LARGE, {"backend": "transformers"}, "transformers", True),
        (SMALL, {"engine": {"max_num_seqs": 4}}, "vllm", False),
        (SMALL, {"speculation": {"method": "ngram"}}, "vllm", False),
        (GenerationLoad(vllm_setting="logprobs"), {}, "vllm", False),
    ],
)
def test_the_backend_suits_the_job(
    tiny_model_dir: Path, load: GenerationLoad, settings: dict[str, Any], backend: str, in_process: bool
) -> None:
    planned = plan(tiny_model_dir, load, **settings)
    assert (planned.config.backend, planned.in_process) == (backend, in_process)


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
