"""Time and memory of LoRA on one layer of experts, with raylm's forward pass and with PEFT's.

The experts have the shapes of Qwen3-30B-A3B. The layer has 16 of its 128 experts and an eighth of the tokens, so each
expert gets as many tokens as in the real layer. A call is a forward and a backward pass in fp32. The memory is that of
the tensors that the forward pass keeps for the backward pass. The last line of stdout is one JSON object.

    python benchmarks/expert_layer.py [--tokens 2048] [--rounds 3] [--calls 5]
"""

import argparse
import json
import statistics
import sys
import time
from functools import partial
from pathlib import Path

import peft
import torch
from torch import Tensor, nn
from transformers import Qwen3MoeConfig
from transformers.models.qwen3_moe.modeling_qwen3_moe import Qwen3MoeExperts

sys.path.insert(0, str(Path(__file__).parents[1]))
from benchmarks.rounds import NUM_ROUNDS, summarize_rounds, take_turns
from raylm.models.experts.lora import use_low_rank_products

HIDDEN_SIZE = 2048
NUM_EXPERTS = 16
EXPERTS_PER_TOKEN = 8
SHRINKAGE = 128 // NUM_EXPERTS


def build_layer() -> nn.Module:
    """Returns a layer of frozen experts with PEFT's adapters of rank 2."""
    sizes = {"hidden_size": HIDDEN_SIZE, "moe_intermediate_size": 768, "num_experts": NUM_EXPERTS}
    layer = nn.ModuleDict({"experts": Qwen3MoeExperts(Qwen3MoeConfig(**sizes, experts_implementation="grouped_mm"))})
    for matrices in layer.parameters():
        nn.init.normal_(matrices, std=0.02)
    targets = ["experts.gate_up_proj", "experts.down_proj"]
    peft.inject_adapter_in_model(peft.LoraConfig(r=2, target_modules=[], target_parameters=targets), layer)
    return layer["experts"]


def call(layer: nn.Module, num_tokens: int) -> tuple[float, int]:
    """Returns the seconds of a forward and backward pass, and the bytes that are kept between them."""
    hidden_states = torch.randn(num_tokens, HIDDEN_SIZE, requires_grad=True)
    weights, experts = torch.rand(num_tokens, NUM_EXPERTS).topk(EXPERTS_PER_TOKEN)
    saved: set[torch.UntypedStorage] = set()

    def record(tensor: Tensor) -> Tensor:
        saved.add(tensor.untyped_storage())
        return tensor

    started = time.process_time()
    with torch.autograd.graph.saved_tensors_hooks(record, lambda tensor: tensor):
        output = layer(hidden_states, experts, weights)
    output.backward(torch.ones_like(output))
    seconds = time.process_time() - started
    saved -= {parameter.untyped_storage() for parameter in layer.parameters()}
    return seconds, sum(storage.nbytes() for storage in saved)


def measure_calls(layer: nn.Module, num_tokens: int, num_calls: int) -> tuple[float, float]:
    """Returns the median CPU seconds of a call, and the MiB that it keeps."""
    calls = [call(layer, num_tokens) for _ in range(num_calls)]
    return statistics.median(seconds for seconds, _ in calls), max(kept for _, kept in calls) / 2**20


def main() -> None:
    """See the module."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tokens", type=int, default=2048, help="of a micro-batch of the real model; default: 2048")
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
    parser.add_argument("--calls", type=int, default=5, help="per round")
    options = parser.parse_args()
    torch.set_num_threads(1)
    layers = {"raylm": build_layer(), "PEFT": build_layer()}
    use_low_rank_products(layers["raylm"])
    num_tokens = options.tokens // SHRINKAGE
    turns = {name: partial(measure_calls, layer, num_tokens, options.calls) for name, layer in layers.items()}
    results = take_turns(turns, options.rounds)
    rounds = {
        "CPU seconds per pass": summarize_rounds(results, lambda result: result[0]),
        "MiB kept for the backward pass": summarize_rounds(results, lambda result: result[1]),
    }
    print(json.dumps({"rounds": rounds}))


if __name__ == "__main__":
    main()
