"""The arguments of the engines that generate, evaluate and roll out, as vLLM understands them."""

from pathlib import Path

import pytest

from raylm.config.shared import ModelConfig
from raylm.engines.vllm_engine import load_engine, make_engine_environment, make_model_options, make_sampling_params
from tests.serving.in_process import record_engines


@pytest.mark.parametrize(("max_model_len", "requested"), [(64, 64), (None, -1)])
def test_an_engine_gets_its_settings_and_the_models(
    served_model_dir: Path, max_model_len: int | None, requested: int
) -> None:
    rope = {"type": "linear", "factor": 2}
    source = ModelConfig.model_validate({"path": str(served_model_dir), "rope": rope, "trust_remote_code": True})
    options = make_model_options(source, {"max_num_seqs": 3})
    with record_engines() as engines:
        load_engine(
            source.path,
            dtype="float16",
            max_model_len=max_model_len,
            seed=7,
            use_gpu=False,
            options=options,
            asynchronous=True,
        ).shutdown()
    model = engines[0].config.model_config
    assert (str(model.dtype), model.original_max_model_len, model.seed) == ("torch.float16", requested, 7)
    assert (model.enforce_eager, model.hf_config.rope_parameters["factor"]) == (True, 2)
    assert not model.trust_remote_code  # allowed, but not needed
    assert engines[0].config.scheduler_config.max_num_seqs == 3


@pytest.mark.parametrize(("use_gpu", "expected"), [(False, "3"), (True, None)])
def test_only_a_cpu_engine_gets_a_cache_size(use_gpu: bool, expected: str | None) -> None:
    assert make_engine_environment(3, {}, use_gpu=use_gpu).get("VLLM_CPU_KVCACHE_SPACE") == expected


@pytest.mark.parametrize(("streams", "kind"), [(True, "DELTA"), (False, "FINAL_ONLY")])
def test_a_request_keeps_its_sampling_and_its_structure(streams: bool, kind: str) -> None:
    params = make_sampling_params({"top_k": 3}, {"regex": "a+"}, streams=streams)
    assert (params.top_k, params.structured_outputs.regex, params.output_kind.name) == (3, "a+", kind)
