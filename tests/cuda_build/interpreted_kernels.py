"""Checks a prefix tree's gradients with flash-linear-attention's real kernels, which Triton interprets on the CPU.

The reference is Transformers' plain PyTorch code, one sequence at a time. Both use fp32, because the interpreter has no
bf16 arithmetic. Argument: the kernel's name. TRITON_INTERPRET=1 must be set before Triton is imported.
"""

import sys
from typing import Any
from unittest import mock

import numpy as np
import torch
import triton.language as tl
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS
from triton.runtime import autotuner, interpreter

from raylm.data.batching.batch import collate
from raylm.models.attention import state_space
from raylm.models.attention.packed import VARLEN, register_segments
from raylm.objectives.module import LossModule
from tests.data.trees import grow_tree
from tests.support.families import LINEAR, OTHER_FAMILIES, build_random_model

QWEN_HEADS = {
    "linear_num_key_heads": 1,
    "linear_num_value_heads": 2,
    "linear_key_head_dim": 128,
    "linear_value_head_dim": 128,
}
KIMI_LAYER = {
    "num_hidden_layers": 1,
    "layer_types": ["linear_attention"],
    "mlp_layer_types": ["dense"],
    "linear_head_dim": 32,
}
MODELS = {
    "chunk_gated_delta_rule": ("qwen3_5_text", LINEAR | QWEN_HEADS),
    "chunk_kda": ("kimi_linear", OTHER_FAMILIES["kimi_linear"] | KIMI_LAYER),
}
SHAPE = ((0, 0, 75), (0, 3, 4), (0, 70, 2), (0, 0, 1))
"""Two roots, and two forks with a saved state. Between the forks, the state crosses into another chunk of 64 tokens."""
TOLERANCE = 1e-4


def patch_interpreter() -> None:
    """Gives scalars the types that they have in a compiled kernel, and skips autotuning, which needs a GPU's timer."""
    convert = interpreter._implicit_cvt

    def convert_argument(value: object) -> object:
        if isinstance(value, float):
            return tl.tensor(interpreter.TensorHandle(np.float32([value]), tl.float32), tl.float32)
        return value if isinstance(value, bool) else convert(value)

    class LoopCounter(int):
        def to(self, dtype: tl.dtype) -> tl.tensor:
            return convert(int(self)).to(dtype)

    def run_first_candidate(tuner: autotuner.Autotuner, *args: Any, **kwargs: Any) -> object:
        tuner.nargs = dict(zip(tuner.arg_names, args, strict=False))
        return tuner.fn.run(*args, **kwargs, **tuner.prune_configs(kwargs)[0].all_kwargs())

    interpreter._implicit_cvt = convert_argument
    # The interpreter copies its globals into each kernel's module.
    interpreter.range = lambda *bounds: [LoopCounter(index) for index in range(*bounds)]
    autotuner.Autotuner.run = run_first_candidate


def build_model(kernel: str, attention: str) -> torch.nn.Module:
    family, settings = MODELS[kernel]
    model = build_random_model(family, settings | {"initializer_range": 0.1, "use_cache": False}, attention)
    for name, parameter in model.named_parameters():
        if name.endswith("A_log"):  # the state decays slowly, so it would show if it leaked into the next sequence
            parameter.data.fill_(-3)
    return model


def main() -> None:
    kernel = sys.argv[1]
    patch_interpreter()
    state_space._fits_kernel = lambda query: True
    operations = state_space._import_fla()
    rows = [row.astype(np.int64) for row in grow_tree(SHAPE, np.random.default_rng(0))]
    # A tree needs `segments` on a CPU. Under another name, it doesn't turn the kernels off.
    ALL_ATTENTION_FUNCTIONS.register(VARLEN, ALL_ATTENTION_FUNCTIONS[register_segments()])
    module = LossModule(build_model(kernel, VARLEN)).train()
    with mock.patch.object(operations, kernel, wraps=getattr(operations, kernel)) as spy:
        loss = module(collate(rows, [np.ones(len(row), bool) for row in rows], as_tree=True))[0]
        loss.backward()
    assert any(call.kwargs["initial_state"] is not None for call in spy.call_args_list)

    reference = build_model(kernel, "eager")
    with mock.patch.object(interpreter.InterpretedFunction, "run", side_effect=AssertionError("not the reference")):
        expected = sum(
            torch.nn.functional.cross_entropy(reference(ids[None]).logits[0, :-1], ids[1:], reduction="sum")
            for ids in map(torch.from_numpy, rows)
        )
        expected.backward()

    torch.testing.assert_close(loss, expected, rtol=1e-5, atol=0)
    errors = {
        name: float((module.model.get_parameter(name).grad - parameter.grad).norm() / parameter.grad.norm())
        for name, parameter in reference.named_parameters()
    }
    assert all(error < TOLERANCE for error in errors.values()), errors
    print(f"{kernel}: worst relative gradient error {max(errors.values()):.1e}")


if __name__ == "__main__":
    main()
