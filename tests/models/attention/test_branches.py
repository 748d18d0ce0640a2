"""Prefix trees in models with recurrent layers. tests/cuda_build and tests/gpu run them with the real kernels."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from raylm.config.trainer import LoraConfig
from raylm.data.batching.batch import PackedBatch, collate
from raylm.models.attention import branches, state_space
from raylm.models.lora.apply import add_lora
from raylm.objectives.module import LossModule
from raylm.training.data.workload import MicroBatchShape
from raylm.training.planning import trace
from tests.data.trees import TreeShape, grow_tree
from tests.gpu.prefix_trees import RECURRENT, TOLERANCE, build_module, check_random_trees

pytestmark = pytest.mark.integration

CPU = torch.device("cpu")
META = torch.device("meta")
SHAPE = ((0, 0, 80), (0, 2, 9), (0, 70, 5), (0, 75, 8), (0, 70, 0), (0, 0, 7))
"""Forks within the convolution's first window, over a chunk later, and right after that. Then a prefix, and a root."""
SEQUENCES = grow_tree(SHAPE, np.random.default_rng(0))


def make_tree(sequences: Sequence[np.ndarray]) -> PackedBatch:
    return collate(sequences, [np.ones(len(ids), bool) for ids in sequences], as_tree=True)


def build_model(feature: str, attention: str, *, has_lora: bool) -> Any:
    model = build_module(feature, attention, CPU).model
    if has_lora:
        model = add_lora(model, LoraConfig(dropout=0), seed=0)
        torch.manual_seed(0)
        for weight in model.parameters():
            if weight.requires_grad:  # half of them start at zero, which gives the others no gradient
                nn.init.normal_(weight, std=0.05)
    return model


def measure_error(feature: str, batch: PackedBatch, option: str = "") -> float:
    """Returns the largest relative error of any parameter's gradient, against Transformers on each of SEQUENCES."""
    reference = build_model(feature, "eager", has_lora=option == "lora")
    for sequence in SEQUENCES:
        ids = torch.from_numpy(sequence).long()
        logits = reference(input_ids=ids[None], use_cache=False).logits[0]
        nn.functional.cross_entropy(logits[:-1], ids[1:], reduction="sum").backward()
    model = build_model(feature, "segments", has_lora=option == "lora")
    if option == "checkpointing":
        model.gradient_checkpointing_enable({"use_reentrant": False})
    LossModule(model).train()(batch)[0].backward()
    expected = {name: weight.grad for name, weight in reference.named_parameters() if weight.grad is not None}
    return max(float((model.get_parameter(name).grad - grad).norm() / grad.norm()) for name, grad in expected.items())


@pytest.mark.parametrize(
    ("feature", "option"),
    [*((feature, "") for feature in RECURRENT), ("gated delta", "lora"), ("mamba 2", "checkpointing")],
)
def test_a_tree_has_the_gradients_of_separate_sequences(feature: str, option: str) -> None:
    assert measure_error(feature, make_tree(SEQUENCES), option) < TOLERANCE["fp32"]


@pytest.mark.parametrize("feature", ["kimi delta", "mamba 1", "mamba 2"])
def test_the_comparison_notices_paths_that_lack_their_start(feature: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The scan still reads 50 tokens of each prefix, so this also shows that the models' states last longer."""
    batch = make_tree(SEQUENCES)
    assert batch.tree
    pairs = sorted(
        zip(batch.tree.paths, batch.tree.branch_lengths, strict=True), key=lambda pair: len(pair[0]) - pair[1]
    )
    spans = [branches._Span(path[-length - 50 :], None, 0) for path, length in pairs]
    monkeypatch.setattr(branches.Branches, "_cut_paths", lambda *args, **kwargs: spans)
    assert measure_error(feature, batch) > 10 * TOLERANCE["fp32"]


def set_reference_boundaries(*args: Any, is_reference: bool, **kwargs: Any) -> None:
    state_space.set_boundaries(*args, is_reference=True, **kwargs)


def test_random_trees_with_many_saved_states(monkeypatch: pytest.MonkeyPatch) -> None:
    """The CPU scans the branches as a GPU without kernels would."""
    monkeypatch.setattr(state_space, "_DEFAULT_CHUNK_SIZE", 4)
    monkeypatch.setattr("raylm.objectives.module.set_boundaries", set_reference_boundaries)
    check_random_trees("gated delta", "segments", CPU, "checkpointing", num_trees=8)


@pytest.mark.parametrize(("can_resume", "expected"), [(True, 1100), (False, 5600)])
def test_a_recurrence_that_resumes_reads_a_long_history_once(can_resume: bool, expected: int) -> None:
    """Ten turns of 100 tokens, each with ten more that the history lacks. A running sum stands for the recurrence."""
    history = np.arange(1, 1001)
    sequences = [np.append(history[:end], np.full(10, 5000)) for end in range(100, 1001, 100)]
    batch = make_tree(sequences)
    assert batch.tree
    lengths = []

    def add_up(call: branches.ScanCall, inputs: Sequence[Tensor], states: Sequence[Tensor]) -> tuple[Tensor, Any]:
        lengths.append(sum(call.lengths))
        parts = inputs[0].split(call.lengths, 1)
        sums = [part.cumsum(1) + state for part, state in zip(parts, states or [0] * len(parts), strict=True)]
        return torch.cat(sums, 1), [part[:, -1:] for part in sums]

    tree = branches.Branches(batch.tree.branch_lengths.tolist(), batch.tree.paths, CPU)
    values = batch.input_ids[:, batch.tree.computed, None].double()
    output = tree.scan(add_up, [values], dim=1, chunk_size=64, can_resume=can_resume)
    assert output[0, batch.tree.sources, 0].tolist() == np.concatenate(list(map(np.cumsum, sequences))).tolist()
    assert sum(lengths) == expected
    assert max(lengths) <= batch.num_computed_tokens


@pytest.mark.parametrize(
    ("shape", "checkpointing"),
    [
        pytest.param([(0, 0, 64), *((turn, 64 * turn + 60, 68) for turn in range(8))], False, id="turns"),
        pytest.param([(0, 0, 384), *[(0, 380, 8)] * 16], True, id="short branches"),
    ],
)
def test_a_tree_stays_within_the_planned_memory(
    shape: TreeShape, checkpointing: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The plan traces one sequence with as many tokens as the tree computes. The heads have Qwen 3.5's size."""
    sequences = grow_tree(shape, np.random.default_rng(0))
    batch = collate(sequences, [np.arange(len(ids)) > len(ids) - 5 for ids in sequences], as_tree=True)
    assert batch.num_tokens > 4 * batch.num_computed_tokens
    sizes = {"hidden_size": 256, "intermediate_size": 768, "linear_key_head_dim": 128, "linear_value_head_dim": 128}
    module = build_module("gated delta", "segments", META, layer_types=["linear_attention"] * 2, **sizes)
    if checkpointing:
        module.model.gradient_checkpointing_enable({"use_reentrant": False})
    traced = MicroBatchShape(batch.num_computed_tokens, batch.loss_tokens, seq_len=batch.num_computed_tokens)
    planned = trace.trace_micro_batch(module, traced, precision="fp32", accumulated=False)
    monkeypatch.setattr(trace, "_build_meta_batch", lambda shape: batch.to(META))
    actual = trace.trace_micro_batch(module, traced, precision="fp32", accumulated=False)
    assert actual.activations <= 1.1 * planned.activations  # all layers share the indices, which count in a tiny model
    assert actual.peak <= planned.peak

    module.to_empty(device=CPU)  # a CPU doesn't run the code that the plan traces
    for weight in module.parameters():
        nn.init.zeros_(weight)
    with trace.LiveMemoryMode([*module.parameters(), *module.buffers()], CPU) as live:
        module(batch)[0].backward()
    assert live.peak <= planned.peak
