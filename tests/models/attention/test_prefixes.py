"""A prefix tree's gradients and memory. tests/gpu checks the same trees with the GPU's attention kernels."""

from functools import partial

import numpy as np
import pytest
import torch

from raylm.data.batching.batch import PackedBatch, collate
from raylm.models.attention.packed import register_varlen
from raylm.models.prepare import compile_blocks
from raylm.objectives.module import LossModule
from raylm.training.data.workload import MicroBatchShape
from raylm.training.planning import trace
from tests.gpu.prefix_trees import FEATURES, build_module, check_random_trees

pytestmark = pytest.mark.integration

CPU = torch.device("cpu")
META = torch.device("meta")


@pytest.mark.parametrize(("feature", "option"), [*((feature, "") for feature in FEATURES), ("window", "checkpointing")])
def test_random_trees_have_the_gradients_of_separate_sequences(
    feature: str, option: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "raylm.models.attention.prefixes.MAX_MASKED_QUERIES", 7
    )  # so that these short branches are split
    check_random_trees(feature, "segments", CPU, option, num_trees=15)


@pytest.mark.slow
def test_checkpointed_blocks_are_compiled_once_for_all_trees(monkeypatch: pytest.MonkeyPatch) -> None:
    graphs = []

    def record(graph: torch.fx.GraphModule, inputs: list[torch.Tensor]) -> torch.fx.GraphModule:
        graphs.append(graph)
        return graph

    torch.compiler.reset()
    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend=record))
    module = build_module("plain", "segments", CPU)
    module.model.gradient_checkpointing_enable({"use_reentrant": False})
    compile_blocks(module.model)
    counts = []
    for num_turns in (3, 5, 9):
        module(_make_conversation(num_turns, 8)).backward()
        counts.append(len(graphs))
    assert counts[0] == counts[-1] > 0


def test_the_backward_pass_repeats_the_attention_dropout(monkeypatch: pytest.MonkeyPatch) -> None:
    def compute_gradient() -> torch.Tensor:
        module = build_module("plain", "segments", CPU, attention_dropout=0.5)
        module(_make_conversation(3, 8)).backward()
        return module.model.get_input_embeddings().weight.grad

    recomputed = compute_gradient()
    monkeypatch.setattr("raylm.models.attention.prefixes.checkpoint", lambda attend, *args, **options: attend(*args))
    torch.testing.assert_close(recomputed, compute_gradient())


@pytest.mark.parametrize(
    ("attention", "num_kv_heads", "checkpointing"),
    [("segments", 4, False), ("segments", 1, True), ("varlen", 4, True), ("varlen", 1, False)],
)
def test_a_tree_stays_within_the_planned_memory(
    attention: str, num_kv_heads: int, checkpointing: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The plan traces packed sequences. This tree has as many computed tokens, and ten times as many with repeats."""
    batch = _make_conversation(20, 100)
    assert batch.num_tokens > 10 * batch.num_computed_tokens
    sizes = {"hidden_size": 512, "intermediate_size": 1376, "head_dim": 128, "num_key_value_heads": num_kv_heads}
    module = build_module("plain", "segments", META, **sizes)
    module.model.get_input_embeddings().register_forward_hook(lambda *call: call[-1].bfloat16())
    module.bfloat16()
    if checkpointing:
        module.model.gradient_checkpointing_enable({"use_reentrant": False})
    planned = _trace_peak(module, batch)
    if attention == "varlen":  # PyTorch's own kernel, on meta tensors
        module.model.config._attn_implementation = register_varlen()
    monkeypatch.setattr(trace, "_build_meta_batch", lambda *sizes: batch.to(META))
    assert _trace_peak(module, batch) <= planned


def _trace_peak(module: LossModule, batch: PackedBatch) -> int:
    shape = MicroBatchShape(batch.num_computed_tokens, batch.loss_tokens, seq_len=batch.num_computed_tokens)
    return trace.trace_micro_batch(module, shape, precision="bf16", accumulated=False).peak


def _make_conversation(num_turns: int, turn_length: int) -> PackedBatch:
    """Returns a tree of turns whose last token is rewritten in the history."""
    history = np.random.default_rng(0).integers(2, 64, num_turns * turn_length)
    turns = [np.append(history[: number * turn_length], 1) for number in range(1, num_turns + 1)]
    return collate(turns, [np.arange(len(ids)) > len(ids) - 5 for ids in turns], as_tree=True)
