"""A pretended GPU: tensors that report the device `cuda:0` and compute on the CPU.

raylm's own code runs on it as on a GPU: tensors on different devices are refused, autocast and the choice of
`model.attention=auto` are those for CUDA, and flash-attention, flex_attention and flash-linear-attention are replaced
by references with the conditions of their kernels. It cannot show errors of kernels, speed, memory and NCCL.

Import this file in a process of its own, before its first backward pass. It needs g++, for three seconds.
"""

# ruff: noqa: E402, PT018
import ctypes
import importlib.machinery
import importlib.metadata
import importlib.util
import os
import subprocess
import sys
import tempfile
import types
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest import mock

os.environ["HF_DEACTIVATE_ASYNC_LOAD"] = "1"  # modes of PyTorch do not reach the threads of transformers
GUARD = r"""
#include <ATen/detail/CUDAHooksInterface.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
struct CUDAHooks : at::CUDAHooksInterface {
  CUDAHooks(at::CUDAHooksArgs) {}
  void init() const override {}
  bool hasCUDA() const override { return true; }
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(c10::DeviceIndex) const override { return true; }
  c10::DeviceIndex deviceCount() const override { return 1; }
  c10::DeviceIndex current_device() const override { return 0; }
  int getNumGPUs() const override { return 1; }
};
namespace at { C10_REGISTER_CLASS(CUDAHooksRegistry, CUDAHooks, CUDAHooks) }
using Base = c10::impl::NoOpDeviceGuardImpl<c10::DeviceType::CUDA>;
struct Guard : Base {
  c10::Device getDevice() const override { return {c10::DeviceType::CUDA, 0}; }
  c10::Device exchangeDevice(c10::Device) const override { return getDevice(); }
  c10::Stream own() const noexcept { return c10::Stream(c10::Stream::DEFAULT, c10::Device(c10::DeviceType::CUDA, 0)); }
  c10::Stream getStream(c10::Device) const noexcept override { return own(); }
  c10::Stream exchangeStream(c10::Stream) const noexcept override { return own(); }
  void record(void**, const c10::Stream&, const c10::DeviceIndex, const c10::EventFlag) const override {}
  void block(void*, const c10::Stream&) const override {}
  bool queryEvent(void*) const override { return true; }
  void synchronizeEvent(void*) const override {}
};
static const Guard guard;
static const c10::impl::DeviceGuardImplRegistrar registrar(c10::DeviceType::CUDA, &guard);
"""


def load_guard() -> None:
    """PyTorch for CPUs has no streams and no device guard for CUDA, which the autograd engine asks for.

    The library is compiled for each process. A stored one would refer to the PyTorch of the environment that built it.
    """
    torch_dir = Path(importlib.util.find_spec("torch").submodule_search_locations[0])
    with tempfile.TemporaryDirectory() as folder:
        library = f"{folder}/guard.so"
        command = ["g++", "-std=c++20", "-O0", "-shared", "-fPIC", f"-I{torch_dir}/include", "-x", "c++", "-"]
        linking = [f"-L{torch_dir}/lib", "-ltorch_cpu", "-lc10", f"-Wl,-rpath,{torch_dir}/lib"]
        subprocess.run([*command, "-o", library, *linking], input=GUARD, text=True, check=True)
        ctypes.CDLL(library)


if importlib.metadata.version("torch").partition("+")[2] != "cpu":  # loading the guard would abort the process
    raise ImportError("A GPU can only be pretended with PyTorch's CPU build.")
load_guard()

import bitsandbytes  # noqa: F401  (would look for the driver if it were imported later)
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map

SOURCE = f"{Path(importlib.util.find_spec('raylm').origin).parent}/"
GPU = torch.device("cuda", 0)
aten = torch.ops.aten
MIXES_DEVICES = {aten.copy_.default, aten._to_copy.default, aten._foreach_copy_.default}
INDEXES = {aten.index.Tensor, aten.index_put_.default, aten.index_put.default, aten._index_put_impl_.default}
WAITS = {aten._local_scalar_dense.default, aten.nonzero.default, aten.masked_select.default}
waits: Counter[Any] = Counter()
"""(`wait` for the GPU or blocking `copy` to it, file:line) -> times."""


def note(kind: str) -> None:
    frame = sys._getframe(2)
    while frame and not any(part in frame.f_code.co_filename for part in (SOURCE, "/transformers/m")):
        frame = frame.f_back
    waits[kind, f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}" if frame else "?"] += 1


class OnGpu(torch.Tensor):
    """Says cuda:0; `elem` has the values."""

    @staticmethod
    def __new__(cls, elem: Any) -> Any:
        layout = {"strides": elem.stride(), "storage_offset": elem.storage_offset(), "dtype": elem.dtype, "device": GPU}
        return torch.Tensor._make_wrapper_subclass(cls, elem.size(), **layout)

    def __init__(self, elem: Any) -> None:
        self.elem = elem

    def __tensor_flatten__(self):  # makes Module.to() swap parameters instead of setting .data
        return ["elem"], None

    @staticmethod
    def __tensor_unflatten__(inner, meta, size, stride):
        return OnGpu(inner["elem"])

    def untyped_storage(self):
        return self.elem.untyped_storage()

    def tolist(self):
        note("wait")
        return self.elem.tolist()

    def numpy(self, *_, **__):
        raise TypeError("can't convert cuda:0 device type tensor to numpy.")

    @property
    def data(self):
        return torch.Tensor.data.__get__(self)

    @data.setter
    def data(self, value):
        torch.Tensor.data.__set__(self, value)
        self.elem = value.elem

    __torch_function__ = torch._C._disabled_torch_function_impl

    @classmethod
    def __torch_dispatch__(cls, func, kinds, args=(), kwargs=None):
        return run(func, args, kwargs or {})


class Mode(TorchDispatchMode):
    """Catches functions that create tensors on cuda."""

    def __torch_dispatch__(self, func, kinds, args=(), kwargs=None):
        return run(func, args, kwargs or {})


def run(func: Any, args: Any, kwargs: Any) -> Any:
    on_gpu = any(isinstance(one, OnGpu) for one in tree_leaves((args, kwargs)))
    if on_gpu and func not in MIXES_DEVICES:
        checked = args[:1] if func in INDEXES else (args, kwargs)  # indices may be on the CPU
        if any(type(one) is torch.Tensor and one.ndim for one in tree_leaves(checked)):
            raise RuntimeError(f"Expected all tensors to be on the same device, but found cuda:0 and cpu! ({func})")
    device = kwargs.get("device")
    to_gpu = torch.device(device).type == "cuda" if device is not None else on_gpu
    masked = func is aten.index.Tensor and any(i is not None and i.dtype == torch.bool for i in args[1])
    if on_gpu and (func in WAITS or masked or (func is aten._to_copy.default and not to_gpu)):
        note("wait")
    elif to_gpu and not on_gpu and func is aten._to_copy.default and not kwargs.get("non_blocking"):
        note("copy")
    wrappers = {}

    def unwrap(one):
        if isinstance(one, OnGpu):
            wrappers[id(one.elem)] = one
            return one.elem
        return one

    args, kwargs = tree_map(unwrap, (args, dict(kwargs)))
    kwargs.pop("pin_memory", None)
    if device is not None and to_gpu:  # the planner needs the meta device
        kwargs["device"] = torch.device("cpu")
    if to_gpu and func in (aten.uniform_.default, aten.normal_.default):
        torch.rand(1)  # with the same seed, a GPU draws other numbers than a CPU
    # Three functions that GPUs have for more data types than CPUs.
    if func is aten._softmax.default and args[2]:
        args = (args[0].float(), args[1], False)
    if func is aten._softmax_backward_data.default and args[3] != args[0].dtype:
        result = func(*args[:3], args[0].dtype).to(args[3])
    elif func is aten.histc.default and not args[0].is_floating_point():
        result = func(args[0].float(), *args[1:]).to(args[0].dtype)
    else:
        result = func(*args, **kwargs)

    def wrap(one):
        if not isinstance(one, torch.Tensor) or isinstance(one, OnGpu):
            return one
        return wrappers[id(one)] if id(one) in wrappers else OnGpu(one) if to_gpu else one

    return tree_map(wrap, result)


class Nothing:
    """A stream or an event."""

    def __init__(self, *_, **__):
        self.device, self.cuda_stream, self.stream_id, self.device_index = GPU, 0, 0, 0

    def __getattr__(self, name):
        return lambda *_, **__: None

    def __enter__(self):
        return self

    def __exit__(self, *_):
        return None


H100 = types.SimpleNamespace(
    name="NVIDIA H100 80GB HBM3", total_memory=80 * 2**30, major=9, minor=0, multi_processor_count=132
)
ANSWERS: dict[str, Any] = {
    "is_available": True,
    "is_initialized": True,
    "device_count": 1,
    "current_device": 0,
    "set_device": None,
    "get_device_capability": (9, 0),
    "get_device_name": H100.name,
    "get_device_properties": H100,
    "is_bf16_supported": True,
    "empty_cache": None,
    "memory_allocated": 0,
    "max_memory_allocated": 0,
    "memory_reserved": 0,
    "reset_peak_memory_stats": None,
    "mem_get_info": (70 * 2**30, 80 * 2**30),
    "manual_seed": None,
    "manual_seed_all": None,
    "_lazy_init": None,
    "device": nullcontext(),
    "stream": nullcontext(),
    "current_stream": Nothing(),
}
"""Function of torch.cuda -> what it returns."""
CUDA: dict[str, Any] = {
    **{name: lambda *_, value=value, **__: value for name, value in ANSWERS.items()},
    "synchronize": lambda *_: note("wait"),
    "Stream": Nothing,
    "Event": Nothing,
}


def flash(
    q,
    k,
    v,
    cu_seqlens_q,
    cu_seqlens_k,
    max_seqlen_q,
    max_seqlen_k,
    dropout_p=0.0,
    softmax_scale=None,
    causal=False,
    window_size=(-1, -1),
    softcap=0.0,
    deterministic=False,
    block_table=None,
):
    """flash_attn_varlen_func of flash-attn 2.8: its conditions, and the definition of its result."""
    for one in (q, k, v):
        assert one.dtype in (torch.float16, torch.bfloat16), (
            f"FlashAttention only support fp16 and bf16, got {one.dtype}"
        )
        assert one.is_cuda and one.ndim == 3 and one.stride(-1) == 1 and one.shape[-1] <= 256
    for boundaries, states, longest in ((cu_seqlens_q, q, max_seqlen_q), (cu_seqlens_k, k, max_seqlen_k)):
        assert boundaries.is_cuda and boundaries.dtype == torch.int32 and isinstance(longest, int)
        assert boundaries.elem[-1] == len(states) and boundaries.elem.diff().max() <= longest
    assert causal and k.shape == v.shape
    copies, parts = q.shape[1] // k.shape[1], []
    spans = (pairwise(boundaries.elem.tolist()) for boundaries in (cu_seqlens_q, cu_seqlens_k))
    for (start, end), (key_start, key_end) in zip(*spans, strict=True):
        x = q[start:end].transpose(0, 1).double()  # autocast would round fp32 scores, which the kernel never does
        y, z = (one[key_start:key_end].repeat_interleave(copies, 1).transpose(0, 1).double() for one in (k, v))
        scores = x @ y.transpose(1, 2) * (softmax_scale or q.shape[-1] ** -0.5)
        scores = softcap * torch.tanh(scores / softcap) if softcap else scores
        place = torch.arange(key_end - key_start, device=q.device)
        distance = place[start - end :, None] - place  # the mask is aligned to the bottom right corner
        hidden = (distance < 0) | (distance > (window_size[0] if window_size[0] >= 0 else key_end))
        parts.append((scores.masked_fill(hidden, -torch.inf).softmax(-1) @ z).transpose(0, 1))
    return torch.cat(parts).to(q.dtype)


def varlen(query, key, value, cu_seq_q, cu_seq_k, max_q, max_k, *, scale, window_size, enable_gqa):
    """torch.nn.attention.varlen.varlen_attn, whose kernels are those of flash-attn 2."""
    assert window_size[1] == 0 and query.shape[-1] % 8 == 0
    assert enable_gqa or query.shape[1] == key.shape[1]
    return flash(
        query, key, value, cu_seq_q, cu_seq_k, max_q, max_k, softmax_scale=scale, causal=True, window_size=window_size
    )


def flex(query, key, value, training=False, *, score_mod, block_mask=None, scale=None, **_):
    """The compiled flex_attention."""
    from torch.nn.attention.flex_attention import AuxOutput

    assert query.shape[-1] >= 16, "NYI: embedding dimension of the query, key, and value must be at least 16"
    if torch.is_autocast_enabled("cuda"):
        query, key, value = (one.to(torch.get_autocast_dtype("cuda")) for one in (query, key, value))
    copies, tokens = query.shape[1] // key.shape[1], query.shape[2]
    x, y, z = query.float(), key.repeat_interleave(copies, 1).float(), value.repeat_interleave(copies, 1).float()
    sizes = ((1, 0), (query.shape[1], 1), (tokens, 2), (key.shape[2], 3))
    places = [torch.arange(n, device=GPU).view([-1 if i == dim else 1 for i in range(4)]) for n, dim in sizes]
    scores = score_mod(x @ y.transpose(2, 3) * (scale or query.shape[-1] ** -0.5), *places)
    if block_mask is not None:
        assert tuple(block_mask.shape[-2:]) == (tokens, key.shape[2])
        scores = scores.masked_fill(~block_mask.mask_mod(*places), -torch.inf)
    return (scores.softmax(-1) @ z).to(query.dtype), AuxOutput(lse=scores.logsumexp(-1), max_scores=None)


def gated_delta_rule(
    q, k, v, g, beta, *, initial_state, output_final_state, use_qk_l2norm_in_kernel, cu_seqlens, cu_seqlens_cpu
):
    """chunk_gated_delta_rule of fla-core 0.6: its conditions, and the recurrence of arXiv:2412.06464, equation 10."""
    assert all(one.is_cuda and one.dtype in (torch.float16, torch.bfloat16) for one in (q, k, v))
    assert len(q) == 1 and q.shape[-1] <= 256 and g.shape == beta.shape == v.shape[:3] and use_qk_l2norm_in_kernel
    assert cu_seqlens.is_cuda and not cu_seqlens_cpu.is_cuda and cu_seqlens.dtype == torch.int64
    assert cu_seqlens.elem.tolist() == cu_seqlens_cpu.tolist() and cu_seqlens_cpu[-1] == q.shape[1]
    starts = cu_seqlens_cpu.tolist()
    assert initial_state is None or (len(initial_state), initial_state.dtype) == (len(starts) - 1, torch.float32)
    outputs = []
    final_states = []
    with torch.autocast("cuda", enabled=False):
        queries, keys = (one[0].float() * (one[0].float().square().sum(-1, True) + 1e-6).rsqrt() for one in (q, k))
        tokens = zip(*(one.unbind() for one in (queries, keys, v[0].float(), g[0].exp(), beta[0].float())), strict=True)
        for token, (query, key, value, decay, rate) in enumerate(tokens):
            if token in starts:
                zeros = key.new_zeros(*key.shape, value.shape[-1])
                state = zeros if initial_state is None else initial_state[len(final_states)]
            state = state * decay[:, None, None]
            state = state + key[:, :, None] * (rate[:, None, None] * (value[:, None] - key[:, None] @ state))
            outputs.append((query[:, None] @ state)[:, 0])
            if token + 1 in starts:
                final_states.append(state)
    output = (torch.stack(outputs)[None] * q.shape[-1] ** -0.5).to(v.dtype)
    return output, torch.stack(final_states) if output_final_state else None


FLA = types.SimpleNamespace(chunk_gated_delta_rule=gated_delta_rule)
"""Stands in for `fla.ops`."""


@contextmanager
def pretended_gpu(*, has_flash: bool = False, tensors: bool = True) -> Iterator[None]:
    """Within the block, this machine has one H100. has_flash: and the package flash-attn."""
    import transformers.integrations.flex_attention as flex_module
    import transformers.modeling_flash_attention_utils as flash_module

    import raylm.trainer.callbacks.metrics as metrics

    with ExitStack() as stack:
        for name, value in CUDA.items():
            stack.enter_context(mock.patch.object(torch.cuda, name, value))
        stack.enter_context(mock.patch.object(metrics, "measure_peak_flops", return_value=1e12))
        # Mode doesn't reach the threads that read micro-batches.
        stack.enter_context(mock.patch("torch.Tensor.pin_memory", lambda tensor: tensor))
        stack.enter_context(mock.patch.object(flex_module, "compile_friendly_flex_attention", flex))
        stack.enter_context(mock.patch("torch.nn.attention.varlen.varlen_attn", varlen))
        stack.enter_context(mock.patch("raylm.models.attention.state_space._import_fla", return_value=FLA))
        if has_flash:
            module, padding = types.ModuleType("flash_attn"), types.ModuleType("flash_attn.bert_padding")
            module.__spec__, module.__path__ = importlib.machinery.ModuleSpec("flash_attn", None), []
            module.flash_attn_varlen_func = module.flash_attn_func = module.flash_attn_with_kvcache = flash
            padding.pad_input = padding.unpad_input = None
            for fake in (module, padding):  # patch.dict would also remove the modules that the block imports
                sys.modules[fake.__name__] = fake
                stack.callback(sys.modules.pop, fake.__name__)
            version, yes = importlib.metadata.version, lambda *_, **__: True
            found = mock.patch.object(
                importlib.metadata, "version", lambda n: "2.8.3" if n == "flash-attn" else version(n)
            )
            stack.enter_context(found)
            stack.enter_context(mock.patch.object(flash_module, "is_flash_attn_2_available", yes))
            row = flash_module.FLASH_ATTENTION_COMPATIBILITY_MATRIX[2]
            stack.enter_context(mock.patch.dict(row, general_availability_check=yes, pkg_availability_check=yes))
            flash_module._loaded_implementation = None
        if tensors:
            stack.callback(torch._C._set_only_lift_cpu_tensors, torch._C._only_lift_cpu_tensors())
            torch._C._set_only_lift_cpu_tensors(True)  # torch.tensor(…, device="cuda") then starts on the CPU
            stack.enter_context(Mode())
        yield


@contextmanager
def pretended_fsdp() -> Iterator[None]:
    """Lets FSDP2 run with one rank on the pretended GPU."""
    from torch.distributed.tensor import DTensor

    def dispatch(mode, func, kinds, args=(), kwargs=None):
        if DTensor in kinds:  # it calls again with its local tensors
            return NotImplemented
        if torch._C._get_dispatch_mode(torch._C._TorchDispatchModeKey.FAKE):  # it's only computing shapes
            return func(*args, **kwargs or {})
        return run(func, args, kwargs or {})

    def move(parameters, buffers, device):  # FSDP sets `.data`, which can't turn a tensor into an OnGpu
        for tensor in (*parameters, *buffers):
            if tensor.device != device:
                moved = tensor.detach().to(device)
                is_parameter = isinstance(tensor, torch.nn.Parameter)
                torch.utils.swap_tensors(
                    tensor, torch.nn.Parameter(moved, tensor.requires_grad) if is_parameter else moved
                )

    with (
        mock.patch.object(Mode, "__torch_dispatch__", dispatch),
        mock.patch("torch.distributed.fsdp._fully_shard._fsdp_init._move_states_to_device", move),
        mock.patch("torch.distributed.fsdp._fully_shard._fsdp_param.free_storage"),
        mock.patch("torch.Tensor.is_pinned", return_value=True),
        mock.patch("torch.accelerator.empty_host_cache"),
        mock.patch("torch.distributed.is_nccl_available", return_value=False),
        pretended_gpu(),
    ):
        yield
