"""Compares raylm with LMFlow and LLaMA-Factory from the command to a merged model, for SmolLM2-135M on Alpaca rows.

    python benchmarks/whole_command.py --data alpaca_en_demo.json [--rounds 3] [--other-rounds 1] [--rows 104]

It uses existing installations of the peers (see --help), and skips a peer that isn't named. They should have the same
PyTorch as raylm.

Every command trains for one epoch on one CPU thread, in fp32, with AdamW, linear decay and no gradient checkpointing.
LoRA has rank 16 on all linear layers, and LISA draws two blocks at every step. Short rows have up to 96 tokens, a third
of them the model's default system prompt. The rows of all lengths add up to about as many tokens.

The peers pack each step into one sequence, sized so that they take as many steps as raylm. No row is truncated, but
LMFlow drops a remainder of less than one token per step. Unlike raylm, both have a loss on a row's last newline.

Commands run offline, with the model downloaded, their code imported once before, and empty data caches. Memory is
resident memory, including mapped files. Plain Transformers computes the held-out loss of each command's first model,
on the answers of 32 other short rows.

The last line of stdout is one JSON object.

raylm keeps rows whole, so on rows of all lengths, its largest pass has 890 tokens to LMFlow's 641. That costs memory,
which it saves by holding one copy of the logits, and with LoRA layers that make fewer temporary tensors.
"""

import argparse
import compileall
import json
import os
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count, product
from operator import itemgetter
from pathlib import Path
from statistics import median
from typing import Literal

from huggingface_hub import constants, snapshot_download
from tokenizers import Tokenizer

sys.path.insert(0, str(Path(__file__).parents[1]))
from benchmarks.rounds import NUM_ROUNDS, ROOT, Step, summarize_rounds, take_turns
from benchmarks.watching import watch

Method = Literal["LoRA", "LISA"]

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
SYSTEM = "You are a helpful AI assistant named SmolLM, trained by Hugging Face"
PROMPT = "<|im_start|>system\n{}<|im_end|>\n<|im_start|>user\n{}<|im_end|>\n<|im_start|>assistant\n"
MAX_SHORT_TOKENS = 96
NUM_SHORT_ROWS = 104
SHORT_ROWS_PER_STEP = 8
MIXED_ROWS_PER_STEP = 3
MAX_HELD_OUT_ROWS = 32
LEARNING_RATES = {"LoRA": 4e-4, "LISA": 1e-4}
TRAINED_PARAMETERS = {"LoRA": 4_884_480, "LISA": 35_392_320}
OBSERVER = ROOT / "benchmarks/observer"
STEPS = "steps.jsonl"
EXPORT = "out/export"
TRAINER_FLAGS = "--do_train --num_train_epochs 1 --per_device_train_batch_size 1 --use_cpu --report_to none"
LENGTHS_PROGRAM = """
import json, sys, transformers
tokenizer = transformers.AutoTokenizer.from_pretrained(sys.argv[1])
print([len(tokenizer.encode(text)) for text in json.load(sys.stdin)])
"""
VERSIONS_PROGRAM = """
import importlib, importlib.metadata, sys
importlib.import_module(sys.argv[1])
names = [sys.argv[1].split(".")[0], "torch", "transformers", "peft"]
print("{}, with PyTorch {}, Transformers {} and PEFT {}".format(*map(importlib.metadata.version, names)))
"""


@dataclass(frozen=True)
class AlpacaRow:
    """A question and its answer, as text and as tokens in the model's chat template."""

    question: str
    answer: str
    prompt_ids: list[int]
    answer_ids: list[int]

    @property
    def num_tokens(self) -> int:
        return len(self.prompt_ids) + len(self.answer_ids) + 1  # the template ends with a newline


@dataclass(frozen=True)
class TrainingSet:
    """The rows of one epoch."""

    name: str
    rows: Sequence[AlpacaRow]
    rows_per_step: int

    @property
    def num_steps(self) -> int:
        return len(self.rows) // self.rows_per_step

    @property
    def num_tokens(self) -> int:
        return sum(row.num_tokens for row in self.rows)

    @property
    def summary(self) -> str:
        return f"{len(self.rows)} rows, {self.num_tokens:,} tokens, {self.num_steps} steps"


@dataclass(frozen=True)
class TrainCommand:
    """A shell command that trains on the files in its working directory, and leaves a complete model there."""

    tool: str
    method: Method
    data: TrainingSet
    line: str
    num_steps: int
    on_ray: bool = False

    @property
    def name(self) -> str:
        return f"{self.method}, {self.data.name}: {self.tool}"

    @property
    def is_headline(self) -> bool:
        return self.method == "LoRA" and self.tool in ("raylm", "LMFlow")


def download_model() -> Path:
    """Returns the model's folder in the Hub cache."""
    files = ["*config.json", "*token*.json", "vocab.json", "merges.txt", "model.safetensors"]
    return Path(snapshot_download(MODEL, allow_patterns=files))


def read_rows(file: Path, model: Path) -> list[AlpacaRow]:
    """Returns an Alpaca file's distinct rows."""
    tokenizer = Tokenizer.from_file(str(model / "tokenizer.json"))
    pairs = [(f"{row['instruction']}\n{row['input']}".strip(), row["output"]) for row in json.loads(file.read_text())]
    rows = []
    for question, answer in dict.fromkeys(pairs):
        prompt_ids = tokenizer.encode(PROMPT.format(SYSTEM, question)).ids
        rows.append(AlpacaRow(question, answer, prompt_ids, tokenizer.encode(f"{answer}<|im_end|>").ids))
    return rows


def split_rows(rows: Sequence[AlpacaRow], num_short: int) -> tuple[TrainingSet, TrainingSet, list[AlpacaRow]]:
    """Returns the first short rows, the first rows of all lengths with about as many tokens, and held-out rows."""
    short_rows = [row for row in rows if row.num_tokens <= MAX_SHORT_TOKENS]
    if num_short % SHORT_ROWS_PER_STEP or not 0 < num_short < len(short_rows):
        raise SystemExit(f"--rows must be a multiple of {SHORT_ROWS_PER_STEP}, and less than {len(short_rows)}.")
    short = TrainingSet("short rows", short_rows[:num_short], SHORT_ROWS_PER_STEP)
    held_out = short_rows[num_short : num_short + min(num_short, MAX_HELD_OUT_ROWS)]
    others = [row for row in rows if row not in held_out]
    sizes = range(MIXED_ROWS_PER_STEP, len(others), MIXED_ROWS_PER_STEP)
    candidates = (TrainingSet("all lengths", others[:size], MIXED_ROWS_PER_STEP) for size in sizes)
    return short, min(candidates, key=lambda mixed: abs(mixed.num_tokens - short.num_tokens)), held_out


def write_inputs(folder: Path, data: TrainingSet, model: Path) -> None:
    """Writes the rows in LMFlow's format, which raylm reads too, and LLaMA-Factory's rows and model folder."""
    rows = [{"system": SYSTEM, "user": row.question, "assistant": row.answer} for row in data.rows]
    chats = [
        {"system": SYSTEM, "messages": [{"role": role, "content": row[role]} for role in ("user", "assistant")]}
        for row in rows
    ]
    columns = {"system": "system", "prompt": "user", "response": "assistant"}
    files = {
        "chats/train.json": {"type": "conversation", "instances": chats},
        "factory/rows.json": rows,
        "factory/dataset_info.json": {"rows": {"file_name": "rows.json", "columns": columns}},
        # LLaMA-Factory computes in config.json's dtype, and bf16 is very slow on most CPUs.
        "fp32/config.json": json.loads((model / "config.json").read_text()) | {"torch_dtype": "float32"},
    }
    for name, content in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(json.dumps(content, indent=1))
    for file in model.iterdir():
        if file.name != "config.json":
            (folder / "fp32" / file.name).symlink_to(file)


def build_raylm_command(method: Method, data: TrainingSet, *, on_ray: bool = False) -> TrainCommand:
    """Returns `raylm train`, with its default checks, export and report."""
    line = (
        f"{shlex.quote(sys.executable)} -m raylm.cli train {MODEL} data=chats output=out num_epochs=1 precision=fp32 "
        f"global_batch_size={data.rows_per_step} learning_rate={LEARNING_RATES[method]} "
        "schedule.name=linear schedule.warmup_steps=0"
    )
    if method == "LISA":
        line += " method=lisa lisa.interval_steps=1"
    if on_ray:  # like a GPU, any node selector sends a single worker through Ray Train
        line += " " + shlex.quote('cluster.label_selector={market: "!spot"}')
    return TrainCommand("raylm on Ray Train" if on_ray else "raylm", method, data, line, data.num_steps, on_ray)


def build_lmflow_command(method: Method, data: TrainingSet, python: str, script: str) -> TrainCommand:
    """Returns LMFlow's command. Its qwen2_5 template is ChatML without a loss on the assistant's header."""
    flags = {
        "LoRA": "--use_lora 1 --lora_r 16 --lora_alpha 32 --lora_dropout 0 --save_aggregated_lora 1 "
        "--lora_target_modules q_proj,k_proj,v_proj,o_proj,gate_proj,up_proj,down_proj",
        "LISA": "--use_lisa 1 --lisa_activated_layers 2 --lisa_interval_steps 1",
    }
    line = (
        f"{shlex.join([python, script])} {TRAINER_FLAGS} --model_name_or_path {MODEL} --torch_dtype float32 "
        "--dataset_path chats --conversation_template qwen2_5 --validation_split_percentage 0 "
        f"--disable_group_texts 0 --block_size {sum(measure_lengths(data, python)) // data.num_steps} "
        f"--learning_rate {LEARNING_RATES[method]} {flags[method]} --output_dir {EXPORT}"
    )
    return TrainCommand("LMFlow", method, data, line, data.num_steps)


def build_factory_command(data: TrainingSet, python: str) -> TrainCommand:
    """Returns LLaMA-Factory's commands for training and merging, with the shortest sequences that add no step."""
    lengths = measure_lengths(data, python)
    # It pads sequences to a multiple of 8, and reserves one of their tokens.
    cutoff = next(
        size for size in count(8, 8) if size > max(lengths) and count_bins(lengths, size - 1) <= data.num_steps
    )
    program = f"{shlex.quote(python)} -m llamafactory.cli"
    line = (
        f"{program} train {TRAINER_FLAGS} --model_name_or_path fp32 --stage sft --disable_gradient_checkpointing "
        f"--dataset rows --dataset_dir factory --template smollm2 --neat_packing --cutoff_len {cutoff} "
        "--finetuning_type lora --lora_rank 16 --lora_alpha 32 --lora_target all "
        f"--learning_rate {LEARNING_RATES['LoRA']} --output_dir out/adapter && "
        f"{program} export --model_name_or_path {MODEL} --adapter_name_or_path out/adapter --template smollm2 "
        f"--export_dir {EXPORT}"
    )
    return TrainCommand("LLaMA-Factory", "LoRA", data, line, count_bins(lengths, cutoff - 1))


def measure_lengths(data: TrainingSet, python: str) -> list[int]:
    """Returns the rows' lengths in a peer's installation.

    Transformers 5 splits a blank line before a digit into two tokens, which adds 0.6% to the rows of all lengths.
    """
    texts = [f"{PROMPT.format(SYSTEM, row.question)}{row.answer}<|im_end|>\n" for row in data.rows]
    command = ["env", "HF_HUB_OFFLINE=1", python, "-c", LENGTHS_PROGRAM, MODEL]
    return json.loads(subprocess.check_output(command, input=json.dumps(texts), text=True).splitlines()[-1])


def count_bins(lengths: Sequence[int], capacity: int) -> int:
    """Returns the number of sequences that first-fit decreasing packs the rows into."""
    used = [0] * len(lengths)
    for length in sorted(lengths, reverse=True):
        index = next(index for index, size in enumerate(used) if size + length <= capacity)
        used[index] += length
    return sum(size > 0 for size in used)


def list_commands(short: TrainingSet, mixed: TrainingSet, options: argparse.Namespace) -> list[TrainCommand]:
    """Returns the installed tools' commands, in the order of the table."""
    commands = [build_raylm_command("LoRA", short, on_ray=True)]
    for method, data in (("LoRA", short), ("LoRA", mixed), ("LISA", short)):
        commands.append(build_raylm_command(method, data))
        if options.lmflow_python:
            commands.append(build_lmflow_command(method, data, options.lmflow_python, options.lmflow_script))
        if options.llamafactory_python and method == "LoRA":
            commands.append(build_factory_command(data, options.llamafactory_python))
    return commands


def run_command(command: TrainCommand, folder: Path) -> dict[str, float]:
    """Runs a command in the folder with its inputs, and returns its costs. Exits with its log if it fails."""
    steps_file = folder / STEPS
    steps_file.touch()
    variables = {
        "PYTHONPATH": f"{OBSERVER}:{ROOT}",
        "BENCHMARK_STEPS": steps_file,
        "CUDA_VISIBLE_DEVICES": "",
        "OMP_NUM_THREADS": "1",
        "TOKENIZERS_PARALLELISM": "false",
        "HF_HOME": folder / "cache",
        "HF_DATASETS_CACHE": folder / "cache/datasets",
        "HF_HUB_CACHE": constants.HF_HUB_CACHE,
        "HF_HUB_OFFLINE": "1",
        "WANDB_MODE": "disabled",
    }
    script = f"cd {shlex.quote(str(folder))} && exec >log 2>&1 && {command.line}"
    with watch(["env", *(f"{name}={value}" for name, value in variables.items()), "sh", "-c", script]) as watched:
        try:
            watched.wait()
        except subprocess.CalledProcessError:
            raise SystemExit(f"{command.name} failed:\n{(folder / 'log').read_text()[-3000:]}") from None
    steps = [json.loads(line) for line in steps_file.read_text().splitlines()]
    check_steps(command, steps)
    before_steps = watched.measure_cpu_s(until=steps[0]["start"])
    after_steps = watched.measure_cpu_s(until=steps[-1]["end"])
    total = watched.measure_cpu_s()
    return {
        "CPU seconds": round(total, 2),
        "until step 1": round(before_steps, 2),
        "in steps": round(after_steps - before_steps, 2),
        "last step to exit": round(total - after_steps, 2),
        "wall seconds": watched.measure().seconds,
        "computed tokens": sum(step["tokens"] for step in steps),
        "peak memory, MiB": round(watched.peak_resident_bytes / 2**20),
        "optimizer state, MiB": round(max(step["state_bytes"] for step in steps) / 2**20),
    }


def check_steps(command: TrainCommand, steps: Sequence[Step]) -> None:
    """Exits if a command didn't do the work that it's compared on."""
    expected = {"trained": TRAINED_PARAMETERS[command.method], "threads": 1, "on_ray": command.on_ray}
    found = [{name: step[name] for name in expected} for step in steps]
    if found != [expected] * command.num_steps:
        raise SystemExit(f"{command.name} should take {command.num_steps} steps with {expected}, but took {found}.")


def compute_loss(folder: Path, rows: Sequence[AlpacaRow]) -> float:
    """Returns a model's loss per answer token."""
    import torch
    from transformers import AutoModelForCausalLM, logging

    logging.disable_progress_bar()
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32).requires_grad_(False)
    total = 0.0
    for row in rows:
        ids = torch.tensor([row.prompt_ids + row.answer_ids[:-1]])
        logits = model(ids, logits_to_keep=len(row.answer_ids)).logits[0]
        total += torch.nn.functional.cross_entropy(logits, torch.tensor(row.answer_ids), reduction="sum").item()
    return total / sum(len(row.answer_ids) for row in rows)


def warm_up(lmflow_python: str | None = None, llamafactory_python: str | None = None) -> dict[str, str]:
    """Imports each tool's trainer, so that its code is compiled and in the page cache. Returns their versions."""
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    compileall.compile_dir(ROOT / "raylm", quiet=1)  # it imports most of its modules lazily
    trainers = {
        "raylm": (sys.executable, "raylm.trainer.main"),
        "LMFlow": (lmflow_python, "lmflow.pipeline.auto_pipeline"),
        "LLaMA-Factory": (llamafactory_python, "llamafactory.train.tuner"),
    }
    versions = {}
    for tool, (python, module) in trainers.items():
        if python:
            output = subprocess.check_output([python, "-c", VERSIONS_PROGRAM, module], text=True)
            versions[tool] = output.splitlines()[-1]
        else:
            versions[tool] = "skipped, because no installation was named"
        print(f"{tool}: {versions[tool]}", flush=True)
    return versions


def compare_with_lmflow(costs: Mapping[str, Sequence[dict[str, float]]]) -> dict[str, object]:
    """Returns the rounds of raylm's and LMFlow's LoRA commands, and the medians of their ratios."""
    ratios = {}
    rounds = {}
    for column, data in product(("CPU seconds", "peak memory, MiB"), ("short rows", "all lengths")):
        quantity = f"{column}, {data}"
        sides = {tool: costs[f"LoRA, {data}: {tool}"] for tool in ("raylm", "LMFlow")}
        rounds[quantity] = summarize_rounds(sides, itemgetter(column))
        pairs = zip(*rounds[quantity].values(), strict=True)
        ratios[f"raylm / LMFlow, LoRA: {quantity}"] = median(ours / theirs for ours, theirs in pairs)
    return {**ratios, "rounds": rounds}


def parse_options() -> argparse.Namespace:
    """Returns the options. Installations default to environment variables, which keeps paths out of stored results."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--data", type=Path, required=True, help="a JSON file of Alpaca rows")
    parser.add_argument("--rows", type=int, default=NUM_SHORT_ROWS, help="the number of short rows")
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS, help="for raylm's and LMFlow's LoRA commands")
    parser.add_argument("--other-rounds", type=int, default=1, help="for Ray Train, LLaMA-Factory and LISA")
    installations = {
        "LMFLOW_PYTHON": "the interpreter that has LMFlow",
        "LMFLOW_SCRIPT": "LMFlow's examples/finetune.py",
        "LLAMAFACTORY_PYTHON": "the interpreter that has LLaMA-Factory",
    }
    for variable, meaning in installations.items():
        flag = "--" + variable.lower().replace("_", "-")
        default = os.environ.get(variable) or None
        parser.add_argument(flag, type=os.path.abspath, default=default, help=f"{meaning} (default: ${variable})")
    options = parser.parse_args()
    if bool(options.lmflow_python) != bool(options.lmflow_script):
        parser.error("LMFlow needs both --lmflow-python and --lmflow-script.")
    return options


def main() -> None:
    """Lets the commands take turns, and prints their medians."""
    options = parse_options()
    model = download_model()
    short, mixed, held_out = split_rows(read_rows(options.data, model), options.rows)
    result: dict[str, object] = {**warm_up(options.lmflow_python, options.llamafactory_python)}
    for data in (short, mixed):
        result[data.name] = data.summary
    result["held-out loss before training"] = f"{compute_loss(model, held_out):.3f}"
    losses: dict[str, str] = {}

    def measure(command: TrainCommand) -> dict[str, float]:
        with tempfile.TemporaryDirectory() as scratch:
            write_inputs(Path(scratch), command.data, model)
            measured = run_command(command, Path(scratch))
            if command.name not in losses:
                losses[command.name] = f"{compute_loss(Path(scratch, EXPORT), held_out):.3f}"
                print(f"{command.name}: held-out loss {losses[command.name]}", flush=True)
        return measured

    commands = list_commands(short, mixed, options)
    costs: dict[str, list[dict[str, float]]] = {command.name: [] for command in commands}
    for is_headline, num_rounds in ((False, options.other_rounds), (True, options.rounds)):
        sides = {command.name: partial(measure, command) for command in commands if command.is_headline == is_headline}
        costs |= take_turns(sides, num_rounds)
    for name, rounds in costs.items():
        medians = {column: median(measured[column] for measured in rounds) for column in rounds[0]}
        result[name] = {"runs": len(rounds), **medians, "held-out loss": losses[name]}
    if options.lmflow_python:
        result |= compare_with_lmflow(costs)
    print(json.dumps(result))


if __name__ == "__main__":
    main()
