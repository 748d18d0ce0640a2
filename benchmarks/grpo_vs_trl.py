"""Compares the CPU time of a GRPO step, from generation to update, of raylm with vLLM and of TRL without it.

`raylm train examples/alignment/grpo.yaml` and TRL's GRPOTrainer train SmolLM2-135M-Instruct with LoRA: 8 prompts, 8
completions each, at most 24 tokens. Both generate and train in fp32. The completions of a prompt have different
rewards, so both train on all of them. They take turns of one step (rounds.py), and the first step is not counted.

The CPU seconds of all processes of a side are compared. The clock would favor raylm, whose Ray keeps running during
TRL's turn. The last line of stdout is one JSON object. TRL is in the dev tools: make setup-dev

    python benchmarks/grpo_vs_trl.py [--rounds 3]
"""

import argparse
import json
import os
import sys
import tempfile
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))
from benchmarks.rounds import NUM_ROUNDS, Program, end_turn, start_sides, summarize_rounds, take_turns
from raylm.training.callbacks import Callback

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
EXAMPLE = Path(__file__).parents[1] / "examples/alignment/grpo.yaml"
PROMPTS = 8
SAMPLES = 8
MAX_TOKENS = 24
SLOW_RATE = 1e-6
"""Learning rate, so low that the lengths of the answers do not change."""
MICRO_BATCHES = 4
"""Micro-batches of TRL per step."""


def trl_config(output: Path, *, micro_batches: int = 1, **options: Any) -> Any:
    """Returns TRL's arguments for the settings of raylm. micro_batches: per step."""
    from trl import GRPOConfig

    return GRPOConfig(
        output_dir=str(output),
        per_device_train_batch_size=PROMPTS * SAMPLES // micro_batches,
        gradient_accumulation_steps=micro_batches,
        num_generations=SAMPLES,
        max_completion_length=MAX_TOKENS,
        shuffle_dataset=False,
        beta=0.0,
        gradient_checkpointing=False,
        bf16=False,
        optim="adamw_torch_fused",
        lr_scheduler_type="constant",
        max_grad_norm=1e9,
        logging_steps=1,
        save_strategy="no",
        report_to="none",
        use_cpu=True,
        model_init_kwargs={"dtype": "float32", "attn_implementation": "sdpa"},
        **options,
    )


def variety(completions: list[Any], **_: object) -> list[float]:
    """A reward that differs between answers, so that no answer is skipped."""
    texts = [one if isinstance(one, str) else one[0]["content"] for one in completions]
    return [len(set(text)) + len(text) / 1000 for text in texts]


def measure_cpu_s(process_id: int) -> float:
    """Returns the CPU time of a process and all its descendants."""
    import psutil

    root = psutil.Process(process_id)
    total = 0.0
    for process in (root, *root.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            total += sum(process.cpu_times()[:4])  # with children that have ended
    return total


class StepClock:
    """Reports the CPU time of each step of the run that this process starts. It can be copied to a worker."""

    def __init__(self) -> None:
        self._root = os.getpid()
        self._started_s = 0.0
        self._generated_s = 0.0

    def end_generation(self) -> None:
        """Separates generation from training."""
        self._generated_s = measure_cpu_s(self._root)

    def end_step(self) -> None:
        """Reports the step, and waits for the next turn."""
        ended_s = measure_cpu_s(self._root)
        end_turn({"generation": self._generated_s - self._started_s, "training": ended_s - self._generated_s})
        self._started_s = measure_cpu_s(self._root)


class RaylmClock(Callback):
    """Calls a StepClock. Generation includes the rewards, and the transfer of the weights to vLLM."""

    def __init__(self) -> None:
        self._clock = StepClock()

    def before_step(self, run: Any) -> None:
        """Called after the completions are generated."""
        self._clock.end_generation()

    def after_step(self, run: Any, result: Any) -> None:
        """See Callback."""
        self._clock.end_step()


def run_raylm(folder: Path, steps: int) -> None:
    """Trains with `raylm.train`."""
    import raylm

    settings = {
        "run.output": str(folder / "run"),
        "data.eval": [],
        "rollout.rewards": f"{Path(__file__).resolve()}:variety",
        "data.max_seq_len": 512,
        "objective.average": "sequences",
        "rollout.num_generations": SAMPLES,
        "rollout.max_tokens": MAX_TOKENS,
        "rollout.engine": {"dtype": "float32"},
        "training.precision": "fp32",
        "training.global_batch_size": PROMPTS,
        "training.micro_batch_tokens": 512,
        "training.max_steps": steps,
        "optimizer.learning_rate": SLOW_RATE,
        "optimizer.options": {"betas": [0.9, 0.99]},
        "schedule.warmup_steps": 0,
        "export.enabled": False,
    }
    raylm.train(EXAMPLE, settings, callbacks=[RaylmClock()])


def run_trl(folder: Path, steps: int) -> None:
    """Trains with TRL's GRPOTrainer, whose trained model also generates the completions."""
    from datasets import Dataset
    from peft import LoraConfig
    from transformers import TrainerCallback
    from trl import GRPOTrainer

    clock = StepClock()

    def reward(completions: list[Any], **_: Any) -> list[float]:
        rewards = variety(completions)
        clock.end_generation()
        return rewards

    class Watch(TrainerCallback):
        def on_step_end(self, *arguments: Any, **others: Any) -> None:
            clock.end_step()

    words = json.loads((EXAMPLE.parents[1] / "data/words.json").read_text())
    trainer = GRPOTrainer(
        MODEL,
        reward,
        args=trl_config(folder / "run", micro_batches=MICRO_BATCHES, max_steps=steps, learning_rate=SLOW_RATE),
        train_dataset=Dataset.from_list([{"prompt": [{"role": "user", "content": row["prompt"]}]} for row in words]),
        peft_config=LoraConfig(r=16, lora_alpha=32, lora_dropout=0.0, target_modules="all-linear"),
        callbacks=[Watch()],
    )
    trainer.train()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
    parser.add_argument("--side", help=argparse.SUPPRESS)
    options = parser.parse_args()
    trainers = {"raylm": run_raylm, "TRL": run_trl}
    if options.side:
        with tempfile.TemporaryDirectory() as scratch:
            trainers[options.side](Path(scratch), 1 + options.rounds)
        return
    # Threads that wait for others would otherwise use CPU time.
    programs = {name: Program([__file__, *sys.argv[1:], "--side", name], has_passive_threads=True) for name in trainers}
    with start_sides(programs) as sides:
        results = take_turns({name: partial(side.take_steps, 1) for name, side in sides.items()}, options.rounds)
    rounds = {
        "CPU seconds per step": summarize_rounds(results, lambda steps: sum(steps[0].values())),
        "CPU seconds of generation": summarize_rounds(results, lambda steps: steps[0]["generation"]),
        "CPU seconds of training": summarize_rounds(results, lambda steps: steps[0]["training"]),
    }
    print(json.dumps({"rounds": rounds}))


if __name__ == "__main__":
    main()
