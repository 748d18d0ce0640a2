"""`training.gradient_checkpointing=auto` takes the fastest setting that fits."""

import math
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file
from transformers import LlamaConfig
from transformers.models.llama.modeling_llama import LlamaMLP

from raylm.config.train import TrainConfig
from raylm.models.load import build_meta_model
from raylm.training.planning.checkpointing import (
    MARGIN,
    CheckpointingChoice,
    MemoryLimits,
    Setting,
    _estimate_demands,
    choose_checkpointing,
    compute_upper_bound,
)
from tests.models import test_families as families
from tests.training.support import make_config

GIB = 2**30
UNLIMITED = MemoryLimits(math.inf, math.inf)
LLAMA_3_8B = {
    "hidden_size": 4096,
    "intermediate_size": 14336,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "vocab_size": 128256,
}


def save_without_weights(config: LlamaConfig, folder: Path) -> Path:
    config.save_pretrained(folder)
    save_file({"only": torch.zeros(1, dtype=torch.bfloat16)}, folder / "model.safetensors")
    return folder


def estimate(config: TrainConfig, setting: Setting, precision: str = "fp32") -> list[float]:
    """Returns the bytes on a GPU and in the host."""
    demands = _estimate_demands(config.replace_checkpointing(setting), UNLIMITED, precision, has_segments=True)
    return [demand.needed for demand in demands]


def choose(config: TrainConfig, gpu: float | None, host: float) -> CheckpointingChoice:
    """gpu, host: bytes without the margin."""
    limits = MemoryLimits(gpu and gpu / (1 - MARGIN), host / (1 - MARGIN))
    return choose_checkpointing(config, limits, "fp32")


@pytest.fixture
def config(tiny_model_dir: Path, tmp_path: Path) -> TrainConfig:
    """Activations outweigh weights and logits."""
    return make_config(tiny_model_dir, tmp_path, "data.max_seq_len=16384")


def test_the_fastest_setting_that_fits_is_chosen(config: TrainConfig) -> None:
    plain, host = estimate(config, False)
    recomputed, _ = estimate(config, True)
    offloaded, offloaded_host = estimate(config, "offload")
    assert offloaded_host - host == 2 * 16384 * 32 * 4, "the inputs of two blocks in fp32"
    for gpu_bytes, host_bytes, setting, fits in [
        (plain + 1, host + 1, False, True),
        (plain - 1, host + 1, True, True),
        (recomputed - 1, offloaded_host + 1, "offload", True),
        (recomputed - 1, host + 1, True, False),  # the host is too small for offloading
        ((recomputed - 1) * (1 - MARGIN), host / 2, "offload", False),  # `true` needs more than the whole GPU
        (offloaded - 1, GIB, "offload", False),
    ]:
        choice = choose(config, gpu_bytes, host_bytes)
        assert (choice.setting, choice.is_certain) == (setting, fits), choice.reason
    assert choice.reason.startswith("no setting leaves 10% of the memory free: a rank needs 0.0")


def test_rollouts_count_the_repeated_keys_and_values_of_a_prompt(tiny_model_dir: Path, tmp_path: Path) -> None:
    length = "data.max_seq_len=16384"
    online = make_config(tiny_model_dir, tmp_path, length, "objective.name=grpo", "rollout.rewards=a.py:f")
    needed, _ = estimate(online, False)
    unshared, _ = estimate(make_config(tiny_model_dir, tmp_path, length), False)
    repeated = 8 * 16376 * 2 * 2 * 16 * 4  # prompts, tokens, layers, keys and values, kv_heads x head_dim, fp32
    assert unshared + repeated < needed < 4 * unshared
    assert needed < compute_upper_bound(online, build_meta_model(online.model))


def test_a_cpu_does_not_offload(config: TrainConfig) -> None:
    choice = choose(config, None, 1000)
    assert (choice.setting, choice.is_certain) == (True, False)
    assert "offload" not in choice.reason


def test_only_large_runs_are_traced_and_a_failure_is_safe(config: TrainConfig, monkeypatch: pytest.MonkeyPatch) -> None:
    def read_a_value(self: torch.nn.Module, hidden: torch.Tensor) -> float:
        return hidden.sum().item()

    monkeypatch.setattr("transformers.models.llama.modeling_llama.LlamaMLP.forward", read_a_value)
    bound = compute_upper_bound(config, build_meta_model(config.model))
    small = choose(config, None, bound + 1)
    assert (small.setting, small.is_certain) == (False, True)
    large = choose(config, None, bound - 1)
    assert (large.setting, large.is_certain) == (True, False)
    assert large.reason.startswith("the planner cannot trace this model (RuntimeError: ")


def test_memory_that_the_planner_does_not_count_is_not_trusted(tiny_model_dir: Path, tmp_path: Path) -> None:
    config = make_config(tiny_model_dir, tmp_path, "data.max_seq_len=16384", "model.attention=eager")
    choice = choose(config, GIB, GIB)
    assert choice.describe() == "true: the planner does not count the memory of eager attention"
    assert choose(config, 100 * GIB, 100 * GIB).setting is False


def test_blocks_are_compiled_after_a_trace(tiny_model_dir: Path, tmp_path: Path) -> None:
    estimate(make_config(tiny_model_dir, tmp_path, "training.compile=true"), False)
    graphs = []

    def record(graph: torch.fx.GraphModule, inputs: list[torch.Tensor]) -> torch.fx.GraphModule:
        graphs.append(graph)
        return graph

    mlp = LlamaMLP(LlamaConfig(hidden_size=32, intermediate_size=8))
    torch.compile(mlp.forward, backend=record)(torch.ones(1, 32))
    assert len(graphs) == 1
    assert sum(node.target is torch.nn.functional.linear for node in graphs[0].graph.nodes) == 3


def test_masks_of_segments_on_a_gpu_are_not_trusted(tmp_path: Path) -> None:
    model = save_without_weights(families._config("mistral", {"sliding_window": 4096}), tmp_path)
    for attention, length, is_planned in [("segments", 4097, False), ("segments", 4096, True), ("varlen", 4097, True)]:
        config = make_config(model, tmp_path, f"data.max_seq_len={length}")
        config = config.model_copy(update={"model": config.model.model_copy(update={"attention": attention})})
        choice = choose(config, GIB / 2, GIB / 2)
        assert choice.is_certain == is_planned, choice.reason
        assert ("segments attention with masks" in choice.reason) != is_planned


def test_scores_count_per_sequence_and_only_without_a_fused_kernel(tmp_path: Path) -> None:
    model = save_without_weights(families._config("gemma2", families.FAMILIES["gemma2"].settings), tmp_path)
    sizes = ("data.max_seq_len=2048", "training.micro_batch_size=8", "training.global_batch_size=8")
    config = make_config(model, tmp_path, *sizes)
    heads = build_meta_model(config.model).config.num_attention_heads
    with_scores, _ = estimate(config, False)
    assert 8 * heads * 2048**2 * 4 < with_scores < heads * (8 * 2048) ** 2 * 4
    assert choose(config, with_scores / 4, math.inf).setting is False
    assert choose(make_config(model, tmp_path, *sizes, "model.attention=segments"), with_scores - 1, math.inf).setting


def test_a_model_without_gradient_checkpointing(config: TrainConfig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("transformers.LlamaForCausalLM.supports_gradient_checkpointing", False)
    assert choose(config, 1, 1).describe() == "false: LlamaForCausalLM does not support it"


@pytest.mark.slow
@pytest.mark.parametrize("family", ["llama", "gemma2", "gpt_oss", "gemma3_text", "qwen3_moe", "gpt_neox"])
@pytest.mark.parametrize("method", [[], ["training.method=lora", "lora.use_dora=true", "lora.dropout=0.1"]], ids=str)
def test_the_bound_is_above_the_plan(tmp_path: Path, family: str, method: list[str]) -> None:
    model = save_without_weights(families._config(family, families.FAMILIES[family].settings), tmp_path)
    config = make_config(model, tmp_path, "data.max_seq_len=16384", *method)
    assert compute_upper_bound(config, build_meta_model(config.model)) > sum(estimate(config, False))


def test_a_token_of_qlora_on_8b_needs_at_most_370_kib(tmp_path: Path) -> None:
    """With offloading, it does not depend on the number of blocks. 370 KiB are 200,000 tokens in 75 GiB."""
    model = save_without_weights(LlamaConfig(num_hidden_layers=3, **LLAMA_3_8B), tmp_path)
    peaks = []
    for tokens in (8192, 16384):
        config = make_config(model, tmp_path, "training.method=qlora", f"data.max_seq_len={tokens}")
        peaks.append(estimate(config, "offload", "bf16")[0])
    assert 300 < (peaks[1] - peaks[0]) / 8192 / 1024 <= 370
