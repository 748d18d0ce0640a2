"""The recipes of examples/recipes: planned with the sizes of their models."""

import re
import runpy
import shlex
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from raylm.cli import parse
from raylm.cluster.hardware import Gpu
from raylm.config.load import load_config
from raylm.config.serving import ServeConfig
from raylm.config.shared import ModelConfig
from raylm.config.train import TrainConfig
from raylm.models.load import build_meta_model
from raylm.runs.run_dir import RunDir
from raylm.training.planning.search import search_layouts
from tests.support.machines import H100, describe_machines, describe_online_machines, describe_workload
from tests.support.model_sizes import CONFIGS, GIB, plan_memory, write_config

if TYPE_CHECKING:
    from transformers import PreTrainedModel

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "examples/recipes"
TWO_NODES = FOLDER / "llama3_1_8b_zero3.yaml"
RECIPES = sorted(path.stem for path in FOLDER.glob("*.yaml") if path != TWO_NODES)
GPU_GIB = {16: 14.5, 24: 22.0, 32: 31.0}
"""Size of a GPU in GB -> the least memory that common GPUs of this size have, such as the T4, L4 and RTX 5090."""
CUDA_GIB = 1.5
"""Margin for CUDA's context, the workspaces of its libraries, and fragmentation."""
VLLM_SHARE = 0.92
VLLM_SEQUENCES = 256
"""vLLM's defaults of `gpu_memory_utilization`, and of `max_num_seqs` on these GPUs."""
ENGINE_GIB = 3.0
"""Margin for an engine's activations and CUDA graphs (2 GiB), and for a KV cache of several thousand tokens."""
INT4_BYTES = 0.5 + 2 / 128
PUBLISHED_4_BIT = {
    "openai/gpt-oss-20b": ("openai/gpt-oss-20b", r"experts\.\w+_proj$", 0.5 + 1 / 32),
    "Qwen/Qwen3-30B-A3B-GPTQ-Int4": ("Qwen/Qwen3-30B-A3B", r"_proj(\.weight)?$", 0.5 + 2.5 / 128),
}
"""Hub ID -> the model that it stores, a pattern for its 4-bit weights, and their bytes including the scales."""


def _read_comment(name: str) -> tuple[str, ...]:
    """Returns the size of the GPU in GB, and the weights and the peak in GiB."""
    pattern = r"one (\d+) GB GPU.*planned, not measured: (\S+) GiB for the weights, (\S+) GiB at peak"
    match = re.search(pattern, (FOLDER / f"{name}.yaml").read_text(), re.DOTALL)
    assert match
    return match.groups()


@pytest.mark.parametrize("name", RECIPES)
def test_a_recipe_fits_its_gpu_and_is_in_the_docs(name: str) -> None:
    gpu, weights, peak = _read_comment(name)
    assert float(peak) + CUDA_GIB <= GPU_GIB[int(gpu)]
    method = load_config(TrainConfig, FOLDER / f"{name}.yaml").training.method
    assert f"/{name}.yaml) | `{method}` | {gpu} GB | {weights} | {peak} |" in (ROOT / "docs/models.md").read_text()


@pytest.mark.parametrize("name", RECIPES)
def test_a_recipe_serves_its_result_on_the_gpu_that_trained_it(name: str, tmp_path: Path) -> None:
    text = (FOLDER / f"{name}.yaml").read_text()
    config = load_config(TrainConfig, FOLDER / f"{name}.yaml")
    model = build_meta_model(ModelConfig(path=str(write_config(config.model.path, tmp_path))))
    (command,) = re.findall(r"^#   raylm (serve .*)", text.replace("\\\n#", ""), re.MULTILINE)
    serve = parse(shlex.split(command))
    server = load_config(ServeConfig, serve.config, serve.overrides)
    sizes = {key: weight.numel() for key, weight in model.named_parameters()}
    quantized_bytes = {}
    if server.adapter:
        original, pattern, num_bytes = PUBLISHED_4_BIT[server.model]
        assert (original, Path(server.adapter)) == (
            config.model.path,
            RunDir(Path(config.run.output).absolute()).adapter,
        )
        quantized_bytes = {key: num_bytes for key in sizes if re.search(pattern, key)}
    elif f"jobs/quantize.py {config.run.output}/export {server.model} " in text:
        layers = [layer for layer in model.get_decoder().modules() if getattr(layer, "out_features", 0) >= 64]
        quantized = {layer.weight for layer in layers}
        quantized_bytes = {key: INT4_BYTES for key, weight in model.named_parameters() if weight in quantized}
    else:
        assert server.model == config.run.output
    weights = sum(size * quantized_bytes.get(key, 2) for key, size in sizes.items())
    reserved = _count_state_bytes(model, server)
    if server.adapter and "lora_target_modules" not in server.engine:
        reserved += _count_expert_adapter_bytes(model, config.lora.rank)
    gpu, *_ = _read_comment(name)
    assert f"Serve the result on a {gpu} GB GPU ({weights / GIB:.1f} GiB of weights)" in text
    assert (weights + reserved) / GIB + ENGINE_GIB <= VLLM_SHARE * GPU_GIB[int(gpu)]


def _count_state_bytes(model: "PreTrainedModel", server: ServeConfig) -> int:
    """Returns the cache without which vLLM refuses to start a model with linear attention: a block for each sequence.
    A block has the fp32 state of as many layers as have full attention."""
    sizes = model.config.get_text_config()
    if "linear_attention" not in getattr(sizes, "layer_types", ()):
        return 0
    state = 4 * sizes.linear_num_value_heads * sizes.linear_key_head_dim * sizes.linear_value_head_dim
    return server.engine.get("max_num_seqs", VLLM_SEQUENCES) * sizes.layer_types.count("full_attention") * state


def _count_expert_adapter_bytes(model: "PreTrainedModel", rank: int) -> int:
    """Returns vLLM's two slots for adapters on experts, in bf16. It reserves them even if no adapter uses them."""
    stacks = [weight.shape for weight in model.parameters() if weight.ndim == 3]
    return 2 * 2 * rank * sum(num_experts * (rows + columns) for num_experts, rows, columns in stacks)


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
    config = load_config(TrainConfig, config, {"model.path": str(folder)})
    gpu, weights, peak = map(float, _read_comment(name))
    memory = plan_memory(config)
    peak_bytes = memory.peak
    if config.rollout:
        machines = describe_online_machines(config, Gpu("GPU", round(GPU_GIB[int(gpu)] * GIB)), 1)
        estimate = search_layouts(config, describe_workload(config), machines)
        assert estimate.has_room()
        peak_bytes = estimate.peak_bytes
    assert (memory.weights / GIB, peak_bytes / GIB) == pytest.approx((weights, peak), abs=0.06)


def test_the_gsm8k_rewards_read_the_last_boxed_number() -> None:
    rewards = runpy.run_path(str(FOLDER / "gsm8k_rewards.py"))
    texts = [r"\boxed{1200}", r"\boxed{3}, no, \boxed{\$1,200.00}", r"\boxed{-1200}", r"\boxed{many}", "1200"]
    assert rewards["correct_answer"](texts, ["600 * 2 = 1200\n#### 1,200"] * 5) == [1, 1, 0, 0, 0]
    assert rewards["boxed_number"](texts) == [1, 1, 1, 0, 0]


@pytest.mark.slow
def test_the_two_node_recipe_and_its_guide_have_the_planned_peak(tmp_path: Path) -> None:
    config = load_config(TrainConfig, TWO_NODES)
    folder = write_config(config.model.path, tmp_path)
    config = load_config(TrainConfig, config, {"model.path": str(folder)})
    memory = plan_memory(search_layouts(config, describe_workload(config), describe_machines(H100, 8, 8)).config)
    assert (memory.name, memory.workers) == ("deepspeed stage=3", 16)
    assert load_config(TrainConfig, TWO_NODES, ["strategy=fsdp", "fsdp.shard_size=8"]).strategy == "fsdp"
    for path in (TWO_NODES, ROOT / "docs/multi-gpu.md"):
        assert f"peak of {memory.peak / GIB:.1f} GiB per GPU" in path.read_text()
