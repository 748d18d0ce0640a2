"""`gradient_checkpointing=auto` takes the fastest choice that fits on described GPUs."""

from dataclasses import replace
from pathlib import Path

import pytest

from raylm.training.data.steps import describe_choice
from raylm.training.planning.hardware import Machines
from raylm.training.planning.search import search_layouts
from tests.support.machines import (
    H100,
    MODELS,
    RTX_4090,
    describe_machines,
    describe_online_machines,
    describe_prefixed_workload,
    describe_run,
    describe_workload,
    trace_exactly,
)
from tests.support.model_sizes import GIB
from tests.training.planning.support import FULL, GRPO, Describe, cards, get_choice

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ([], True),
        ([FULL], True),
        (["method=lisa"], True),
        (["micro_batch_tokens=1024"], True),
        (["strategy=fsdp"], True),
        ([FULL, "strategy=deepspeed"], True),
        (["gradient_checkpointing=true"], False),
        (["attention=eager"], False),
    ],
    ids=str,
)
def test_a_run_with_room_stores_its_activations(describe: Describe, settings: list[str], expected: bool) -> None:
    config = describe(*settings)
    estimate = search_layouts(config, describe_workload(config), cards(79, 2))
    chosen = estimate.layout.apply(config.replace_auto(global_batch_size=1, num_epochs=1))
    assert (chosen.training.gradient_checkpointing is False) == expected
    assert ("gradient_checkpointing=false" in describe_choice(config, chosen, on_gpu=True)) == expected


def test_lisa_with_frozen_embeddings_plans_for_all_blocks_activations(describe: Describe) -> None:
    """Any interval can draw the first block."""
    configs = [describe("method=lisa", "num_active_layers=1", *more) for more in ([], ["freeze=[embed_tokens]"])]
    trained, frozen = (search_layouts(config, describe_workload(config), cards(79, 1)) for config in configs)
    assert frozen.lighter_checkpointing is False
    assert frozen.memory.activations > 0.9 * trained.memory.activations


@pytest.mark.parametrize(("setting", "next_setting"), [(False, 2), (2, "auto")])
def test_more_is_recomputed_until_a_tenth_of_the_memory_is_free(
    describe: Describe, setting: int, next_setting: int | str
) -> None:
    config = describe("micro_batch_tokens=4096")
    workload = describe_workload(config)
    fixed = config.replace({"training.gradient_checkpointing": setting})
    gib = search_layouts(fixed, workload, cards(79, 1)).peak_bytes / GIB / 0.9
    roomy, tight = (search_layouts(config, workload, cards(gib + change, 1)).config for change in (0.01, -0.01))
    assert (roomy.training.gradient_checkpointing, tight.training.gradient_checkpointing) == (setting, next_setting)


@pytest.mark.parametrize(("nodes", "stores"), [([8], True), ([4, 4], False)], ids=["NVLink", "network"])
def test_a_slow_link_favors_fewer_micro_batches_over_storing(
    describe: Describe, nodes: list[int], stores: bool
) -> None:
    """There's room to store the activations of 4,096 tokens, but each micro-batch gathers all the weights."""
    settings = (FULL, "strategy=fsdp", "num_workers=8", "global_batch_size=1024")
    storing = describe(*settings, "gradient_checkpointing=false", "micro_batch_tokens=4096")
    workload = describe_workload(storing)
    num_bytes = search_layouts(storing, workload, describe_machines(H100, *nodes)).peak_bytes / 0.89
    machines = describe_machines(replace(H100, memory_bytes=round(num_bytes)), *nodes)
    layout = search_layouts(describe(*settings), workload, machines).layout
    assert (layout.lighter_checkpointing is False, layout.micro_batch_tokens) == (stores, 4096 if stores else 8192)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "method", "machines", "expected"),
    [
        ("Llama 8B", "full", describe_machines(H100, 8), (8, "deepspeed", 4096, False)),
        ("Qwen3 4B", "lora", describe_machines(RTX_4090, 1), (1, "single", 2048, 2)),  # 1,024 would wait for Python
        ("Llama 8B", "lora", describe_machines(RTX_4090, 1), (1, "single", 1024, 2)),
    ],
)
def test_popular_runs_recompute_only_to_fit_or_to_keep_the_gpu_busy(
    tmp_path: Path, model: str, method: str, machines: Machines, expected: tuple[int, str, int, int | None]
) -> None:
    config = describe_run(MODELS[model], tmp_path, f"method={method}")
    workload = describe_workload(config)
    estimate = search_layouts(config, workload, machines)
    assert (*get_choice(estimate), estimate.lighter_checkpointing) == expected
    assert estimate.has_room()
    assert estimate.memory.peak >= 0.995 * trace_exactly(estimate, workload).peak


def test_fp16_saves_copies_of_the_frozen_bf16_matrices(describe: Describe) -> None:
    configs = [describe("gradient_checkpointing=false", f"precision={name}") for name in ("bf16", "fp16")]
    bf16, fp16 = (search_layouts(config, describe_workload(config), cards(79, 1)).memory for config in configs)
    assert fp16.peak - bf16.peak > 0.9 * bf16.weights


@pytest.mark.parametrize(("num_shared", "expected"), [(0, True), (1900, False)])
def test_activations_are_recomputed_if_smaller_micro_batches_would_share_less(
    tmp_path: Path, num_shared: int, expected: bool
) -> None:
    """A micro-batch of 2,048 tokens has one row, so it repeats the prefix that a larger one would compute once."""
    model = MODELS["Llama 8B"] | {"num_hidden_layers": 12, "vocab_size": 4096}
    config = describe_run(model, tmp_path, "global_batch_size=32", "num_epochs=1")
    workload = describe_prefixed_workload(config, num_shared=num_shared, length=2000)
    storing = config.replace({"training.gradient_checkpointing": False, "training.micro_batch_tokens": 2048})
    gib = search_layouts(storing, workload, cards(79, 1)).peak_bytes / GIB / 0.7
    estimate = search_layouts(config, workload, cards(1.05 * gib, 1))
    assert (estimate.lighter_checkpointing is False, estimate.layout.micro_batch_tokens == 2048) == (expected, expected)


@pytest.mark.parametrize(("settings", "expected"), [([], False), (["num_workers=1", "rollout.num_engines=1"], True)])
def test_a_gpu_that_is_shared_with_vllm_recomputes(describe: Describe, settings: list[str], expected: bool) -> None:
    config = describe(*GRPO, *settings)
    machines = describe_online_machines(config, H100, 2 if settings else 1)
    estimate = search_layouts(config, describe_workload(config), machines)
    assert (estimate.engine.is_shared, estimate.lighter_checkpointing is False) == (not expected, expected)
