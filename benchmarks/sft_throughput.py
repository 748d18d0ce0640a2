"""Compares the speed of supervised fine-tuning with raylm's training loop and with TRL's SFTTrainer.

Both train the same model on the same conversations, with the same precision, the same loss mask (answer and end token),
packed rows of 1,024 tokens, fused AdamW, no gradient checkpointing, and the same number of threads. TRL packs without
padding, and uses SDPA. Each has its own process, and they take turns (rounds.py). The first step is not counted. The
last line of stdout is one JSON object.

    python benchmarks/sft_throughput.py [--model smollm2|45m] [--precision fp32|bf16] [--rounds 3] [--steps 2]

RAYLM_SHARED can name a folder with gsm8k_train_alpaca_format.json. Otherwise, conversations are generated.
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
from benchmarks.rounds import NUM_ROUNDS, Program, compute_rate, end_turn, start_sides, summarize_rounds, take_turns

ROW = 1024
SMOLLM2 = "HuggingFaceTB/SmolLM2-135M-Instruct"


def conversations(count: int) -> list[tuple[str, str]]:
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


def model_folder(name: str, scratch: Path) -> str:
    """The folder of a benchmark model: SmolLM2, or a 45M-parameter Llama with SmolLM2's tokenizer."""
    import torch
    from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM

    from raylm.models.folder import resolve_model_folder

    smollm2 = resolve_model_folder(SMOLLM2)
    if name == "smollm2":
        return smollm2
    target = scratch / name
    if not target.is_dir():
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
        )
        LlamaForCausalLM(config).save_pretrained(target)
        AutoTokenizer.from_pretrained(smollm2).save_pretrained(target)
    return str(target)


def run_raylm(folder: str, precision: str, steps: int, rows: int) -> None:
    """Trains with raylm's training step on packed rows of the conversations."""
    import numpy as np
    import torch

    from raylm.config.shared import ModelConfig
    from raylm.config.trainer import OptimizerConfig
    from raylm.data.batching.batch import collate
    from raylm.data.batching.packing import plan_epoch
    from raylm.data.templates.resolve import load_chat_template
    from raylm.data.tokenization.encoder import Encoder
    from raylm.models.load import load_model
    from raylm.models.tokenizer import load_tokenizer
    from raylm.objectives.module import LossModule
    from raylm.optim.build import build_optimizer
    from raylm.training.step import train_step
    from raylm.training.strategies.single import SingleStrategy
    from raylm.utils.device import keep_freed_memory

    keep_freed_memory()
    torch.set_num_threads(os.cpu_count() or 1)
    device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
    tokenizer = load_tokenizer(folder)
    template = load_chat_template("auto", tokenizer, folder)
    chats: list[Any] = [
        [{"role": "user", "content": q}, {"role": "assistant", "content": a}]
        for q, a in conversations(rows * steps * 12)
    ]
    encoded: list[Any] = Encoder(tokenizer).encode(
        [sequence for chat in chats for sequence in template.render({"messages": chat}).sequences]
    )
    tokens = [row for row in encoded if len(row.input_ids) <= ROW]
    lengths = np.array([len(row.input_ids) for row in tokens], np.int32)
    plan = plan_epoch(lengths, max_seq_len=ROW, packing=True, shuffle=True, seed=0, epoch=0)
    module = LossModule(load_model(ModelConfig(path=folder), device, precision=precision))
    module.train()
    optimizer = OptimizerConfig(learning_rate=2e-5)
    strategy = SingleStrategy(module, lambda named: build_optimizer(named, optimizer), device)
    for step in range(steps):
        batches = []
        for place in range(rows):
            members = plan.get_sequences(step * rows + place, 1)
            batches.append(collate([tokens[m].input_ids for m in members], [tokens[m].loss_mask for m in members]))
        started = time.perf_counter()
        output = train_step(strategy, batches, max_grad_norm=1.0, precision=precision, step=step)
        end_turn({"seconds": time.perf_counter() - started, "tokens": output.tokens, "loss": output.loss})


def run_trl(folder: str, precision: str, steps: int, rows: int) -> None:
    """Trains with TRL's SFTTrainer: packing without padding, completion loss."""
    import torch
    from datasets import Dataset
    from transformers import TrainerCallback
    from trl import SFTConfig, SFTTrainer

    from raylm.utils.device import keep_freed_memory

    keep_freed_memory()  # as raylm's workers do
    torch.set_num_threads(os.cpu_count() or 1)

    class Clock(TrainerCallback):
        earlier_tokens = 0

        def on_step_begin(self, *arguments: Any, **others: Any) -> None:
            self.started = time.perf_counter()

        def on_step_end(self, *arguments: Any, **others: Any) -> None:
            self.seconds = time.perf_counter() - self.started

        def on_log(self, arguments: Any, state: Any, control: Any, logs: Any = None, **others: Any) -> None:
            if logs and "loss" in logs:
                tokens = logs["num_tokens"] - self.earlier_tokens
                self.earlier_tokens = logs["num_tokens"]
                end_turn({"seconds": self.seconds, "tokens": tokens, "loss": float(logs["loss"])})

    dataset = Dataset.from_list(
        [
            {"prompt": [{"role": "user", "content": q}], "completion": [{"role": "assistant", "content": a}]}
            for q, a in conversations(rows * steps * 12)
        ]
    )
    with tempfile.TemporaryDirectory() as output:
        trainer = SFTTrainer(
            model=folder,
            train_dataset=dataset,
            callbacks=[Clock()],
            args=SFTConfig(
                output_dir=output,
                max_length=ROW,
                packing=True,
                packing_strategy="bfd",
                padding_free=True,
                completion_only_loss=True,
                per_device_train_batch_size=1,
                gradient_accumulation_steps=rows,
                gradient_checkpointing=False,
                bf16=precision == "bf16",
                optim="adamw_torch_fused",
                learning_rate=2e-5,
                lr_scheduler_type="constant",
                max_grad_norm=1.0,
                max_steps=steps,
                logging_steps=1,
                save_strategy="no",
                report_to="none",
                use_cpu=not torch.cuda.is_available(),
                dataloader_num_workers=0,
                model_init_kwargs={"dtype": "float32", "attn_implementation": "sdpa"},
                seed=0,
            ),
        )
        trainer.train()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", choices=["smollm2", "45m"], default="smollm2")
    parser.add_argument("--precision", choices=["fp32", "bf16"], default="fp32", help="of both")
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
    parser.add_argument("--steps", type=int, default=2, help="optimizer steps per round")
    parser.add_argument("--rows", type=int, default=2, help="packed rows of 1,024 tokens per step")
    parser.add_argument("--side", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    trainers = {"raylm": run_raylm, "TRL": run_trl}
    if options.side:
        name, folder = options.side
        trainers[name](folder, options.precision, 1 + options.rounds * options.steps, options.rows)
        return
    with tempfile.TemporaryDirectory() as scratch:
        folder = model_folder(options.model, Path(scratch))
        programs = {
            name: Program([__file__, *sys.argv[1:], "--side", name, folder], has_passive_threads=name == "raylm")
            for name in trainers
        }
        with start_sides(programs) as sides:
            turns = {name: partial(side.take_steps, options.steps) for name, side in sides.items()}
            results = take_turns(turns, options.rounds)
    rates = summarize_rounds(results, partial(compute_rate, amount="tokens"))
    print(json.dumps({"rounds": {"tokens/s": rates}}))


if __name__ == "__main__":
    main()
