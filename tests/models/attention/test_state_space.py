"""State-space and linear-attention layers. tests/models/test_families.py has the documented hybrid families, and
tests/gpu/test_rehearsal_kernels.py the path of GPUs."""

import functools
import re
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers
from transformers.models.qwen3_5 import modeling_qwen3_5

from raylm.config.shared import ModelConfig
from raylm.exporting.overflow import run_in_fp32
from raylm.models.attention.state_space import CONVOLUTION, RECURRENCES, REFERENCE_ONLY, _convolve_rows
from raylm.models.load import load_as_stored
from raylm.objectives.module import LossModule
from raylm.objectives.probe import PackingError
from tests.support.families import BATCH, FAMILIES, IDS, OTHER_FAMILIES, build_random_model, compute_eager_losses
from tests.support.probe import start_probe
from tests.support.published_models import Published


@pytest.mark.parametrize("family", OTHER_FAMILIES)
def test_packed_sequences_equal_single_ones(family: str) -> None:
    module = LossModule(build_random_model(family, OTHER_FAMILIES[family])).eval()
    plain = build_random_model(family, OTHER_FAMILIES[family], "eager")
    torch.testing.assert_close(module(BATCH)[0], compute_eager_losses(plain).sum(), rtol=1e-5, atol=0)


@pytest.mark.parametrize("family", ["qwen3_5_text", "kimi_linear"])
def test_the_reference_of_a_delta_rule_runs_in_bf16(family: str) -> None:
    """Without autocast inside, it must accept what the layer's 16-bit products pass in."""
    module = LossModule(build_random_model(family, OTHER_FAMILIES.get(family) or FAMILIES[family].settings)).eval()
    with torch.autocast("cpu", torch.bfloat16):
        loss = module(BATCH)[0]
    torch.testing.assert_close(loss, module(BATCH)[0], rtol=3e-2, atol=0)


def test_the_convolution_for_cpus_can_be_dilated() -> None:
    """Qwen 4 asks for that in later versions of Transformers."""
    rows = torch.randn(1, 20, 6)
    layer = torch.nn.Conv1d(6, 6, 4, dilation=3, groups=6)
    output = _convolve_rows(rows, layer.weight.squeeze(1), layer.bias, dilation=3)
    torch.testing.assert_close(output, layer(rows.mT).mT)


def test_every_function_for_which_transformers_has_a_kernel_is_known() -> None:
    """An unknown recurrence would carry its state across the boundaries."""
    pattern = re.compile(r"^@use_kernel_func_from_hub_with_fallback\(.*?^def (\w+)", re.M | re.S)
    files = Path(transformers.__file__).parent.glob("models/*/modeling_*.py")
    names = {name for file in files for name in pattern.findall(file.read_text())}
    assert names == {CONVOLUTION, *RECURRENCES, *REFERENCE_ONLY}


def test_a_mixer_with_its_own_convolution_is_refused_for_packing() -> None:
    module = LossModule(build_random_model("recurrent_gemma", {"lru_width": 32, "num_hidden_layers": 3}, "eager"))
    with pytest.raises(PackingError, match=r"RecurrentGemmaRecurrentBlock.* apart\."):
        start_probe(module).check_attention(packing=True)


def test_a_prompt_as_long_as_the_last_micro_batch_is_one_sequence() -> None:
    settings = FAMILIES["qwen3_5_text"].settings
    module = LossModule(build_random_model("qwen3_5_text", settings, "eager")).eval()
    module(BATCH)
    prompt = torch.randint(3, 64, (1, sum(map(len, IDS))))
    expected = build_random_model("qwen3_5_text", settings, "eager")(prompt, use_cache=True).logits
    torch.testing.assert_close(module.model(prompt, use_cache=True).logits, expected)


@pytest.mark.parametrize("name", [CONVOLUTION, "torch_chunk_gated_delta_rule", "torch_recurrent_gated_delta_rule"])
def test_an_installed_kernel_gets_no_cpu_tensors(
    name: str, published: Published, monkeypatch: pytest.MonkeyPatch
) -> None:
    """transformers installs kernels this way. An export is verified on the CPU, also after training on a GPU."""

    @functools.wraps(getattr(modeling_qwen3_5, name))
    def call_kernel(*args: Any, **kwargs: Any) -> None:
        pytest.fail("a Triton kernel can't read CPU tensors")

    monkeypatch.setattr(modeling_qwen3_5, name, call_kernel)
    model = load_as_stored(ModelConfig(path=str(published("qwen3_5"))))
    with run_in_fp32(model):
        assert model.generate(torch.arange(3, 9)[None], min_new_tokens=2, max_new_tokens=2).shape == (1, 8)
