"""Compares online distillation with TRL: the numbers on the same completions, and the time of a step.

raylm's worker and TRL's DistillationTrainer train all weights of SmolLM2-135M-Instruct in fp32, with the 360M model as
teacher. In each step, both learn from the same 32 completions of up to 24 tokens: four to each of eight prompts. The
completions are recorded, so no time for writing them is counted. Loss (reverse KL) and gradient norm are compared at
every step, relative to the largest value of the run. Each contender runs in a process of its own, without other
programs; rounds alternate. The first step of each is not timed. The last line of stdout is one JSON object. TRL is in
the
dev tools: make setup-dev

    python benchmarks/distillation_vs_trl.py [--rounds 3] [--steps 4]
"""

import argparse
import json
import multiprocessing
import os
import random
import statistics
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))
import benchmarks  # noqa: F401  (ignores running Ray clusters)
from raylm.utils.cores import count_cores

STUDENT = "HuggingFaceTB/SmolLM2-135M-Instruct"
TEACHER = "HuggingFaceTB/SmolLM2-360M-Instruct"
DATA = Path(__file__).parents[1] / "examples/data/words_answers.json"
PROMPTS = 8
SAMPLES = 4
MAX_TOKENS = 24
RATE = 1e-5

Found = dict[str, list[float]]


def answers(steps: int) -> list[dict[str, Any]]:
    """Prompts of the example with sentences that answer other prompts, of different lengths."""
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(STUDENT)
    rows = json.loads(DATA.read_text())
    draw = random.Random(0)
    found = []
    for group in range(steps * PROMPTS):
        messages = [{"role": "user", "content": rows[group % len(rows)]["prompt"]}]
        prompt = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=False)
        for row in draw.sample(rows, SAMPLES):
            answer = [*tokenizer.encode(row["response"]), tokenizer.eos_token_id][:MAX_TOKENS]
            found.append({"step": group // PROMPTS, "group": group, "prompt_ids": prompt, "completion_ids": answer})
    return found


def run_raylm(folder: Path, steps: int) -> Found:
    """Trains with raylm's worker, without Ray."""
    import pyarrow as pa
    import torch

    from raylm.config.load import load_config
    from raylm.config.train import TrainConfig
    from raylm.models.files.folder import resolve_model_folder
    from raylm.rollouts.collector import ROLLOUT_SCHEMA
    from raylm.runs.metrics import read_metrics
    from raylm.runs.run_dir import RunDir
    from raylm.training.callbacks import Callback
    from raylm.training.job import WorkerJob
    from raylm.training.worker.main import train_worker
    from tests.support.worker_data import GivenData, GivenRollouts

    seconds = []

    class Clock(Callback):
        def before_step(self, run: Any) -> None:
            self.started = time.perf_counter()

        def after_step(self, run: Any, result: Any) -> None:
            seconds.append(time.perf_counter() - self.started)

    torch.set_num_threads(count_cores())
    rows = answers(steps)
    for place, row in enumerate(rows):
        size = len(row["completion_ids"])
        row |= {"sample": place % SAMPLES, "log_probs": [0.0] * size, "weights_steps": [0] * size}
        row |= {"is_truncated": False, "reward": 0.0, "rewards": [], "prompt": json.dumps({"prompt": ""}), "text": ""}
    run = RunDir(folder / "run")
    run.path.mkdir()
    settings = {
        "training.method": "full",
        "model": {"path": str(resolve_model_folder(STUDENT))},
        "objective": {"name": "online_distill", "teacher": str(resolve_model_folder(TEACHER))},
        "rollout": {
            "num_generations": SAMPLES,
            "max_tokens": MAX_TOKENS,
            "steps_per_generation": steps,
        },
        "data": {"train": "none.json", "max_seq_len": 512},
        "run": {"output": str(run.path)},
        "training": {"global_batch_size": PROMPTS, "micro_batch_tokens": 512, "max_steps": steps, "precision": "fp32"},
        "optimizer": {"learning_rate": RATE, "weight_decay": 0.0, "max_grad_norm": 1e9},
        "schedule": {"name": "constant", "warmup_steps": 0},
        "export": {"enabled": False},
    }
    config = load_config(TrainConfig, settings, {"training.callbacks": [Clock()]})
    rollouts = GivenRollouts([pa.Table.from_pylist(rows, ROLLOUT_SCHEMA)])
    job = WorkerJob(config, run, steps, (steps,), None)
    train_worker(job, GivenData(rollouts=lambda: rollouts), torch.device("cpu"), rank=0, world_size=1)
    lines = [line for line in read_metrics(run.path) if "train/loss" in line]
    return {"seconds": seconds, **{name: [line[f"train/{name}"] for line in lines] for name in ("loss", "grad_norm")}}


def run_trl(folder: Path, steps: int) -> Found:
    """Trains with TRL. Each of its prompts is the number of an answer."""
    import torch
    from datasets import Dataset
    from transformers import TrainerCallback
    from trl import DistillationConfig, DistillationTrainer

    torch.set_num_threads(count_cores())
    found: Found = {"seconds": [], "loss": [], "grad_norm": []}
    rows = answers(steps)

    class Recorded(DistillationTrainer):
        def _generate(self, prompts: list[str]) -> Any:
            """Returns the token ids of prompts and answers, and nothing for tools and images."""
            chosen = [rows[int(prompt)] for prompt in prompts]
            return [row["prompt_ids"] for row in chosen], [row["completion_ids"] for row in chosen], None, None, None

    class Watch(TrainerCallback):
        def on_step_begin(self, *arguments: Any, **others: Any) -> None:
            self.started = time.perf_counter()

        def on_step_end(self, *arguments: Any, **others: Any) -> None:
            found["seconds"].append(time.perf_counter() - self.started)

        def on_log(self, arguments: Any, state: Any, control: Any, logs: Any = None, **others: Any) -> None:
            if logs and "loss" in logs:
                for name in ("loss", "grad_norm"):
                    found[name].append(float(logs[name]))

    weights = {"dtype": "float32", "attn_implementation": "sdpa"}
    options = DistillationConfig(
        output_dir=str(folder),
        beta=1.0,  # reverse KL
        per_device_train_batch_size=PROMPTS * SAMPLES,
        max_steps=steps,
        max_completion_length=MAX_TOKENS,
        shuffle_dataset=False,
        gradient_checkpointing=False,
        bf16=False,
        optim="adamw_torch_fused",
        learning_rate=RATE,
        lr_scheduler_type="constant",
        max_grad_norm=1e9,
        logging_steps=1,
        save_strategy="no",
        report_to="none",
        use_cpu=True,
        model_init_kwargs=weights,
        teacher_model_init_kwargs=weights,
    )
    data = Dataset.from_list([{"prompt": str(number)} for number in range(len(rows))])
    Recorded(STUDENT, TEACHER, options, data, callbacks=[Watch()]).train()
    return found


def main() -> None:
    """Prints the largest difference of loss and gradient norm, and the ratio of the times."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=4)
    options = parser.parse_args()
    os.environ["OMP_WAIT_POLICY"] = "PASSIVE"  # as raylm does for its workers
    ratios = []
    differences = []
    for number in range(options.rounds):
        runs: dict[str, Found] = {}
        for contender in (run_raylm, run_trl):
            with tempfile.TemporaryDirectory() as scratch, ProcessPoolExecutor(1, _SPAWN) as process:
                runs[contender.__name__] = process.submit(contender, Path(scratch), options.steps).result()
        ours, theirs = runs.values()
        medians = [statistics.median(run["seconds"][1:]) for run in (ours, theirs)]
        ratios.append(medians[1] / medians[0])
        differences += [
            abs(one - other) / max(theirs[name])
            for name in ("loss", "grad_norm")
            for one, other in zip(ours[name], theirs[name], strict=True)
        ]
        print(f"round {number}: {medians[0]:.2f} s raylm, {medians[1]:.2f} s TRL; losses {ours['loss']}", flush=True)
    print(
        json.dumps(
            {
                "step time of TRL / raylm": round(statistics.median(ratios), 2),
                "largest relative difference of loss and gradient norm": max(differences),
            }
        )
    )


_SPAWN = multiprocessing.get_context("spawn")

if __name__ == "__main__":
    main()
