"""The defaults of all engines. `make test-cuda-build` checks what vLLM's CUDA build makes of them."""

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from raylm.cluster.connection import WORKER_ENVIRONMENT
from raylm.engines.defaults import prepare_engine
from raylm.engines.vllm_engine import make_engine_environment
from tests.support.published_models import Published
from tests.support.vllm_programs import VllmPrograms


@pytest.fixture(autouse=True)
def own_environment() -> Iterator[None]:
    with mock.patch.dict(os.environ):
        for name in [name for name in os.environ if name.startswith("VLLM_USE_")]:
            del os.environ[name]
        yield


def test_a_gpu_engine_samples_without_flashinfer_unless_the_user_asks_for_it(tiny_model_dir: Path) -> None:
    from vllm import envs

    assert envs.VLLM_USE_FLASHINFER_SAMPLER
    prepare_engine(str(tiny_model_dir), {}, use_gpu=True)
    assert not envs.VLLM_USE_FLASHINFER_SAMPLER
    os.environ["VLLM_USE_FLASHINFER_SAMPLER"] = "1"
    prepare_engine(str(tiny_model_dir), {}, use_gpu=True)
    assert envs.VLLM_USE_FLASHINFER_SAMPLER


def test_only_unset_arguments_get_a_default(tiny_model_dir: Path) -> None:
    folder = str(tiny_model_dir)
    assert prepare_engine(folder, {"max_model_len": None}, use_gpu=False) == {"max_model_len": -1, "block_size": 32}
    assert prepare_engine(folder, {"block_size": 128}, use_gpu=False) == {"max_model_len": -1}
    own = {"max_model_len": 64, "gpu_memory_utilization": 0.5}
    assert prepare_engine(folder, own, use_gpu=True) == {"gdn_prefill_backend": "triton"}
    assert prepare_engine(folder, own | {"gdn_prefill_backend": "flashinfer"}, use_gpu=True) == {}


def test_a_hybrid_model_needs_no_room_for_the_states_of_256_sequences(published: Published) -> None:
    folder = str(published("qwen3_5"))
    assert prepare_engine(folder, {}, use_gpu=True)["compilation_config"] == {"cudagraph_mode": "PIECEWISE"}
    assert "compilation_config" not in prepare_engine(folder, {"max_num_seqs": 32}, use_gpu=True)


def test_vllm_chooses_the_block_size_for_latent_attention(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(json.dumps({"text_config": {"kv_lora_rank": 512}}))
    assert "block_size" not in prepare_engine(str(tmp_path), {}, use_gpu=False)


def test_an_engine_does_not_inherit_the_allocator_of_the_worker_that_starts_it(ray_cluster: Any) -> None:
    """Expandable segments crash vLLM's tensor parallelism."""

    @ray_cluster.remote(num_cpus=0, runtime_env={"env_vars": make_engine_environment(1, {}, use_gpu=True)})
    def read_in_engine() -> list[str]:
        return [name for name in os.environ if "ALLOC_CONF" in name]

    @ray_cluster.remote(num_cpus=0, runtime_env={"env_vars": WORKER_ENVIRONMENT})
    def run_worker() -> Any:
        import ray

        from raylm.utils.device import avoid_fragmentation

        avoid_fragmentation()
        return ray.get(read_in_engine.remote())

    assert ray_cluster.get(run_worker.remote()) == []


REPLICA = """
import asyncio, sys
from raylm.config.serving import ServeConfig
from raylm.serving.plan import plan_server
from raylm.serving.replica import Replica

async def main():
    replica = Replica.__new__(Replica)
    [model] = plan_server(ServeConfig(model=sys.argv[1], kv_cache_gib=2**-10, dtype="float32")).models
    await replica.start(model, None)
    print("CONTEXT", replica._engine.model_config.max_model_len)
    await replica._exit_stack.aclose()

asyncio.run(main())
"""


@pytest.mark.slow
def test_a_context_that_does_not_fit_is_shortened(vllm: VllmPrograms, tmp_path: Path) -> None:
    """A token takes 1 KiB of the 1 MiB: keys and values, 2 layers, 2 heads of 32 values in fp32."""
    from raylm.config.serving import ModelArgs
    from raylm.serving.application import make_replica_environment
    from tests.support.tiny_model import build_tiny_model

    model = build_tiny_model(tmp_path / "model", hidden_size=128, max_position_embeddings=131072)
    output = vllm.run(REPLICA, tmp_path, str(model), **make_replica_environment(ModelArgs(model="m"), on_cpu=True))
    assert 768 <= int(output.partition("CONTEXT ")[2].split()[0]) <= 1024


@pytest.mark.parametrize(
    ("method", "layer_types", "own", "expected"),
    [
        ("draft_model", None, None, "0"),
        ("draft_model", ["full_attention"] * 2, None, "0"),
        ("draft_model", None, "1", "1"),
        ("draft_model", ["sliding_attention", "full_attention"], None, None),
        ("eagle3", None, None, None),
    ],
)
def test_a_draft_model_gets_the_v1_runner_if_that_supports_it(
    tmp_path: Path, method: str, layer_types: list[str] | None, own: str | None, expected: str | None
) -> None:
    (tmp_path / "config.json").write_text(json.dumps({"layer_types": layer_types}))
    if own:
        os.environ["VLLM_USE_V2_MODEL_RUNNER"] = own
    with mock.patch("raylm.engines.versions.version", return_value="0.32.0"):
        prepare_engine(str(tmp_path), {"speculative_config": {"method": method, "model": str(tmp_path)}}, use_gpu=True)
    assert os.environ.get("VLLM_USE_V2_MODEL_RUNNER") == expected
