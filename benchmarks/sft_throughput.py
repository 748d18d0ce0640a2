"""Compares supervised fine-tuning in raylm and TRL on three generated datasets: computed tokens and speed.

    python benchmarks/sft_throughput.py [--dataset NAME] [--only tokens|speed] [--model 12m] [--architecture hybrid]

The datasets (sft_data.py) are short tool calls that share a tool list, long agent conversations that share a policy and
a tool list, and questions that share nothing. Like Qwen3's, the chat template rewrites earlier turns. Both sides put
the loss on every assistant turn: TRL renders a conversation once, and raylm trains each turn as it appears at
inference, with its empty thinking block.

Computed tokens are counted for one epoch without running the model, so they hold on any device. Speed is measured on a
smaller sample, with agent conversations at an eighth of their length. A round is one epoch over the same conversations,
after a warm-up epoch. TRL's step is 8 packed sequences, and raylm gets as many conversations per step and the same
token limit per micro-batch. Both use no padding, fused AdamW, no gradient checkpointing and all cores. TRL uses SDPA.
Each side has its own process, and they take turns (rounds.py).

The model is a Llama with random weights and a small vocabulary. A real vocabulary would make the output layer most of
so small a model, and on a CPU only raylm skips that layer for prompts. The hybrid is a Qwen 3.5 of the same
width and depth, with linear attention in three of four blocks. On a CPU, both sides run it with Transformers' PyTorch
code, in which TRL's packed conversations also share a state. The last line of stdout is one JSON object.
"""

import argparse
import json
import sys
import tempfile
import time
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

sys.path.insert(0, str(Path(__file__).parents[1]))
import raylm
from benchmarks.rounds import NUM_ROUNDS, Program, compute_rate, end_turn, start_sides, summarize_rounds, take_turns
from benchmarks.sft_data import (
    VOCAB_SIZE,
    Workload,
    generate_agent_conversation,
    generate_question,
    generate_tool_call,
    save_tokenizer,
)
from raylm.utils.cores import count_cores

if TYPE_CHECKING:
    from trl import SFTTrainer

TRL_MICRO_BATCHES = 8
LEARNING_RATE = 2e-5
MODELS = {"tiny": (64, 1), "12m": (512, 4), "1b": (2048, 22)}
"""Hidden size and number of decoder blocks."""
DATASETS = {
    "tool-calls": Workload(generate_row=generate_tool_call, num_rows=256, max_seq_len=1024),
    "agents": Workload(generate_row=generate_agent_conversation, num_rows=50, max_seq_len=16384),
    "nothing-shared": Workload(generate_row=generate_question, num_rows=512, max_seq_len=1024),
}
"""Each takes fewer than 32 steps, so `raylm.plan` plans all of its micro-batches instead of a sample."""
TIMED_SAMPLES = {
    "tool-calls": replace(DATASETS["tool-calls"], num_rows=16),
    "agents": Workload(generate_row=partial(generate_agent_conversation, scale=1 / 8), num_rows=15, max_seq_len=2048),
    "nothing-shared": replace(DATASETS["nothing-shared"], num_rows=56),
}
"""Each fills one of TRL's steps."""


@dataclass(frozen=True, kw_only=True)
class Setup:
    """What both sides train. scratch: an empty folder for a side's files."""

    model: Path
    workload: Workload
    scratch: Path
    precision: str = "fp32"
    num_epochs: int = 1


@dataclass
class EpochClock:
    """Adds up the step times, and ends the side's turn after each epoch."""

    setup: Setup
    seconds: float = 0.0

    def add_step(self, seconds: float, *, step: int, num_steps: int) -> None:
        """Records a step, counted from 1, of a run with `num_steps` steps."""
        steps_per_epoch, remainder = divmod(num_steps, self.setup.num_epochs)
        assert not remainder, "epochs differ in length"
        self.seconds += seconds
        if step % steps_per_epoch == 0:
            end_turn({"seconds": self.seconds, "conversations": self.setup.workload.num_rows, "steps": steps_per_epoch})
            self.seconds = 0.0


def save_model(size: str, architecture: str, folder: Path) -> None:
    """Saves a model with random weights, and the tokenizer."""
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    hidden_size, num_blocks = MODELS[size]
    num_heads = max(4, hidden_size // 64)
    settings_by_architecture = {
        "llama": {"model_type": "llama"},
        "hybrid": {  # linear attention has Qwen3.5-9B's head size and proportions
            "model_type": "qwen3_5_text",
            "linear_key_head_dim": 128,
            "linear_value_head_dim": 128,
            "linear_num_key_heads": max(1, hidden_size // 256),
            "linear_num_value_heads": max(1, hidden_size // 128),
        },
    }
    config = AutoConfig.for_model(
        **settings_by_architecture[architecture],
        vocab_size=VOCAB_SIZE,
        hidden_size=hidden_size,
        intermediate_size=hidden_size * 11 // 4,
        num_hidden_layers=num_blocks,
        num_attention_heads=num_heads,
        num_key_value_heads=max(1, hidden_size // 256),
        head_dim=hidden_size // num_heads,
        max_position_embeddings=16384,
        tie_word_embeddings=True,
    )
    torch.manual_seed(0)
    AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    save_tokenizer(folder)


def configure_raylm(setup: Setup, batch_size: int) -> dict[str, object]:
    """Writes the dataset to a file, and returns the run's settings."""
    data = setup.scratch / "train.jsonl"
    data.write_text("".join(f"{json.dumps(row)}\n" for row in setup.workload.generate_rows()))
    return {
        "training.method": "full",
        "model.path": setup.model,
        "data.train": data,
        "data.max_seq_len": setup.workload.max_seq_len,
        "training.global_batch_size": batch_size,
        "training.micro_batch_tokens": setup.workload.max_seq_len,
        "training.num_epochs": setup.num_epochs,
        "training.precision": setup.precision,
        "training.gradient_checkpointing": False,
        "optimizer.learning_rate": LEARNING_RATE,
        "schedule.name": "constant",
        "schedule.warmup_steps": 0,
        "export.enabled": False,
        "run.output": setup.scratch / "run",
    }


def build_trl_trainer(setup: Setup) -> "SFTTrainer":
    """Returns TRL's trainer, with its dataset tokenized and packed."""
    import torch
    from datasets import Dataset
    from trl import SFTConfig, SFTTrainer

    config = SFTConfig(
        output_dir=str(setup.scratch / "trl"),
        max_length=setup.workload.max_seq_len,
        packing=True,
        packing_strategy="bfd",
        padding_free=True,
        assistant_only_loss=True,
        per_device_train_batch_size=1,
        gradient_accumulation_steps=TRL_MICRO_BATCHES,
        num_train_epochs=setup.num_epochs,
        gradient_checkpointing=False,
        bf16=setup.precision == "bf16",
        optim="adamw_torch_fused",
        learning_rate=LEARNING_RATE,
        lr_scheduler_type="constant",
        save_strategy="no",
        report_to="none",
        use_cpu=not torch.cuda.is_available(),
        model_init_kwargs={"dtype": "float32", "attn_implementation": "sdpa"},
        seed=0,
    )
    dataset = Dataset.from_list(setup.workload.generate_rows())
    return SFTTrainer(model=str(setup.model), train_dataset=dataset, args=config)


def count_tokens(model: Path, workload: Workload) -> dict[str, float]:
    """Returns the tokens that each side computes in one epoch."""
    with tempfile.TemporaryDirectory() as scratch:
        setup = Setup(model=model, workload=workload, scratch=Path(scratch))
        packed = build_trl_trainer(setup).train_dataset
        trl_tokens = sum(len(row["input_ids"]) for row in packed)
        batch_size = round(workload.num_rows * min(1, TRL_MICRO_BATCHES / len(packed)))
        plan = raylm.plan(configure_raylm(setup, batch_size))
    assert not plan.rejected, plan.rejected
    return {
        "computed tokens, raylm": plan.computed_tokens,
        "computed tokens, TRL": trl_tokens,
        "raylm / TRL": plan.computed_tokens / trl_tokens,
        "raylm without sharing / TRL": plan.tokens / trl_tokens,
    }


def run_raylm(setup: Setup) -> None:
    """Trains the way `raylm train` does."""
    from raylm.config.train import TrainConfig
    from raylm.data.snapshots.objects import load_with_objects
    from raylm.training.run import run_training

    clock = EpochClock(setup)

    class Timer(raylm.Callback):
        def after_step(self, run: raylm.Run, result: raylm.StepResult) -> None:
            clock.add_step(result.seconds, step=result.step, num_steps=run.job.num_steps)

    settings = configure_raylm(setup, batch_size=setup.workload.num_rows)
    loaded = load_with_objects(TrainConfig, settings, {"training.callbacks": [Timer()]})
    run_training(loaded, owns_process=True)


def run_trl(setup: Setup) -> None:
    """Trains with TRL's SFTTrainer."""
    import torch
    from transformers import TrainerCallback

    torch.set_num_threads(count_cores())
    clock = EpochClock(setup)
    trainer = build_trl_trainer(setup)
    assert len(trainer.train_dataset) <= TRL_MICRO_BATCHES, "the sample must be one step, as it is for raylm"

    class Timer(TrainerCallback):
        def on_step_begin(self, *arguments: object, **others: object) -> None:
            self.started = time.perf_counter()

        def on_step_end(self, *arguments: object, **others: object) -> None:
            if torch.cuda.is_available():
                torch.cuda.synchronize()
            seconds = time.perf_counter() - self.started
            clock.add_step(seconds, step=trainer.state.global_step, num_steps=trainer.state.max_steps)

    trainer.add_callback(Timer())
    trainer.train()


SIDES = {"raylm": run_raylm, "TRL": run_trl}


def measure_speed(model: Path, dataset: str, options: argparse.Namespace) -> dict[str, list[float]]:
    """Returns each side's conversations per second in each round."""
    command = [__file__, *sys.argv[1:], "--dataset", dataset, "--side"]
    programs = {
        name: Program(
            [*command, name, str(model)], has_passive_threads=name == "raylm", keeps_memory=options.keep_memory
        )
        for name in SIDES
    }
    with start_sides(programs) as sides:
        results = take_turns({name: partial(side.take_steps, 1) for name, side in sides.items()}, options.rounds)
    return summarize_rounds(results, partial(compute_rate, amount="conversations"))


def compare(options: argparse.Namespace, model: Path) -> dict[str, object]:
    """Returns the token counts and speeds that the options ask for."""
    counts = {}
    rounds = {}
    for name in [options.dataset] if options.dataset else DATASETS:
        if options.only != "speed":
            counts[name] = count_tokens(model, DATASETS[name])
            counts[f"{name}, timed sample"] = count_tokens(model, TIMED_SAMPLES[name])
        if options.only != "tokens":
            rounds[f"conversations/s, {name}"] = measure_speed(model, name, options)
    return {**counts, "rounds": rounds}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--dataset", choices=DATASETS, help="default: all three")
    parser.add_argument("--only", choices=["tokens", "speed"], help="default: both")
    parser.add_argument("--model", choices=MODELS, default="12m")
    parser.add_argument("--architecture", choices=["llama", "hybrid"], default="llama")
    parser.add_argument("--precision", choices=["fp32", "bf16"], default="fp32", help="for both sides")
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
    parser.add_argument("--keep-memory", action="store_true", help="both sides reuse freed memory, as on a GPU")
    parser.add_argument("--side", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        if options.side:
            name, model = options.side
            setup = Setup(
                model=Path(model),
                workload=TIMED_SAMPLES[options.dataset],
                scratch=Path(scratch),
                precision=options.precision,
                num_epochs=1 + options.rounds,
            )
            SIDES[name](setup)
        else:
            save_model(options.model, options.architecture, Path(scratch))
            print(json.dumps(compare(options, Path(scratch))))


if __name__ == "__main__":
    main()
