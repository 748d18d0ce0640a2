"""Scoring and generating with INT4, INT8 and FP8 weights."""

import json
from pathlib import Path

import pytest
import torch

import raylm
from examples.vision.tiny import build_model
from raylm.cluster.placement import Node
from raylm.config.serving import ServeConfig
from raylm.engines.vllm_engine import load_engine
from raylm.errors import ConfigError, ModelError
from raylm.models.files.opened import open_model
from raylm.serving.checks import check_quantization
from raylm.serving.engine_args import build_vllm_argv
from raylm.serving.plan import plan_server
from tests.support.quantized import write_quantized
from tests.support.small_updates import compute_log_probs
from tests.support.tiny_model import build_tiny_model
from tests.support.vllm_programs import ALL_INSTRUCTIONS, VllmPrograms


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["fp8", "int8", "int4"])
def test_the_loss_matches_transformers(kind: str, tmp_path: Path) -> None:
    model = build_tiny_model(tmp_path / "model", hidden_size=64)
    folder = write_quantized(model, tmp_path / kind, kind)
    ids = list(range(20, 50))
    result = raylm.evaluate(folder, data=[{"input_ids": ids}], metrics="loss", output=tmp_path / "evals")
    (score,) = result.results[0].scores.values()
    assert score.value == pytest.approx(-compute_log_probs(folder, ids).mean().item(), abs=1e-3)


def test_a_quantized_folder_is_no_input_for_gguf(tiny_model_dir: Path, tmp_path: Path) -> None:
    folder = write_quantized(tiny_model_dir, tmp_path / "int8", "int8")
    with pytest.raises(ModelError) as raised:
        raylm.export_gguf(folder, tmp_path / "model.gguf")
    assert raised.value.where == str(folder)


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


NEEDS_AVX512 = pytest.mark.skipif(not torch.cpu._is_avx512_supported(), reason="run on a CPU with AVX-512")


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
    family: str, kind: str, dtype: str, vllm: VllmPrograms, tmp_path: Path
) -> None:
    model = tmp_path / "model"
    if family == "llama":
        build_tiny_model(model, hidden_size=128)
    else:
        build_model(model)
    folder = write_quantized(model, tmp_path / kind, kind)
    check_quantization(open_model(str(folder)), use_gpu=False)
    lines = vllm.run(ASK, tmp_path, str(folder), dtype, VLLM_CPU_KVCACHE_SPACE="1", **ALL_INSTRUCTIONS).splitlines()
    found = json.loads(next(line for line in lines if line.startswith("[-")))
    gaps = (torch.tensor(found) - compute_log_probs(folder, list(range(20, 50)))).abs()
    # Both round the inputs too. FP8 has so few values that the noise of bf16 often decides which one an input gets.
    assert gaps.mean() < (0.15 if (kind, dtype) == ("fp8", "auto") else 0.05)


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
        check_quantization(open_model(str(tmp_path)), use_gpu=False)
    with pytest.raises(ModelError, match="needs a CPU with AVX-512"):
        load_engine(str(tmp_path), dtype="auto", max_model_len=None, seed=0, use_gpu=False)


def test_mxfp4_needs_amx_on_a_cpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "config.json").write_text(json.dumps({"quantization_config": {"quant_method": "mxfp4"}}))
    monkeypatch.setattr(Path, "read_text", lambda path, **_: "avx512f" if "cpuinfo" in str(path) else _read(path))
    check_quantization(open_model(str(tmp_path)), use_gpu=True)
    with pytest.raises(ModelError, match="needs a CPU with AMX"):
        check_quantization(open_model(str(tmp_path)), use_gpu=False)


def _read(path: Path) -> str:
    return path.read_bytes().decode()
