"""Compares memory, step time and loss of full fine-tuning, LoRA (rank 128) and LISA (two blocks).

    python benchmarks/lisa_memory.py [--rounds 3] [--steps 10] [--interval-steps 2] [--tokens 512] [--threads 2]

The model is SmolLM2-135M-Instruct in fp32. Each method has its own process, and they take turns (rounds.py). The first
step is not counted. Memory is the size of weights, gradients and optimizer state between the backward pass and the
update. If RAYLM_SHARED is set, the data is GSM8K from that folder. Otherwise, it is generated. The last line of stdout
is one JSON object.
"""

import argparse
import json
import os
import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))
from benchmarks.rounds import NUM_ROUNDS, Program, compute_rate, end_turn, start_sides, summarize_rounds, take_turns
from raylm.utils.cores import count_cores

SMOLLM2 = "HuggingFaceTB/SmolLM2-135M-Instruct"
METHODS = ("full fine-tuning", "LoRA", "LISA")
RATES = {"full fine-tuning": 2e-5, "LoRA": 2e-4, "LISA": 5e-5}


def _load_conversations(count: int) -> list[tuple[str, str]]:
    """Questions and answers; 138 tokens on average with GSM8K, alike when made up."""
    shared = os.environ.get("RAYLM_SHARED")
    if shared:
        rows = json.loads((Path(shared) / "gsm8k_train_alpaca_format.json").read_text())
        return [(row["instruction"], row["output"]) for row in rows[:count]]
    text = "the sum of two numbers is found by adding them and checking each step with care"
    words = text.split()
    return [
        (
            " ".join(words[(i * 7 + k) % len(words)] for k in range(30 + i % 40)),
            " ".join(words[(i * 3 + k) % len(words)] for k in range(40 + i % 60)),
        )
        for i in range(count)
    ]


def _batches(folder: str, tokens: int) -> Iterator[Any]:
    """Conversations of about `tokens` tokens together, the loss on answers; the first ones are for evaluation."""
    from raylm.data.batching.batch import collate
    from raylm.data.templates.resolve import load_chat_template
    from raylm.data.tokenization.encoder import Encoder
    from raylm.models.tokenizer import load_tokenizer

    tokenizer = load_tokenizer(folder)
    template = load_chat_template("auto", tokenizer, "smollm2")
    encoder = Encoder(tokenizer)
    ids: list[Any] = []
    masks: list[Any] = []
    for question, answer in _load_conversations(5000):
        turns = [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
        row: Any = encoder.encode(template.render({"messages": turns}).sequences)[0]
        if ids and sum(map(len, ids)) + len(row.input_ids) > tokens:
            yield collate(ids, masks)
            ids = []
            masks = []
        ids.append(row.input_ids)
        masks.append(row.loss_mask)


def _work(method: str, options: argparse.Namespace) -> None:
    """Trains with one method. The last turn reports the held-out loss before and after the training."""
    import torch

    from raylm.config.load import load_config
    from raylm.config.shared import ModelConfig
    from raylm.config.train import TrainConfig
    from raylm.config.trainer import LoraConfig, OptimizerConfig
    from raylm.models.load import load_model
    from raylm.models.lora.apply import add_lora
    from raylm.objectives.module import LossModule
    from raylm.optim.build import build_optimizer
    from raylm.trainer.callbacks.evaluation import evaluate
    from raylm.trainer.methods.lisa import Lisa
    from raylm.trainer.step import train_step
    from raylm.trainer.strategies.base import SingleStrategy
    from raylm.training.callbacks import Run

    torch.set_num_threads(options.threads)
    device = torch.device("cpu")
    folder = SMOLLM2
    model = load_model(ModelConfig(path=SMOLLM2), device)
    if method == "LoRA":
        model = add_lora(model, LoraConfig(rank=128, alpha=256), seed=0)
    module = LossModule(model)
    optimizer = OptimizerConfig(learning_rate=RATES[method])
    strategy = SingleStrategy(module, lambda named: build_optimizer(named, optimizer), device)
    lisa = Lisa(load_config(TrainConfig, {"model": SMOLLM2, "data": "unused.jsonl", "method": "lisa"}))
    gradients = 0
    update = strategy.optimizer_step

    def measured_update() -> None:
        nonlocal gradients
        gradients = sum(p.grad.numel() * p.grad.element_size() for p in module.parameters() if p.grad is not None)
        update()

    strategy.optimizer_step = measured_update  # type: ignore[method-assign]
    weights = sum(parameter.numel() * parameter.element_size() for parameter in module.parameters())
    stream = _batches(folder, options.tokens)
    held_out = [next(stream) for _ in range(options.held_out_tokens // options.tokens)]
    loss_before = evaluate(Run(None, strategy), held_out)["eval/loss"]
    module.train()
    num_steps = 1 + options.rounds * options.steps
    for step in range(num_steps):
        batch = next(stream)
        started = time.perf_counter()
        if method == "LISA" and step % options.interval_steps == 0:
            strategy.train_only(lisa.select_parameters(module, step // options.interval_steps))
        output = train_step(strategy, [batch], max_grad_norm=1.0, precision="fp32", step=step)
        seconds = time.perf_counter() - started
        states = (value for slots in strategy.optimizer.state.values() for value in slots.values())
        optimizer_bytes = sum(value.numel() * value.element_size() for value in states)
        end_turn({"seconds": seconds, "tokens": output.tokens, "bytes": weights + gradients + optimizer_bytes})
    loss_after = evaluate(Run(None, strategy), held_out)["eval/loss"]
    end_turn({"held-out loss before": loss_before, f"held-out loss after {num_steps} steps": loss_after})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
    parser.add_argument("--steps", type=int, default=10, help="optimizer steps per round")
    parser.add_argument("--interval-steps", type=int, default=2)
    parser.add_argument("--tokens", type=int, default=512)
    parser.add_argument("--held-out-tokens", type=int, default=4096)
    parser.add_argument("--threads", type=int, default=count_cores())
    parser.add_argument("--side", choices=METHODS, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.side:
        _work(options.side, options)
        return
    programs = {name: Program([__file__, *sys.argv[1:], "--side", name], has_passive_threads=True) for name in METHODS}
    with start_sides(programs) as sides:
        turns = {name: partial(side.take_steps, options.steps) for name, side in sides.items()}
        results = take_turns(turns, options.rounds)
        losses = {name: side.take_steps(1)[0] for name, side in sides.items()}
    rounds = {
        "tokens/s": summarize_rounds(results, partial(compute_rate, amount="tokens")),
        "MiB of weights, gradients and optimizer state": summarize_rounds(
            results, lambda steps: max(step["bytes"] for step in steps) / 2**20
        ),
    }
    print(json.dumps({"rounds": rounds, **losses}))


if __name__ == "__main__":
    main()
