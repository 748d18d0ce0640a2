"""Runs of QLoRA on a model with experts: strategies, objectives, exports, and plans."""

import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM, BitsAndBytesConfig

from raylm.config.train import TrainConfig
from raylm.errors import KernelError
from raylm.models.experts import quantized
from raylm.models.tokenizer import load_tokenizer
from raylm.runs.checkpoints.layout import find_checkpoint
from raylm.runs.events import read_events
from raylm.runs.run_dir import RunDir
from raylm.trainer.host_memory import RankMemory, choose_experts_folder
from raylm.trainer.job import WorkerJob
from raylm.training.data.workload import MicroBatchShape
from raylm.training.planning.estimator import MemoryEstimator
from raylm.training.planning.memory import Memory
from tests.support.gradient_check import advise
from tests.support.gradient_faults import AGREE, record_messages, scale_gradient
from tests.support.published_models import build_published, read_tensors
from tests.support.ranks import Ranks, train_rank
from tests.trainer.support import CPU, PairRows, Rows, load_module, make_config, read_checkpoint, run_in_process

pytestmark = pytest.mark.integration

QLORA = (
    "training.method=qlora",
    "lora.rank=4",
    "lora.expert_rank=2",
    "training.max_steps=2",
    "optimizer.learning_rate=1e-3",
)
SLOW = pytest.mark.slow


@pytest.fixture
def model(published: Callable[[str], Path]) -> Path:
    return published("qwen3_moe")


def read_curve(lines: list[dict[str, Any]]) -> np.ndarray:
    return np.array([(line["train/loss"], line["train/grad_norm"]) for line in lines if "train/loss" in line])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("world_size", "num_experts", "settings"),
    [
        pytest.param(2, 8, ["training.strategy=ddp"], marks=SLOW),
        (2, 5, ["training.strategy=fsdp", "training.gradient_checkpointing=true", "training.check_gradients=true"]),
        pytest.param(3, 2, ["training.strategy=fsdp"], marks=SLOW),
    ],
    ids=["ddp", "fsdp", "a rank without experts"],
)
def test_ranks_take_the_steps_of_one_process(
    pool: Ranks, tmp_path: Path, world_size: int, num_experts: int, settings: list[str]
) -> None:
    """In each step, a rank has an empty micro-batch."""
    model = build_published("qwen3_moe", tmp_path / "model", num_experts=num_experts)
    common = [*QLORA, f"training.global_batch_size={world_size + 1}", "training.micro_batch_tokens=1"]
    expected = run_in_process(make_config(model, tmp_path / "one", *common), Rows())
    config = make_config(model, tmp_path / "ranks", *common, *settings, f"cluster.num_workers=[1,{world_size}]")
    lines = pool.run(world_size, train_rank, config, Rows())[0]
    np.testing.assert_allclose(read_curve(lines), read_curve(expected), rtol=1e-5)
    states = [read_checkpoint(find_checkpoint(tmp_path / name / "checkpoints", 2)) for name in ("ranks", "one")]
    torch.testing.assert_close(*states, rtol=1e-5, atol=1e-5)
    counts = [[event.get("parameters") for event in read_events(tmp_path / name)] for name in ("ranks", "one")]
    assert set(counts[0]) == set(counts[1])


def test_the_reference_of_dpo_is_the_quantized_base(model: Path, tmp_path: Path) -> None:
    curve = read_curve(run_in_process(make_config(model, tmp_path, *QLORA, "objective.name=dpo"), PairRows()))
    assert curve[0, 0] == pytest.approx(np.log(2), abs=1e-5) != curve[1, 0]


@SLOW
@pytest.mark.parametrize("setting", ["objective.name=reward", "training.precision=bf16"])
def test_other_runs_have_finite_gradients(model: Path, tmp_path: Path, setting: str) -> None:
    rows = PairRows() if "objective" in setting else Rows()
    curve = read_curve(run_in_process(make_config(model, tmp_path, *QLORA, setting), rows))
    assert curve.shape == (2, 2)
    assert np.isfinite(curve).all()
    assert curve.all()


@pytest.mark.slow
def test_the_gradient_check_finds_a_wrong_product(model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = make_config(model, tmp_path, *QLORA, "training.check_gradients=true")
    with record_messages() as messages:
        run_in_process(config, Rows(), stop_after=0)
    assert [message.startswith(AGREE) for message in messages] == [True]
    forward = quantized.Nf4Matrices.forward
    monkeypatch.setattr(quantized.Nf4Matrices, "forward", lambda *call: scale_gradient(forward(*call), 3))
    with pytest.raises(KernelError) as caught:
        run_in_process(config, Rows(), stop_after=0)
    assert caught.value.where == str(model)
    first_advice = advise(model, tmp_path, *QLORA)
    assert "method=lora" in advise(model, tmp_path, *QLORA, *first_advice)


@pytest.mark.parametrize("expert_rank", [pytest.param(0, marks=SLOW), 2])
def test_exports_have_the_original_experts_also_if_the_base_was_quantized(
    expert_rank: int, model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """bitsandbytes quantizes only the linear modules of a base, so both runs quantize the experts themselves."""
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))
    options = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True)
    AutoModelForCausalLM.from_pretrained(model, quantization_config=options).save_pretrained(tmp_path / "base")
    load_tokenizer(str(model)).save_pretrained(tmp_path / "base")
    curves = []
    settings = [*QLORA, f"lora.expert_rank={expert_rank}", "export.enabled=true", "export.dtype=bf16"]
    for name, base in (("original", model), ("stored", tmp_path / "base")):
        config = make_config(base, tmp_path / name, *settings)
        curves.append(read_curve(run_in_process(config, Rows())))
    np.testing.assert_allclose(*curves, rtol=1e-2)  # the stored base's scales are rounded twice
    stored = read_tensors(model)
    for folder in (tmp_path / "original/export", tmp_path / "stored/export"):
        written = read_tensors(folder)
        assert written.keys() == stored.keys()
        change = max((written[key].float() - stored[key].float()).abs().max() for key in stored if ".experts." in key)
        assert 0 < change < 0.005 if expert_rank else change == 0, "NF4 would change weights by 0.03"


def test_experts_wait_in_files_if_the_host_lacks_memory(
    model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The experts have 384 KiB."""
    from_file = torch.from_file
    files = []
    monkeypatch.setattr(torch, "from_file", lambda name, **options: files.append(name) or from_file(name, **options))
    curves = []
    for name, kib in (("memory", 500), ("files", 450)):
        memory = RankMemory("node", 1024 * kib, 1024 * kib)
        monkeypatch.setattr("raylm.trainer.host_memory.measure_rank_memory", lambda *_, memory=memory: memory)
        config = make_config(model, tmp_path / name, *QLORA, "training.gradient_checkpointing=false")
        with caplog.at_level(logging.INFO, "raylm"):
            curves.append(read_curve(run_in_process(config, Rows())))
    assert {Path(file).parent.name for file in files} == {"files"}
    assert caplog.text.count("each rank needs that much disk space") == 1
    np.testing.assert_array_equal(*curves)


def _choose_with_memory(rank: int, world_size: int, config: TrainConfig, kib: int) -> Path | None:
    job = WorkerJob(config, RunDir(Path(config.run.output)), 1, 1, None)
    memory = RankMemory(f"node {rank}", 1024 * kib, 1024 * kib)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raylm.trainer.host_memory.measure_rank_memory", lambda *_: memory)
        return choose_experts_folder(job, 1.0, rank=rank, world_size=world_size)


def test_with_fsdp_a_rank_needs_memory_for_its_share_of_the_experts(model: Path, tmp_path: Path, pool: Ranks) -> None:
    config = make_config(model, tmp_path, *QLORA, "training.strategy=fsdp", "cluster.num_workers=2")
    assert pool.run(2, _choose_with_memory, config, 250) == [None, None]
    assert pool.run(2, _choose_with_memory, config, 225) == [tmp_path, tmp_path]


def plan(config: TrainConfig, precision: str, tokens: int) -> Memory:
    shape = MicroBatchShape(tokens, tokens, tokens)
    return MemoryEstimator(config, precision).estimate(config, shape, tokens=tokens, accumulated=False, on_gpu=True)


@pytest.mark.parametrize("experts_per_part", [16, 2])
def test_planned_bytes_are_those_of_a_micro_batch(
    experts_per_part: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With all 16 experts in one part, their dequantized copy is most of the peak."""
    monkeypatch.setattr(quantized, "MAX_DEQUANTIZED_ELEMENTS", experts_per_part * 2 * 512 * 64)
    model = build_published("qwen3_moe", tmp_path / "model", num_experts=16, moe_intermediate_size=512)
    config = make_config(model, tmp_path, *QLORA, "training.gradient_checkpointing=true")
    module = load_module(config, CPU, "fp32").train()
    rows = Rows()
    batch = rows.batch([int(rows.lengths.argmax())])
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU], profile_memory=True) as profiler:
        module(batch)[0].backward()
    events = sorted(profiler.profiler.kineto_results.events(), key=lambda event: event.start_ns())
    highest = np.cumsum([event.nbytes() for event in events if event.name() == "[memory]"]).max()
    memory = plan(config, "fp32", int(rows.lengths.max()))
    assert memory.weights == pytest.approx(sum(weight.nbytes for weight in module.parameters()), rel=0.005)
    assert memory.peak - memory.weights - memory.optimizer == pytest.approx(highest, rel=0.05)
