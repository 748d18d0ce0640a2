"""Times a sweep of twelve short trials against plain Ray Tune with `reuse_actors` around TRL's SFTTrainer.

    python benchmarks/sweep_overhead.py [--rounds 3] [--trials 12] [--steps 64]

Each side starts in a new process and runs two trials at a time, with one thread each. A trial fully fine-tunes a tiny
model, then evaluates it and saves a checkpoint. Both sides see the same tokens, but their steps differ in speed, so
the time outside steps is reported too. For raylm, it includes the checks and the export of the best model.

The last line of stdout is one JSON object.
"""

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))
from benchmarks.rounds import NUM_ROUNDS, take_turns

PEER = "Tune + TRL"
PEER_SCRIPT = """
import json, pathlib, time
import ray
from ray import tune

work = pathlib.Path.cwd()
sweep = json.loads((work.parent / "sweep.yaml").read_text())

def train(settings):
    from datasets import Dataset
    from transformers import TrainerCallback
    from trl import SFTConfig, SFTTrainer

    run = work / "sweep/trials" / tune.get_context().get_trial_id()

    class Clock(TrainerCallback):
        def on_step_end(self, args, state, control, **others):
            with open(run / "metrics.jsonl", "a") as file:
                print(json.dumps({"step": state.global_step, "time": time.time()}), file=file)

    def read(name):
        return Dataset.from_list([json.loads(line) for line in open(work.parent / name)])

    options = SFTConfig(
        str(run), max_steps=sweep["base"]["training"]["max_steps"], per_device_train_batch_size=4, use_cpu=True,
        bf16=False, gradient_checkpointing=False, disable_tqdm=True, learning_rate=settings["rate"],
    )
    trainer = SFTTrainer(
        str(work.parent / "model"), options, train_dataset=read("train.jsonl"), eval_dataset=read("eval.jsonl"),
        callbacks=[Clock()],
    )
    trainer.train()
    tune.report(trainer.evaluate())

ray.init(address="local", include_dashboard=False, log_to_driver=False)
results = tune.Tuner(
    train,
    param_space={"rate": tune.grid_search(sweep["space"]["optimizer.learning_rate"]["choice"])},
    tune_config=tune.TuneConfig(reuse_actors=True, max_concurrent_trials=2),
    run_config=tune.RunConfig(storage_path=str(work), verbose=0),
).fit()
assert not results.errors, results.errors
"""


def write_inputs(folder: Path, num_trials: int, num_steps: int) -> None:
    """Writes the model, the data and the sweep's configuration."""
    from tests.support.tiny_model import build_tiny_model

    build_tiny_model(folder / "model", hidden_size=256, intermediate_size=1024)
    for name, numbers in (("train", range(1000, 1400)), ("eval", range(2000, 2016))):
        rows = [json.dumps({"text": f"question {number} why " * 10}) + "\n" for number in numbers]
        (folder / f"{name}.jsonl").write_text("".join(rows))
    data = {"train": "../train.jsonl", "eval": "../eval.jsonl", "max_seq_len": 256, "cache": False}
    training = {"method": "full", "precision": "fp32", "global_batch_size": 4}
    sweep = {
        "base": {"model.path": "../model", "data": data, "training": {**training, "max_steps": num_steps}},
        "output": "sweep",
        "space": {"optimizer.learning_rate": {"choice": [number / 10_000 for number in range(1, num_trials + 1)]}},
        "search": "grid",
        "max_concurrent_trials": 2,
    }
    (folder / "sweep.yaml").write_text(json.dumps(sweep))


def time_sweep(folder: Path, num_steps: int, *command: str) -> dict[str, float]:
    """Returns the seconds that a sweep and its parts take."""
    from raylm.runs.metrics import read_metrics

    with tempfile.TemporaryDirectory(dir=folder) as work:
        started = time.monotonic()
        done = subprocess.run(command, cwd=work, capture_output=True, text=True)
        seconds = time.monotonic() - started
        runs = [read_metrics(run) for run in Path(work).glob("sweep/trials/*")]
    if done.returncode or any(not lines or lines[-1]["step"] != num_steps for lines in runs):
        raise SystemExit(done.stderr[-3000:])
    firsts = sorted(lines[0]["time"] for lines in runs)
    lasts = sorted(max(line["time"] for line in lines if "train/loss" in line) for lines in runs)
    return {
        "whole sweep": seconds,
        "outside steps": seconds - (sum(lasts) - sum(firsts)) / 2,
        "one trial's steps": (sum(lasts) - sum(firsts)) / len(runs),
        "between trials": statistics.median(first - last for first, last in zip(firsts[2:], lasts, strict=False)),
    }


def main() -> None:
    """Lets the sides take turns, and prints their ratio."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
    parser.add_argument("--trials", type=int, default=12, help="at least 3")
    parser.add_argument("--steps", type=int, default=64)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        write_inputs(Path(scratch), options.trials, options.steps)
        measure = partial(time_sweep, Path(scratch), options.steps, sys.executable)
        sides = {
            "raylm": partial(measure, "-m", "raylm.cli", "sweep", "../sweep.yaml"),
            PEER: partial(measure, "-c", PEER_SCRIPT),
        }
        rounds = take_turns(sides, options.rounds)
    ratios = [ours["whole sweep"] / peer["whole sweep"] for ours, peer in zip(*rounds.values(), strict=True)]
    result = {f"whole sweep, raylm / {PEER}": round(statistics.median(ratios), 2)}
    for part in rounds[PEER][0]:
        for name in sides:
            result[f"{part}, {name}, s"] = round(statistics.median(times[part] for times in rounds[name]), 1)
    print(json.dumps(result))


if __name__ == "__main__":
    main()
