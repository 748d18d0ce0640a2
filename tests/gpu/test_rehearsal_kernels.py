"""Linear attention, adapters, optimizer state, the allocator and offloading on the pretended GPU (pretended.py)."""

import logging
import os
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from raylm.config.trainer import OptimizerConfig
from raylm.data.batching.batch import collate
from raylm.errors import ModelError
from raylm.optim.build import build_optimizer
from raylm.optim.registry import OPTIMIZERS
from raylm.runs.checkpoints.state import collect_state, restore_state
from raylm.trainer.strategies.sharded_optimizer import RangeOptimizer
from raylm.utils.device import autocast
from tests.gpu.offloading import check_offloaded_run
from tests.gpu.pretended_ranks import NEEDS_CPU_BUILD, PretendedRanks
from tests.optim import own
from tests.support.gradient_check import advise
from tests.support.gradient_faults import AGREE, record_messages
from tests.support.probe import start_probe
from tests.support.published_models import Published
from tests.support.ranks import Ranks
from tests.support.tiny_model import build_tiny_model
from tests.trainer.support import CPU, ONE_MICRO_BATCH, Rows, load_module, make_config, run_in_process

pytestmark = [pytest.mark.integration, NEEDS_CPU_BUILD]


@pytest.fixture(scope="module")
def process() -> Iterator[Ranks]:
    ranks = PretendedRanks()
    yield ranks
    ranks.close()


def count_calls(rank: int, world_size: int, model: Path) -> list[tuple[int, int]]:
    """Returns the calls of operators and of the delta rule's kernel in a LoRA micro-batch with gradient checkpointing,
    for 1 and for 40 conversations. Attention and the kernel are replaced by a fixed number of operators."""
    from tests.gpu.pretended import FLA, GPU, pretended_gpu

    class Count(TorchDispatchMode):
        calls = 0

        def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            self.calls += 1
            return function(*args, **(kwargs or {}))

    def attend(query: Any, key: Any, value: Any, *_: Any, **__: Any) -> Any:
        return query + key.sum() + value.sum()

    kernel = mock.Mock(side_effect=lambda q, k, v, g, beta, **_: (v + (q.sum() + k.sum() + g.sum() + beta.sum()), None))
    config = make_config(model, Path("unused"), "training.method=lora", "training.gradient_checkpointing=true")
    counts = []
    with (
        pretended_gpu(),
        mock.patch("torch.nn.attention.varlen.varlen_attn", attend),
        mock.patch.object(FLA, "chunk_gated_delta_rule", kernel),
    ):
        module = load_module(config, GPU, "bf16").train()
        for num_conversations in (1, 40):
            ids = [np.arange(240 // num_conversations, dtype=np.int32) % 200] * num_conversations
            batch = collate(ids, [np.ones(len(row), bool) for row in ids]).to(GPU)
            module.zero_grad()
            kernel.reset_mock()
            with Count() as count:
                with autocast("bf16", GPU):
                    loss = module(batch)[0]
                loss.backward()
            counts.append((count.calls, kernel.call_count))
    return counts


@pytest.mark.slow
def test_the_calls_of_qwen_3_5_do_not_grow_with_the_conversations(process: Ranks, published: Published) -> None:
    [[(one, kernel_calls), (forty, same_kernel_calls)]] = process.run(1, count_calls, published("qwen3_5"))
    assert kernel_calls == same_kernel_calls == 2  # one linear layer, and its recomputation
    assert forty <= 1.2 * one


def ignore_boundaries(kernel: Callable[..., Any], *args: Any, **options: Any) -> Any:
    ends = {name: options[name][:: len(options[name]) - 1] for name in ("cu_seqlens", "cu_seqlens_cpu")}
    return kernel(*args, **options | ends)


def halve_gradients(kernel: Callable[..., Any], *args: Any, **options: Any) -> Any:
    output, state = kernel(*args, **options)
    return (output + output.detach()) / 2, state


def train(rank: int, world_size: int, model: Path, folder: Path, fault: Any, *settings: str) -> dict[str, Any]:
    """Returns the losses of two steps on the CPU and on the pretended GPU, what the checks logged, and whether the last
    step called the kernel.

    Args:
        fault: Wraps the kernel.
    """
    from tests.gpu.pretended import FLA, GPU, gated_delta_rule, pretended_gpu

    def run(name: str, device: torch.device, *more: str) -> list[float]:
        config = make_config(model, folder / name, "training.max_steps=2", "checkpoint.asynchronous=false", *more)
        return [line["train/loss"] for line in run_in_process(config, Rows(), device=device) if "train/loss" in line]

    def call(*args: Any, **options: Any) -> Any:
        return fault(gated_delta_rule, *args, **options) if fault else gated_delta_rule(*args, **options)

    expected = run("cpu", CPU, ONE_MICRO_BATCH)
    with (
        pretended_gpu(),
        record_messages() as messages,
        mock.patch.object(FLA, "chunk_gated_delta_rule", side_effect=call) as kernel,
        mock.patch.object(logging.getLogger("raylm.objectives.probe"), "warning") as warn,
    ):
        found = run("gpu", GPU, ONE_MICRO_BATCH, "training.precision=bf16", *settings)
    np.testing.assert_allclose(found, expected, rtol=3e-2)
    assert [message.startswith(AGREE) for message in messages] == [True], messages
    return {"kernel calls": kernel.call_count, "warnings": [one.args[0] % one.args[1:] for one in warn.call_args_list]}


@pytest.fixture(scope="module")
def qwen(published: Published, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Qwen 3.5 whose linear attention remembers earlier tokens, as a trained one does."""
    from safetensors.torch import load_file, save_file

    from tests.support.published_models import build_published

    folder = build_published("qwen3_5", tmp_path_factory.mktemp("qwen") / "model")
    for file in folder.glob("*.safetensors"):
        tensors = load_file(file)
        for name, tensor in tensors.items():
            if name.endswith("A_log"):
                tensor.fill_(-3)
            elif name.endswith(("conv1d.weight", "in_proj_qkv.weight")):
                tensor.mul_(10)
        save_file(tensors, file, {"format": "pt"})
    return folder


def test_steps_with_the_kernel_are_those_of_a_cpu(process: Ranks, qwen: Path, tmp_path: Path) -> None:
    [result] = process.run(1, train, qwen, tmp_path, None)
    assert result["warnings"] == []
    assert result["kernel calls"] > 3


def test_a_kernel_that_ignores_boundaries_is_replaced_before_step_1(process: Ranks, qwen: Path, tmp_path: Path) -> None:
    [result] = process.run(1, train, qwen, tmp_path, ignore_boundaries)
    [warning] = result["warnings"]
    assert "it uses segments attention instead" in warning
    assert result["kernel calls"] == 1


@pytest.mark.slow
def test_a_kernel_with_wrong_gradients_stops_the_run_with_advice_that_works(
    process: Ranks, qwen: Path, tmp_path: Path
) -> None:
    with pytest.raises(ModelError, match=r"the gradient of .*linear_attn"):
        process.run(1, train, qwen, tmp_path / "auto", halve_gradients)
    [attention] = [setting for setting in advise(qwen, tmp_path) if setting.startswith("attention=")]
    assert attention == "attention=segments"
    [result] = process.run(1, train, qwen, tmp_path / "advised", halve_gradients, attention)
    assert result["kernel calls"] == 0


def share_with_kernel(rank: int, world_size: int, *, drops_states: bool) -> bool:
    from tests.gpu.prefix_trees import build_module
    from tests.gpu.pretended import FLA, GPU, gated_delta_rule, pretended_gpu

    def call(*args: Any, initial_state: Any, **options: Any) -> Any:
        return gated_delta_rule(*args, initial_state=None if drops_states else initial_state, **options)

    with pretended_gpu(), mock.patch.object(FLA, "chunk_gated_delta_rule", call):
        probe = start_probe(build_module("gated delta", "varlen", GPU), "bf16")
        probe.check_attention(packing=True)  # without sharing, the kernel is right
        return probe.can_share_prefixes()


def test_a_kernel_that_ignores_initial_states_turns_sharing_off(process: Ranks) -> None:
    assert process.run(1, partial(share_with_kernel, drops_states=False)) == [True]
    assert process.run(1, partial(share_with_kernel, drops_states=True)) == [False]


def merge_on_gpu(rank: int, world_size: int, model: Path, settings: list[str]) -> None:
    from raylm.exporting.shards import iterate_merged_tensors
    from tests.gpu.pretended import GPU, pretended_gpu

    module = load_module(make_config(model, Path("unused"), *settings), CPU, "fp32")
    for _, parameter in module.named_trainable_parameters():
        parameter.data.normal_(std=0.05)
    before = {name: tensor.clone() for name, tensor in module.state_dict().items()}
    expected = dict(iterate_merged_tensors(module.model))
    with pretended_gpu():
        found = dict(iterate_merged_tensors(module.model, GPU))
        on_gpu = {name for name, tensor in found.items() if tensor.is_cuda}
        torch.testing.assert_close({name: tensor.cpu() for name, tensor in found.items()}, expected)
        with mock.patch.object(torch.cuda, "mem_get_info", return_value=(100, 2**30)):
            torch.testing.assert_close(dict(iterate_merged_tensors(module.model, GPU)), expected)  # all on the CPU
    assert any("q_proj" in name for name in on_gpu)
    assert not any("norm" in name for name in on_gpu)
    torch.testing.assert_close(module.state_dict(), before, rtol=0, atol=0)


@pytest.mark.parametrize("setting", ["lora.rank=8", "lora.use_dora=true", "lora.expert_rank=2"])
def test_adapters_are_merged_on_the_engines_device(setting: str, process: Ranks, published: Published) -> None:
    model = published("qwen3_moe" if "expert" in setting else "qwen3_tied")
    process.run(1, merge_on_gpu, model, ["training.method=lora", setting])


def read_allocator_settings(rank: int, world_size: int, model: Path, folder: Path, users: dict[str, str]) -> list[Any]:
    """Returns the allocator settings that a worker has applied, and the variable that its child processes see."""
    from tests.gpu.pretended import GPU, pretended_gpu

    torch._C._accelerator_setAllocatorSettings("expandable_segments:False")
    settings = [
        "training.max_steps=1",
        "training.check_gradients=false",
        "checkpoint.asynchronous=false",
        ONE_MICRO_BATCH,
    ]
    with pretended_gpu(), mock.patch.dict(os.environ, users):
        run_in_process(make_config(model, folder, *settings), Rows(), device=GPU)
        return [torch._C._accelerator_getAllocatorSettings(), os.environ.get("PYTORCH_ALLOC_CONF")]


@pytest.mark.parametrize("users", [{}, {"PYTORCH_CUDA_ALLOC_CONF": "max_split_size_mb:64"}], ids=["default", "own"])
def test_a_worker_has_expandable_segments_unless_the_user_decides(
    users: dict[str, str], process: Ranks, tiny_model_dir: Path, tmp_path: Path
) -> None:
    expected = [f"expandable_segments:{not users}", None]
    assert process.run(1, read_allocator_settings, tiny_model_dir, tmp_path, users) == [expected]


def find_misplaced_state(rank: int, world_size: int) -> list[tuple[str, str]]:
    """Returns the optimizers and keys of the state that isn't restored to the device where a step has created it."""
    from tests.gpu.pretended import GPU, pretended_gpu

    shapes = {"layers.0.weight": torch.Size([4, 3]), "norm.weight": torch.Size([3])}
    names = [name for name, spec in OPTIMIZERS.items() if not spec.eight_bit]  # their kernels need a real GPU
    misplaced = []
    with pretended_gpu():
        for name in (*names, f"{own.__file__}:KeepsNorm"):
            build = partial(build_optimizer, config=OptimizerConfig(name=name, learning_rate=1e-3))
            named = [(key, torch.nn.Parameter(torch.randn(shape, device=GPU))) for key, shape in shapes.items()]
            optimizer = build(named)
            for _, weight in named:
                weight.grad = torch.randn_like(weight)
            optimizer.step()
            created = collect_state(named, optimizer)
            saved = {key: value.cpu() for key, value in created.items()}
            resumed = build(named)
            restore_state(named, resumed, saved)
            resumed.step()
            sharded = RangeOptimizer(shapes, build, state_device=GPU, device=GPU)
            sharded.set_ranges({key: (0, shape.numel()) for key, shape in shapes.items()})
            sharded.load({key: value for key, value in saved.items() if not value.ndim})
            restored = list(collect_state(named, resumed).items())
            restored += [(key, found.values) for key, found in sharded.collect_ranges().items()]
            misplaced += [(name, key) for key, value in restored if value.device != created[key].device]
    return misplaced


def test_optimizer_state_is_restored_to_its_device(process: Ranks) -> None:
    """NovoGrad's gradient norms are scalars on the GPU, whereas most step counts are on the CPU."""
    assert process.run(1, find_misplaced_state) == [[]]


def train_offloaded(rank: int, world_size: int, model: Path, folder: Path, settings: list[str]) -> None:
    from tests.gpu.pretended import GPU, pretended_fsdp

    with pretended_fsdp():
        check_offloaded_run(model, folder, GPU, settings, tolerance=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        "precision=fp16",
        "precision=bf16 method=lora",
        "precision=bf16 method=lisa num_active_layers=1 lisa.interval_steps=3",
        "ema_decay=0.9",
    ],
)
def test_fsdp_trains_and_resumes_with_cpu_offload(settings: str, process: Ranks, tmp_path: Path) -> None:
    """An untied embedding stays in host memory until it's called."""
    model = build_tiny_model(tmp_path / "model", hidden_size=64, tie_word_embeddings=False)
    process.run(1, train_offloaded, model, tmp_path, settings.split())
