"""The corrections of vLLM's CPU engine: temperature, top_k and top_p of a request also apply to speculated tokens."""

import subprocess
import sys
from pathlib import Path

import pytest
import torch

from tests.support.vllm_programs import VllmPrograms

CODE = """
import torch
from vllm.platforms import current_platform
current_platform.import_kernels()
current_platform.register_triton_kernel_overrides()
import vllm.v1.sample.rejection_sampler as sampler
import raylm.engines.patches.cpu
for values in ([0.5, 0.0, 1.5], [7, 0, 9]):
    kind = torch.float32 if isinstance(values[0], float) else torch.int32
    expanded = sampler.expand_batch_to_tokens(torch.tensor(values, dtype=kind), torch.tensor([2, 3, 6]), 6, 0, 1)
    assert expanded.dtype == kind
    print(expanded.tolist())

from types import SimpleNamespace
import numpy
from vllm.v1.worker.gpu_model_runner import GPUModelRunner
batch = SimpleNamespace(num_reqs=1, generators={0: torch.Generator()})
runner = SimpleNamespace(input_batch=batch, discard_request_mask=SimpleNamespace(np=numpy.array([True])))
try:
    GPUModelRunner._bookkeeping_sync(runner, None, None, None, None, 1)
except RuntimeError as error:
    print(error)
"""


AMX = """
import ctypes, sys
libc = ctypes.CDLL(None)
def allowed():
    found = ctypes.c_ulong()
    assert libc.syscall(158, 0x1022, ctypes.byref(found)) == 0  # arch_prctl(ARCH_GET_XCOMP_PERM)
    return bool(found.value >> 18 & 1)  # the tiles' data
before = allowed()
import raylm.engines.patches.cpu
print(before, allowed())
"""


@pytest.mark.slow
@pytest.mark.skipif(
    not torch.cpu._is_amx_tile_supported(), reason="run on a CPU with AMX, such as a 4th-generation Xeon"
)
def test_a_process_that_imports_the_patches_may_use_amx() -> None:
    done = subprocess.run([sys.executable, "-c", AMX], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-2000:]
    assert done.stdout.splitlines()[-1] == "False True"


WARM_UP = """
import torch
with torch.profiler.profile() as profile:
    import raylm.engines.patches.cpu
print({"aten::cos", "aten::sin"} <= {event.name for event in profile.events()})
"""


@pytest.mark.slow
def test_the_rope_table_is_never_mkls_first_call(vllm: VllmPrograms, tmp_path: Path) -> None:
    """The race itself hits only about one start in 300."""
    assert "True" in vllm.run(WARM_UP, tmp_path).splitlines()


REFUSED = """
import torch
torch.cpu._is_amx_tile_supported, torch.cpu._init_amx = (lambda: True), (lambda: False)
import raylm.engines.patches.cpu
"""


@pytest.mark.integration
def test_a_system_that_refuses_amx_is_reported_with_the_remedy() -> None:
    done = subprocess.run([sys.executable, "-c", REFUSED], capture_output=True, text=True)
    assert done.returncode == 1
    assert "refused to enable AMX: set dtype=float32" in done.stderr


def test_settings_of_a_request_are_repeated_for_each_of_its_tokens(vllm: VllmPrograms, tmp_path: Path) -> None:
    """Tokens are sampled at the requested temperature."""
    *expanded, needed = vllm.run(CODE, tmp_path).splitlines()[-3:]
    assert expanded == ["[0.5, 0.5, 1.0, 1.5, 1.5, 1.5]", "[7, 7, 1, 9, 9, 9]"]
    # When this fails, drop `skip_discarded_draws`; tests/serving/test_speculation.py has its own test.
    assert needed == "CPU Generator does not use offset"


INT8 = """
import torch
torch.cpu._is_amx_tile_supported, torch.cpu._init_amx = (lambda: True), (lambda: True)
from vllm.model_executor.kernels.linear.scaled_mm import cpu
before = cpu.check_cpu_sgl_kernel(128, 128, torch.int8)
import raylm.engines.patches.cpu
in_float32 = cpu.check_cpu_sgl_kernel(128, 128, torch.int8)
torch.set_default_dtype(torch.bfloat16)
print(before, in_float32, cpu.check_cpu_sgl_kernel(128, 128, torch.int8))
"""


def test_only_a_float32_engine_avoids_the_8_bit_kernel_for_amx(vllm: VllmPrograms, tmp_path: Path) -> None:
    """If the first value changes, drop `exclude_float32`. test_quantized_models.py runs the kernels."""
    assert vllm.run(INT8, tmp_path).splitlines()[-1] == "True False True"


NO_DRAFTS = """
import torch
from vllm.v1.sample import rejection_sampler
from vllm.v1.sample.ops.topk_topp_sampler import apply_top_k_top_p
import raylm.engines.patches.cpu
print(rejection_sampler.apply_top_k_top_p(torch.tensor([[1.0, 3.0, 2.0]]), torch.tensor([2]), None).tolist())
for apply in (rejection_sampler.apply_top_k_top_p, apply_top_k_top_p):
    try:
        print(apply(torch.zeros(0, 3), torch.zeros(0, dtype=torch.int32), None).tolist())
    except RuntimeError:
        print("fails")
"""


def test_top_k_works_in_a_step_without_drafted_tokens(vllm: VllmPrograms, tmp_path: Path) -> None:
    """The last line shows that vLLM still needs the fix."""
    assert vllm.run(NO_DRAFTS, tmp_path).splitlines()[-3:] == ["[[-inf, 3.0, 2.0]]", "[]", "fails"]


ROTARY = """
import torch
from vllm.platforms import current_platform
current_platform.import_kernels()
from vllm import _custom_ops as ops
unpatched = ops.rotary_embedding
import raylm.engines.patches.cpu
heads, table = torch.randn(2, 4, 2, 32), torch.randn(4, 32)
cos, sin = table[:, None].chunk(2, -1)
first, second = heads.chunk(2, -1)
expected = torch.cat([first * cos - second * sin, second * cos + first * sin], -1)
def is_right(rotate, rotated):
    rotate(torch.arange(4), *rotated, 32, table, True)
    return torch.allclose(rotated, expected, atol=1e-5)
sliced = torch.cat([heads, heads], -1)[..., :32]
print(is_right(ops.rotary_embedding, heads.clone()), is_right(ops.rotary_embedding, sliced))
print(is_right(unpatched, heads.clone()))
"""


def test_heads_with_their_own_dimension_are_rotated(vllm: VllmPrograms, tmp_path: Path) -> None:
    """If the last line changes, drop `flatten_heads`."""
    assert vllm.run(ROTARY, tmp_path).splitlines()[-2:] == ["True True", "False"]
