"""Compares GRPO with TRL: the numbers on recorded completions, and the CPU time of a step.

Numbers: raylm's worker and TRL's GRPOTrainer train the same small model for ten steps on the same recorded completions
and rewards, for each objective of OBJECTIVES. The completions are those of the untrained model, so the importance ratio
moves away from 1 and is clipped. Loss and gradient norm are compared at every step, relative to the largest value of
the run.

Speed: `raylm train examples/alignment/grpo.yaml` with vLLM and TRL without vLLM train SmolLM2-135M-Instruct with LoRA:
8 prompts, 8 completions each, at most 24 tokens. All those of a prompt have different rewards, so both train on all of
them. The CPU seconds of all processes are compared, because other programs may use the same cores.

Each contender runs in a process of its own; rounds alternate. The first step of each is not counted. The last line of
stdout is one JSON object. TRL is in the development extra: pip install -e '.[cpu,dev]'

    python benchmarks/grpo_vs_trl.py [--parts numbers,speed] [--rounds 2] [--steps 3]
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from raylm.training.callbacks import Callback

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
EXAMPLE = Path(__file__).parents[1] / "examples/alignment/grpo.yaml"
PROMPTS = 8
SAMPLES = 8
MAX_TOKENS = 24
NUM_STEPS = 10
RATE = 3e-5
VOCABULARY = 1000
TEMPERATURE = 0.7
SLOW_RATE = 1e-6
"""Learning rate of the speed part, so that the lengths of the answers do not change."""
MICRO_BATCHES = 4
"""Micro-batches of TRL per step."""
PHASES = ("generation", "rewards", "training", "weights")
OBJECTIVES: dict[str, dict[str, Any]] = {
    "grpo": {"loss_type": "grpo", "scale_rewards": "group"},
    "dr_grpo": {"loss_type": "dr_grpo", "scale_rewards": "none"},
    "dapo": {
        "loss_type": "dapo",
        "scale_rewards": "group",
        "epsilon_high": 0.28,
        "mask_truncated_completions": True,
    },
    "gspo": {
        "loss_type": "grpo",
        "scale_rewards": "group",
        "importance_sampling_level": "sequence",
        "epsilon": 3e-4,
        "epsilon_high": 4e-4,
    },
    "cispo": {"loss_type": "cispo", "scale_rewards": "group", "epsilon_high": 5.0},
}
"""raylm's `objective.name`, with its default settings -> the arguments of TRL with the same meaning."""


def record(folder: Path) -> None:
    """Writes a random model with 7M parameters, and one round with answers for all steps."""
    import numpy as np
    import pyarrow as pa
    import torch
    from pyarrow import feather
    from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM

    from raylm.rollouts.collector import ROLLOUT_SCHEMA

    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=VOCABULARY,
        hidden_size=128,
        intermediate_size=344,
        num_hidden_layers=3,
        num_attention_heads=4,
        num_key_value_heads=2,
        tie_word_embeddings=True,
        initializer_range=0.1,
    )
    model = LlamaForCausalLM(config)
    model.save_pretrained(folder / "model")
    tokenizer.save_pretrained(folder / "model")
    draw = np.random.default_rng(0)
    rows = []
    for group in range(PROMPTS):
        prompt = draw.integers(100, VOCABULARY, int(draw.integers(10, 40))).tolist()
        for sample in range(SAMPLES):
            answer = draw.integers(100, VOCABULARY, int(draw.integers(2, MAX_TOKENS + 1))).tolist()
            is_truncated = len(answer) == MAX_TOKENS
            if not is_truncated:
                answer[-1] = tokenizer.eos_token_id
            with torch.no_grad():
                logits = model(torch.tensor([prompt + answer])).logits[0, len(prompt) - 1 : -1]
            log_probs = (logits / TEMPERATURE).log_softmax(-1).gather(1, torch.tensor(answer)[:, None])[:, 0].tolist()
            row = {"group": group, "sample": sample, "prompt_ids": prompt, "completion_ids": answer}
            row |= {"log_probs": log_probs, "weights_steps": [0] * len(answer)}
            rows.append({**row, "is_truncated": is_truncated, "reward": float(draw.integers(0, 4))})
    (folder / "rollouts").mkdir()
    table = pa.Table.from_pylist([{"step": step, **row} for step in range(NUM_STEPS) for row in rows], ROLLOUT_SCHEMA)
    feather.write_feather(table, folder / "rollouts/batch-000000.feather")


def numbers_of_raylm(folder: Path) -> dict[str, dict[str, list[float]]]:
    """Returns loss and gradient norm of each step for each objective. Trains with raylm's worker, without Ray."""
    return {objective: _replay_with_raylm(folder, objective) for objective in OBJECTIVES}


def _replay_with_raylm(folder: Path, objective: str) -> dict[str, list[float]]:
    import torch

    from raylm.config.load import load_config
    from raylm.config.train import TrainConfig
    from raylm.rollouts.collector import RolloutCollector
    from raylm.runs.metrics import read_metrics
    from raylm.runs.run_dir import RunDir
    from raylm.training.job import WorkerData, WorkerJob
    from raylm.training.worker.main import run_worker

    run = RunDir(folder / f"raylm-{objective}")
    run.path.mkdir()
    settings = {
        "model": {"path": str(folder / "model")},
        "objective": {"name": objective},
        "rollout": {
            "rewards": "none.py:none",
            "num_generations": SAMPLES,
            "max_tokens": MAX_TOKENS,
            "temperature": TEMPERATURE,
            "steps_per_generation": NUM_STEPS,
            "replay": str(folder),
        },
        "data": {"train": "none.json", "max_seq_len": 512},
        "run": {"dir": str(run.path)},
        "training": {"global_batch_size": PROMPTS, "max_steps": NUM_STEPS, "precision": "fp32"},
        "optimizer": {"learning_rate": RATE, "weight_decay": 0.0, "max_grad_norm": 1e9},
        "schedule": {"name": "constant"},
        "export": {"enabled": False},
    }
    config = load_config(TrainConfig, settings)
    maker = RolloutCollector(config, run.rollouts, None, None, ())
    job = WorkerJob(config, run, NUM_STEPS, (NUM_STEPS,), {}, None)
    run_worker(job, WorkerData(rollouts=lambda: maker), torch.device("cpu"), rank=0, world_size=1)
    lines = [line for line in read_metrics(run.path) if "train/loss" in line]
    return {name: [line[f"train/{name}"] for line in lines] for name in ("loss", "grad_norm")}


def numbers_of_trl(folder: Path) -> dict[str, dict[str, list[float]]]:
    """See numbers_of_raylm."""
    return {objective: _replay_with_trl(folder, objective) for objective in OBJECTIVES}


def _replay_with_trl(folder: Path, objective: str) -> dict[str, list[float]]:
    """`num_iterations` repeats the answers in each step. TRL computes their log-probabilities before the first."""
    from datasets import Dataset
    from pyarrow import feather
    from transformers import TrainerCallback
    from trl import GRPOTrainer

    rows = feather.read_table(folder / "rollouts/batch-000000.feather").slice(0, PROMPTS * SAMPLES).to_pylist()
    found: dict[str, list[float]] = {"loss": [], "grad_norm": []}

    class Watch(TrainerCallback):
        def on_log(self, arguments: Any, state: Any, control: Any, logs: Any = None, **others: Any) -> None:
            if logs and "loss" in logs:
                for name, values in found.items():
                    values.append(float(logs[name]))

    def replay(prompts: list[str], trainer: Any) -> dict[str, Any]:
        """`rollout_func` of TRL. Each prompt is the number of a group."""
        assert [int(prompt) for prompt in prompts] == [row["group"] for row in rows]
        names = {
            "prompt_ids": "prompt_ids",
            "completion_ids": "completion_ids",
            "logprobs": "log_probs",
            "score": "reward",
        }
        return {key: [row[name] for row in rows] for key, name in names.items()}

    def recorded(completions: list[str], score: list[float], **_: Any) -> list[float]:
        return score

    trainer = GRPOTrainer(
        str(folder / "model"),
        recorded,
        args=trl_config(
            folder / f"trl-{objective}",
            max_steps=NUM_STEPS,
            num_iterations=NUM_STEPS,
            learning_rate=RATE,
            temperature=TEMPERATURE,
            **OBJECTIVES[objective],
        ),
        train_dataset=Dataset.from_list([{"prompt": str(group)} for group in range(PROMPTS)]),
        rollout_func=replay,
        callbacks=[Watch()],
    )
    trainer.train()
    return found


def trl_config(output: Path, *, micro_batches: int = 1, **options: Any) -> Any:
    """Returns TRL's arguments that both parts use. micro_batches: per step."""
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


def seconds_of(process_id: int) -> tuple[float, float]:
    """Returns the CPU time of a process and all its descendants, and the time of day."""
    import psutil

    root = psutil.Process(process_id)
    total = 0.0
    for process in (root, *root.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            total += sum(process.cpu_times()[:4])  # with children that have ended
    return total, time.perf_counter()


class StepClock(Callback):
    """Logs the CPU and wall time before and after the training part of each step."""

    def __init__(self, root: int) -> None:
        """root: process that started the run."""
        self._root = root

    def start(self, run: Any) -> None:
        """See Callback."""
        self._begun = seconds_of(self._root)

    def before_step(self, run: Any) -> None:
        """Called after the answers are generated."""
        self._generated = seconds_of(self._root)

    def after_step(self, run: Any, result: Any) -> None:
        """See Callback."""
        ended = seconds_of(self._root)
        for name, place in (("cpu", 0), ("wall", 1)):
            parts = self._generated[place] - self._begun[place], ended[place] - self._generated[place]
            run.log({f"{name}/answers": parts[0], f"{name}/training": parts[1]})
        self._begun = ended


def speed_of_raylm(folder: Path, steps: int) -> list[dict[str, float]]:
    """Returns the CPU seconds of each step by phase, and its wall time."""
    import raylm
    from raylm.runs.metrics import read_metrics

    settings = {
        "run.dir": str(folder / "run"),
        "data.eval": [],
        "rollout.rewards": f"{Path(__file__).resolve()}:variety",
        "rollout.num_generations": SAMPLES,
        "rollout.max_tokens": MAX_TOKENS,
        "training.global_batch_size": PROMPTS,
        "training.max_steps": steps,
        "optimizer.learning_rate": SLOW_RATE,
        "export.enabled": False,
    }
    raylm.train(EXAMPLE, settings, callbacks=[StepClock(os.getpid())])
    found: dict[int, dict[str, float]] = {}
    for line in read_metrics(folder / "run"):
        found.setdefault(line["step"], {}).update(line)
    return [_phases(found[step]) for step in range(1, steps + 1)]


def _phases(step: dict[str, float]) -> dict[str, float]:
    """Splits the CPU time of a round by the wall time of its phases, which run one after the other."""
    per_second = step["cpu/answers"] / step["wall/answers"]
    generation, rewards = (step[f"time/{name}_s"] * per_second for name in ("generation", "rewards"))
    return {
        "generation": generation,
        "rewards": rewards,
        "training": step["cpu/training"],
        "weights": step["cpu/answers"] - generation - rewards,
        "wall": step["wall/answers"] + step["wall/training"],
        "answer_tokens": step["train/completions/mean_length"],
    }


def speed_of_trl(folder: Path, steps: int) -> list[dict[str, float]]:
    """See speed_of_raylm. TRL has no weights to transfer, because the trained model generates the answers."""
    from datasets import Dataset
    from peft import LoraConfig
    from transformers import TrainerCallback
    from trl import GRPOTrainer

    times: list[tuple[float, float]] = []
    found: list[dict[str, float]] = []

    def reward(completions: list[Any], **_: Any) -> list[float]:
        times.append(seconds_of(os.getpid()))
        rewards = variety(completions)
        times.append(seconds_of(os.getpid()))
        return rewards

    class Watch(TrainerCallback):
        def on_step_begin(self, *arguments: Any, **others: Any) -> None:
            times[:] = [seconds_of(os.getpid())]

        def on_step_end(self, *arguments: Any, **others: Any) -> None:
            times.append(seconds_of(os.getpid()))
            phases = zip(("generation", "rewards", "training"), times, times[1:], strict=False)
            found.append({name: end[0] - begin[0] for name, begin, end in phases})
            found[-1] |= {"weights": 0.0, "wall": times[-1][1] - times[0][1]}

        def on_log(self, arguments: Any, state: Any, control: Any, logs: Any = None, **others: Any) -> None:
            if logs and "loss" in logs:
                found[-1]["answer_tokens"] = float(logs["completions/mean_length"])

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
    return found


def contend(function: str, *arguments: object) -> Any:
    """Runs a function of this file in a process of its own."""
    command = [sys.executable, __file__, "--contender", function, *map(str, arguments)]
    # Threads that wait for others would otherwise use CPU time. raylm sets this for its workers.
    environment = {**os.environ, "OMP_WAIT_POLICY": "PASSIVE", "TRL_EXPERIMENTAL_SILENCE": "1"}
    done = subprocess.run(command, capture_output=True, text=True, env=environment)
    if done.returncode:
        raise SystemExit(f"{function} failed:\n{done.stderr[-3000:]}")
    return json.loads(done.stdout.splitlines()[-1])


def compare_numbers(folder: Path) -> dict[str, float]:
    """Returns the largest difference of loss and gradient norm for each objective."""
    contend("record", folder)
    runs = {who: contend(f"numbers_of_{who}", folder) for who in ("raylm", "trl")}
    differences = {}
    for objective in OBJECTIVES:
        ours, theirs = (runs[who][objective] for who in ("raylm", "trl"))
        differences[objective] = max(
            abs(one - other) / max(map(abs, theirs[name]))
            for name in theirs
            for one, other in zip(ours[name], theirs[name], strict=True)
        )
        print(f"{objective:8} largest difference of {NUM_STEPS} steps: {differences[objective]:.1e}", flush=True)
    return differences


def compare_speed(folder: Path, rounds: int, steps: int) -> dict[str, Any]:
    """Returns the median CPU seconds of a step by phase, and the ratio of their sums."""
    found: dict[str, list[dict[str, float]]] = {"raylm": [], "trl": []}
    for number in range(rounds):
        for who, results in found.items():
            own = folder / f"{who}-{number}"
            own.mkdir()
            results += contend(f"speed_of_{who}", own, steps + 1)[1:]
            for step in results[-steps:]:
                print(f"round {number} {who:5}", {name: round(value, 2) for name, value in step.items()}, flush=True)
    medians = {
        who: {name: round(statistics.median(step[name] for step in results), 2) for name in results[0]}
        for who, results in found.items()
    }
    cpu = {who: statistics.median(sum(step[phase] for phase in PHASES) for step in found[who]) for who in found}
    named = {who: {f"{phase}, CPU s": step[phase] for phase in PHASES} for who, step in medians.items()}
    return {"CPU time of TRL over raylm": round(cpu["trl"] / cpu["raylm"], 2), **named}


def main() -> None:
    if sys.argv[1:2] == ["--contender"]:
        function, folder, *numbers = sys.argv[2:]
        print(json.dumps(globals()[function](Path(folder), *map(int, numbers))))
        return
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", default="numbers,speed")
    parser.add_argument("--rounds", type=int, default=2, help="of the speed")
    parser.add_argument("--steps", type=int, default=2, help="counted steps of each contender in a round")
    options = parser.parse_args()
    report: dict[str, Any] = {}
    with tempfile.TemporaryDirectory() as scratch:
        if "numbers" in options.parts:
            found = compare_numbers(Path(scratch))
            report |= {objective: {"largest difference": value} for objective, value in found.items()}
        if "speed" in options.parts:
            report |= compare_speed(Path(scratch), options.rounds, options.steps)
    print(json.dumps(report))


if __name__ == "__main__":
    main()
