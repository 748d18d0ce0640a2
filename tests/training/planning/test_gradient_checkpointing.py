"""What `training.gradient_checkpointing=auto` means, and the planned memory of long sequences."""

from pathlib import Path

import pytest
import torch
from transformers import LlamaConfig
from transformers.models.llama.modeling_llama import LlamaMLP

from raylm.models.gradient_checkpointing import resolve_checkpointing
from tests.support.model_sizes import plan_memory
from tests.trainer.support import make_config
from tests.training.planning.support import LLAMA_3_8B, save_without_weights


def test_blocks_are_compiled_after_a_trace(tiny_model_dir: Path, tmp_path: Path) -> None:
    plan_memory(make_config(tiny_model_dir, tmp_path, "training.compile=true"))
    graphs = []

    def record(graph: torch.fx.GraphModule, inputs: list[torch.Tensor]) -> torch.fx.GraphModule:
        graphs.append(graph)
        return graph

    mlp = LlamaMLP(LlamaConfig(hidden_size=32, intermediate_size=8))
    torch.compile(mlp.forward, backend=record)(torch.ones(1, 32))
    assert len(graphs) == 1
    assert sum(node.target is torch.nn.functional.linear for node in graphs[0].graph.nodes) == 3


@pytest.mark.parametrize(
    ("setting", "device", "is_supported", "expected"),
    [
        ("auto", "cuda", True, True),
        ("auto", "cuda", False, False),
        ("auto", "cpu", True, False),
        ("false", "cuda", True, False),
        ("true", "cpu", True, True),
    ],
)
def test_auto_is_on_with_gpus_if_the_model_supports_it(
    setting: str, device: str, is_supported: bool, expected: bool, tiny_model_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("transformers.LlamaForCausalLM.supports_gradient_checkpointing", is_supported)
    config = make_config(tiny_model_dir, Path("unused"), f"training.gradient_checkpointing={setting}")
    assert resolve_checkpointing(config, torch.device(device)).training.gradient_checkpointing is expected


def test_a_token_of_qlora_on_8b_needs_at_most_275_kib(tmp_path: Path) -> None:
    """With offloading, it does not depend on the number of blocks. Without fast layers, it is 353 KiB."""
    model = save_without_weights(LlamaConfig(num_hidden_layers=3, **LLAMA_3_8B), tmp_path)
    peaks = []
    for tokens in (8192, 16384):
        lengths = (f"data.max_seq_len={tokens}", f"training.micro_batch_tokens={tokens}")
        config = make_config(model, tmp_path, "training.method=qlora", *lengths)
        peaks.append(plan_memory(config.replace({"training.gradient_checkpointing": "offload"})).peak)
    assert 240 < (peaks[1] - peaks[0]) / 8192 / 1024 <= 275
