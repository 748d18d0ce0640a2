"""Counts the operations that a LoRA step dispatches, and times the host's work for them, beside Transformers and PEFT.

The model has Llama's 32 blocks in bf16, but it's so narrow that its arithmetic takes no time. What's left is the least
that a step can take on any GPU. Views and allocations aren't counted. A round is the quickest of ten steps, in the CPU
time of one thread. The last line of stdout is one JSON object.

    python benchmarks/host_time.py [--rounds 3]
"""

import argparse
import json
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import peft
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from transformers import AutoModelForCausalLM, LlamaConfig, PreTrainedModel

sys.path.insert(0, str(Path(__file__).parents[1]))
from benchmarks.rounds import NUM_ROUNDS, take_turns
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.batching.batch import collate
from raylm.models.attention.packed import resolve_attention
from raylm.objectives.build import make_module
from raylm.optim.build import build_optimizer
from raylm.trainer.step import train_step
from raylm.trainer.strategies.build import build_strategy

Step = Callable[[], object]

CPU = torch.device("cpu")
TOKENS = np.array([1, 2, 3], dtype=np.int32)
STEPS_PER_ROUND = 10


class OperationCounter(TorchDispatchMode):
    """Counts the operations that would launch a kernel."""

    count = 0

    def __torch_dispatch__(self, operator: Any, types: object, args: Any = (), kwargs: Any = None) -> Any:
        is_free = operator.is_view or any(word in str(operator) for word in ("detach", "empty", "_unsafe_view"))
        self.count += not is_free
        return operator(*args, **(kwargs or {}))


def build_model(attention: str) -> PreTrainedModel:
    widths = {"hidden_size": 16, "intermediate_size": 16, "vocab_size": 16}
    shape = LlamaConfig(num_hidden_layers=32, num_attention_heads=2, num_key_value_heads=1, **widths)
    return AutoModelForCausalLM.from_config(shape, dtype=torch.bfloat16, attn_implementation=attention)


def make_our_step(config: TrainConfig) -> Step:
    module = make_module(build_model(resolve_attention("auto", CPU)), config, CPU, "bf16").train()
    strategy = build_strategy(
        config, module, lambda trained: build_optimizer(trained, config.optimizer), CPU, precision="bf16"
    )
    batches = [collate([TOKENS], [np.ones(len(TOKENS), bool)])]
    return partial(train_step, strategy, batches, max_grad_norm=1.0, precision="bf16", step=1)


def make_plain_step(config: TrainConfig) -> Step:
    """Returns the step of Transformers' Trainer with its default optimizer, without the Trainer's own overhead."""
    base = build_model("sdpa")
    if config.training.gradient_checkpointing:
        base.gradient_checkpointing_enable({"use_reentrant": False})
    model = peft.get_peft_model(base, peft.LoraConfig(r=config.lora.rank, target_modules="all-linear")).train()
    trained = [weight for weight in model.parameters() if weight.requires_grad]
    optimizer = torch.optim.AdamW(trained, lr=config.optimizer.learning_rate, fused=True)
    ids = torch.from_numpy(TOKENS).long()[None]

    def step() -> None:
        with torch.autocast("cpu", torch.bfloat16):
            loss = model(input_ids=ids, labels=ids, use_cache=False).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(trained, 1.0, foreach=True)
        optimizer.step()
        optimizer.zero_grad()

    return step


def time_step(step: Step) -> float:
    """Returns the milliseconds of the quickest of several steps."""
    seconds = []
    for _ in range(STEPS_PER_ROUND):
        started = time.process_time()
        step()
        seconds.append(time.process_time() - started)
    return 1000 * min(seconds)


def count_operations(step: Step) -> int:
    with OperationCounter() as counter:
        step()
    return counter.count


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.backends.mkldnn.enabled = False  # oneDNN's own dispatch would be timed too
    rounds = {}
    operations = {}
    for case, recomputes in (("LoRA", False), ("LoRA with recomputation", True)):
        settings = ["method=lora", "learning_rate=1e-5", "global_batch_size=1", f"gradient_checkpointing={recomputes}"]
        config = load_config(TrainConfig, {"model.path": "random", "data.train": "random"}, settings)
        steps = {"raylm": make_our_step(config), "PEFT": make_plain_step(config)}
        timers = {name: partial(time_step, step) for name, step in steps.items()}
        rounds[f"ms per step, {case}"] = take_turns(timers, options.rounds)
        operations[case] = {name: count_operations(step) for name, step in steps.items()}
    print(json.dumps({"operations": operations, "rounds": rounds}))


if __name__ == "__main__":
    main()
