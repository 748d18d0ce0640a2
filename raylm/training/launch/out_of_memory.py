"""Explains GPU and host out-of-memory (OOM) errors: what was needed, what was free, and which settings help."""

import re

from raylm.config.train import TrainConfig
from raylm.errors import TrainingError
from raylm.runs.changes import MAY_CHANGE, matches
from raylm.runs.metrics import Phase

_GPU = re.compile(r"out of memory|CUBLAS_STATUS_ALLOC_FAILED")
_HOST = re.compile(r".*(DefaultCPUAllocator|std::bad_alloc|Cannot allocate memory|running low on memory).*")
"""Messages of torch, C++, the operating system and Ray. Ray ends workers before the memory of a node is full."""


def explain_memory(
    error: Exception, config: TrainConfig, *, phase: Phase, where: str, longest: int = 0
) -> TrainingError | None:
    """Returns an error that explains what to do, or None if `error` is not about memory.

    Args:
        phase: The latest phase in events.jsonl, such as `training`.
        where: The process, such as `rank 1 on node-2`.
        longest: The tokens in the longest example, or 0 if that's unknown.
    """
    text = str(error)
    host = _HOST.search(text)
    if host or isinstance(error, MemoryError):
        kind = "host"
        amounts = _describe_host_memory(host[0] if host else "")
    elif _GPU.search(text):
        kind = "GPU"
        amounts = _describe_gpu_memory(text)
    else:
        return None
    if phase == Phase.EXPORTING:
        remedy = "The checkpoint is complete: run `raylm export` on a machine with more memory."
    else:
        settings = list_memory_settings(config, phase=phase, on_gpu=kind == "GPU", longest=longest)
        remedy = _describe_settings(settings) if settings else f"Use more {kind} memory."
        remedy += " `raylm plan` estimates how much memory a run needs."
    return TrainingError(where, f"out of {kind} memory while {phase}: {amounts}.", remedy)


def _describe_settings(settings: list[str]) -> str:
    """Names the settings with which the run can continue first, then those that change its steps."""
    for_new_run = [setting for setting in settings if not matches(setting.partition("=")[0], MAY_CHANGE)]
    for_same_run = [setting for setting in settings if setting not in for_new_run]
    parts = []
    if for_same_run:
        parts.append(f"{', '.join(for_same_run)} (continue with training.resume=auto)")
    if for_new_run:
        parts.append(f"in a new run, {', '.join(for_new_run)}")
    return f"Settings that save memory: {'; '.join(parts)}."


def list_memory_settings(config: TrainConfig, *, phase: Phase, on_gpu: bool, longest: int = 0) -> list[str]:
    """Returns settings that would reduce memory use in a phase before the export."""
    training = config.training
    fsdp = config.fsdp
    zero = config.deepspeed
    is_computing = phase in (Phase.TRAINING, Phase.EVALUATING)
    is_training = phase == Phase.TRAINING
    offloads = training.gradient_checkpointing == "offload"
    fills_host = offloads and not on_gpu
    has_model = phase != Phase.LOADING_MODEL
    on_fsdp = has_model and config.strategy == "fsdp"
    uses_zero = training.strategy == "deepspeed"
    on_zero = has_model and uses_zero
    could_be_lora = training.method == "full" and not training.freeze
    could_be_qlora = (could_be_lora or training.method == "lora") and not training.compile and not config.rollout
    pass_tokens = max(training.pass_tokens // 2, longest, 1)  # a lower limit wouldn't shrink the largest pass
    seq_len = longest // config.sequences_per_example or config.max_seq_len
    candidates = {
        f"training.micro_batch_tokens={pass_tokens}": is_computing and pass_tokens < training.pass_tokens,
        "training.gradient_checkpointing=true": is_training and (training.checkpointing_interval != 1 or fills_host),
        "training.gradient_checkpointing=offload": is_training and on_gpu and not offloads,
        f"data.max_seq_len below {seq_len}": is_computing,
        "training.strategy=fsdp": has_model and config.strategy == "ddp" and not uses_zero,
        "fsdp.reshard_after_forward=true": on_fsdp and not fsdp.reshard_after_forward,
        "fsdp.cpu_offload=true": on_fsdp and on_gpu and not fsdp.cpu_offload,
        "fsdp.cpu_offload=false": on_fsdp and not on_gpu and fsdp.cpu_offload,
        "deepspeed.stage=3": on_zero and zero.stage < 3,
        "deepspeed.offload_optimizer=true": on_zero and on_gpu and zero.stage > 0 and not zero.offload_optimizer,
        "deepspeed.offload_param=true": on_zero and on_gpu and zero.stage == 3 and not zero.offload_param,
        "deepspeed.offload_optimizer=false": on_zero and not on_gpu and zero.offload_optimizer,
        "deepspeed.offload_param=false": on_zero and not on_gpu and zero.offload_param,
        "checkpoint.asynchronous=false": has_model and not on_gpu and config.checkpoint.asynchronous,
        "training.method=lora": has_model and could_be_lora,
        "training.method=qlora": could_be_qlora and config.strategy != "deepspeed",
    }
    return [setting for setting, helps in candidates.items() if helps]


def _describe_gpu_memory(text: str) -> str:
    """Extracts the amounts from the message of torch's CUDA allocator. Other libraries do not report them."""
    needed = re.search(r"Tried to allocate ([\d.]+ \w+)", text)
    free = re.search(r"total capacity of ([\d.]+ \w+) of which ([\d.]+ \w+) is free", text)
    if needed and free:
        return f"{needed[1]} more needed, {free[2]} of {free[1]} free"
    return text.splitlines()[0].rstrip(".")


def _describe_host_memory(line: str) -> str:
    """Returns the amounts from the message of torch's CPU allocator and from the node of this process."""
    import psutil

    needed = re.search(r"you tried to allocate (\d+) bytes", line)
    memory = psutil.virtual_memory()
    if "running low" in line:  # Ray's message names the node and its memory; this process may run on another node
        return line.strip().rstrip(".")
    amount = f"{int(needed[1]) / 2**30:.2f} GiB more needed, " if needed else ""
    return f"{amount}{memory.available / 2**30:.2f} GiB of {memory.total / 2**30:.2f} GiB free"
