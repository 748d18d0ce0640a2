"""Simulates a million conversations on 8 to 512 GPUs with the real micro-batch planner. Reports the useful GPU time.

    python benchmarks/micro_batch_planning.py

Needs no model and no GPU. Lengths are log-normal. `chat` has a median of 450 tokens and `long` of 6,000, with
data.max_seq_len=32768. In `split turns`, the template splits a tenth of the conversations, as Qwen 3's does. All other
settings are defaults, and where raylm warns about idle workers, its advised batch size is simulated too.

A round takes as long as its slowest micro-batch. Each costs its tokens plus attention, in Llama 8B's proportion,
counted here from the tokens rather than taken from the planner. Communication is free, so the shares are upper bounds.
With RAYLM_SHARED, it also counts Banking77's micro-batches per step. The last line of stdout is one JSON object.
"""

import json
import os
import statistics
import sys
import time
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pyarrow as pa
from transformers import LlamaConfig

sys.path.insert(0, str(Path(__file__).parents[1]))

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.batching.micro_batches import MicroBatch, PackingOptions, plan_micro_batches
from raylm.data.batching.reader import StepReader
from raylm.data.batching.sampler import BatchOrder
from raylm.data.prefix_tree import count_tree_tokens, sort_by_prefix
from raylm.data.tokenization.table import Example, SourceWeights, TokenTable, gather_examples
from raylm.training.data.steps import choose_steps, plan_order
from raylm.training.micro_batches import advise_batch_size, make_packing_options
from tests.support.auto import fill_auto

NUM_ROWS = 1_000_000
ATTENTION_TOKENS = 57_000
NUM_STEPS = 12


@dataclass(frozen=True)
class Workload:
    median_tokens: int
    sigma: float
    header_tokens: int = 25
    split_share: float = 0.0
    max_seq_len: int | str = "auto"
    window_rows: int = 40_000


WORKLOADS = {
    "chat": Workload(450, 0.95),
    "split turns": Workload(450, 0.95, header_tokens=3, split_share=0.1),
    "long": Workload(6000, 0.8, max_seq_len=32768, window_rows=8000),
}


def draw_conversation(workload: Workload, rng: np.random.Generator) -> list[np.ndarray]:
    """Returns a conversation's sequences. In a split one, only each sequence's last answer has a thinking block."""
    size = int(rng.lognormal(np.log(workload.median_tokens), workload.sigma)) + workload.header_tokens
    ids = rng.integers(10, 100_000, size, np.int32)
    ids[: workload.header_tokens] = 1
    if rng.random() >= workload.split_share or size <= 100:
        return [ids]
    num_turns = min(1 + rng.geometric(0.45), 10)
    ends = [size * turn // num_turns for turn in range(1, num_turns + 1)]
    return [np.insert(ids[:end], end - 3 * size // num_turns // 4, [2, 3, 4, 3]) for end in ends]


def build_window(workload: Workload, max_seq_len: int) -> TokenTable:
    rng = np.random.default_rng(0)
    sequences = []
    example_lengths = []
    labels = []
    for _ in range(workload.window_rows):
        if turns := [ids for ids in draw_conversation(workload, rng) if len(ids) <= max_seq_len]:
            sequences += turns
            example_lengths += [count_tree_tokens(turns)] + [0] * (len(turns) - 1)
            labels += list(np.diff([0, *map(len, turns)]) * 3 // 4)
    lengths = np.array([len(ids) for ids in sequences], np.int32)
    offsets = np.append(0, lengths.cumsum())
    zeros = np.zeros(len(lengths), np.int64)
    columns = dict.fromkeys(("file", "index", "line", "first", "value"), zeros) | {
        "loss_tokens": labels,
        "images": pa.nulls(len(lengths)),
        "input_ids": pa.LargeListArray.from_arrays(offsets, np.concatenate(sequences)),
        "loss_mask": pa.LargeListArray.from_arrays(offsets, np.ones(offsets[-1], bool)),
    }
    weights = SourceWeights(zeros, np.ones(1))
    return TokenTable(lengths, np.array(example_lengths), zeros, zeros, zeros, weights, pa.table(columns))


def count_cost(examples: list[Example], planned: MicroBatch) -> float:
    sequences = [examples[index].sequences[0] for index in planned.members]
    spans = [(shared * planned.is_tree, len(sequences[index])) for index, shared in sort_by_prefix(sequences)]
    return sum(end - start + (end**2 - start**2) / ATTENTION_TOKENS for start, end in spans)


def simulate(table: TokenTable, order: BatchOrder, options: PackingOptions, num_steps: int) -> dict[str, float]:
    reader = StepReader(table, order)
    rounds = []
    seconds = []
    for step in range(min(num_steps, sum(table.count_examples()) // order.global_batch_size)):
        rows = reader.get_step(step).rows
        started = time.process_time()
        examples = gather_examples(table, rows)
        micro_batches = plan_micro_batches(examples, options)
        seconds.append(time.process_time() - started)
        rounds += list(
            np.reshape([count_cost(examples, planned) for planned in micro_batches], (-1, options.world_size))
        )
    return {
        "batch_size": order.global_batch_size,
        "useful_time": round(float(np.mean(rounds) / np.max(rounds, axis=1).mean()), 3),
        "rounds_per_step": round(len(rounds) / len(seconds), 2),
        "planning_ms": round(1000 * statistics.median(seconds), 1),
    }


def measure_workload(name: str, workload: Workload) -> dict[str, dict[str, float]]:
    config = load_config(TrainConfig, {"model.path": "m", "data.train": "d", "data.max_seq_len": workload.max_seq_len})
    table = build_window(workload, config.max_seq_len)
    scale = NUM_ROWS / workload.window_rows
    config = fill_auto(config, table, scale=scale)
    order = plan_order(choose_steps(config, table), table, scale=scale)
    results = {}
    for num_gpus in (8, 64, 512):
        options = replace(make_packing_options(config, LlamaConfig(), shares_prefixes=True), world_size=num_gpus)
        label = f"{name}, {num_gpus} GPUs"
        results[label] = simulate(table, order, options, NUM_STEPS)
        if results[label]["useful_time"] < 0.75 and (batch_size := advise_batch_size(table, order, options)):
            advised = replace(order, global_batch_size=batch_size)
            results[f"{label}, as advised"] = simulate(table, advised, options, NUM_STEPS)
    return results


def measure_banking77(folder: Path) -> dict[str, float]:
    from raylm.data.tokenization.window_reader import tokenize_files
    from raylm.training.resolve import resolve

    source = {"path": str(folder / "train.csv"), "columns": {"question": "text", "answer": "category"}}
    settings = {"model.path": "HuggingFaceTB/SmolLM2-135M-Instruct", "data.train": [source], "data.sample": 0.063}
    resolved = resolve(load_config(TrainConfig, settings), needs_weights=False)
    table, _ = tokenize_files(resolved.config.data.train, resolved.config.data, resolved.tokenizer)
    config = fill_auto(resolved.config, table)
    order = plan_order(choose_steps(config, table), table)
    return simulate(table, order, make_packing_options(config, LlamaConfig(), shares_prefixes=True), order.num_steps)


def main() -> None:
    results = {}
    for name, workload in WORKLOADS.items():
        results |= measure_workload(name, workload)
    if shared := os.environ.get("RAYLM_SHARED"):
        results["Banking77, about 630 rows, 1 GPU"] = measure_banking77(Path(shared, "banking77"))
    for label, result in results.items():
        print(f"{label:40}{result}")
    print(json.dumps(results))


if __name__ == "__main__":
    main()
