"""INT4, INT8 and FP8 weights: the format of compressed-tensors, and GPTQ."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from compressed_tensors.compressors.pack_quantized.helpers import pack_to_int32
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM

import raylm
from examples.vision.tiny import build_model
from raylm.cluster.placement import Node
from raylm.config.serving import ServeConfig
from raylm.config.shared import ModelConfig
from raylm.engines.vllm_engine import load_engine
from raylm.errors import ConfigError, ModelError
from raylm.models.export.log_probs import compute_probe_log_probs
from raylm.models.load import load_for_sharding
from raylm.models.quantized_layers import find_quantized_layers
from raylm.serving.checks import check_quantization
from raylm.serving.engine_args import build_vllm_argv
from raylm.serving.plan import plan_server
from raylm.weights.quantization import int4_int8_fp8
from raylm.weights.quantization.gptq import quantize_gptq
from raylm.weights.quantization.int4_int8_fp8 import pack_int4, plan_layout, round_to_nearest, unpack_int4
from raylm.weights.quantization.quantize import calibrate
from tests.support.tiny_model import build_tiny_model
from tests.support.vllm_programs import ALL_INSTRUCTIONS, VllmPrograms


def test_numbers_are_packed_as_compressed_tensors_does() -> None:
    numbers = torch.randint(-8, 8, (6, 64), generator=torch.Generator().manual_seed(0)).to(torch.int8)
    assert torch.equal(pack_int4(numbers), pack_to_int32(numbers, 4))
    assert torch.equal(unpack_int4(pack_int4(numbers)), numbers)


@pytest.mark.parametrize("kind", ["fp8", "int8", "int4"])
def test_a_rounded_weight_is_near(kind: str) -> None:
    weight = torch.randn(16, 64, generator=torch.Generator().manual_seed(0))
    rounded = round_to_nearest(weight, kind, 32, torch.bfloat16)
    step = rounded.scales.float().repeat_interleave(64 // rounded.scales.shape[1], dim=1)
    largest = {"fp8": weight.abs() / 16 + step / 512, "int8": step / 2, "int4": step / 2}[kind]
    assert ((rounded.dequantize() - weight).abs() <= largest * 1.01 + step * 0.02).all()


@pytest.mark.parametrize("kind", ["fp8", "int8", "int4"])
def test_rows_of_zeros_and_of_tiny_numbers_stay_finite_in_fp16(kind: str) -> None:
    weight = torch.tensor([0.0, 1e-7, 1.0])[:, None].repeat(1, 32)
    rounded = round_to_nearest(weight, kind, 32, torch.float16)
    if kind == "int4":
        rounded = quantize_gptq(weight, torch.eye(32), 32, torch.float16)
    assert (rounded.scales > 0).all()
    torch.testing.assert_close(rounded.dequantize(), weight, atol=1e-7, rtol=0.1)


def test_gptq_has_less_than_half_of_the_error_of_rounding() -> None:
    random = torch.Generator().manual_seed(0)
    inputs = torch.randn(2000, 128, generator=random) @ torch.randn(128, 128, generator=random)
    weight = torch.randn(32, 128, generator=random)

    def error(rounded: Any) -> float:
        return float(((rounded.dequantize() - weight) @ inputs.T).square().sum())

    corrected = quantize_gptq(weight, inputs.T @ inputs, 32, torch.float32)
    assert error(corrected) < 0.5 * error(round_to_nearest(weight, "int4", 32, torch.float32))


@pytest.mark.parametrize("kind", ["fp8", "int8", "int4"])
def test_transformers_loads_what_was_written(kind: str, tmp_path: Path) -> None:
    model = build_tiny_model(tmp_path / "model", hidden_size=64)
    data = tmp_path / "rows.json"
    data.write_text(json.dumps([{"text": f"this is row number {number}"} for number in range(40)]))
    result = raylm.quantize(model, tmp_path / kind, kind, str(data))
    assert result.num_bytes < 0.8 * (model / "model.safetensors").stat().st_size
    loaded = AutoModelForCausalLM.from_pretrained(tmp_path / kind, dtype=torch.float32)
    loaded(torch.arange(20)[None])  # transformers converts the weights at the latest now
    stored = load_file(tmp_path / kind / "model.safetensors")
    layers = find_quantized_layers(loaded)
    assert len(layers) == 14
    for name, layer in layers.items():
        numbers = stored.get(f"{name}.weight")
        scales = stored[f"{name}.weight_scale"]
        numbers = unpack_int4(stored[f"{name}.weight_packed"]) if numbers is None else numbers
        expected = numbers.float() * scales.float().repeat_interleave(numbers.shape[1] // scales.shape[1], dim=1)
        torch.testing.assert_close(layer.weight.detach().float(), expected, rtol=1e-2, atol=1e-6)


ASK = """
import sys
from vllm import SamplingParams
from raylm.engines.vllm_engine import load_engine

options = {"worker_extension_cls": "raylm.engines.patches.cpu.CpuWorkerExtension"}
engine = load_engine(sys.argv[1], dtype=sys.argv[2], max_model_len=64, seed=0, use_gpu=False, options=options)
prompt, params = {"prompt_token_ids": list(range(20, 50))}, SamplingParams(max_tokens=1, prompt_logprobs=0)
(output,) = engine.generate([prompt], params, use_tqdm=False)
print([found[token].logprob for token, found in zip(range(21, 50), output.prompt_logprobs[1:])])
"""


NEEDS_AVX512 = pytest.mark.skipif(not torch.cpu._is_avx512_supported(), reason="vLLM needs AVX-512 for this type")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "kind", "dtype"),
    [
        ("smolvlm", "int8", "auto"),
        ("llama", "int8", "float32"),
        pytest.param("llama", "int4", "auto", marks=NEEDS_AVX512),
        pytest.param("smolvlm", "fp8", "auto", marks=NEEDS_AVX512),
        pytest.param("llama", "fp8", "float32", marks=NEEDS_AVX512),
    ],
)
def test_vllm_generates_with_each_type_that_a_server_accepts(
    family: str, kind: str, dtype: str, vllm: VllmPrograms, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """CPUs without VNNI add two products of 8 bits in 16 bits. Weights up to 64 are never too large for that."""
    model = tmp_path / "model"
    if family == "llama":
        build_tiny_model(model, hidden_size=128)
    else:
        build_model(model)
    data = tmp_path / "rows.json"
    folder = tmp_path / kind
    data.write_text(json.dumps([{"text": f"this is row number {number}"} for number in range(40)]))
    monkeypatch.setitem(int4_int8_fp8._LARGEST, "int8", 64.0)
    raylm.quantize(model, folder, kind, str(data))
    check_quantization(kind, str(folder), use_gpu=False)
    lines = vllm.run(ASK, tmp_path, str(folder), dtype, VLLM_CPU_KVCACHE_SPACE="1", **ALL_INSTRUCTIONS).splitlines()
    found = json.loads(next(line for line in lines if line.startswith("[-")))
    read_back = load_for_sharding(ModelConfig(path=str(folder)), torch.device("cpu"), precision="fp32")
    gaps = (torch.tensor(found) - torch.tensor(compute_probe_log_probs(read_back, [list(range(20, 50))]))).abs()
    # Both round the inputs too. FP8 has so few values that the noise of bf16 often decides which one an input gets.
    assert gaps.mean() < (0.15 if (kind, dtype) == ("fp8", "auto") else 0.05)


def test_calibration_leaves_the_weights_in_their_file(tmp_path: Path) -> None:
    """So memory does not grow with the number of blocks."""
    section = ModelConfig(path=str(build_tiny_model(tmp_path / "model", hidden_size=64)))
    causal = load_for_sharding(section, torch.device("cpu"), precision="fp32")
    layout = plan_layout(causal, tmp_path / "model", "int4")
    layers = layout.layers
    places = [layer.weight.data_ptr() for layer in layers.values()]
    calibrate(causal, layout, [list(range(3, 60))], tmp_path)
    assert [layer.weight.data_ptr() for layer in layers.values()] == places
    assert len(list(tmp_path.glob("*.npz"))) == len(layers)


def test_what_cannot_be_quantized_is_refused(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(ConfigError, match="type=int2: is not a supported quantization type"):
        raylm.quantize(tiny_model_dir, tmp_path / "new", "int2")
    with pytest.raises(ConfigError, match=r"has no training data.*data=FILE"):
        raylm.quantize(tiny_model_dir, tmp_path / "new", "int4")
    with pytest.raises(ModelError, match="exists"):
        raylm.quantize(tiny_model_dir, tiny_model_dir, "int8")
    with pytest.raises(ModelError, match=r"has matrices with 72 columns.*Use type=int8"):
        raylm.quantize(build_tiny_model(tmp_path / "odd", intermediate_size=72), tmp_path / "new", "int4")
    assert not (tmp_path / "new").exists()
    (tmp_path / "served").mkdir()
    (tmp_path / "served/config.json").write_text(json.dumps({"quantization_config": {"format": "pack-quantized"}}))
    monkeypatch.setattr(Path, "read_text", lambda path, **_: "flags: avx2" if "cpuinfo" in str(path) else _read(path))
    with pytest.raises(ModelError, match="needs a CPU with AVX-512"):
        check_quantization("model", str(tmp_path / "served"), use_gpu=False)
    check_quantization("model", str(tmp_path / "served"), use_gpu=True)


@pytest.mark.parametrize("settings", [{"format": "pack-quantized"}, {"quant_method": "awq"}, {"quant_method": "gptq"}])
def test_4_bit_weights_never_run_in_float32(
    settings: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = build_tiny_model(tmp_path) / "config.json"
    config.write_text(json.dumps({**json.loads(config.read_text()), "quantization_config": settings}))
    words = build_vllm_argv(ServeConfig(model=str(tmp_path)), str(tmp_path), on_cpu=True, native_bf16=False)
    assert words[words.index("--dtype") + 1] == "bfloat16"
    monkeypatch.setattr(Path, "read_text", lambda path, **_: "avx512f" if "cpuinfo" in str(path) else _read(path))
    with pytest.raises(ConfigError, match="cannot run 4-bit weights in float32"):
        plan_server(ServeConfig(model=str(tmp_path), dtype="float32"), [Node({"CPU": 2})])


@pytest.mark.parametrize(
    "settings",
    [{"format": "pack-quantized"}, {"format": "float-quantized"}, {"quant_method": "awq"}, {"quant_method": "fp8"}],
)
@pytest.mark.needs_vllm
def test_no_engine_starts_with_weights_that_the_device_cannot_multiply(
    settings: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`raylm generate`, `raylm evaluate` and `raylm distill` load their engines with this function."""
    (tmp_path / "config.json").write_text(json.dumps({"quantization_config": settings}))
    monkeypatch.setattr(Path, "read_text", lambda path, **_: "flags: avx2" if "cpuinfo" in str(path) else _read(path))
    with pytest.raises(ModelError, match="needs a CPU with AVX-512"):
        check_quantization("model", str(tmp_path), use_gpu=False)
    with pytest.raises(ModelError, match="needs a CPU with AVX-512"):
        load_engine(str(tmp_path), dtype="auto", max_model_len=None, seed=0, use_gpu=False)


def test_mxfp4_needs_amx_on_a_cpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "config.json").write_text(json.dumps({"quantization_config": {"quant_method": "mxfp4"}}))
    monkeypatch.setattr(Path, "read_text", lambda path, **_: "avx512f" if "cpuinfo" in str(path) else _read(path))
    check_quantization("model", str(tmp_path), use_gpu=True)
    with pytest.raises(ModelError, match="needs a CPU with AMX"):
        check_quantization("model", str(tmp_path), use_gpu=False)


def _read(path: Path) -> str:
    return path.read_bytes().decode()
