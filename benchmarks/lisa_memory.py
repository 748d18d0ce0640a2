"""Compares memory, step time and loss of full fine-tuning, LoRA (rank 128) and LISA (two blocks).

    python benchmarks/lisa_memory.py [--intervals 30] [--interval-steps 2] [--tokens 512] [--threads 2]

The model is SmolLM2-135M-Instruct. Each method has its own process. The processes take steps in turn, so that the load
of the machine affects all of them. Memory is the size of all live tensors (weights, gradients and optimizer state)
between the backward pass and the update. The table also has the peak memory of the process. If RAYLM_SHARED is set, the
data is GSM8K from that folder. Otherwise, it is generated. The last line of stdout is one JSON object.
"""

import argparse
import json
import os
import resource
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[1]
sys.path.insert(0, str(ROOT))
METHODS = ("full", "lora", "lisa")
RATES = {"full": 2e-5, "lora": 2e-4, "lisa": 5e-5}
HELD_OUT = 32


def _batches(folder: str, tokens: int) -> Iterator[Any]:
    """Conversations of about `tokens` tokens together, the loss on answers; the first ones are for evaluation."""
    from benchmarks.sft_throughput import conversations
    from raylm.data.batching.batch import collate
    from raylm.data.templates.resolve import load_chat_template
    from raylm.data.tokenization.encoder import Encoder
    from raylm.models.tokenizer import load_tokenizer

    tokenizer = load_tokenizer(folder)
    template = load_chat_template("auto", tokenizer, "smollm2")
    encoder = Encoder(tokenizer)
    ids: list[Any] = []
    masks: list[Any] = []
    for question, answer in conversations(5000):
        turns = [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
        row: Any = encoder.encode(template.render({"messages": turns}).sequences)[0]
        if ids and sum(map(len, ids)) + len(row.input_ids) > tokens:
            yield collate(ids, masks)
            ids = []
            masks = []
        ids.append(row.input_ids)
        masks.append(row.loss_mask)


def _work(method: str, options: argparse.Namespace) -> None:
    """One method: a step for each line of stdin, a line of figures for each step."""
    import torch

    from benchmarks.sft_throughput import SMOLLM2
    from raylm.config.shared import ModelConfig
    from raylm.config.trainer import LisaConfig, LoraConfig, OptimizerConfig
    from raylm.models.folder import resolve_model_folder
    from raylm.models.load import load_model
    from raylm.models.lora.apply import add_lora
    from raylm.objectives.module import LossModule
    from raylm.optim.build import build_optimizer
    from raylm.training.callbacks import Run
    from raylm.training.callbacks.evaluation import evaluate
    from raylm.training.callbacks.lisa import Lisa
    from raylm.training.step import train_step
    from raylm.training.strategies.single import SingleStrategy

    torch.set_num_threads(options.threads)
    device = torch.device("cpu")
    folder = resolve_model_folder(SMOLLM2)
    model = load_model(ModelConfig(path=SMOLLM2), device)
    if method == "lora":
        model = add_lora(model, LoraConfig(rank=128, alpha=256), seed=0)
    module = LossModule(model)
    optimizer = OptimizerConfig(learning_rate=RATES[method])
    strategy = SingleStrategy(module, lambda named: build_optimizer(named, optimizer), device)
    lisa = Lisa(LisaConfig(interval_steps=options.interval_steps), model, module.named_trainable_parameters(), seed=0)
    gradients = 0
    update = strategy.optimizer_step

    def measured_update() -> None:
        nonlocal gradients
        gradients = sum(p.grad.numel() * p.grad.element_size() for p in module.parameters() if p.grad is not None)
        update()

    strategy.optimizer_step = measured_update  # type: ignore[method-assign]
    weights = sum(parameter.numel() * parameter.element_size() for parameter in module.parameters())
    stream = _batches(folder, options.tokens)
    held_out = [next(stream) for _ in range(HELD_OUT * 128 // options.tokens)]
    print(json.dumps({"loss": evaluate(Run(None, strategy), held_out)["eval/loss"]}), flush=True)
    module.train()
    for step, line in enumerate(sys.stdin):
        if line.strip() == "end":
            break
        batch = next(stream)
        started = time.perf_counter()
        if method == "lisa" and step % options.interval_steps == 0:
            strategy.train_only(lisa.select_parameters(step // options.interval_steps))
        train_step(strategy, [batch], max_grad_norm=1.0, precision="fp32", step=step)
        seconds = time.perf_counter() - started
        states = (value for slots in strategy.optimizer.state.values() for value in slots.values())
        optimizer_bytes = sum(value.numel() * value.element_size() for value in states)
        print(
            json.dumps({"s": seconds, "held": weights + gradients + optimizer_bytes, "opt": optimizer_bytes}),
            flush=True,
        )
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    print(
        json.dumps({"loss": evaluate(Run(None, strategy), held_out)["eval/loss"], "peak": peak}),
        flush=True,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--intervals", type=int, default=30)
    parser.add_argument("--interval-steps", type=int, default=2)
    parser.add_argument("--tokens", type=int, default=512)
    parser.add_argument("--threads", type=int, default=os.cpu_count() or 1)
    parser.add_argument("--work", choices=METHODS, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.work:
        _work(options.work, options)
        return
    command = [sys.executable, __file__, *sys.argv[1:], "--work"]
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    workers = {method: subprocess.Popen([*command, method], text=True, **pipes) for method in METHODS}
    try:
        before = {method: json.loads(worker.stdout.readline()) for method, worker in workers.items()}
        steps: dict[str, list[dict[str, float]]] = {method: [] for method in METHODS}
        for _ in range(options.intervals * options.interval_steps):
            for method, worker in workers.items():
                steps[method].append(_ask(worker, "step"))
        after = {method: _ask(worker, "end") for method, worker in workers.items()}
    finally:
        for worker in workers.values():
            worker.kill()
            worker.wait()
    print(f"{'':6}{'held MiB':>10}{'optimizer MiB':>15}{'process MiB':>13}{'step s':>8}{'loss before':>13}{'after':>8}")
    held = {}
    seconds = {}
    for method in METHODS:
        held[method] = max(step["held"] for step in steps[method])
        seconds[method] = statistics.median(step["s"] for step in steps[method][1:])
        optimizer = max(step["opt"] for step in steps[method])
        print(
            f"{method:6}{held[method] / 2**20:>10.0f}{optimizer / 2**20:>15.0f}{after[method]['peak'] / 2**20:>13.0f}"
            f"{seconds[method]:>8.2f}{before[method]['loss']:>13.3f}{after[method]['loss']:>8.3f}"
        )
    lasts = [step["held"] for step in steps["lisa"][options.interval_steps - 1 :: options.interval_steps]]
    result: dict[str, Any] = {
        method: {
            "tensors, MiB": round(held[method] / 2**20),
            "step, s": round(seconds[method], 2),
            "loss before": round(before[method]["loss"], 3),
            "loss after": round(after[method]["loss"], 3),
        }
        for method in METHODS
    }
    result["growth of LISA over all intervals"] = round(max(lasts) / lasts[0], 4)
    print(json.dumps(result))


def _ask(worker: Any, word: str) -> dict[str, float]:
    worker.stdin.write(word + "\n")
    worker.stdin.flush()
    return dict(json.loads(worker.stdout.readline()))


if __name__ == "__main__":
    main()
