"""Trains SmolLM2-135M for 25 steps with each optimizer at its default learning rate, and compares the loss to AdamW's.

    python benchmarks/default_rates.py --data DATA                        all optimizers
    python benchmarks/default_rates.py --data DATA sgd lamb --factor 3    these and AdamW, at three times their rates

Every optimizer gets the same adapters and batches of four short Banking77 rows. The loss is measured on the same
held-out rows before and after training, and the script fails unless it falls. With one seed and so few steps, this
finds bad defaults, but doesn't rank optimizers. APOLLO and GaLore replace adapters, so they train all weights. Paged
optimizers are left out, because they compute the same updates. The last line of stdout is one JSON object.
"""

import argparse
import json
import math
import sys
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np
import pandas as pd
import torch

sys.path.insert(0, str(Path(__file__).parents[1]))
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.batching.batch import PackedBatch, collate
from raylm.errors import TrainingError
from raylm.models.gradient_checkpointing import resolve_checkpointing
from raylm.models.load import load_model
from raylm.models.sizes import list_head_dims
from raylm.models.tokenizer import load_tokenizer
from raylm.objectives.build import make_module
from raylm.optim.build import build_optimizer
from raylm.optim.registry import OPTIMIZERS, get_optimizer_spec
from raylm.runs.run_dir import RunDir
from raylm.trainer.callbacks.ema import use_averaged_weights
from raylm.trainer.callbacks.evaluation import evaluate
from raylm.trainer.callbacks.hessian import HessianEstimate
from raylm.trainer.job import WorkerJob
from raylm.trainer.loop import train_loop
from raylm.trainer.strategies.base import SingleStrategy
from raylm.training.callbacks import Run
from raylm.training.resolve import resolve_learning_rate

SMOLLM2 = "HuggingFaceTB/SmolLM2-135M-Instruct"
CPU = torch.device("cpu")
NUM_STEPS = 25
ROWS_PER_STEP = 4
NUM_HELD_OUT_ROWS = 24
MAX_QUESTION_CHARS = 35


@dataclass(frozen=True, slots=True)
class Outcome:
    """An optimizer's settings, and its held-out loss after training."""

    method: str
    rate: float
    loss: float


def read_batches(file: Path, num_rows: int, rows_per_batch: int) -> list[PackedBatch]:
    """Returns short questions with the loss on their intents. A chat template would more than double the tokens."""
    tokenizer = load_tokenizer(SMOLLM2)
    rows = pd.read_csv(file)
    rows = rows[rows["text"].str.len() <= MAX_QUESTION_CHARS].sample(num_rows, random_state=0)
    input_ids = []
    loss_masks = []
    for question, intent in zip(rows["text"], rows["category"], strict=True):
        prompt = tokenizer.encode(f"{question}\n")
        tokens = [*prompt, *tokenizer.encode(intent), tokenizer.eos_token_id]
        input_ids.append(np.array(tokens))
        loss_masks.append(np.arange(len(tokens)) >= len(prompt))
    spans = [slice(start, start + rows_per_batch) for start in range(0, num_rows, rows_per_batch)]
    return [collate(input_ids[span], loss_masks[span]) for span in spans]


def start_run(name: str, method: str, factor: float = 1) -> Run:
    """Returns a run of the untrained model, at `factor` times the optimizer's default rate."""
    spec = get_optimizer_spec(name)
    settings = {
        "model.path": SMOLLM2,
        "data.train": "unused",
        "optimizer.name": name,
        "training.method": "full" if "rank" in spec.options else method,
    }
    if spec.averages:
        settings["schedule.name"] = "constant"
    rate = resolve_learning_rate(load_config(TrainConfig, settings)).optimizer.peak_rate
    config = load_config(TrainConfig, settings, {"optimizer.learning_rate": factor * rate})
    config = resolve_checkpointing(config, CPU)
    model = load_model(config.model, CPU)
    make_optimizer = partial(build_optimizer, config=config.optimizer, head_dims=list_head_dims(model.config))
    strategy = SingleStrategy(make_module(model, config, CPU, "fp32"), make_optimizer, CPU)
    return Run(WorkerJob(config, RunDir(Path("unused")), NUM_STEPS, (), None), strategy)


def train(run: Run, batches: list[PackedBatch], held_out: list[PackedBatch]) -> Outcome:
    """Takes a step on each batch. A run that overflows gets an infinite loss."""
    config = run.config
    callbacks = [HessianEstimate()] if get_optimizer_spec(config.optimizer.name).estimates_curvature else []
    try:
        train_loop(run, ([batch] for batch in batches), callbacks)
        with use_averaged_weights(run.strategy, config):
            loss = evaluate(run, held_out)["eval/loss"]
    except TrainingError:
        loss = math.inf
    return Outcome(config.training.method, config.optimizer.peak_rate, loss)


def report(loss_before: float, outcomes: dict[str, Outcome]) -> None:
    """Prints the results, and exits with an error if any optimizer failed to lower the loss."""
    rows = {
        name: {
            "method": outcome.method,
            "learning rate": outcome.rate,
            "held-out loss": outcome.loss,
            "relative to AdamW": outcome.loss / outcomes["adamw"].loss,
        }
        for name, outcome in outcomes.items()
    }
    print(json.dumps({"held-out loss before training": loss_before, **rows}))
    if failed := [name for name, outcome in outcomes.items() if not outcome.loss < loss_before]:
        raise SystemExit(f"The loss didn't fall with {', '.join(failed)}.")


def main() -> None:
    """Trains with AdamW, and then with each of the other optimizers."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="OPTIMIZER", help="default: all")
    parser.add_argument("--data", type=Path, required=True, help="folder with banking77/ (see measure.py)")
    parser.add_argument("--method", choices=("lora", "full"), default="lora")
    parser.add_argument("--factor", type=float, default=1, help="multiplies the default rates")
    options = parser.parse_args()
    if unknown := sorted(set(options.names) - set(OPTIMIZERS)):
        parser.error(f"unknown optimizer {unknown[0]}. Use {', '.join(OPTIMIZERS)}.")
    names = options.names or [name for name, spec in OPTIMIZERS.items() if not spec.paged]
    batches = read_batches(options.data / "banking77/train.csv", NUM_STEPS * ROWS_PER_STEP, ROWS_PER_STEP)
    held_out = read_batches(options.data / "banking77/test.csv", NUM_HELD_OUT_ROWS, NUM_HELD_OUT_ROWS)
    loss_before = evaluate(start_run("adamw", options.method), held_out)["eval/loss"]
    outcomes = {}
    for name in dict.fromkeys(["adamw", *names]):
        outcomes[name] = train(start_run(name, options.method, options.factor), batches, held_out)
        print(f"{name}: {loss_before:.3f} -> {outcomes[name].loss:.3f}", flush=True)
    report(loss_before, outcomes)


if __name__ == "__main__":
    main()
