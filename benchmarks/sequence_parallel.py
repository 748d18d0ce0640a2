"""Measures the activations that a rank stores for a row of tokens, if one or four ranks share the row.

    python benchmarks/sequence_parallel.py [--tokens 8192] [--ranks 4]

The model is a Llama with random weights, on CPUs. Activations are the tensors that the forward pass stores for the
backward pass, without weights. The rank that stores most counts. The last line of stdout is one JSON object.
"""

import argparse
import json
import multiprocessing
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[1]
sys.path.insert(0, str(ROOT))
import benchmarks  # noqa: E402, F401  (ignores running Ray clusters)

SIZES = {"hidden_size": 256, "intermediate_size": 704, "num_hidden_layers": 4, "vocab_size": 4096}
HEADS = {"num_attention_heads": 8, "num_key_value_heads": 4}


def _measure(rank: int, ranks: int, tokens: int, store: str) -> tuple[int, float, float]:
    """Returns the stored bytes and the loss of this rank, and the seconds of a forward and backward pass."""
    import numpy as np
    import torch
    import torch.distributed as dist
    from transformers import LlamaConfig, LlamaForCausalLM

    from raylm.data.batching.batch import collate
    from raylm.models.attention.packed import resolve_attention
    from raylm.objectives.module import LossModule
    from raylm.training.strategies.sequence_parallel import split_micro_batches

    torch.set_num_threads(1)
    dist.init_process_group("gloo", store=dist.FileStore(store, ranks), rank=rank, world_size=ranks)
    torch.manual_seed(0)
    attention = resolve_attention("segments", torch.device("cpu"))
    config = LlamaConfig(**SIZES, **HEADS, max_position_embeddings=tokens, attn_implementation=attention)
    module = LossModule(LlamaForCausalLM(config)).train()
    ids = np.random.default_rng(0).integers(0, SIZES["vocab_size"], tokens).astype(np.int32)
    sequences = np.split(ids, [tokens // 2, tokens * 3 // 4])
    batch = collate(sequences, [np.ones(len(part), bool) for part in sequences])
    batch = split_micro_batches([batch], dist.group.WORLD if ranks > 1 else None)[0]
    weights = {parameter.untyped_storage().data_ptr() for parameter in module.parameters()}
    stored: dict[int, int] = {}

    def count(tensor: torch.Tensor) -> torch.Tensor:
        storage = tensor.untyped_storage()
        if storage.data_ptr() not in weights:
            stored[storage.data_ptr()] = storage.nbytes()
        return tensor

    started = time.perf_counter()
    with torch.autograd.graph.saved_tensors_hooks(count, lambda tensor: tensor):
        loss = module(batch)[0]
    loss.backward()
    result = sum(stored.values()), float(loss.detach()), time.perf_counter() - started
    dist.destroy_process_group()
    return result


def _run(ranks: int, tokens: int) -> list[Any]:
    with tempfile.TemporaryDirectory() as folder, multiprocessing.get_context("spawn").Pool(ranks) as pool:
        arguments = [(rank, ranks, tokens, f"{folder}/store") for rank in range(ranks)]
        return pool.starmap(_measure, arguments, chunksize=1)


def main() -> None:
    """Prints a line for one rank and for all."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--tokens", type=int, default=8192)
    parser.add_argument("--ranks", type=int, default=4)
    options = parser.parse_args()
    found = {}
    for ranks in (1, options.ranks):
        results = _run(ranks, options.tokens)
        found[ranks] = max(stored for stored, _, _ in results)
        loss = sum(loss for _, loss, _ in results)
        seconds = max(seconds for _, _, seconds in results)
        print(f"{ranks} ranks: {found[ranks] / 2**20:.1f} MiB each, loss {loss / options.tokens:.5f}, {seconds:.1f} s")
    ratio = found[options.ranks] / found[1]
    print(json.dumps({f"memory of a rank with {options.ranks} ranks, compared with one": round(ratio, 3)}))


if __name__ == "__main__":
    main()
