"""The files and models that the timed commands read, by the name that they have in a command line."""

import csv
import json
import os
import random
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from benchmarks.rounds import ROOT

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
Row = dict[str, str] | dict[str, list[dict[str, str]]]

_NUM_INTENTS = 10
_NUM_RUNS = 500
_NUM_LOGGED_STEPS = 2000


@dataclass(frozen=True)
class Inputs:
    """Builds inputs from the datasets in `data`. Models and runs are kept in `work`, and only built once."""

    data: Path
    work: Path

    def write_rows(self, name: str, count: int, folder: Path) -> None:
        """Writes the first rows of one of DATASETS to the folder."""
        rows = DATASETS[name](self.data, count)
        (folder / name).write_text("".join(f"{json.dumps(row)}\n" for row in rows))

    def link_fixture(self, name: str, folder: Path) -> None:
        """Copies one of FIXTURES to the folder as hard links, so that files that a command adds don't stay."""
        shutil.copytree(self.build_fixture(name), folder / name, copy_function=os.link)

    def build_fixture(self, name: str) -> Path:
        """Returns the folder of one of FIXTURES."""
        target = self.work / name
        marker = self.work / f"{name}.complete"
        if not marker.exists():
            print(f"Building {target}", flush=True)
            shutil.rmtree(target, ignore_errors=True)
            FIXTURES[name](self, target)
            marker.touch()
        return target


def _read_alpaca(data: Path) -> list[dict[str, str]]:
    return json.loads((data / "llamafactory-demo/alpaca_en_demo.json").read_text())


def _read_instructions(data: Path) -> list[dict[str, str]]:
    return _read_alpaca(data) + json.loads((data / "gsm8k_train_alpaca_format.json").read_text())


def _make_exchange(row: dict[str, str]) -> list[dict[str, str]]:
    question = "\n".join(filter(None, (row["instruction"], row["input"])))
    return [{"role": "user", "content": question}, {"role": "assistant", "content": row["output"]}]


def _list_prompts(data: Path, count: int) -> list[Row]:
    return [{"messages": _make_exchange(row)[:1]} for row in _read_alpaca(data)[:count]]


def _list_replies(data: Path, count: int) -> list[Row]:
    return [{"messages": _make_exchange(row)} for row in _read_alpaca(data)[:count]]


def _draw_chats(data: Path, count: int) -> list[Row]:
    """Each chat has two random exchanges, since the datasets have too few rows for that many different chats."""
    rows = _read_instructions(data)
    draw = partial(random.Random(0).choice, rows)
    return [{"messages": _make_exchange(draw()) + _make_exchange(draw())} for _ in range(count)]


def _draw_instructions(data: Path, count: int) -> Sequence[Row]:
    return random.Random(0).choices(_read_instructions(data), k=count)


def _read_intents(data: Path, split: str) -> list[tuple[str, str]]:
    """Returns Banking77's questions for its first few intents, shuffled, each with its intent."""
    with (data / f"banking77/{split}.csv").open(newline="") as file:
        pairs = [(row["text"].strip(), row["category"]) for row in csv.DictReader(file)]
    intents = sorted({intent for _, intent in pairs})[:_NUM_INTENTS]
    random.Random(0).shuffle(pairs)
    return [(question, intent) for question, intent in pairs if intent in intents]


def _list_labeled(split: str, data: Path, count: int) -> list[Row]:
    rows = [{"instruction": text, "input": "", "output": intent} for text, intent in _read_intents(data, split)]
    return [{"messages": _make_exchange(row)} for row in rows[:count]]


def _list_routing_prompts(data: Path, count: int) -> list[Row]:
    pairs = _read_intents(data, "train")
    intents = ", ".join(sorted({intent for _, intent in pairs}))
    system = {"role": "system", "content": f"Route the customer's question. Answer with only its intent: {intents}."}
    return [{"messages": [system, {"role": "user", "content": question}]} for question, _ in pairs[:count]]


def _train_lora(inputs: Inputs, target: Path) -> None:
    inputs.write_rows("train.jsonl", 160, inputs.work)
    settings = [f"data={inputs.work / 'train.jsonl'}", f"output={target}", "global_batch_size=8", "num_epochs=1"]
    subprocess.run([sys.executable, "-m", "raylm.cli", "train", MODEL, *settings], cwd=ROOT, check=True)


def _save_reward_model(_: Inputs, target: Path) -> None:
    """Its head is random, which takes as long to run as a trained one."""
    import transformers

    from raylm.models.tokenizer import load_tokenizer

    transformers.set_seed(0)
    transformers.AutoModelForSequenceClassification.from_pretrained(MODEL, num_labels=1).save_pretrained(target)
    load_tokenizer(MODEL).save_pretrained(target)


def _copy_runs(inputs: Inputs, target: Path) -> None:
    """Every copy of the LoRA run gets the metrics of a much longer one."""
    first = shutil.copytree(inputs.build_fixture("lora"), target / "run-0", copy_function=os.link)
    metrics = first / "metrics.jsonl"
    lines = [line for line in map(json.loads, metrics.read_text().splitlines()) if "train/loss" in line]
    longer = [{**lines[index % len(lines)], "step": index + 1} for index in range(_NUM_LOGGED_STEPS)]
    metrics.unlink()  # writing to the link would change the original
    metrics.write_text("".join(f"{json.dumps(line)}\n" for line in longer))
    for number in range(1, _NUM_RUNS):
        shutil.copytree(first, target / f"run-{number}", copy_function=os.link)


DATASETS: dict[str, Callable[[Path, int], Sequence[Row]]] = {
    "prompts.jsonl": _list_prompts,
    "questions.jsonl": _list_routing_prompts,
    "train.jsonl": partial(_list_labeled, "train"),
    "labels.jsonl": partial(_list_labeled, "test"),
    "replies.jsonl": _list_replies,
    "chats.jsonl": _draw_chats,
    "instructions.jsonl": _draw_instructions,
}
FIXTURES: dict[str, Callable[[Inputs, Path], None]] = {
    "lora": _train_lora,
    "reward": _save_reward_model,
    "runs": _copy_runs,
}
