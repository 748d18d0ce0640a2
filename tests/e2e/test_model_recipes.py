"""The recipes of examples/recipes: planned with the sizes of their models."""

import re
from pathlib import Path

import pytest

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from tests.real_sizes import CONFIGS, GIB, plan_memory, write_config

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "examples/recipes"
RECIPES = sorted(path.stem for path in FOLDER.glob("*.yaml"))
GPU_GIB = {16: 14.5, 24: 22.0, 32: 31.0}
"""Size of a GPU in GB -> the least memory that common GPUs of this size have, such as the T4, L4 and RTX 5090."""
CUDA_GIB = 1.5
"""Margin for CUDA's context, the workspaces of its libraries, and fragmentation."""


def _read_comment(name: str) -> tuple[str, ...]:
    """Returns the size of the GPU in GB, and the weights and the peak in GiB."""
    pattern = r"one GPU of (\d+) GB.*planned, not measured: (\S+) GiB for the weights, (\S+) GiB at the peak"
    match = re.search(pattern, (FOLDER / f"{name}.yaml").read_text(), re.DOTALL)
    assert match
    return match.groups()


@pytest.mark.parametrize("name", RECIPES)
def test_a_recipe_fits_its_gpu_and_is_in_the_docs(name: str) -> None:
    gpu, weights, peak = _read_comment(name)
    assert float(peak) + CUDA_GIB <= GPU_GIB[int(gpu)]
    method = load_config(TrainConfig, FOLDER / f"{name}.yaml").training.method
    assert f"/{name}.yaml) | `{method}` | {gpu} GB | {weights} | {peak} |" in (ROOT / "docs/models.md").read_text()


def test_the_recipe_of_qwen_3_moe_names_the_host_memory_for_its_experts() -> None:
    sizes = CONFIGS["Qwen/Qwen3-30B-A3B"]
    num_matrices = 3 * sizes["num_experts"] * sizes["num_hidden_layers"]
    num_bytes = 2 * num_matrices * sizes["hidden_size"] * sizes["moe_intermediate_size"]
    assert f"needs {num_bytes / GIB:.0f} GiB of host memory" in (FOLDER / "qwen3_30b_a3b.yaml").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("name", RECIPES)
def test_the_comment_of_a_recipe_has_the_numbers_of_the_planner(name: str, tmp_path: Path) -> None:
    config = load_config(TrainConfig, FOLDER / f"{name}.yaml")
    folder = write_config(config.model.path, tmp_path)
    memory = plan_memory(load_config(TrainConfig, config, {"model.path": str(folder)}))
    _, weights, peak = map(float, _read_comment(name))
    assert (memory.weights / GIB, memory.peak / GIB) == pytest.approx((weights, peak), abs=0.06)
