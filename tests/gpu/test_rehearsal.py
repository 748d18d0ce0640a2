"""Training on a pretended GPU (pretended.py): raylm's own code for GPUs, without a GPU."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest

from raylm.errors import ModelError
from raylm.models.attention.packed import SEGMENTS, VARLEN
from raylm.utils.dtypes import DTYPES
from tests.gpu.pretended_ranks import NEEDS_CPU_BUILD, PretendedRanks
from tests.support.conversations import PAIRS, WriteDataset
from tests.support.families import FAMILIES
from tests.support.gradient_faults import AGREE, plant_fault, record_messages
from tests.support.ranks import Ranks
from tests.support.settings import PLAIN_FULL
from tests.support.suites import slow_after
from tests.support.tiny_model import build_tiny_model

pytestmark = [pytest.mark.integration, NEEDS_CPU_BUILD]

FAST = ("llama", "gemma3_text", "gpt_oss", "qwen3_moe")
"""Families with each kind of mask. The others are slow tests."""
SETTINGS = {
    "full": ["training.gradient_checkpointing=false"],
    "lora": ["training.method=lora", "training.gradient_checkpointing=offload"],
    "lisa": ["training.method=lisa", "lisa.num_active_layers=1", "lisa.interval_steps=1"],
    "dpo": ["objective.name=dpo"],
    "flex": ["model.attention=flex_attention"],
    "reward": ["objective.name=reward"],
    "distill": ["objective.name=distill", "objective.teacher={teacher}"],
}


@pytest.fixture(scope="module")
def process() -> Iterator[Ranks]:
    ranks = PretendedRanks()
    yield ranks
    ranks.close()


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """With heads of 16 dimensions. Those of the default (8) are too small for flex_attention."""
    return build_tiny_model(tmp_path_factory.mktemp("model") / "tiny", hidden_size=64)


def train(rank: int, world_size: int, model: Path, folder: Path, settings: list[str], has_flash: bool) -> Any:
    """Returns the losses of two steps on the CPU and on the pretended GPU. The gradient check raises no alarm."""
    from tests.gpu.pretended import GPU, pretended_gpu
    from tests.trainer.support import CPU, PairRows, Rows, make_config, run_in_process

    rows = PairRows if "objective" in "".join(settings) and "teacher" not in "".join(settings) else Rows

    def run(name: str, device: Any, *more: str) -> list[float]:
        config = make_config(model, folder / name, "training.max_steps=2", "checkpoint.asynchronous=false", *more)
        return [line["train/loss"] for line in run_in_process(config, rows(), device=device) if "train/loss" in line]

    expected = run("cpu", CPU, *(one for one in settings if "attention=" not in one))
    with pretended_gpu(has_flash=has_flash), record_messages() as messages:
        found = run("gpu", GPU, *settings, "training.precision=bf16")
    assert [message.startswith(AGREE) for message in messages] == [True], messages
    return expected, found


@pytest.mark.parametrize("has_flash", [False, pytest.param(True, marks=pytest.mark.slow)], ids=["varlen", "flash"])
@pytest.mark.parametrize("name", slow_after(2, SETTINGS))
def test_steps_are_those_of_a_cpu(name: str, has_flash: bool, process: Ranks, model: Path, tmp_path: Path) -> None:
    teacher = build_tiny_model(tmp_path / "teacher") if name == "distill" else None
    settings = [one.format(teacher=teacher) for one in SETTINGS[name]]
    [(expected, found)] = process.run(1, train, model, tmp_path, settings, has_flash)
    np.testing.assert_allclose(found, expected, rtol=3e-2)


def list_differing_weights(rank: int, world_size: int, model: Path) -> list[str]:
    """Returns the weights of a new adapter that differ between the CPU and the pretended GPU."""
    from tests.gpu.pretended import GPU, pretended_gpu
    from tests.trainer.support import CPU, load_module, make_config

    config = make_config(model, Path("unused"), "training.method=lora")
    expected = dict(load_module(config, CPU, "fp32").named_trainable_parameters())
    with pretended_gpu():
        found = dict(load_module(config, GPU, "fp32").named_trainable_parameters())
        assert all(weight.is_cuda for weight in found.values())
        return [name for name, weight in expected.items() if not weight.equal(found[name].cpu())]


def test_a_seed_gives_the_same_adapter_on_every_device(process: Ranks, model: Path) -> None:
    assert process.run(1, list_differing_weights, model) == [[]]


def train_with_fault(rank: int, world_size: int, model: Path, folder: Path, fault: str, settings: list[str]) -> Any:
    """Trains with a fault in `varlen`. Returns the messages of the gradient check, and the gradient norms."""
    from tests.gpu.pretended import GPU, pretended_gpu
    from tests.trainer.support import Rows, make_config, run_in_process

    common = ["training.max_steps=1", "training.precision=bf16", "checkpoint.asynchronous=false"]
    with pretended_gpu(), plant_fault(fault, "varlen"), record_messages() as messages:
        lines = run_in_process(make_config(model, folder, *common, *settings), Rows(), device=GPU)
    return messages, [line["train/grad_norm"] for line in lines if "train/loss" in line]


@pytest.mark.slow
def test_the_check_changes_no_step_with_loss_scaling(process: Ranks, model: Path, tmp_path: Path) -> None:
    settings = ["training.precision=fp16", "training.max_steps=2"]
    [([message], norms)] = process.run(1, train_with_fault, model, tmp_path / "checked", "", settings)
    assert message.startswith(AGREE)
    unchecked = [*settings, "training.check_gradients=false"]
    assert process.run(1, train_with_fault, model, tmp_path / "unchecked", "", unchecked) == [([], norms)]


@pytest.mark.slow
def test_a_kernel_with_wrong_gradients_stops_the_run(process: Ranks, model: Path, tmp_path: Path) -> None:
    [([message], _)] = process.run(1, train_with_fault, model, tmp_path / "advised", "scale", ["model.attention=sdpa"])
    assert message.startswith(AGREE)
    with pytest.raises(ModelError, match=r"the gradient of"):
        process.run(1, train_with_fault, model, tmp_path / "auto", "scale", [])


def measure_save(rank: int, world_size: int, folder: Path, copy: bool) -> float:
    """Returns the extra MiB of host memory for saving four tensors of 64 MiB, two like LISA's master weights."""
    import torch

    from raylm.runs.checkpoints.layout import CheckpointMeta, find_checkpoint, read_meta
    from raylm.runs.checkpoints.reader import SavedState
    from raylm.runs.checkpoints.state import TensorRange
    from raylm.runs.checkpoints.writer import CheckpointWriter
    from raylm.utils.device import release_freed_memory
    from tests.gpu.host_memory import Peak
    from tests.gpu.pretended import OnGpu

    values = torch.rand(2**24)
    ranges = {name: TensorRange(OnGpu(values), 0, (len(values),), is_constant=name in "ab") for name in "abcd"}
    writer = CheckpointWriter(folder)
    release_freed_memory()
    with Peak() as peak:
        writer.save(ranges, CheckpointMeta(1), copy=copy)
        writer.wait()
    path = find_checkpoint(folder, 1)
    assert torch.equal(SavedState(path, read_meta(path))["a"], values)
    return peak.mib


def test_a_blocking_save_streams_from_the_gpu(process: Ranks, tmp_path: Path) -> None:
    assert process.run(1, measure_save, tmp_path, True)[0] > 200
    assert process.run(1, measure_save, tmp_path, False)[0] < 100


def waits_of_steps(rank: int, world_size: int, model: Path, folder: Path) -> list[Any]:
    """Returns where the host waits for the GPU in two steps, and how often."""
    from tests.gpu.pretended import GPU, pretended_gpu, waits
    from tests.trainer.support import Rows, make_config, run_in_process

    counts = []
    with pretended_gpu():
        for steps in (2, 4):
            waits.clear()
            settings = ["training.precision=bf16", "checkpoint.asynchronous=false", f"training.max_steps={steps}"]
            run_in_process(make_config(model, folder / str(steps), *settings), Rows(), device=GPU)
            counts.append(waits.copy())
    return [(place, times) for (kind, place), times in (counts[1] - counts[0]).items() if kind == "wait"]


def test_the_host_waits_for_the_gpu_once_in_a_step(process: Ranks, model: Path, tmp_path: Path) -> None:
    """To read the loss and the gradient norm, before the weights change. Each step has several micro-batches."""
    [found] = process.run(1, waits_of_steps, model, tmp_path)
    assert [times for _, times in found] == [2], found


def locate_offloaded_inputs(rank: int, world_size: int, model: Path, folder: Path) -> list[str]:
    """Returns the devices of the block inputs that are kept for the backward pass."""
    import gc

    from raylm.models.gradient_checkpointing import _OffloadedTensor
    from raylm.utils.device import autocast
    from tests.gpu.pretended import GPU, pretended_gpu
    from tests.trainer.support import Rows, load_module, make_config

    config = make_config(model, folder, "training.gradient_checkpointing=offload")
    with pretended_gpu():
        module = load_module(config, GPU, "bf16").train()
        with autocast("bf16", GPU):
            loss = module(Rows().batch([0]).to(GPU))[0]
        kept = [value for value in gc.get_objects() if type(value) is _OffloadedTensor]
        loss.backward()
    return [part.device.type for value in kept for part in value.parts]


def test_offloading_keeps_the_inputs_of_blocks_in_the_host(process: Ranks, model: Path, tmp_path: Path) -> None:
    assert process.run(1, locate_offloaded_inputs, model, tmp_path) == [["cpu", "cpu"]]


def locate_lisa_weights(rank: int, world_size: int, model: Path, precision: str) -> list[tuple[set[Any], set[Any]]]:
    """Returns the devices and data types of the first block's matrices and of the exact values: after loading, while
    it is trained, and when it is frozen again."""
    from raylm.optim.build import build_optimizer
    from raylm.trainer.strategies.build import build_strategy
    from tests.gpu.pretended import GPU, pretended_gpu
    from tests.trainer.support import load_module, make_config

    config = make_config(model, Path("unused"), *SETTINGS["lisa"], f"training.precision={precision}")
    with pretended_gpu():
        module = load_module(config, GPU, precision)
        assert not any(weight.is_cuda for weight in module.parameters()), "the files have fp32"
        build = partial(build_optimizer, config=config.optimizer)
        strategy = build_strategy(config, module, build, GPU, precision=precision)
        assert strategy.master_weights is not None
        names = frozenset(name for name, weight in module.named_trainable_parameters() if ".0.mlp" in name)
        located = []
        for selected in (None, names, frozenset[str]()):
            if selected is not None:
                strategy.train_only(selected)
            matrices = [module.model.get_parameter(name) for name in names]
            exact = [values for name, values in strategy.master_weights.host_values.items() if name in names]
            located.append((_describe(matrices), _describe(exact)))
    return located


def _describe(tensors: list[Any]) -> set[Any]:
    return {(tensor.device.type, tensor.dtype) for tensor in tensors}


@pytest.mark.parametrize("precision", ["bf16", "fp16"])
def test_lisa_keeps_exact_values_of_frozen_blocks_on_the_host(precision: str, process: Ranks, model: Path) -> None:
    [located] = process.run(1, locate_lisa_weights, model, precision)
    offloaded = ({("cuda", DTYPES[precision])}, {("cpu", DTYPES["fp32"])})
    assert located == [offloaded, ({("cuda", DTYPES["fp32"])}, set()), offloaded]


def chosen_attention(rank: int, world_size: int, family: str, has_flash: bool) -> str:
    """Trains packed rows of a family for a step. Returns the attention that `auto` uses."""
    from raylm.config.shared import ModelConfig
    from raylm.models.load import select_attention
    from raylm.objectives.load import check_outputs
    from raylm.objectives.module import LossModule
    from raylm.objectives.roles import POLICY, ModelUse
    from raylm.utils.device import autocast
    from tests.gpu.pretended import GPU, pretended_gpu
    from tests.support import families

    settings = {**FAMILIES[family].settings, "hidden_size": 64, "head_dim": 16}
    more = {
        "gemma4_text": {"global_head_dim": 16},
        "granitemoehybrid": {"mamba_n_heads": 16},
        "deepseek_v3": {"head_dim": 64, "qk_rope_head_dim": 64, "qk_nope_head_dim": 128, "v_head_dim": 128},
    }
    settings |= more.get(family, {})
    with pretended_gpu(has_flash=has_flash):
        chosen = select_attention(ModelConfig(path="x"), families.build_config(family, settings), GPU, precision="bf16")
        module = LossModule(families.build_random_model(family, settings, chosen).to(GPU))
        check_outputs(module, ModelUse(POLICY, ModelConfig(path=family), has_pairs=True), GPU, "bf16")
        with autocast("bf16", GPU):
            loss = module.train()(families.BATCH.to(GPU))[0]
        loss.backward()
        return str(module.model.config.get_text_config()._attn_implementation)


@pytest.mark.parametrize("has_flash", [False, True], ids=["varlen", "flash"])
@pytest.mark.parametrize(
    "family",
    [name if name in FAST else pytest.param(name, marks=pytest.mark.slow) for name in FAMILIES],
)
def test_auto_trains_packed_rows_of_each_family(family: str, has_flash: bool, process: Ranks) -> None:
    expected = "flash_attention_2" if has_flash else VARLEN
    others = {"gpt_oss": SEGMENTS, "llama4_text": SEGMENTS}
    others |= {} if has_flash else {"gemma2": SEGMENTS, "seed_oss": SEGMENTS}  # capped scores, dropout
    expected = others.get(family, expected)
    assert process.run(1, chosen_attention, family, has_flash) == [expected]


def compare_prefix_trees(rank: int, world_size: int, attention: str, feature: str, option: str) -> None:
    from tests.gpu.prefix_trees import check_random_trees
    from tests.gpu.pretended import GPU, pretended_gpu

    with pretended_gpu(has_flash=True):
        check_random_trees(feature, attention, GPU, option, num_trees=4)


@pytest.mark.parametrize(
    ("attention", "feature", "option"),
    slow_after(
        3,
        [
            ("varlen", "plain", ""),
            ("varlen", "latent", ""),
            ("varlen", "window", "checkpointing"),
            ("varlen", "gated delta", ""),
            ("flash_attention_2", "plain", "checkpointing"),
            ("flash_attention_2", "softcap", ""),
            ("segments", "sinks", ""),
        ],
    ),
)
def test_prefix_trees_change_no_output_or_gradient(attention: str, feature: str, option: str, process: Ranks) -> None:
    process.run(1, compare_prefix_trees, attention, feature, option)


def shares_with_misaligned_kernel(rank: int, world_size: int) -> bool:
    """Returns whether a model shares prefixes if the kernel's causal mask starts at a sequence's first key."""
    from unittest import mock

    from tests.gpu.prefix_trees import build_module
    from tests.gpu.pretended import GPU, pretended_gpu, varlen
    from tests.support.probe import start_probe

    def misaligned(query: Any, key: Any, value: Any, cu_seq_q: Any, cu_seq_k: Any, *more: int, **options: Any) -> Any:
        spans = zip(cu_seq_k.tolist(), cu_seq_q.diff().tolist(), strict=False)
        first = [start + offset for start, length in spans for offset in range(length)]
        return varlen(query, key[first], value[first], cu_seq_q, cu_seq_q, *more, **options)

    with pretended_gpu(), mock.patch("torch.nn.attention.varlen.varlen_attn", misaligned):
        module = build_module("plain", "varlen", GPU)
        start_probe(module, "bf16").check_attention(packing=True)  # without sharing, the kernel is right
        return start_probe(module, "bf16").can_share_prefixes()


def test_a_kernel_with_another_alignment_turns_sharing_off(process: Ranks) -> None:
    assert process.run(1, shares_with_misaligned_kernel) == [False]


def waits_of_prefix_trees(rank: int, world_size: int, attention: str) -> list[Any]:
    """Returns where the host waits for the GPU or for a copy in a forward and backward pass."""
    from raylm.data.batching.batch import collate
    from raylm.utils.device import autocast
    from tests.gpu.prefix_trees import build_module, make_sequences
    from tests.gpu.pretended import GPU, pretended_gpu, waits

    with pretended_gpu(has_flash=True):
        module = build_module("plain", attention, GPU)
        batch = collate(*make_sequences(), as_tree=True).to(GPU)
        waits.clear()
        with autocast("bf16", GPU):
            loss = module(batch)
        loss.backward()
    return [place.split(":")[0] for _, place in waits.elements()]


@pytest.mark.parametrize(("attention", "expected"), [("varlen", []), ("flash_attention_2", ["masking_utils.py"])])
def test_prefix_trees_add_no_wait(attention: str, expected: list[str], process: Ranks) -> None:
    """For flash attention, transformers always reads the positions once."""
    assert process.run(1, waits_of_prefix_trees, attention) == [expected]


def peak_at_scale(rank: int, world_size: int) -> float:
    """Computes the gradients of two of the 80 blocks of Llama 70B on one of 64 ranks. Only shapes are computed. Returns
    the peak memory of the GPU in GiB."""
    from unittest import mock

    import torch
    import torch.distributed as dist
    from torch._subclasses.fake_tensor import FakeTensorMode, unset_fake_temporarily
    from torch.distributed._tools.mem_tracker import MemTracker
    from torch.testing._internal.distributed.fake_pg import FakeStore
    from transformers import LlamaConfig, LlamaForCausalLM

    import raylm.models.attention.packed as attention
    import raylm.objectives.module as module_file
    import raylm.trainer.strategies.fsdp as fsdp
    from raylm.config.trainer import FsdpConfig, OptimizerConfig
    from raylm.data.batching.batch import collate
    from raylm.optim.build import build_optimizer
    from raylm.trainer.step import accumulate_gradients
    from tests.gpu.pretended import GPU, pretended_gpu

    def real_mesh(*arguments: Any, make: Any = fsdp.init_device_mesh, **options: Any) -> Any:
        with unset_fake_temporarily():
            return make(*arguments, **options)

    shape = {"hidden_size": 8192, "intermediate_size": 28672, "num_attention_heads": 64, "num_key_value_heads": 8}
    config = LlamaConfig(vocab_size=128256, num_hidden_layers=2, **shape)
    batch = collate([np.zeros(4096, np.int32)], [np.ones(4096, bool)])
    name = attention.register_segments()
    dist.destroy_process_group()
    dist.init_process_group("fake", rank=0, world_size=64, store=FakeStore())
    with (
        pretended_gpu(tensors=False),
        mock.patch.object(FakeTensorMode, "avoid_device_init", True),
        mock.patch.object(fsdp, "init_device_mesh", real_mesh),
        mock.patch.object(module_file, "build_packed_arguments", return_value={}),  # a single sequence
        # Without a kernel, PyTorch would store all scores, which flash attention does not.
        mock.patch.object(attention, "scaled_dot_product_attention", lambda q, k, v, **_: q + (k.sum() + v.sum())),
        FakeTensorMode(allow_non_fake_inputs=True),
    ):
        with GPU:
            model = LlamaForCausalLM._from_config(config, dtype=torch.bfloat16, attn_implementation=name)
        model.gradient_checkpointing_enable({"use_reentrant": False})
        module = module_file.LossModule(model).train()

        def build(named: Any) -> Any:
            return build_optimizer(named, OptimizerConfig(learning_rate=2e-5))

        strategy = fsdp.FsdpStrategy(module, build, GPU, FsdpConfig(), "bf16")
        tracker = MemTracker()
        tracker.track_external(module, strategy.optimizer)
        with tracker:
            accumulate_gradients(strategy, [batch], units=1, precision="bf16")
        strategy.optimizer_step()  # not tracked: DTensor computes shapes with full-size fake tensors
        state = [value for slots in strategy.optimizer.state.values() for value in slots.values() if value.ndim]
        assert all(value.to_local().numel() <= value.numel() / 64 + 8192 for value in state), "is not sharded"
    [peak] = tracker.get_tracker_snapshot("peak").values()
    return float(peak["Total"]) / 2**30


def test_a_rank_of_64_gathers_a_large_vocabulary_only_when_it_is_needed(process: Ranks) -> None:
    """The embedding and the output layer of Llama 70B have 4 GiB each in fp32."""
    assert process.run(1, peak_at_scale)[0] < 12


def losses_of_rows(rank: int, world_size: int, model: Path, data: Path) -> list[list[float]]:
    """Returns the losses that `raylm evaluate` measures on the CPU and on the pretended GPU."""
    from raylm.config.evaluation import EvaluateConfig
    from raylm.data.detection.resolve import list_files
    from raylm.evaluation.measuring.local_scorer import LocalScorer
    from raylm.evaluation.questions.tasks import read_source_rows
    from tests.gpu.pretended import pretended_gpu

    config = EvaluateConfig.model_validate({"model": str(model), "data": [str(data)], "dtype": "bf16"})
    files = list_files(config.data, "data")

    def measure(use_gpu: bool) -> list[float]:
        scorer = LocalScorer(config, files)
        scorer.load(config.replace({"use_gpu": use_gpu}), needs_chat=False)
        return [line["nats"] for line in scorer.score_rows(read_source_rows(files, None))]

    expected = measure(use_gpu=False)
    with pretended_gpu():
        return [expected, measure(use_gpu=True)]


def test_evaluations_are_those_of_a_cpu(process: Ranks, model: Path, tmp_path: Path) -> None:
    data = tmp_path / "rows.jsonl"
    data.write_text('{"prompt": "who are you?", "completion": "I am a model."}\n' * 3)
    [(expected, found)] = process.run(1, losses_of_rows, model, data)
    np.testing.assert_allclose(found, expected, rtol=3e-2)


def train_trials(rank: int, world_size: int, model: Path, data: Path, folder: Path) -> list[list[float]]:
    """Returns the losses of two runs in a row, launched as in a sweep's actor."""
    from raylm.runs.metrics import read_metrics
    from raylm.trainer.job import Resources
    from raylm.utils.device import release_freed_memory
    from tests.gpu.pretended import pretended_gpu
    from tests.support import in_process

    settings = {**PLAIN_FULL, "model.path": model, "data.train": data, "data.max_seq_len": 64, "training.max_steps": 2}
    losses = []
    with (
        pretended_gpu(),
        mock.patch("raylm.training.run.find_resources", return_value=Resources(use_gpu=True)),
    ):
        for name in ("first", "second"):
            in_process.train(settings, {"run.output": folder / name, "export.enabled": False})
            release_freed_memory()
            losses.append(
                [line["train/loss"] for line in read_metrics(folder / name) if "memory/device_peak_gib" in line]
            )
    return losses


@pytest.mark.slow
def test_a_process_that_holds_a_gpu_trains_one_run_after_another(
    process: Ranks, model: Path, write_dataset: WriteDataset, tmp_path: Path
) -> None:
    ((first, second),) = process.run(1, train_trials, model, write_dataset(PAIRS), tmp_path)
    assert len(first) == 2
    assert first == second
