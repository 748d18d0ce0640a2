"""Compares preference training of raylm and TRL: losses at each step, and pairs per second.

raylm's training loop and TRL's DPOTrainer and RewardTrainer train the same fp32 model on the same pairs in the same
order. Settings: AdamW, constant learning rate, no clipping, no dropout and no gradient checkpointing. raylm has one
micro-batch per step. TRL has one per pair, which is faster on a CPU because it pads less. Reference log-probabilities
are computed before the first step and not timed. Each has its own process, and they take turns (rounds.py). The first
step is not timed. Loss, reward margin and gradient norm are compared at every step, relative to the largest value of
the run. The last line of stdout is one JSON object.

    python benchmarks/alignment_vs_trl.py [--objective dpo|ipo|reward] [--rounds 3] [--steps 2] [--pairs 8]

With `--keep-memory`, both sides keep freed memory, as PyTorch does on a GPU, so TRL doesn't lose time to allocation.
"""

import argparse
import json
import os
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))
from benchmarks.rounds import (
    NUM_ROUNDS,
    Program,
    Step,
    compute_rate,
    end_turn,
    start_sides,
    summarize_rounds,
    take_turns,
)
from raylm.utils.cores import count_cores

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TEMPLATE = (
    "{% for message in messages %}<|im_start|>{{ message['role'] }}\n{{ message['content'] }}<|im_end|>{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
"""Ends with the answer: TRL trains everything after the prompt, also a line break behind the end token."""
BETA = {"dpo": 0.1, "ipo": 0.1}
RATE = 1e-5


def preferences(count: int) -> list[dict[str, Any]]:
    """Pairs with lengths that differ as they do in real preference data: RAYLM_SHARED's dpo_en_demo.json, else made
    up."""
    shared = os.environ.get("RAYLM_SHARED")
    if shared:
        rows = json.loads((Path(shared) / "llamafactory-demo/dpo_en_demo.json").read_text())
        short = [row for row in rows if len(json.dumps(row)) < 6000 and len(row["conversations"]) == 1]
        return [
            {
                "prompt": [{"role": "user", "content": row["conversations"][0]["value"]}],
                "chosen": [{"role": "assistant", "content": row["chosen"]["value"]}],
                "rejected": [{"role": "assistant", "content": row["rejected"]["value"]}],
            }
            for row in (short * (1 + count // len(short)))[:count]
        ]
    import numpy as np

    rng = np.random.default_rng(0)
    prompts = np.minimum(rng.lognormal(4, 0.9, count), 400).astype(int)
    answers = rng.integers(8, 180, (count, 2))
    words = [
        "the",
        "sum",
        "of",
        "two",
        "numbers",
        "is",
        "found",
        "by",
        "adding",
        "them",
        "and",
        "checking",
        "each",
        "step",
        "with",
        "care",
    ]

    def text(seed: int, length: int) -> str:
        return " ".join(words[(seed * 7 + place * (seed % 5 + 1)) % len(words)] for place in range(length))

    return [
        {
            "prompt": [{"role": "user", "content": text(number, prompts[number])}],
            "chosen": [{"role": "assistant", "content": text(number + 1, answers[number][0])}],
            "rejected": [{"role": "assistant", "content": text(number + 2, answers[number][1])}],
        }
        for number in range(count)
    ]


def make_models(folder: Path) -> None:
    """A 45M-parameter Llama with SmolLM2's tokenizer, and the reward model that is made of it, with a random head."""
    import torch
    from transformers import AutoModelForSequenceClassification, AutoTokenizer, LlamaConfig, LlamaForCausalLM

    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    tokenizer.chat_template = TEMPLATE
    tokenizer.pad_token = "<|endoftext|>"
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=49152,
        hidden_size=512,
        intermediate_size=1376,
        num_hidden_layers=6,
        num_attention_heads=8,
        num_key_value_heads=8,
        max_position_embeddings=2048,
        tie_word_embeddings=True,
        pad_token_id=tokenizer.pad_token_id,
    )
    LlamaForCausalLM(config).save_pretrained(folder / "lm")
    scorer = AutoModelForSequenceClassification.from_pretrained(folder / "lm", num_labels=1)
    torch.nn.init.normal_(scorer.score.weight, std=0.02)
    scorer.save_pretrained(folder / "scorer")
    for name in ("lm", "scorer"):
        tokenizer.save_pretrained(folder / name)


def run_raylm(objective: str, folder: str, steps: int, pairs: int) -> None:
    """Trains with raylm's training step."""
    from dataclasses import replace

    import numpy as np
    import torch

    from raylm.config.load import load_config
    from raylm.config.train import TrainConfig
    from raylm.data.batching.batch import collate
    from raylm.data.dataset import FileDataset
    from raylm.data.detection.resolve import SourceFile
    from raylm.data.files.readers import RawRow
    from raylm.data.tokenization.raw_tables import build_raw_table
    from raylm.data.tokenization.source import TokenizerSource
    from raylm.models.load import load_model
    from raylm.objectives.base import compute_sequence_log_probs
    from raylm.objectives.build import make_objective
    from raylm.objectives.load import check_outputs
    from raylm.objectives.module import LossModule
    from raylm.objectives.roles import make_policy_use
    from raylm.optim.build import build_optimizer
    from raylm.trainer.callbacks.reference import ReferenceLogProbs
    from raylm.trainer.step import train_step
    from raylm.trainer.strategies.base import SingleStrategy

    torch.set_num_threads(count_cores())
    cpu = torch.device("cpu")
    settings = {"name": objective, **({"beta": BETA[objective]} if objective in BETA else {})}
    config = load_config(
        TrainConfig,
        {
            "training.method": "full",
            "model": {"path": folder},
            "data": {"train": "pairs.jsonl", "max_seq_len": 2048},
            "objective": settings,
            "optimizer": {"learning_rate": RATE},
        },
    )
    rows = FileDataset((SourceFile("pairs.jsonl"),), config.data, model=TokenizerSource(folder, folder))
    texts = [json.dumps(row) for row in preferences(steps * pairs)]
    table = rows.tokenize(
        build_raw_table(0, [RawRow(place, place + 1, text) for place, text in enumerate(texts)])
    ).to_pylist()

    def batch(step: int) -> Any:
        chosen = table[step * pairs : (step + 1) * pairs]
        ids = [np.array(part, np.int32) for row in chosen for part in _halves(row, "input_ids")]
        masks = [np.array(part, bool) for row in chosen for part in _halves(row, "loss_mask")]
        numbers = np.arange(step * pairs, (step + 1) * pairs, dtype=np.uint64)
        tokens = collate(ids, masks, as_tree=module.shares_prefixes)
        return replace(tokens, digests=numbers, margins_or_labels=torch.zeros(pairs))

    model = load_model(config.model, cpu, scores=config.objective.spec.scores)
    module = LossModule(model, make_objective(config))
    check_outputs(module, make_policy_use(config), torch.device("cpu"), "fp32")
    batches = [batch(step) for step in range(steps)]
    if config.objective.spec.needs_reference:
        with torch.no_grad(), module.override_objective(lambda *states: compute_sequence_log_probs(*states)[0]):
            before = torch.cat([module(each).view(-1, 2) for each in batches])
        reference = ReferenceLogProbs(np.arange(len(before), dtype=np.uint64), before)
        module.objective.reference = reference  # type: ignore[attr-defined]
    module.train()
    strategy = SingleStrategy(module, lambda named: build_optimizer(named, config.optimizer), cpu)
    for step, each in enumerate(batches):
        if objective == "ipo":  # TRL's metric is that of DPO: sums, not means over tokens
            with torch.no_grad(), module.override_objective(lambda *states: compute_sequence_log_probs(*states)[0]):
                moved = (module(each).view(-1, 2) - module.objective.reference(each).view(-1, 2)).mean(0)  # type: ignore[attr-defined]
                margin = float(moved[0] - moved[1])
        started = time.perf_counter()
        output = train_step(strategy, [each], max_grad_norm=1e9, precision="fp32", step=step)
        seconds = time.perf_counter() - started
        if objective != "ipo":
            margin = output.metrics[module.objective.metrics.index("rewards/margins")] / BETA.get(objective, 1)
        numbers = {"loss": output.loss, "margin": float(margin), "grad_norm": output.grad_norm}
        end_turn({"seconds": seconds, "pairs": pairs, **numbers})


def _halves(row: dict[str, Any], name: str) -> tuple[Any, Any]:
    return row[name][: row["first"]], row[name][row["first"] :]


def run_trl(objective: str, folder: str, steps: int, pairs: int) -> None:
    """Trains with TRL's trainer of the objective."""
    import torch
    from datasets import Dataset
    from transformers import TrainerCallback
    from trl import DPOConfig, DPOTrainer, RewardConfig, RewardTrainer

    torch.set_num_threads(count_cores())

    class Watch(TrainerCallback):
        def on_step_begin(self, *arguments: Any, **others: Any) -> None:
            self.started = time.perf_counter()

        def on_step_end(self, *arguments: Any, **others: Any) -> None:
            self.seconds = time.perf_counter() - self.started

        def on_log(self, arguments: Any, state: Any, control: Any, logs: Any = None, **others: Any) -> None:
            if logs and "loss" in logs:
                margin = float(logs.get("rewards/margins", logs.get("margin"))) / BETA.get(objective, 1)
                numbers = {"loss": float(logs["loss"]), "margin": margin, "grad_norm": float(logs["grad_norm"])}
                end_turn({"seconds": self.seconds, "pairs": pairs, **numbers})

    with tempfile.TemporaryDirectory() as output:
        options: dict[str, Any] = {
            "output_dir": output,
            "max_length": 2048,
            "per_device_train_batch_size": 1,
            "gradient_accumulation_steps": pairs,
            "gradient_checkpointing": False,
            "bf16": False,
            "optim": "adamw_torch_fused",
            "learning_rate": RATE,
            "lr_scheduler_type": "constant",
            "max_grad_norm": 1e9,
            "max_steps": steps,
            "train_sampling_strategy": "sequential",
            "logging_steps": 1,
            "save_strategy": "no",
            "report_to": "none",
            "use_cpu": True,
            "model_init_kwargs": {"dtype": "float32", "attn_implementation": "sdpa"},
        }
        data = Dataset.from_list(preferences(steps * pairs))
        if objective == "reward":
            trainer: Any = RewardTrainer(folder, RewardConfig(**options), train_dataset=data, callbacks=[Watch()])
        else:
            loss = {"dpo": "sigmoid", "ipo": "ipo"}[objective]
            more = {"loss_type": [loss], "beta": BETA[objective], "precompute_ref_log_probs": True}
            trainer = DPOTrainer(folder, args=DPOConfig(**options, **more), train_dataset=data, callbacks=[Watch()])
        trainer.train()


def find_largest_difference(ours: list[Step], theirs: list[Step]) -> float:
    """Returns the largest difference of a measurement at any step, relative to the largest value of the measurement."""
    return max(
        abs(one[name] - other[name]) / max(abs(step[name]) for step in theirs)
        for name in ("loss", "margin", "grad_norm")
        for one, other in zip(ours, theirs, strict=True)
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--objective", choices=["dpo", "ipo", "reward"], default="dpo")
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
    parser.add_argument("--steps", type=int, default=2, help="optimizer steps per round")
    parser.add_argument("--pairs", type=int, default=8, help="pairs per step")
    parser.add_argument("--keep-memory", action="store_true", help="both sides reuse freed memory, as on a GPU")
    parser.add_argument("--side", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    trainers = {"raylm": run_raylm, "TRL": run_trl}
    if options.side:
        name, folder = options.side
        trainers[name](options.objective, folder, 1 + options.rounds * options.steps, options.pairs)
        return
    with tempfile.TemporaryDirectory() as scratch:
        make_models(Path(scratch))
        folder = f"{scratch}/{'scorer' if options.objective == 'reward' else 'lm'}"
        programs = {
            name: Program(
                [__file__, *sys.argv[1:], "--side", name, folder],
                has_passive_threads=name == "raylm",
                keeps_memory=options.keep_memory,
            )
            for name in trainers
        }
        with start_sides(programs) as sides:
            turns = {name: partial(side.take_steps, options.steps) for name, side in sides.items()}
            results = take_turns(turns, options.rounds)
    difference = find_largest_difference(sides["raylm"].steps, sides["TRL"].steps)
    report = {
        "rounds": {"pairs/s": summarize_rounds(results, partial(compute_rate, amount="pairs"))},
        "largest relative difference of loss, reward margin and gradient norm": difference,
    }
    print(json.dumps(report))


if __name__ == "__main__":
    main()
