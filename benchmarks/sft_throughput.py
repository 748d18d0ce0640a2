"""Compares the speed of supervised fine-tuning with raylm's training loop and with TRL's SFTTrainer.

Both train the same model on the same conversations, with the same number of tokens per step, the same loss mask (answer
and end token), packed rows of 1,024 tokens, fused AdamW, no gradient checkpointing, and the same number of threads. TRL
uses its fastest settings. Each run has its own process, raylm and TRL take turns, and the results are medians. If
several precisions are selected, raylm is compared with the faster one of TRL. The last line of stdout is one JSON
object.

With --scaling, raylm is compared with itself: DDP on two ranks with half of the threads each, compared with one rank
with all threads; and a step with four times as many rows, relative to four steps (1 if time is proportional to tokens).

    python benchmarks/sft_throughput.py [--quick] [--models 45m,smollm2] [--precisions fp32,bf16] [--scaling]

RAYLM_SHARED can name a folder with gsm8k_train_alpaca_format.json. Otherwise, conversations are generated.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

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


def run_raylm(folder: str, precision: str, steps: int, rows: int, ranks: int = 1) -> dict[str, Any]:
    """Times raylm's training step on packed rows of the conversations, on this of some ranks (RANK, STORE)."""
    import torch
    import torch.distributed as dist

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
    from raylm.training.strategies.ddp import DdpStrategy
    from raylm.training.strategies.single import SingleStrategy
    from raylm.utils.device import keep_freed_memory, measure_peak_flops

    keep_freed_memory()
    torch.set_num_threads((os.cpu_count() or 1) // ranks)
    rank = int(os.environ.get("RANK", 0))
    if ranks > 1:
        dist.init_process_group("gloo", store=dist.FileStore(os.environ["STORE"], ranks), rank=rank, world_size=ranks)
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
    import numpy as np

    lengths = np.array([len(row.input_ids) for row in tokens], np.int32)
    plan = plan_epoch(lengths, max_seq_len=ROW, packing=True, shuffle=True, seed=0, epoch=0)
    module = LossModule(load_model(ModelConfig(path=folder), device, precision=precision))
    module.train()
    optimizer = OptimizerConfig(learning_rate=2e-5)
    kind = DdpStrategy if ranks > 1 else SingleStrategy
    strategy = kind(module, lambda named: build_optimizer(named, optimizer), device)
    rates = []
    losses = []
    carrying = []
    for step in range(steps):
        batches = []
        for place in range(rank, rows, ranks):
            members = plan.get_sequences(step * rows + place, 1)
            batches.append(collate([tokens[m].input_ids for m in members], [tokens[m].loss_mask for m in members]))
        started = time.perf_counter()
        output = train_step(strategy, batches, max_grad_norm=1.0, precision=precision, step=step)
        rates.append(output.tokens / (time.perf_counter() - started))
        losses.append(output.loss)
        carrying.append(output.loss_tokens / output.tokens)
    peak = measure_peak_flops(precision, device)
    share = statistics.mean(carrying)
    rate = statistics.median(rates[1:])
    return {
        "tokens_per_second": rate,
        "loss": losses[-1],
        "mfu": rate * module.count_flops(tokens=1, loss_tokens=share) / peak,
        "matmul_gflops": peak / 1e9,
        "loss_token_share": share,
    }


def run_trl(folder: str, precision: str, steps: int, rows: int) -> dict[str, Any]:
    """Times TRL's SFTTrainer: packing without padding, completion loss."""
    import torch
    from datasets import Dataset
    from transformers import TrainerCallback
    from trl import SFTConfig, SFTTrainer

    torch.set_num_threads(os.cpu_count() or 1)

    class Clock(TrainerCallback):
        def __init__(self) -> None:
            self.seconds: list[float] = []
            self.losses: list[float] = []

        def on_step_begin(self, *arguments: Any, **others: Any) -> None:
            self.started = time.perf_counter()

        def on_step_end(self, *arguments: Any, **others: Any) -> None:
            self.seconds.append(time.perf_counter() - self.started)

        def on_log(self, arguments: Any, state: Any, control: Any, logs: Any = None, **others: Any) -> None:
            if logs and "loss" in logs:
                self.losses.append(float(logs["loss"]))

    dataset = Dataset.from_list(
        [
            {"prompt": [{"role": "user", "content": q}], "completion": [{"role": "assistant", "content": a}]}
            for q, a in conversations(rows * steps * 12)
        ]
    )
    clock = Clock()
    with tempfile.TemporaryDirectory() as output:
        trainer = SFTTrainer(
            model=folder,
            train_dataset=dataset,
            callbacks=[clock],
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
        lengths = [len(row["input_ids"]) for row in trainer.train_dataset]
        trainer.train()
    per_step = rows * statistics.mean(lengths)
    return {"tokens_per_second": per_step / statistics.median(clock.seconds[1:]), "loss": clock.losses[-1]}


def contend(who: str, folder: str, precision: str, steps: int, rows: int, ranks: int = 1) -> dict[str, Any]:
    """Runs one contender in processes of its own, one a rank; the figures are those of rank 0."""
    command = [sys.executable, __file__, "--contender", who, folder, precision, str(steps), str(rows), str(ranks)]
    environment = {**os.environ, "HF_HUB_OFFLINE": "1"}
    if who == "raylm":
        environment["OMP_WAIT_POLICY"] = "PASSIVE"  # as Ray Train's workers have it
    with tempfile.TemporaryDirectory() as scratch:
        environment["STORE"] = f"{scratch}/store"
        others = [
            subprocess.Popen(
                command,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                env={**environment, "RANK": str(rank)},
            )
            for rank in range(1, ranks)
        ]
        done = subprocess.run(command, capture_output=True, text=True, env=environment)
        for other in others:
            if done.returncode:
                other.kill()
            other.wait()
    if done.returncode:
        raise SystemExit(f"{who} failed:\n{done.stderr[-3000:]}")
    result: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    return result


def scaling(folder: str, precision: str, options: argparse.Namespace) -> dict[str, float]:
    """raylm against itself: two ranks over one, and four times the tokens a step over as many."""
    cases = {
        "one rank": (options.rows, 1),
        "two ranks": (options.rows, 2),
        "four times the rows": (4 * options.rows, 1),
    }
    rates: dict[str, list[float]] = {case: [] for case in cases}
    for _ in range(options.rounds):
        for case, (rows, ranks) in cases.items():
            steps = options.steps if ranks > 1 or rows == options.rows else max(2, options.steps // 2)
            rates[case].append(contend("raylm", folder, precision, steps, rows, ranks)["tokens_per_second"])
            print(f"{case}: {rates[case][-1]:.1f} tokens/s", flush=True)
    one, two, more = (statistics.median(rates[case]) for case in cases)
    return {"speed of two ranks over one": round(two / one, 3), "of 4 times the rows over one": round(more / one, 3)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", default="45m,smollm2")
    parser.add_argument("--precisions", help="default: the one that training.precision=auto takes here")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=5, help="optimizer steps a round; the first is not counted")
    parser.add_argument("--rows", type=int, default=2, help="packed rows of 1,024 tokens a step")
    parser.add_argument("--quick", action="store_true", help="one round of three steps")
    parser.add_argument("--scaling", action="store_true", help="two ranks over one, and four times the rows a step")
    parser.add_argument("--contender", nargs=6, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.contender:
        who, folder, precision, *numbers = options.contender
        steps, rows, ranks = map(int, numbers)
        if who == "raylm":
            print(json.dumps(run_raylm(folder, precision, steps, rows, ranks)))
        else:
            print(json.dumps(run_trl(folder, precision, steps, rows)))
        return
    if options.quick:
        options.rounds = 1
        options.steps = 3
    import torch

    from raylm.utils.device import resolve_precision

    ours = resolve_precision("auto", torch.device("cuda" if torch.cuda.is_available() else "cpu"))
    precisions = options.precisions.split(",") if options.precisions else [ours]
    report: dict[str, Any] = {}
    with tempfile.TemporaryDirectory() as scratch:
        for name in options.models.split(","):
            folder = model_folder(name, Path(scratch))
            if options.scaling:
                report[name] = scaling(folder, ours, options)
                continue
            found: dict[str, list[dict[str, Any]]] = {}
            for number in range(options.rounds):
                contenders = [("raylm", ours), *(("trl", precision) for precision in precisions)]
                for who, precision in contenders:
                    result = contend(who, folder, precision, options.steps, options.rows)
                    found.setdefault(f"{who} {precision}", []).append(result)
                    print(
                        f"{name:8} round {number} {who:5} {precision} {result['tokens_per_second']:8.1f} tokens/s",
                        flush=True,
                    )
            medians = {key: statistics.median(r["tokens_per_second"] for r in runs) for key, runs in found.items()}
            print(f"\n{name}: tokens/s (median of {options.rounds}), final loss")
            for key, value in medians.items():
                print(f"  {key:12} {value:8.1f}  {found[key][-1]['loss']:.4f}")
            mine = found[f"raylm {ours}"]
            best_trl = max(value for key, value in medians.items() if key.startswith("trl"))
            report[name] = {
                "raylm, tokens/s": round(medians[f"raylm {ours}"], 1),
                "TRL, tokens/s": round(best_trl, 1),
                "ratio": round(medians[f"raylm {ours}"] / best_trl, 3),
                "share of the matrix peak": round(statistics.median(run["mfu"] for run in mine), 3),
                "last loss, raylm": round(mine[-1]["loss"], 4),
                "last loss, TRL": round(found[f"trl {precisions[0]}"][-1]["loss"], 4),
            }
    print(json.dumps(report))


if __name__ == "__main__":
    main()
