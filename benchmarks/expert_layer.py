"""Time and memory of LoRA on one layer of experts, with raylm's forward pass and with PEFT's.

The experts have the shapes of Qwen3-30B-A3B. The layer has 16 of its 128 experts and an eighth of the tokens, so each
expert gets as many tokens as in the real layer. A call is a forward and a backward pass in fp32. The memory is that of
the tensors that the forward pass keeps for the backward pass. The last line of stdout is one JSON object.

    python benchmarks/expert_layer.py [--tokens 2048] [--rounds 5]
"""

import argparse
import json
import statistics
import time

import peft
import torch
from torch import Tensor, nn
from transformers import Qwen3MoeConfig
from transformers.models.qwen3_moe.modeling_qwen3_moe import Qwen3MoeExperts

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


def main() -> None:
    """See the module."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tokens", type=int, default=2048, help="of a micro-batch of the real model; default: 2048")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    torch.set_num_threads(1)
    layers = {"raylm": build_layer(), "PEFT": build_layer()}
    use_low_rank_products(layers["raylm"])
    rounds = [
        {name: call(layer, options.tokens // SHRINKAGE) for name, layer in layers.items()}
        for _ in range(options.rounds)
    ]
    seconds = {name: statistics.median(results[name][0] for results in rounds) for name in layers}
    kept_mib = {name: rounds[0][name][1] / 2**20 for name in layers}
    rows = {"seconds": seconds, "MiB kept": kept_mib}
    print(json.dumps({name: {**row, "raylm / PEFT": row["raylm"] / row["PEFT"]} for name, row in rows.items()}))


if __name__ == "__main__":
    main()
