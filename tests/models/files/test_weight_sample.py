import json
import tracemalloc
from pathlib import Path

import pytest
import torch
from safetensors.torch import save

from raylm.errors import ModelError
from raylm.models.files.weight_sample import measure_weight_rms
from tests.support.fake_hub import FakeHub

WIDTH = 512


def make_files(std: float, *, num_shards: int = 1, dtype: torch.dtype = torch.bfloat16) -> dict[str, bytes]:
    """Returns a model whose embeddings and norms are on a different scale from its matrices."""
    torch.manual_seed(0)
    tensors = {"model.embed_tokens.weight": torch.randn(8, WIDTH)}
    for layer in range(4):
        tensors[f"model.layers.{layer}.mlp.up_proj.weight"] = (std * torch.randn(WIDTH, WIDTH)).to(dtype)
        tensors |= {f"model.layers.{layer}.norm{number}.weight": torch.ones(WIDTH) for number in range(2)}
    files = {"config.json": json.dumps({"model_type": "llama", "hidden_size": WIDTH}).encode()}
    if num_shards == 1:
        return files | {"model.safetensors": save(tensors)}
    shards = {name: f"model-{number % num_shards}.safetensors" for number, name in enumerate(tensors)}
    for shard in set(shards.values()):
        files[shard] = save({name: tensor for name, tensor in tensors.items() if shards[name] == shard})
    return files | {"model.safetensors.index.json": json.dumps({"weight_map": shards}).encode()}


def write_files(folder: Path, files: dict[str, bytes]) -> str:
    folder.mkdir(exist_ok=True)
    for name, content in files.items():
        (folder / name).write_bytes(content)
    return str(folder)


@pytest.mark.parametrize("std", [0.02, 0.2])
def test_it_measures_the_layers_matrices(tmp_path: Path, std: float) -> None:
    assert measure_weight_rms(write_files(tmp_path, make_files(std))) == pytest.approx(std, rel=0.05)


@pytest.mark.parametrize("num_shards", [1, 2])
def test_a_hub_model_gets_the_same_result_without_a_download(hub: FakeHub, tmp_path: Path, num_shards: int) -> None:
    hub.commit(make_files(0.1, num_shards=num_shards))
    assert measure_weight_rms("org/rows") == measure_weight_rms(write_files(tmp_path, make_files(0.1)))
    assert hub.sent_bytes < WIDTH * WIDTH


def test_a_failed_request_asks_for_a_learning_rate(hub: FakeHub) -> None:
    hub.commit(make_files(0.1))
    assert measure_weight_rms("org/rows")
    hub.failures["resolve"] = 403
    with pytest.raises(ModelError, match="Set learning_rate"):
        measure_weight_rms("org/rows")


def test_a_mirror_without_ranges_doesnt_fill_the_memory(hub: FakeHub) -> None:
    hub.commit(make_files(0.1) | {"model.safetensors": bytes(2**26)})
    hub.ignores_ranges = True
    tracemalloc.start()
    try:
        with pytest.raises(ModelError, match="Set learning_rate"):
            measure_weight_rms("org/rows")
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 2**25


def test_quantized_or_missing_weights_have_no_scale(tmp_path: Path) -> None:
    folder = write_files(tmp_path, make_files(50, dtype=torch.uint8))
    assert measure_weight_rms(folder) is None
    (tmp_path / "model.safetensors").unlink()
    assert measure_weight_rms(folder) is None
