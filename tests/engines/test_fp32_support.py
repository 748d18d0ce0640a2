"""No command gives vLLM float32 for a model that it can't run in it. The GPUs are only described."""

import json
from pathlib import Path
from typing import Any

import pytest
from transformers import AutoConfig, AutoModelForCausalLM

from raylm.cluster.hardware import Hardware
from raylm.cluster.placement import Node
from raylm.config.inference import InferenceConfig
from raylm.config.serving import ServeConfig
from raylm.engines.fp32_support import find_fp32_obstacle
from raylm.errors import ConfigError
from raylm.inference.plan import EnginePlan, GenerationLoad, plan_engines
from raylm.models.files.export_record import ExportRecord
from raylm.serving.plan import plan_server
from raylm.training.planning.engines import estimate_engine_memory
from raylm.training.planning.estimator import load_estimator
from tests.gpu.prefix_trees import FEATURES, SHAPE
from tests.serving.lora.support import build_adapter
from tests.support.families import LINEAR
from tests.support.machines import H100, describe_online_machines, describe_run
from tests.support.published_models import Published
from tests.support.tiny_model import build_tiny_model, build_tokenizer

pytestmark = pytest.mark.needs_vllm

LARGE = GenerationLoad(num_requests=1000)
SMALL_UPDATE = ExportRecord(kept_ratio=1.0, dtype_ratios={"bf16": 0.2, "fp16": 0.7})
OBSTACLES = {"adapter": "a LoRA adapter", "delta": "gated delta-rule layers", "latent": "latent attention"}
SHAPES = {"delta": {"model_type": "qwen3_next", **LINEAR, "mlp_only_layers": [0, 1]}, "latent": FEATURES["latent"]}


@pytest.fixture(autouse=True)
def h100(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("inference", "serving"):
        monkeypatch.setattr(f"raylm.{module}.plan.find_hardware", lambda *_, **__: Hardware(H100, (1,), (1,)))


@pytest.fixture(scope="module", params=OBSTACLES)
def case(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> tuple[dict[str, Any], str]:
    """Returns the settings of a model whose update only fp32 keeps, and what vLLM can't run in that."""
    folder = tmp_path_factory.mktemp(request.param)
    settings = {"model": str(folder / "model")}
    if request.param == "adapter":
        build_adapter(folder / "adapter", build_tiny_model(folder / "model"), seed=1)
        settings["adapter"] = str(folder / "adapter")
    else:
        hf_config = AutoConfig.for_model(**SHAPE | SHAPES[request.param] | {"vocab_size": 320})
        AutoModelForCausalLM.from_config(hf_config).save_pretrained(folder / "model")
        build_tokenizer().save_pretrained(folder / "model")
    SMALL_UPDATE.write(folder / "model")
    return settings, OBSTACLES[request.param]


def plan_job(**settings: Any) -> EnginePlan:
    return plan_engines([InferenceConfig(use_gpu=True, **settings)], LARGE)[0]


def serve(**settings: Any) -> None:
    plan_server(ServeConfig(name="m", **settings), [Node({"CPU": 8, "GPU": 8})])


def test_an_offline_job_keeps_fp32_with_transformers(case: tuple[dict[str, Any], str]) -> None:
    settings, obstacle = case
    plan = plan_job(**settings)
    assert (plan.config.backend, plan.config.dtype) == ("transformers", "float32")
    assert plan.backend_reason == f"it needs fp32, in which vLLM can't run {obstacle}"


@pytest.mark.parametrize("choice", [{"dtype": "float32"}, {"backend": "vllm"}, {"engine": {"max_num_seqs": 8}}])
def test_an_offline_job_stops_if_the_user_chose(choice: dict[str, Any], case: tuple[dict[str, Any], str]) -> None:
    settings, obstacle = case
    with pytest.raises(ConfigError, match=f"cannot run {obstacle} in float32.*dtype=bfloat16.*backend=transformers"):
        plan_job(**settings, **choice)
    assert plan_job(**settings, **choice | {"dtype": "bfloat16"}).config.backend == "vllm"
    assert plan_job(**settings, dtype="float32", backend="transformers").config.dtype == "float32"


@pytest.mark.parametrize("choice", [{}, {"dtype": "float32"}, {"engine": {"tensor_parallel_size": 1}}])
def test_a_server_stops_with_its_choices(choice: dict[str, Any], case: tuple[dict[str, Any], str]) -> None:
    settings, obstacle = case
    with pytest.raises(ConfigError, match=f"cannot run {obstacle} in float32.*dtype=bfloat16") as caught:
        serve(**settings, **choice)
    assert ("merged export" in caught.value.remedy) == ("adapter" in settings)
    serve(**settings, **choice | {"dtype": "bfloat16"})


def test_a_plain_model_stays_on_vllm_in_fp32_unless_its_server_takes_adapters(tmp_path: Path) -> None:
    model = build_tiny_model(tmp_path / "model")
    SMALL_UPDATE.write(model)
    config = plan_job(model=str(model)).config
    assert (config.backend, config.dtype) == ("vllm", "float32")
    serve(model=str(model))
    (tmp_path / "adapters").mkdir()
    with pytest.raises(ConfigError, match="cannot run a LoRA adapter in float32"):
        serve(model=str(model), adapters=str(tmp_path / "adapters"))


def test_rollouts_stop_while_the_run_is_planned(published: Published, tmp_path: Path) -> None:
    def estimate(name: str, *settings: str) -> None:
        model = json.loads((published(name) / "config.json").read_text())
        online = ("objective.name=grpo", "rollout.rewards=unused.py:reward", "data.max_seq_len=128")
        config = describe_run(model, tmp_path / name, *online, *settings)
        SMALL_UPDATE.write(tmp_path / name)
        estimate_engine_memory(config, load_estimator(config, "bf16").module, describe_online_machines(config, H100, 1))

    with pytest.raises(ConfigError, match=r"delta-rule layers in float32.*Set rollout.engine.dtype=bfloat16"):
        estimate("qwen3_5")
    estimate("qwen3_5", "rollout.engine.dtype=bfloat16")
    estimate("qwen3_tied")  # its adapter is merged into the engine's fp32 weights


@pytest.mark.parametrize(
    ("config_json", "options", "on_gpu", "on_cpu"),
    [
        ({"text_config": {"linear_key_head_dim": 128}}, {}, "gated delta-rule layers", ""),
        ({"kv_lora_rank": 512, "q_lora_rank": None}, {"enable_lora": True}, "latent attention", ""),
        ({"kv_lora_rank": 256, "model_type": "minicpm3"}, {}, "", ""),
        ({"mamba_d_conv": 4}, {"enable_lora": True}, "a LoRA adapter", ""),
        ({"quantization_config": {"quant_method": "compressed-tensors"}}, {}, "compressed-tensors weights", ""),
        ({"quantization_config": {"quant_method": "mxfp4"}}, {}, "mxfp4 weights", "mxfp4 weights"),
        ({}, {"quantization": "fp8"}, "fp8 weights", "fp8 weights"),
        ({}, {"quantization": "bitsandbytes"}, "4-bit weights", "4-bit weights"),
    ],
)
def test_the_obstacle_depends_on_the_device(
    config_json: dict[str, Any], options: dict[str, Any], on_gpu: str, on_cpu: str
) -> None:
    assert find_fp32_obstacle(config_json, options, on_gpu=True) == on_gpu
    assert find_fp32_obstacle(config_json, options, on_gpu=False) == on_cpu
