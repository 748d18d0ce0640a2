"""Checks a packed training pass through flash-linear-attention's real kernels, which Triton interprets on the CPU.

The reference is Transformers' plain PyTorch code, one sequence at a time. Both use fp32, because the interpreter has no
bf16 arithmetic. Argument: the kernel's name. TRITON_INTERPRET=1 must be set before Triton is imported.
"""

import sys
from typing import Any
from unittest import mock

import numpy as np
import torch
import triton.language as tl
from triton.runtime import autotuner, interpreter

from raylm.data.batching.batch import collate
from raylm.models.attention import state_space
from raylm.objectives.module import LossModule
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
LENGTHS = (5, 80, 1)
"""The kernels work in chunks of 64 tokens, so the second sequence carries its state into another chunk."""
TOLERANCE = 1e-3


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
    rows = [np.random.default_rng(length).integers(1, 64, length) for length in LENGTHS]
    module = LossModule(build_model(kernel, "sdpa")).train()
    with mock.patch.object(operations, kernel, wraps=getattr(operations, kernel)) as spy:
        loss = module(collate(rows, [np.ones(len(row), bool) for row in rows]))[0]
        loss.backward()
    spy.assert_called_once()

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
