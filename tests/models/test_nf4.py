"""NF4 against its papers, written out in numpy."""

import json
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import GPT2Config
from transformers.models.auto import AutoModelForCausalLM

from raylm.config.shared import ModelConfig
from raylm.errors import ModelError
from raylm.models.load import load_for_sharding, load_model
from raylm.models.nf4 import (
    adopt_published_quantization,
    check_bitsandbytes,
    check_quantizable,
    count_elements,
    find_quantizable_linears,
    quantize_weights,
    replace_with_nf4_linears,
)
from raylm.models.structure import get_decoder_blocks
from tests.models.bnb_reference import dequantize
from tests.support.tiny_model import build_tiny_model
from tests.support.vision_models import build_vision_model

CPU = torch.device("cpu")
# arXiv:2305.14314, appendix E.
NF4 = [-1.0, -0.6961928009986877, -0.5250730514526367, -0.39491748809814453, -0.28444138169288635, -0.18477343022823334]
NF4 += [-0.09105003625154495, 0.0, 0.07958029955625534, 0.16093020141124725, 0.24611230194568634, 0.33791524171829224]
NF4 += [0.44070982933044434, 0.5626170039176941, 0.7229568362236023, 1.0]


def _dynamic_code() -> np.ndarray:
    """The 8-bit floats of arXiv:2110.02861, section 2.1: a decimal exponent, and a linear fraction of 0.1 to 1."""
    values = [0.0, 1.0]
    for bits in range(7):
        edges = np.linspace(0.1, 1.0, 2**bits + 1)
        middles = (edges[1:] + edges[:-1]) / 2 * 10.0 ** (bits - 6)
        values += [*middles, *-middles]
    return np.sort(np.array(values))


def _nearest(values: np.ndarray, code: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """The nearest of a code, and whether it is by more than the step of bitsandbytes' search on a CPU."""
    distance = np.abs(values[..., None] - code)
    order = np.sort(distance, axis=-1)
    return code[distance.argmin(-1)], order[..., 1] - order[..., 0] > 6e-5


def double_dequantized(weight: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """What a matrix becomes: blocks of 64, whose magnitudes, less their mean, are 8-bit floats in blocks of 256.

    And where that is beyond doubt.
    """
    blocks = weight.detach().double().numpy().reshape(-1, 64)
    magnitudes = np.abs(blocks).max(1)
    mean = magnitudes.mean()
    rest = magnitudes - mean
    known = np.empty_like(rest)
    sure = np.empty(rest.shape, bool)
    for start in range(0, len(rest), 256):
        part = slice(start, start + 256)
        scale = np.abs(rest[part]).max()
        values, sure[part] = _nearest(rest[part] / scale, _dynamic_code())
        known[part] = values * scale
    codes, clear = _nearest(blocks / magnitudes[:, None], np.array(NF4))
    whole = (codes * (known + mean)[:, None]).reshape(weight.shape)
    certain = (clear & sure[:, None]).reshape(weight.shape)
    assert certain.mean() > 0.95
    return torch.from_numpy(whole).float(), torch.from_numpy(certain)


@pytest.fixture(scope="module")
def model_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Of 640 blocks of 64 in its largest matrices."""
    folder = tmp_path_factory.mktemp("model") / "model"
    return build_tiny_model(folder, hidden_size=128, intermediate_size=320, attention_bias=True)


def _quantized(folder: Path, dtype: torch.dtype = torch.float32) -> Any:
    model = load_for_sharding(ModelConfig(path=str(folder)), CPU, precision="fp32")
    replace_with_nf4_linears(model.requires_grad_(False), CPU, compute_dtype=dtype)
    quantize_weights(model, CPU)
    return model


def _pairs(folder: Path, dtype: torch.dtype = torch.float32) -> list[tuple[Any, Any]]:
    """Quantised linear modules beside those they were made of."""
    quantized = _quantized(folder, dtype)
    plain = load_model(ModelConfig(path=str(folder)), CPU)
    others = dict(quantized.named_modules())
    return [
        (others[name], module)
        for name, module in plain.named_modules()
        if isinstance(module, torch.nn.Linear) and name != "lm_head"
    ]


@torch.no_grad()
def _weight_of(quantized: Any) -> torch.Tensor:
    """What a module multiplies with."""
    bias = 0 if quantized.bias is None else quantized.bias
    return (quantized(torch.eye(quantized.in_features)) - bias).t()


def test_weights_become_what_the_papers_say(model_dir: Path) -> None:
    pairs = _pairs(model_dir)
    assert len(pairs) == 14
    for quantized, plain in pairs:
        weight, certain = double_dequantized(plain.weight)
        torch.testing.assert_close(_weight_of(quantized)[certain], weight[certain], rtol=1e-4, atol=1e-6)
        assert 0.02 < (weight - plain.weight).abs().max() / plain.weight.abs().max() < 0.2, "not the plain weight"


def test_products_and_gradients_are_those_of_the_weights(model_dir: Path) -> None:
    for quantized, _ in _pairs(model_dir):
        weight = _weight_of(quantized)
        states = torch.randn(2, 5, quantized.in_features, requires_grad=True)
        output = quantized(states)
        bias = 0 if quantized.bias is None else quantized.bias
        torch.testing.assert_close(output, states @ weight.t() + bias, rtol=1e-4, atol=1e-5)
        output.sum().backward()
        torch.testing.assert_close(states.grad, weight.sum(0).expand(2, 5, -1), rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize(("hidden_size", "intermediate_size"), [(32, 96), (40, 4304), (40, 50)])
def test_the_cpu_kernel_gets_only_whole_blocks(
    hidden_size: int, intermediate_size: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With AVX-512, it picks the wrong scales for any other row length. The last case ends in a partial block."""
    from bitsandbytes.backends.cpu.ops import lib
    from peft.utils.integrations import dequantize_module_weight

    kernel = lib.cdequantize_blockwise_cpu_nf4_fp32
    row_lengths = []

    def record(*arguments: Any) -> None:
        row_lengths.append(arguments[-1].value)
        kernel(*arguments)

    monkeypatch.setattr(lib, "cdequantize_blockwise_cpu_nf4_fp32", record)
    pairs = _pairs(build_tiny_model(tmp_path, hidden_size=hidden_size, intermediate_size=intermediate_size))
    for layer, _ in pairs:
        expected = dequantize(layer.weight.data, layer.quant_state)
        inputs = torch.eye(3, layer.in_features, requires_grad=True)
        outputs = layer(inputs)
        outputs.backward(torch.eye(3, layer.out_features))
        torch.testing.assert_close(outputs, expected.T[:3])
        torch.testing.assert_close(inputs.grad, expected[:3])
        torch.testing.assert_close(dequantize_module_weight(layer), expected)  # DoRA's path
    assert row_lengths == [64] * 3 * len(pairs)


def test_only_linear_modules_of_blocks_are_quantised_and_the_rest_is_fp32(model_dir: Path) -> None:
    model = _quantized(model_dir)
    plain = load_model(ModelConfig(path=str(model_dir)), CPU)
    for name, parameter in model.named_parameters():
        is_matrix = ".layers." in name and name.endswith("proj.weight")
        assert parameter.dtype == (torch.uint8 if is_matrix else torch.float32)
        assert count_elements(parameter) == plain.get_parameter(name).numel()
        if not is_matrix:
            assert torch.equal(parameter, plain.get_parameter(name))


def test_a_weight_takes_4_127_bits(model_dir: Path) -> None:
    linear = get_decoder_blocks(_quantized(model_dir))[0].mlp
    weight = linear.down_proj.weight
    state = weight.quant_state
    held = (weight, state.absmax, state.state2.absmax)
    assert sum(part.nbytes for part in held) * 8 / count_elements(weight) == pytest.approx(4.127, abs=2e-3)


def test_a_stored_type_gives_the_codes_of_its_values(model_dir: Path, tmp_path: Path) -> None:
    """bf16 weights are quantised as they are, without a copy of the whole model in fp32."""
    plain = load_model(ModelConfig(path=str(model_dir)), CPU).bfloat16()
    plain.save_pretrained(tmp_path)
    for quantized, stored in _pairs(tmp_path):
        weight, certain = double_dequantized(stored.weight)
        torch.testing.assert_close(_weight_of(quantized)[certain], weight[certain], rtol=1e-4, atol=1e-6)


def test_gradients_pass_after_a_forward_without(model_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """bitsandbytes repacks weights for its CPU kernel in such a forward, and loses the gradient from then on."""
    monkeypatch.setattr("bitsandbytes.nn.modules.has_avx512bf16", lambda: True)
    quantized, _ = _pairs(model_dir)[0]
    states = torch.randn(1, 3, quantized.in_features)
    with torch.no_grad():
        quantized.eval()(states)
    states.requires_grad_(True)
    quantized.train()(states).sum().backward()
    assert states.grad is not None
    assert not quantized.support_avx512bf16_for_cpu


def test_a_model_without_linear_modules_is_refused() -> None:
    with torch.device("meta"):
        gpt2 = AutoModelForCausalLM.from_config(GPT2Config(n_embd=32, n_layer=2, n_head=4))
    with pytest.raises(ModelError, match=r"no linear modules in its decoder blocks.*Set method=lora"):
        check_quantizable(gpt2)


def test_the_error_names_a_missing_package(monkeypatch: pytest.MonkeyPatch) -> None:
    check_bitsandbytes()
    monkeypatch.setitem(sys.modules, "bitsandbytes", None)
    with pytest.raises(ModelError, match=r"pip install -e '\.\[quantization\]'"):
        check_bitsandbytes()


def test_weights_under_other_names_are_refused_instead_of_initialized(tmp_path: Path) -> None:
    """Some 4-bit copies of gpt-oss rename their experts."""
    file = build_tiny_model(tmp_path) / "model.safetensors"
    save_file(
        {name.replace("down_proj", "down_projs.0"): value.clone() for name, value in load_file(file).items()}, file
    )
    with pytest.raises(ModelError, match=r"has no weights for model\.layers\.0\.mlp\.down_proj\.weight"):
        load_model(ModelConfig(path=str(tmp_path)), torch.device("cpu"))


def test_skipped_modules_are_found_under_their_names_from_transformers_4(tmp_path: Path) -> None:
    folder = build_vision_model("gemma3", tmp_path)
    config = ModelConfig(path=str(folder))
    model = load_model(config, torch.device("cpu"))
    quantization = {"load_in_4bit": True, "llm_int8_skip_modules": ["language_model.model.layers.1.mlp"]}
    (folder / "config.json").write_text(json.dumps({"quantization_config": quantization}))
    adopt_published_quantization(model, config)
    first, second = map(find_quantizable_linears, get_decoder_blocks(model)[:2])
    assert first.keys() - second.keys() == {"mlp.gate_proj", "mlp.up_proj", "mlp.down_proj"}
