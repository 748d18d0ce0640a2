"""Packed attention, compared with attention on one sequence at a time."""

import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import GPT2Config, LlamaConfig, MistralConfig, Qwen3Config
from transformers.models.auto import AutoModelForCausalLM

from raylm.errors import ModelError
from raylm.models.attention.packed import (
    SEGMENTS,
    VARLEN,
    AttentionTraits,
    build_packed_arguments,
    check_attention,
    resolve_attention,
    segments_attention,
)

CPU = torch.device("cpu")
SMALL = {
    "vocab_size": 64,
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "initializer_range": 0.2,
}
CONFIGS = {
    "llama": LlamaConfig(**SMALL),
    "qwen3": Qwen3Config(**SMALL, head_dim=8),
    "mistral-window-4": MistralConfig(**SMALL, sliding_window=4),
    "gpt2": GPT2Config(vocab_size=64, n_embd=32, n_layer=2, n_head=4, n_positions=32),
}
LENGTHS = (5, 9, 1, 7)


def _hidden(model: torch.nn.Module, ids: list[torch.Tensor], implementation: str) -> torch.Tensor:
    lengths = torch.tensor([len(part) for part in ids])
    positions = torch.cat([torch.arange(len(part)) for part in ids])[None]
    extra = build_packed_arguments(lengths, implementation, CPU)
    return model(input_ids=torch.cat(ids)[None], position_ids=positions, use_cache=False, **extra).logits[0]


@pytest.mark.parametrize(
    ("name", "attention"),
    [
        (name, attention)
        for attention in ("segments", "sdpa", "eager", "flex_attention")
        for name in CONFIGS
        if (name, attention) != ("gpt2", "flex_attention")
    ],
)
@torch.no_grad()
def test_packed_equals_one_at_a_time(name: str, attention: str) -> None:
    """On CPUs, FlexAttention supports only the forward pass. GPT-2 in transformers does not support it."""
    torch.manual_seed(0)
    implementation = attention if attention == "flex_attention" else resolve_attention(attention, CPU)
    packed = AutoModelForCausalLM.from_config(CONFIGS[name], attn_implementation=implementation).eval()
    plain = AutoModelForCausalLM.from_config(CONFIGS[name], attn_implementation="eager").eval()
    plain.load_state_dict(packed.state_dict())
    ids = [torch.randint(0, 64, (length,)) for length in LENGTHS]
    together = _hidden(packed, ids, implementation)
    alone = torch.cat([plain(input_ids=part[None], use_cache=False).logits[0] for part in ids])
    torch.testing.assert_close(together, alone, rtol=1e-4, atol=1e-5)
    ids[0] = (ids[0] + 1) % 64
    torch.testing.assert_close(_hidden(packed, ids, implementation)[5:], together[5:], rtol=0, atol=0)


def test_unknown_arguments_are_refused() -> None:
    states = torch.zeros(1, 2, 4, 8)
    with pytest.raises(NotImplementedError, match="position_bias"):
        segments_attention(torch.nn.Module(), states, states, states, None, position_bias=states)


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("flash_attention_2", "its kernels are CUDA-only"),
        ("flash_attention_3", "its kernels are CUDA-only"),
        ("flex_attention", "has no backward pass on CPUs"),
    ],
)
def test_what_does_not_train_on_a_cpu_is_refused(name: str, reason: str) -> None:
    with pytest.raises(ModelError, match=f"needs a CUDA device: .*{reason}"):
        resolve_attention(name, CPU)
    with pytest.raises(ModelError, match=reason):
        check_attention(name, on_gpu=False)
    check_attention(name, on_gpu=True)
    check_attention("auto", on_gpu=False)


def test_the_choice_of_auto_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level("DEBUG", logger="raylm"):
        assert resolve_attention("auto", CPU) == SEGMENTS
    assert "attention: segments" in caplog.text


@pytest.fixture
def a_gpu(monkeypatch: pytest.MonkeyPatch) -> torch.device:
    """Simulates a GPU with the compute capability of an A100."""
    monkeypatch.setattr("torch.cuda.get_device_capability", lambda device: (8, 0))
    return torch.device("cuda")


def test_the_error_names_a_missing_package(a_gpu: torch.device) -> None:
    """The test environment does not have flash-attn."""
    with pytest.raises(
        ModelError, match=r"flash_attention_2: needs the package flash-attn\. Install the `flash-attn` extra"
    ):
        resolve_attention("flash_attention_2", a_gpu)
    assert resolve_attention("auto", a_gpu) == VARLEN


def test_flex_attention_keeps_its_kernel_for_many_variants(a_gpu: torch.device) -> None:
    """Gemma 3 needs more than eight: two masks, rows with one and several sequences, training and evaluation."""
    with torch._dynamo.config.patch(recompile_limit=8):
        resolve_attention("flex_attention", a_gpu)
        assert torch._dynamo.config.recompile_limit >= 64


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., None]]:
    """Installs fake packages of flash-attention, with this code as their modules."""
    packages = {"flash-attn": "flash_attn", "flash-attn-3": "flash_attn_interface"}

    def write(code: str) -> None:
        for distribution, module in packages.items():
            (tmp_path / f"{module}.py").write_text(code)
            folder = tmp_path / f"{distribution.replace('-', '_')}-9.0.dist-info"
            folder.mkdir()
            (folder / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {distribution}\nVersion: 9.0\n")
        monkeypatch.syspath_prepend(tmp_path)

    yield write
    for module in packages.values():
        sys.modules.pop(module, None)


def test_kernels_that_cannot_be_imported_are_not_chosen(
    a_gpu: torch.device, install: Callable[..., None], caplog: pytest.LogCaptureFixture
) -> None:
    """For example because flash-attn was built for another version of PyTorch."""
    install("raise ImportError('undefined symbol: _ZN3c105ErrorC2E')")
    assert resolve_attention("auto", a_gpu) == VARLEN
    assert "is skipping flash_attention_2" in caplog.text
    with pytest.raises(ModelError, match=r"needs a working flash-attn package .*undefined symbol: _ZN3c105ErrorC2E"):
        resolve_attention("flash_attention_2", a_gpu)


@pytest.mark.parametrize(
    ("traits", "reason"),
    [
        (AttentionTraits(unsupported=frozenset({"flex_attention", "varlen"})), "a model class that supports it"),
        (AttentionTraits(head_dim=12), "a head dimension of at least 16"),
        (AttentionTraits(dropout=0.1), "a model without attention dropout"),
    ],
)
def test_auto_passes_over_what_would_fail_in_a_step(traits: AttentionTraits, reason: str, a_gpu: torch.device) -> None:
    assert resolve_attention("auto", a_gpu, traits) == SEGMENTS
    with pytest.raises(ModelError, match=f"flex_attention: needs {reason}"):
        resolve_attention("flex_attention", a_gpu, traits)


@pytest.mark.parametrize(
    ("name", "capability", "traits", "chosen"),
    [
        ("flash_attention_2", (8, 0), AttentionTraits(), "flash_attention_2"),
        ("flash_attention_2", (8, 0), AttentionTraits(precision="fp32"), SEGMENTS),
        ("flash_attention_2", (8, 0), AttentionTraits(unsupported=frozenset({"flash_attention_2"})), VARLEN),
        ("varlen", (8, 0), AttentionTraits(unsupported=frozenset({"flash_attention_2", "varlen"})), SEGMENTS),
        ("flash_attention_3", (8, 0), AttentionTraits(), "flash_attention_2"),
        ("flash_attention_3", (9, 0), AttentionTraits(), "flash_attention_3"),
        ("flash_attention_3", (9, 0), AttentionTraits(head_dim=256), "flash_attention_3"),
        ("flash_attention_3", (9, 0), AttentionTraits(head_dim=512), SEGMENTS),
        ("flash_attention_2", (7, 5), AttentionTraits(), SEGMENTS),
    ],
)
def test_auto_by_gpu_and_precision(
    name: str,
    capability: tuple[int, int],
    traits: AttentionTraits,
    chosen: str,
    install: Callable[..., None],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """With both packages of flash-attention installed."""
    install("")
    monkeypatch.setattr("torch.cuda.get_device_capability", lambda device: capability)
    assert resolve_attention("auto", torch.device("cuda"), traits) == chosen
    if chosen != name:
        with pytest.raises(ModelError, match=f"{name}: needs "):
            resolve_attention(name, torch.device("cuda"), traits)


@pytest.mark.parametrize("implementation", ["flash_attention_2", "flash_attention_3", VARLEN, SEGMENTS])
def test_borders_are_where_positions_begin_anew(implementation: str) -> None:
    """Compares the arguments for flash-attention's kernels with boundaries computed from position_ids."""
    position_ids = [position for length in LENGTHS for position in range(length)]
    borders = [place for place, position in enumerate(position_ids) if position == 0] + [len(position_ids)]
    arguments = build_packed_arguments(torch.tensor(LENGTHS), implementation, CPU)
    assert borders == [0, 5, 14, 15, 22]
    assert arguments["cu_seq_lens_q"].tolist() == borders
    assert arguments["cu_seq_lens_q"].dtype == torch.int32, "what the kernels take"
    if implementation != SEGMENTS:
        assert arguments["cu_seq_lens_k"] is arguments["cu_seq_lens_q"]
        assert arguments["max_length_q"] == arguments["max_length_k"] == max(LENGTHS)
    assert "attention_mask" not in arguments


class OnCuda(torch.Tensor):
    """A tensor on the CPU that says it is on a GPU."""

    is_cuda = True


@pytest.mark.parametrize(
    ("capability", "dtype", "window", "key_heads"),
    [
        (8, torch.bfloat16, None, 2),
        (7, torch.bfloat16, None, 4),
        (8, torch.float32, None, 4),
        (8, torch.bfloat16, 3, 4),
    ],
)
def test_a_gpu_gets_grouped_heads_only_for_its_flash_kernel(
    capability: int, dtype: torch.dtype, window: int | None, key_heads: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    states = [torch.randn(1, heads, 6, 8, dtype=dtype) for heads in (4, 2, 2)]
    expected, _ = segments_attention(torch.nn.Module(), *states, None, sliding_window=window)
    seen = []

    def attend(query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, **options: Any) -> torch.Tensor:
        seen.append(key.shape[1])
        return torch.nn.functional.scaled_dot_product_attention(query, key, value, **options)

    monkeypatch.setattr("raylm.models.attention.packed.scaled_dot_product_attention", attend)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: (capability, 0))
    on_cuda = [part.as_subclass(OnCuda) for part in states]
    output, _ = segments_attention(torch.nn.Module(), *on_cuda, None, sliding_window=window)
    assert seen == [key_heads]
    torch.testing.assert_close(output.as_subclass(torch.Tensor), expected)
