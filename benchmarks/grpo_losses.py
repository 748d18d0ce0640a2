"""Compares loss and gradient norm of GRPO and its variants with those of TRL, on the same recorded completions.

raylm's worker and TRL's GRPOTrainer train the same small model for ten steps on the same completions and rewards, for
each objective of OBJECTIVES. The completions are those of the untrained model, so the importance ratio moves away from
1 and is clipped. Loss and gradient norm are compared at every step, relative to the largest value of the run. The last
line of stdout is one JSON object. TRL is in the dev tools: make setup-dev

    python benchmarks/grpo_losses.py
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))
from benchmarks.grpo_vs_trl import MAX_TOKENS, MODEL, PROMPTS, SAMPLES, trl_config

NUM_STEPS = 10
RATE = 3e-5
VOCABULARY = 1000
TEMPERATURE = 0.7
OBJECTIVES: dict[str, dict[str, Any]] = {
    "grpo": {"loss_type": "dapo", "scale_rewards": "group"},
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
            row |= {"prompt": json.dumps({"prompt": ""}), "text": "", "is_truncated": is_truncated}
            reward = float(draw.integers(0, 4))
            rows.append({**row, "reward": reward, "rewards": [reward]})
    table = pa.Table.from_pylist([{"step": step, **row} for step in range(NUM_STEPS) for row in rows], ROLLOUT_SCHEMA)
    feather.write_feather(table, folder / "rollouts.feather")


def numbers_of_raylm(folder: Path) -> dict[str, dict[str, list[float]]]:
    """Returns loss and gradient norm of each step for each objective. Trains with raylm's worker, without Ray."""
    return {objective: _train_with_raylm(folder, objective) for objective in OBJECTIVES}


def _train_with_raylm(folder: Path, objective: str) -> dict[str, list[float]]:
    import torch
    from pyarrow import feather

    from raylm.config.load import load_config
    from raylm.config.train import TrainConfig
    from raylm.runs.metrics import read_metrics
    from raylm.runs.run_dir import RunDir
    from raylm.training.job import WorkerJob
    from raylm.training.worker.main import train_worker
    from tests.support.worker_data import GivenData, GivenRollouts

    run = RunDir(folder / f"raylm-{objective}")
    run.path.mkdir()
    settings = {
        "training.method": "full",
        "model": {"path": str(folder / "model")},
        "objective": {"name": objective},
        "rollout": {
            "rewards": "none.py:none",
            "num_generations": SAMPLES,
            "max_tokens": MAX_TOKENS,
            "temperature": TEMPERATURE,
            "steps_per_generation": NUM_STEPS,
        },
        "data": {"train": "none.json", "max_seq_len": 512},
        "run": {"output": str(run.path)},
        "training": {"global_batch_size": PROMPTS, "max_steps": NUM_STEPS, "precision": "fp32"},
        "optimizer": {"learning_rate": RATE, "weight_decay": 0.0, "max_grad_norm": 1e9},
        "schedule": {"name": "constant", "warmup_steps": 0},
        "export": {"enabled": False},
    }
    config = load_config(TrainConfig, settings)
    rollouts = GivenRollouts([feather.read_table(folder / "rollouts.feather")])
    job = WorkerJob(config, run, NUM_STEPS, (NUM_STEPS,), None)
    train_worker(job, GivenData(rollouts=lambda: rollouts), torch.device("cpu"), rank=0, world_size=1)
    lines = [line for line in read_metrics(run.path) if "train/loss" in line]
    return {name: [line[f"train/{name}"] for line in lines] for name in ("loss", "grad_norm")}


def numbers_of_trl(folder: Path) -> dict[str, dict[str, list[float]]]:
    """See numbers_of_raylm."""
    return {objective: _train_with_trl(folder, objective) for objective in OBJECTIVES}


def _train_with_trl(folder: Path, objective: str) -> dict[str, list[float]]:
    """`num_iterations` repeats the answers in each step. TRL computes their log-probabilities before the first."""
    from datasets import Dataset
    from pyarrow import feather
    from transformers import TrainerCallback
    from trl import GRPOTrainer

    rows = feather.read_table(folder / "rollouts.feather").slice(0, PROMPTS * SAMPLES).to_pylist()
    found: dict[str, list[float]] = {"loss": [], "grad_norm": []}

    class Watch(TrainerCallback):
        def on_log(self, arguments: Any, state: Any, control: Any, logs: Any = None, **others: Any) -> None:
            if logs and "loss" in logs:
                for name, values in found.items():
                    values.append(float(logs[name]))

    def get_rollouts(prompts: list[str], trainer: Any) -> dict[str, Any]:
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
        rollout_func=get_rollouts,
        callbacks=[Watch()],
    )
    trainer.train()
    return found


def contend(function: str, *arguments: object) -> Any:
    """Runs a function of this file in a process of its own."""
    command = [sys.executable, __file__, "--contender", function, *map(str, arguments)]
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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--contender", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.contender:
        function, folder = options.contender
        print(json.dumps(globals()[function](Path(folder))))
        return
    with tempfile.TemporaryDirectory() as scratch:
        differences = compare_numbers(Path(scratch))
    print(json.dumps({name: {"largest relative difference": value} for name, value in differences.items()}))


if __name__ == "__main__":
    main()
