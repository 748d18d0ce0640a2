"""The GPUs' measured size, and the tensor parallelism that follows from it.

Run by `make test-gpu`. These tests have never run on a GPU.
"""

from pathlib import Path

import pytest
import torch

from raylm.cluster.gpus import read_visible_gpus
from raylm.config.serving import ServeConfig
from raylm.serving.plan import plan_server
from tests.serving.servers import MODEL, running_server
from tests.support.tiny_model import build_tiny_model

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(900)]


def test_nvml_agrees_with_pytorch() -> None:
    gpus = read_visible_gpus()
    assert len(gpus) == torch.cuda.device_count()
    assert gpus[0].capability == torch.cuda.get_device_capability(0)
    assert gpus[0].total_bytes == pytest.approx(torch.cuda.mem_get_info(0)[1], rel=0.1)


def test_a_kv_cache_as_large_as_one_gpu_is_served_on_two(tmp_path: Path) -> None:
    if torch.cuda.device_count() < 2:
        pytest.skip("run on a machine with two GPUs")
    length = torch.cuda.mem_get_info(0)[1] // 2**19  # these heads cache 512 KiB per token
    heads = {"num_hidden_layers": 32, "num_attention_heads": 32, "num_key_value_heads": 32, "head_dim": 128}
    model = build_tiny_model(tmp_path / "model", hidden_size=128, max_position_embeddings=length, **heads)
    assert plan_server(ServeConfig(model=str(model), max_model_len=length)).models[0].num_gpus == 2
    with running_server(model, tmp_path, [f"max_model_len={length}"]) as server:
        server.get("/v1/completions", "POST", json={"model": MODEL, "prompt": "Hi"}).raise_for_status()
