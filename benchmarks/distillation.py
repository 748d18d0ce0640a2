"""How well a small model learns from a large one: on its own completions, and on the teacher's, in equal time.

    python benchmarks/distillation.py [--tasks sentences,sums] [--methods untrained,sft] [--seconds 300] [--seeds 0,1]

Tasks:

- `sentences`: the one of examples/alignment/distill.yaml. Its teacher is trained first, unless runs/teacher exists.
- `sums`: "What is 27 + 66? Answer with the number only." The teacher is SmolLM2-360M-Instruct as published. An answer
  is right if its last number is.

Methods:

- `untrained`, `teacher`: for comparison.
- `example`: distill.yaml as it is, which ends after 5 steps.
- `online_distill`, `distill`, `sft`: train for --seconds with LoRA and the learning rate of the example. The last two
  learn from about 380 answers of the teacher to the same prompts. The time to write these is not counted.

Then the model writes 128 sampled answers to new prompts. The last line of stdout is one JSON object.
"""

import argparse
import json
import os
import random
import re
import sys
import tempfile
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))
import raylm
from examples.alignment.rewards import short_sentence

ROOT = Path(__file__).parents[1]
STUDENT = "HuggingFaceTB/SmolLM2-135M-Instruct"
TEACHERS = {"sentences": "runs/teacher", "sums": "HuggingFaceTB/SmolLM2-360M-Instruct"}
ON_ANSWERS = {"rollout": None, "data.eval": [], "data.max_seq_len": 128}
"""Settings of the methods that learn from the teacher's answers. A batch has four rows of about two answers."""
METHODS: dict[str, dict[str, Any]] = {
    "example": {},
    "online_distill": {},
    "distill": {**ON_ANSWERS, "objective.name": "distill"},
    "sft": {**ON_ANSWERS, "objective.name": "sft", "objective.teacher": None},
}


def prompts(task: str) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
    """Returns the rows for training, and others."""
    if task == "sentences":
        names = ("words", "words_heldout")
        train, held_out = (json.loads(Path(f"examples/data/{name}.json").read_text()) for name in names)
        return train, held_out
    pairs = [(first, second) for first in range(10, 100) for second in range(10, 100)]
    random.Random(0).shuffle(pairs)
    rows = [
        {"prompt": f"What is {one} + {other}? Answer with the number only.", "sum": one + other}
        for one, other in pairs[:224]
    ]
    return rows[32:], rows[:32]


def is_right(task: str, row: dict[str, Any], answer: str) -> float:
    """Returns 1 for a proper sentence, or for an answer whose last number is the sum."""
    if task == "sentences":
        return short_sentence([answer], [row["word"]])[0]
    return float(re.findall(r"\d+", answer)[-1:] == [str(row["sum"])])


def answers(model: str, rows: list[dict[str, Any]], folder: Path, samples: int) -> list[tuple[dict[str, Any], str]]:
    """Returns sampled answers, each with its row."""
    source = folder / "prompts.json"
    output = folder / "answers.jsonl"
    source.write_text(json.dumps(rows))
    settings = {"n": samples, "temperature": 1.0, "max_tokens": 24, "overwrite": True}
    raylm.generate({"model": model, "data": str(source), "output": str(output), **settings})
    lines = map(json.loads, output.read_text().splitlines())
    return [(rows[line["row"]], one["completion"]) for line in lines for one in line["completions"]]


def main() -> None:
    """Trains and rates the models one after the other."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", default="sentences,sums")
    parser.add_argument("--methods", default="untrained,teacher,online_distill,distill,sft")
    parser.add_argument("--seconds", type=int, default=300)
    parser.add_argument("--seeds", default="0")
    options = parser.parse_args()
    os.chdir(ROOT)  # the examples name their files from there
    methods = options.methods.split(",")
    found: dict[str, dict[str, float]] = {}
    for task in options.tasks.split(","):
        if task == "sentences" and not Path("runs/teacher/export").is_dir():
            raylm.train("examples/alignment/teacher.yaml")
        with tempfile.TemporaryDirectory() as name:
            scratch = Path(name)
            (train, held_out) = prompts(task)
            online = scratch / "train.json"
            offline = scratch / "teacher.json"
            online.write_text(json.dumps(train))
            if {"distill", "sft"} & set(methods):
                pairs = answers(TEACHERS[task], train, scratch, 384 // len(train))
                offline.write_text(json.dumps([{"prompt": row["prompt"], "response": text} for row, text in pairs]))
            for method in methods:
                for seed in map(int, options.seeds.split(",")):
                    model = {"untrained": STUDENT, "teacher": TEACHERS[task]}.get(method)
                    if model is None:
                        learns_online = METHODS[method].get("rollout", True) is not None
                        settings = {"data.train": str(online if learns_online else offline), "data.eval": []}
                        settings |= {"objective.teacher": TEACHERS[task], "rollout.rewards": []}
                        settings |= {"training.max_steps": 10_000, "training.max_time_s": options.seconds}
                        chosen = {} if method == "example" else settings | METHODS[method]
                        chosen |= {"run.dir": f"{scratch}/{method}-{seed}", "run.seed": seed}
                        model = str(raylm.train("examples/alignment/distill.yaml", chosen).export_dir)
                    rated = [is_right(task, *pair) for pair in answers(model, held_out, scratch, 128 // len(held_out))]
                    share = round(sum(rated) / len(rated), 2)
                    found.setdefault(method, {})[f"right {task}, seed {seed}"] = share
                    print(f"{task:9} {method:14} seed {seed}  {share:.2f} right", flush=True)
    print(json.dumps(found))


if __name__ == "__main__":
    main()
