"""RoPE scaling, compared with the formulas of the papers, and vLLM compared with transformers."""

import math
from pathlib import Path
from typing import Any

import pytest
import torch

from raylm.config.shared import ModelConfig, RopeConfig
from raylm.errors import ModelError
from raylm.models.load import check_max_seq_len, load_model, load_model_config
from raylm.models.rope import get_max_positions, scale_rope

THETA = 10_000.0
DIM = 8
ORIGINAL = 256
FACTOR = 4.0
PLAIN = [THETA ** (-2 * i / DIM) for i in range(DIM // 2)]
TYPES: list[Any] = ["linear", "ntk", "yarn", "llama3"]


def _yarn() -> list[float]:
    """arXiv:2309.00071, section 3.2: a ramp between the dimensions with beta_fast and beta_slow rotations."""

    def dimension(turns: float) -> float:
        return DIM * math.log(ORIGINAL / (turns * 2 * math.pi)) / (2 * math.log(THETA))

    low = max(math.floor(dimension(32)), 0)
    high = min(math.ceil(dimension(1)), DIM - 1)
    found = []
    for i, frequency in enumerate(PLAIN):
        ramp = min(max((i - low) / (high - low), 0), 1)
        found.append(frequency / FACTOR * ramp + frequency * (1 - ramp))
    return found


def _llama3() -> list[float]:
    found = []
    for frequency in PLAIN:
        wavelength = 2 * math.pi / frequency
        smooth = (ORIGINAL / wavelength - 1) / (4 - 1)
        if wavelength < ORIGINAL / 4:
            found.append(frequency)
        elif wavelength > ORIGINAL / 1:
            found.append(frequency / FACTOR)
        else:
            found.append((1 - smooth) * frequency / FACTOR + smooth * frequency)
    return found


EXPECTED = {
    "linear": ([frequency / FACTOR for frequency in PLAIN], 1.0),
    "ntk": ([(THETA * FACTOR ** (DIM / (DIM - 2))) ** (-2 * i / DIM) for i in range(DIM // 2)], 1.0),
    "yarn": (_yarn(), 0.1 * math.log(FACTOR) + 1),
    "llama3": (_llama3(), 1.0),
}


def _section(folder: Path, kind: Any, **options: Any) -> ModelConfig:
    return ModelConfig(path=str(folder), rope=RopeConfig(type=kind, factor=FACTOR, **options))


@pytest.mark.parametrize("kind", TYPES)
def test_frequencies_are_those_of_the_papers(tiny_model_dir: Path, kind: str) -> None:
    rotary = load_model(_section(tiny_model_dir, kind), torch.device("cpu")).model.rotary_emb
    frequencies, scale = EXPECTED[kind]
    torch.testing.assert_close(rotary.inv_freq, torch.tensor(frequencies), rtol=1e-5, atol=0)
    assert rotary.attention_scaling == pytest.approx(scale)


@pytest.mark.parametrize("kind", [*TYPES, "dynamic"])
def test_the_context_is_longer_by_the_factor(tiny_model_dir: Path, tmp_path: Path, kind: str) -> None:
    """In raylm, and in vLLM with the saved configuration."""
    from vllm import config as vllm_config

    section = _section(tiny_model_dir, kind)
    config = load_model_config(section)
    assert get_max_positions(config) == ORIGINAL * FACTOR
    check_max_seq_len(section, config, 1024)
    with pytest.raises(ModelError, match="exceeds the maximum context"):
        check_max_seq_len(section, config, 1025)
    load_model(section, torch.device("cpu")).save_pretrained(tmp_path)
    assert get_max_positions(load_model_config(ModelConfig(path=str(tmp_path)))) == ORIGINAL * FACTOR
    assert vllm_config.ModelConfig(str(tmp_path), skip_tokenizer_init=True).max_model_len == ORIGINAL * FACTOR


@pytest.mark.parametrize("kind", TYPES)
def test_vllm_turns_by_the_angles_of_transformers(tiny_model_dir: Path, tmp_path: Path, kind: str) -> None:
    from vllm import config as vllm_config
    from vllm.model_executor.layers.rotary_embedding import get_rope

    model = load_model(_section(tiny_model_dir, kind), torch.device("cpu"))
    model.save_pretrained(tmp_path)
    read = vllm_config.ModelConfig(str(tmp_path), skip_tokenizer_init=True)
    with vllm_config.set_current_vllm_config(vllm_config.VllmConfig()):
        theirs = get_rope(DIM, read.max_model_len, rope_parameters=read.hf_config.rope_parameters, dtype=torch.float32)
    positions = torch.tensor([0, 1, 255, 256, 700, 1023])
    cos, sin = model.model.rotary_emb(torch.zeros(1), positions[None])
    expected = torch.cat([cos[0, :, : DIM // 2], sin[0, :, : DIM // 2]], -1)
    torch.testing.assert_close(theirs.cos_sin_cache[positions].float(), expected, rtol=1e-4, atol=1e-4)


def test_a_scaling_of_the_models_own_is_kept_unless_another_is_asked_for(tiny_model_dir: Path, tmp_path: Path) -> None:
    load_model(_section(tiny_model_dir, "yarn"), torch.device("cpu")).save_pretrained(tmp_path)
    kept = load_model_config(ModelConfig(path=str(tmp_path))).rope_parameters
    assert (kept["rope_type"], kept["factor"]) == ("yarn", FACTOR)
    other = load_model_config(ModelConfig(path=str(tmp_path), rope=RopeConfig(type="linear", factor=8)))
    assert other.rope_parameters["rope_type"] == "linear"
    assert get_max_positions(other) == 8 * ORIGINAL  # of what it was trained on, not of what yarn made of it


@pytest.mark.parametrize("kind", [*TYPES, "dynamic"])
@pytest.mark.parametrize("before", ["linear", "yarn", "llama3"])
def test_a_factor_that_shortens_the_context_is_refused(tiny_model_dir: Path, before: str, kind: Any) -> None:
    config = load_model_config(_section(tiny_model_dir, before))
    with pytest.raises(ModelError, match=r"256 positions is 512, fewer than the 1024 .* Set a factor of 4 or more"):
        scale_rope(config, RopeConfig(type=kind, factor=2), "m")


def test_models_that_cannot_be_scaled_are_refused() -> None:
    from transformers import Gemma3TextConfig, GPT2Config

    section = RopeConfig(type="linear", factor=2)
    with pytest.raises(ModelError, match="has no rotary embeddings"):
        scale_rope(GPT2Config(), section, "m")
    with pytest.raises(ModelError, match="for each layer type"):
        scale_rope(Gemma3TextConfig(), section, "m")
