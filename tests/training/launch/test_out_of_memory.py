"""C3: errors about memory contain the phase, the required and the free memory, and settings that help."""

import pytest
import torch

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.training.launch.out_of_memory import explain_memory, list_memory_settings

GPU = (
    "CUDA out of memory. Tried to allocate 4.64 GiB. GPU 0 has a total capacity of 94.97 GiB of which 3.64 GiB is "
    "free. Including non-PyTorch memory, this process has 91.33 GiB memory in use. Of the allocated memory 90.44 GiB "
    "is allocated by PyTorch, and 619.63 MiB is reserved by PyTorch but unallocated."
)
RAY = (
    "A worker health check failed.\nWorker info: Worker(\n  actor=…)\n"
    "1 worker(s) were killed due to the node running low on memory. Memory on the node was 60.1GB / 62.0GB.\n"
)
KILLED = (
    "A worker health check failed.\nWorker exit type: SYSTEM_ERROR. Some common causes include: (1) the process was "
    "killed by the OOM killer due to high memory usage, (2) ray stop --force was called, or (3) the worker crashed."
)
"""After SIGKILL: restarting the workers may help."""


def _config(*overrides: str) -> TrainConfig:
    return load_config(
        TrainConfig,
        {"training.method": "full", "model.path": "m", "data.train": "d", "data.max_seq_len": 4096},
        overrides,
    )


def test_the_message_of_torchs_cuda_allocator() -> None:
    config = _config("training.micro_batch_tokens=8192")
    error = explain_memory(torch.OutOfMemoryError(GPU), config, phase="training", where="rank 1 on node-2")
    assert error is not None
    assert str(error).startswith(
        "rank 1 on node-2: out of GPU memory while training: 4.64 GiB more needed, 3.64 GiB of 94.97 GiB free. "
        "Settings that save memory: training.micro_batch_tokens=4096, training.gradient_checkpointing=true, "
        "training.gradient_checkpointing=offload (continue with training.resume=auto); in a new run, "
        "data.max_seq_len below 4096, "
    )
    other = explain_memory(RuntimeError("CUDA error: out of memory\nCompile with"), config, phase="saving", where="r")
    assert other is not None
    assert "while saving: CUDA error: out of memory. Settings" in str(other)
    last = explain_memory(torch.OutOfMemoryError(GPU), config, phase="exporting", where="r")
    assert str(last).endswith("The checkpoint is complete: run `raylm export` on a machine with more memory.")


def test_host_memory() -> None:
    with pytest.raises(RuntimeError) as caught:
        torch.empty(10**15)
    text = str(explain_memory(caught.value, _config(), phase="loading the model", where="rank 0"))
    assert "out of host memory while loading the model: 3725290.30 GiB more needed, " in text
    with pytest.raises(MemoryError) as other:
        bytearray(10**17)
    assert "out of host memory" in str(explain_memory(other.value, _config(), phase="training", where="rank 0"))
    killed = str(explain_memory(RuntimeError(RAY), _config(), phase="training", where="rank 0"))
    assert "while training: 1 worker(s) were killed due to the node running low on memory. Memory on" in killed


@pytest.mark.parametrize("text", ["a shape", KILLED])
def test_other_errors_are_not_about_memory(text: str) -> None:
    assert explain_memory(RuntimeError(text), _config(), phase="training", where="rank 0") is None


CONFIGURATIONS = [
    (),
    ("training.micro_batch_tokens=16384", "training.gradient_checkpointing=2"),
    ("training.global_batch_size=1", "training.freeze=[embed_tokens]"),
    ("training.method=lora", "training.compile=true"),
    ("training.method=lisa", "lisa.num_active_layers=1"),
    ("training.method=trainable_tokens", "training.gradient_checkpointing=offload"),
    ("training.method=lora", "objective.name=grpo", "rollout.rewards=rewards.py:score"),
    ("cluster.num_workers=2",),
    ("cluster.num_workers=2", "training.strategy=fsdp", "fsdp.reshard_after_forward=false"),
    ("cluster.num_workers=2", "training.strategy=fsdp", "fsdp.cpu_offload=true", "training.method=lora"),
    ("cluster.num_workers=2", "training.strategy=deepspeed", "deepspeed.stage=0"),
    ("cluster.num_workers=2", "training.strategy=deepspeed", "deepspeed.offload_param=true"),
]


@pytest.mark.parametrize("overrides", CONFIGURATIONS)
@pytest.mark.parametrize("phase", ["loading the model", "placing the model", "training", "evaluating"])
@pytest.mark.parametrize("on_gpu", [True, False])
def test_each_setting_is_valid_and_new(overrides: tuple[str, ...], phase: str, on_gpu: bool) -> None:
    config = _config(*overrides)
    for setting in list_memory_settings(config, phase=phase, on_gpu=on_gpu):
        if " below " not in setting:
            assert _config(*overrides, *setting.split()) != config, setting


def test_nothing_is_left_at_the_limit() -> None:
    limit = ("training.method=qlora", "training.gradient_checkpointing=offload", "training.micro_batch_tokens=1")
    assert list_memory_settings(_config(*limit), phase="training", on_gpu=True) == ["data.max_seq_len below 4096"]
    assert list_memory_settings(_config(*limit), phase="loading the model", on_gpu=True) == []


@pytest.mark.parametrize(("longest", "advised"), [(500, ["1500"]), (2000, ["2000"]), (3000, [])])
def test_smaller_passes_are_advised_only_down_to_the_longest_example(longest: int, advised: list[str]) -> None:
    config = _config("training.micro_batch_tokens=3000")
    settings = list_memory_settings(config, phase="training", on_gpu=True, longest=longest)
    assert [setting.partition("=")[2] for setting in settings if "micro_batch_tokens" in setting] == advised
    assert f"data.max_seq_len below {longest}" in settings
