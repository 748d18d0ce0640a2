"""Plans of LISA with offloaded master weights, for Llama 2 on GPUs. The model's folder has no weights."""

from pathlib import Path

import pytest
from transformers import LlamaConfig

import raylm
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.config.trainer import CheckpointConfig
from raylm.training.planning.plan import Plan
from tests.data.support import write_rows
from tests.support.model_sizes import read_lisa_needs
from tests.support.tiny_model import build_tokenizer

ROOT = Path(__file__).parents[3]
GIB = 2**30
SMALL = {"hidden_size": 4096, "intermediate_size": 11008, "num_hidden_layers": 32, "num_attention_heads": 32}
TWO_BLOCKS = "lisa.num_active_layers=2"
ACCUMULATION = "training.global_batch_size=72"


def _plan(folder: Path, sizes: dict[str, int], *settings: str) -> Plan:
    LlamaConfig.from_dict(
        {**sizes, "vocab_size": 32000, "max_position_embeddings": 4096, "dtype": "float16"}
    ).save_pretrained(folder / "model")
    build_tokenizer().save_pretrained(folder / "model")
    paths = [f"model.path={folder / 'model'}", f"output={folder / 'run'}", "data.cache=false"]
    paths.append(f"data.train={ROOT / 'examples/data/identity.json'}")
    config = load_config(TrainConfig, ROOT / "examples/methods/lisa_7b.yaml", paths, settings)
    return raylm.plan(config, memory_gib=22.5)


def _count_disk_bytes(plan: Plan) -> int:
    """Returns the size of the download in 16 bits, the checkpoints, and an export that is widened to fp32."""
    checkpoint = 4 * plan.trainable_parameters + plan.chosen.optimizer
    num_checkpoints = CheckpointConfig().keep_last + 2  # also the best, and the next while it's being written
    return 2 * plan.parameters + num_checkpoints * checkpoint + 4 * plan.parameters


def test_frozen_blocks_need_two_bytes_on_the_device_and_four_on_the_host(tmp_path: Path) -> None:
    """DeepSpeed runs don't offload LISA's master weights."""
    plan = _plan(tmp_path, {**SMALL, "num_hidden_layers": 3}, "checkpoint.asynchronous=false")
    rows = {row.name: row for row in plan.memory}
    block = 4 * 4096 * 4096 + 3 * 4096 * 11008
    assert (plan.device, plan.fits) == ("cuda", True)
    assert (rows["single"].weights, rows["single"].host) == (4 * plan.parameters - 2 * 2 * block, 4 * 3 * block)
    assert (rows["deepspeed stage=2"].weights, rows["deepspeed stage=2"].host) == (4 * plan.parameters, 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "peak_gib"),
    [((), 18.8), ((TWO_BLOCKS,), 21.4), ((TWO_BLOCKS, ACCUMULATION), 22.8)],
    ids=["one block", "two blocks", "gradient accumulation"],
)
def test_llama_2_7b_has_the_documented_peak(tmp_path: Path, settings: tuple[str, ...], peak_gib: float) -> None:
    rows = write_rows(tmp_path / "rows.jsonl", [{"input_ids": [token] * 1024} for token in range(5, 45)])
    plan = _plan(tmp_path, SMALL, f"data.train={rows}", *settings)
    assert plan.fits or ACCUMULATION in settings
    assert plan.parameters == 6_738_415_616
    assert round(plan.chosen.peak / GIB, 1) == peak_gib
    assert plan.chosen.activations < GIB, "the accumulated gradients are no activations"
    needs = read_lisa_needs()  # tests/cluster/test_manifests.py compares them with the cluster files
    assert round(plan.node_bytes / GIB) <= needs.host_gib
    assert 0.9 * needs.disk_gib < _count_disk_bytes(plan) / GIB <= needs.disk_gib


@pytest.mark.slow
def test_the_example_fits_into_24_gb_with_two_blocks_and_gradient_accumulation(tmp_path: Path) -> None:
    assert _plan(tmp_path, SMALL, TWO_BLOCKS, ACCUMULATION, "training.gradient_checkpointing=offload").fits
