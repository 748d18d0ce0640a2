"""Times what a run on Ray Train spends outside its steps, beside TRL: from the launch to the end of the first step, and
from the last step to the exit. Every run on GPUs goes through Ray Train.

Both sides train LoRA on a tiny model for three steps, and save the merged model. raylm is started from Python and from
the command line, which both start Ray, and with `ray job submit` on a cluster of one node that's already running. A
first round, which isn't counted, fills the caches. The last line of stdout is one JSON object.

    python benchmarks/start_time.py [--rounds 3]
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))
from benchmarks.rounds import NUM_ROUNDS, ROOT, summarize_rounds, take_turns
from raylm.runs.events import EVENTS_FILE
from raylm.runs.metrics import read_metrics
from raylm.utils.cores import count_cores
from tests.support.ray_head import head_node
from tests.support.tiny_model import build_tiny_model

Times = dict[str, float]

TRL_PROGRAM = """
import json, time
import datasets, peft, transformers, trl

class NoteSteps(transformers.TrainerCallback):
    def on_step_end(self, *arguments, **options):
        with open("run/metrics.jsonl", "a") as file:
            print(json.dumps({"step": trainer.state.global_step, "time": time.time()}), file=file)

trainer = trl.SFTTrainer(
    "model",
    trl.SFTConfig("run", max_steps=3, per_device_train_batch_size=4, use_cpu=True, report_to="none"),
    train_dataset=datasets.Dataset.from_json("rows.jsonl"),
    peft_config=peft.LoraConfig(target_modules="all-linear"),
    callbacks=[NoteSteps()],
)
trainer.train()
trainer.model.merge_and_unload().save_pretrained("run/export")
"""


def write_inputs(folder: Path) -> None:
    """Writes the model, the rows and raylm's config. Like a GPU, a node selector sends the command to Ray Train."""
    build_tiny_model(folder / "model")
    rows = [
        {
            "prompt": [{"role": "user", "content": f"What follows {number}?"}],
            "completion": [{"role": "assistant", "content": str(number + 1)}],
        }
        for number in range(64)
    ]
    (folder / "rows.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    config = {
        "model": {"path": str(folder / "model")},
        "data": {"train": str(folder / "rows.jsonl")},
        "training": {"max_steps": 3, "global_batch_size": 4},
        "cluster": {"label_selector": {"market": "!spot"}},
        "run": {"output": str(folder / "run")},
    }
    (folder / "config.yaml").write_text(json.dumps(config))


def time_run(folder: Path, launch: Callable[[], subprocess.CompletedProcess[str]]) -> Times:
    """Runs one side, and returns its seconds before and after the steps. Exits if raylm did without Ray Train."""
    run = folder / "run"
    started = time.time()
    process = launch()
    ended = time.time()
    if process.returncode:
        raise SystemExit(process.stdout[-3000:])
    if TRL_PROGRAM not in process.args and "Ray Train, 1 worker" not in (run / EVENTS_FILE).read_text():
        raise SystemExit(f"This didn't train on Ray Train: {process.args}")
    step_ends = [line["time"] for line in read_metrics(run) if line["step"]]
    run.rename(folder / f"run-{started}")
    return {"before": step_ends[0] - started, "after": ended - step_ends[-1]}


def time_python(folder: Path, *arguments: str) -> Times:
    environment = os.environ | {"RAY_ADDRESS": "local", "PYTHONPATH": str(ROOT)}
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    return time_run(
        folder, partial(subprocess.run, [sys.executable, *arguments], cwd=folder, env=environment, **output)
    )


def time_job(folder: Path) -> Times:
    with head_node(num_cpus=count_cores()) as head, tempfile.TemporaryDirectory() as empty:
        command = ["python", "-m", "raylm.cli", "train", str(folder / "config.yaml")]
        return time_run(folder, partial(head.submit, Path(empty), *command, PYTHONPATH=str(ROOT)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
    options = parser.parse_args()
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        write_inputs(folder)
        sides = {
            "raylm": partial(time_python, folder, "-c", "import raylm; raylm.train('config.yaml')"),
            "TRL": partial(time_python, folder, "-c", TRL_PROGRAM),
            "the command": partial(time_python, folder, "-m", "raylm.cli", "train", "config.yaml"),
            "a job": partial(time_job, folder),
        }
        take_turns({name: sides[name] for name in ("raylm", "TRL")}, 1)
        results = take_turns(sides, options.rounds)
    rounds = {
        "seconds outside the steps": summarize_rounds(results, lambda times: times["before"] + times["after"]),
        "seconds to the first step": summarize_rounds(results, lambda times: times["before"]),
        "seconds after the last step": summarize_rounds(results, lambda times: times["after"]),
    }
    print(json.dumps({"rounds": rounds}))


if __name__ == "__main__":
    main()
