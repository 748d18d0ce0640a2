"""Estimates how long a run's training steps take, as a range.

The operations can be counted, but the fraction of the device's peak speed that a run reaches depends on memory
bandwidth, kernels and the network. Only real steps can measure it, and a plan has no weights and often no GPU.
"""

from dataclasses import dataclass
from itertools import cycle
from typing import TYPE_CHECKING

import numpy as np
import torch

from raylm.config.train import TrainConfig
from raylm.models.flops import list_matrices
from raylm.models.sizes import LAYERS_WITHOUT_ATTENTION, get_head_dim, list_layer_configs
from raylm.models.structure import unwrap_model
from raylm.objectives.module import LossModule
from raylm.training.planning.hardware import Machines
from raylm.utils.device import measure_peak_flops
from raylm.utils.dtypes import has_native_bf16

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

# The lowest and highest fraction of the peak that a run is expected to reach. docs/memory.md has the sources.
_CPU_UTILIZATION = (0.3, 1.0)
_CPU_BF16_UTILIZATION = (0.05, 0.7)
_GPU_UTILIZATION = (0.25, 0.9)
BLOCK_LAUNCH_S = 0.011
"""Python's time to launch a decoder block's kernels for one micro-batch, forward and backward. It's from LoRA's small
steps in benchmarks/results/gpu.json, where the GPU mostly waits."""
_SLOW_LAUNCH_S = 0.013
"""The same for the end of the range."""

_A100_FLOPS = {"bf16": 312e12, "fp16": 312e12, "fp32": 19.5e12}
"""Peak FLOP/s for GPU plans that are made on a machine without a GPU."""


@dataclass(frozen=True, slots=True)
class Duration:
    """The time that all training steps take. The bounds are equal if the throughput was measured.

    Attributes:
        assumption: The speed behind the bounds, such as `3,000 tokens/s`.
    """

    min_s: float
    max_s: float
    assumption: str

    @classmethod
    def from_throughput(cls, tokens: int, tokens_per_second: float) -> "Duration":
        """Returns the duration at a measured throughput."""
        seconds = tokens / tokens_per_second
        return cls(seconds, seconds, f"{tokens_per_second:,.0f} tokens/s")


def estimate_duration(
    flops: float, device: torch.device, *, precision: str, workers: int, block_passes: int = 0
) -> Duration:
    """Returns how long `flops` operations take with one GPU per worker, or on all of this machine's cores.

    Args:
        block_passes: The micro-batches of one worker, times the model's decoder blocks.
    """
    if device.type == "cpu":
        low, high = _CPU_BF16_UTILIZATION if precision == "bf16" and has_native_bf16(device) else _CPU_UTILIZATION
        peak = measure_peak_flops(precision, device)
        hardware = "this CPU, measured just now"
    else:
        low, high = _GPU_UTILIZATION
        has_gpu = torch.cuda.is_available()
        peak = workers * (measure_peak_flops(precision, device) if has_gpu else _A100_FLOPS[precision])
        name = torch.cuda.get_device_name(device) if has_gpu else "A100"
        hardware = f"{workers} x {name}"
    teraflops = float(f"{peak / 1e12:.3g}")
    assumption = f"{low:.0%} to {high:.0%} of {teraflops:,g} TFLOP/s ({hardware})"
    max_s = flops / (low * peak)
    if device.type != "cpu" and block_passes * _SLOW_LAUNCH_S > max_s:
        max_s = block_passes * _SLOW_LAUNCH_S
        assumption += ", or slower, since small steps wait for Python"
    return Duration(flops / (high * peak), max_s, assumption)


def estimate_min_seconds(flops: float, machines: Machines, *, precision: str, workers: int) -> float:
    """Returns the least time that `flops` operations are expected to take. It assumes that GPUs are A100s, because
    measuring a GPU would leave a CUDA context on it for the whole run."""
    if machines.use_gpu:
        return flops / (max(_GPU_UTILIZATION) * workers * _A100_FLOPS[precision])
    duration = estimate_duration(flops, torch.device("cpu"), precision=precision, workers=workers)
    return duration.min_s / min(workers, machines.num_nodes)


def count_extra_flops(module: LossModule, config: TrainConfig, lengths: np.ndarray, *, computed_ratio: float) -> float:
    """Returns the operations per token that models/flops.py leaves out: attention scores, and the forward passes that
    gradient checkpointing repeats.

    Args:
        config: The settings, with `auto` resolved.
        lengths: The number of tokens in each sequence.
        computed_ratio: The fraction of tokens that remains after sharing prefixes.
    """
    attention = count_attention_flops(unwrap_model(module.model).config, lengths, computed_ratio=computed_ratio)
    flops = 3 * attention  # the backward pass costs twice as much as the forward pass
    if computed_ratio < 1:  # a tree's backward pass repeats the attention
        flops += attention
    if interval := config.training.checkpointing_interval:
        elements = sum(matrix.elements for matrix in list_matrices(module.model).values() if not matrix.is_head)
        flops += (2 * elements * computed_ratio + attention) / interval
    return flops


def count_attention_flops(hf_config: "PreTrainedConfig", lengths: np.ndarray, *, computed_ratio: float) -> float:
    """Returns the mean operations per token of causal attention in a forward pass. Assumes that every sequence computes
    the last `computed_ratio` of its tokens."""
    text_config = hf_config.get_text_config()
    layers = list_layer_configs(hf_config)
    kinds = getattr(text_config, "layer_types", None) or ["attention"] * getattr(text_config, "num_hidden_layers", 0)
    shared_lengths = lengths * (1 - computed_ratio)
    flops = 0.0
    for layer, kind in zip(cycle(layers), kinds):
        heads = getattr(layer, "num_attention_heads", None)
        if not heads or kind in LAYERS_WITHOUT_ATTENTION:
            continue
        head_dim = get_head_dim(layer)
        window = None if kind == "full_attention" else getattr(layer, "sliding_window", None)
        flops += 4 * heads * head_dim * (_count_scores(lengths, window) - _count_scores(shared_lengths, window))
    return flops / max(1, int(lengths.sum()))


def _count_scores(lengths: np.ndarray, window: int | None) -> float:
    """Returns the approximate number of query-key pairs in one attention head."""
    visible = np.minimum(lengths, window or np.inf)
    return float((visible * (lengths - visible / 2)).sum())
