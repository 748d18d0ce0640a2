"""Compares a sweep with Transformers' hyperparameter search on SmolLM2-135M, and counts a LISA sweep's checkpoints.

    python benchmarks/sweep_vs_transformers.py --data alpaca_en_demo.json [--rounds 3] [--lisa-rounds 1]

Each sweep tries six learning rates, one at a time, and ends with its best validation's model, merged and saved. A trial
takes 20 steps on the file's shortest rows, with whole_command.py's settings and conditions, and validates on two other
rows after every fifth step. The sides shuffle the rows and initialize LoRA differently, so their scores differ.

The peer is `Trainer.hyperparameter_search` with Optuna, in one process and without pruning. It saves only the adapter,
and only when a trial improves. It pads its batches, while raylm computes the system prompt, nearly half of a row, once
per step. With `--batch-size 1`, both compute the same rows in full.

LISA has no peer. Its time spent saving includes any wait for Tune's decision after a save, but not a wait for a
background write at a trial's end. The pauses after validations include both: they last from each score until the next
step or the trial's end. How many checkpoints a sweep writes depends on the order of its trials, so the scores are also
replayed in every order. That mean is left out if replaying the actual order doesn't give the measured count.

To compare commits, name another checkout with `--raylm`. The last line of stdout is one JSON object, with every score.

On any device, raylm starts Ray and checks the model first, which matters less in longer trials. Its steps have no
padding and skip the output layer on prompts, which only saves time on a fully used device.
"""

import argparse
import compileall
import json
import math
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import permutations
from operator import attrgetter
from pathlib import Path
from statistics import fmean, median

sys.path.insert(0, str(Path(__file__).parents[1]))
from benchmarks import whole_command
from benchmarks.rounds import NUM_ROUNDS, ROOT, summarize_rounds, take_turns
from benchmarks.whole_command import MODEL, AlpacaRow, Method, TrainCommand, TrainingSet

PEER = "Transformers"
NUM_STEPS = 20
EVAL_INTERVAL_STEPS = 5
NUM_EVAL_ROWS = 2
RATE_FACTORS = (0.25, 0.5, 1, 2, 4, 8)
"""The trials' learning rates, relative to whole_command.py's."""
MODELS = {"raylm": "out/best/export", PEER: "out/merged"}
PEER_SCORES = "scores.json"
Scores = dict[str, list[float]]
"""Each trial's validation losses by learning rate, in the order in which they were measured."""


@dataclass(frozen=True)
class Sweep:
    """What a finished sweep has cost and found."""

    costs: dict[str, float]
    scores: Scores


def list_rates(method: Method) -> list[float]:
    """Returns the trials' learning rates."""
    return [factor * whole_command.LEARNING_RATES[method] for factor in RATE_FACTORS]


def write_inputs(folder: Path, method: Method, data: TrainingSet, held_out: Sequence[AlpacaRow]) -> None:
    """Writes the rows that both sides read, and raylm's sweep."""
    for name, rows in {"train": data.rows, "eval": held_out}.items():
        chats = [
            [{"role": "user", "content": row.question}, {"role": "assistant", "content": row.answer}] for row in rows
        ]
        (folder / f"{name}.jsonl").write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in chats))
    base: dict[str, object] = {
        "model": MODEL,
        "data": {"train": "train.jsonl", "eval": "eval.jsonl"},
        "training": {
            "method": method.lower(),
            "precision": "fp32",
            "num_epochs": 1,
            "global_batch_size": data.rows_per_step,
            "eval_interval_steps": EVAL_INTERVAL_STEPS,
        },
        "schedule": {"name": "linear", "warmup_steps": 0},
    }
    if method == "LISA":
        base["lisa"] = {"interval_steps": EVAL_INTERVAL_STEPS}
    space = {"optimizer.learning_rate": {"choice": list_rates(method)}}
    sweep = {"base": base, "space": space, "search": "grid", "max_concurrent_trials": 1, "output": "out"}
    (folder / "sweep.yaml").write_text(json.dumps(sweep))


def search_with_transformers(batch_size: int) -> None:
    """Runs the peer's LoRA sweep on the rows in the working directory."""
    import optuna
    import torch
    from peft import LoraConfig, PeftModel, get_peft_model
    from transformers import AutoModelForCausalLM, AutoTokenizer, DataCollatorForSeq2Seq, Trainer, TrainingArguments

    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    load_model = partial(AutoModelForCausalLM.from_pretrained, MODEL, dtype=torch.float32)
    lora = partial(LoraConfig, r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM")
    rates = list_rates("LoRA")

    def encode(line: str) -> dict[str, list[int]]:
        question, answer = json.loads(line)["messages"]
        prompt = tokenizer.apply_chat_template([question], add_generation_prompt=True, tokenize=False)
        prompt_ids = tokenizer.encode(prompt)
        answer_ids = tokenizer.encode(answer["content"] + tokenizer.eos_token)
        return {"input_ids": prompt_ids + answer_ids, "labels": [-100] * len(prompt_ids) + answer_ids}

    arguments = TrainingArguments(
        "out",
        num_train_epochs=1,
        per_device_train_batch_size=batch_size,
        eval_strategy="steps",
        eval_steps=EVAL_INTERVAL_STEPS,
        save_strategy="best",
        metric_for_best_model="loss",
        save_only_model=True,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
    )
    trainer = Trainer(
        model_init=lambda: get_peft_model(load_model(), lora()),
        args=arguments,
        train_dataset=[encode(line) for line in Path("train.jsonl").read_text().splitlines()],
        eval_dataset=[encode(line) for line in Path("eval.jsonl").read_text().splitlines()],
        data_collator=DataCollatorForSeq2Seq(tokenizer),
    )
    storage = optuna.storages.InMemoryStorage()
    trainer.hyperparameter_search(
        lambda trial: {"learning_rate": trial.suggest_categorical("learning_rate", rates)},
        n_trials=len(rates),
        backend="optuna",
        sampler=optuna.samplers.GridSampler({"learning_rate": rates}, seed=0),
        pruner=optuna.pruners.NopPruner(),
        storage=storage,
    )
    trials = optuna.load_study(study_name=None, storage=storage).trials
    # The search returns the trial with the best last score, but raylm exports the best of all validations.
    _, number, step = min(
        (score, trial.number, step) for trial in trials for step, score in trial.intermediate_values.items()
    )
    best = PeftModel.from_pretrained(load_model(), f"out/run-{number}/checkpoint-{step}")
    best.merge_and_unload().to(torch.bfloat16).save_pretrained(MODELS[PEER])
    tokenizer.save_pretrained(MODELS[PEER])
    scores = {f"{trial.params['learning_rate']:g}": list(trial.intermediate_values.values()) for trial in trials}
    Path(PEER_SCORES).write_text(json.dumps(scores))


def run_sweep(tool: str, method: Method, data: TrainingSet, held_out: Sequence[AlpacaRow], checkout: Path) -> Sweep:
    """Runs a side's command in a new folder. Exits if it didn't do all the work, or ran another checkout's code."""
    if tool == PEER:
        words = [sys.executable, str(Path(__file__).resolve()), "--peer", f"--batch-size={data.rows_per_step}"]
    else:
        words = ["env", f"PYTHONPATH={whole_command.OBSERVER}:{checkout}", sys.executable, "-m", "raylm.cli"]
        words += ["sweep", "sweep.yaml"]
    command = TrainCommand(tool, method, data, shlex.join(words), len(RATE_FACTORS) * NUM_STEPS, on_ray=tool != PEER)
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        write_inputs(folder, method, data, held_out)
        costs = whole_command.run_command(command, folder)
        if tool == PEER:
            scores = json.loads((folder / PEER_SCORES).read_text())
        else:
            used = {json.loads(line)["raylm"] for line in (folder / whole_command.STEPS).read_text().splitlines()}
            if used != {str(checkout / "raylm/__init__.py")}:
                raise SystemExit(f"The trials should run the code in {checkout}, but ran {used}.")
            trials = sorted(folder.glob("out/trials/*"))
            scores = read_scores(trials)
            costs |= measure_saving(trials)
        if [len(losses) for losses in scores.values()] != [NUM_STEPS // EVAL_INTERVAL_STEPS] * len(RATE_FACTORS):
            raise SystemExit(f"{command.name} should validate every {EVAL_INTERVAL_STEPS} steps, but has {scores}.")
        costs["best score"] = min(min(losses) for losses in scores.values())
        costs["saved model's loss"] = whole_command.compute_loss(folder / MODELS[tool], held_out)
    return Sweep(costs, scores)


def read_scores(trials: Iterable[Path]) -> Scores:
    """Returns the validation losses in the trials' run directories."""
    from raylm.runs.metrics import read_metrics

    scores = {}
    for trial in trials:
        rate = json.loads((trial / "trial.json").read_text())["settings"]["optimizer.learning_rate"]
        scores[f"{rate:g}"] = [line["eval/loss"] for line in read_metrics(trial) if "eval/loss" in line]
    return scores


def measure_saving(trials: Iterable[Path]) -> dict[str, float]:
    """Returns how many checkpoints the trials wrote, and how long training waited, in wall time."""
    from raylm.reports.run_report import sum_phase_seconds
    from raylm.runs.events import Phase, read_events
    from raylm.runs.metrics import read_metrics

    num_checkpoints = 0
    saving_s = 0.0
    paused_s = 0.0
    for trial in trials:
        events = read_events(trial)
        metrics = read_metrics(trial)
        starts = [event for event in events if event["kind"] in ("PhaseStart", "AttemptEnd")]
        num_checkpoints += sum(start["phase"] == Phase.SAVING for start in starts)
        saving_s += sum_phase_seconds(events, metrics).get(Phase.SAVING, 0.0)
        pause_ends = [start["time"] for start in starts if start["phase"] in (Phase.TRAINING, Phase.DONE)]
        for scored in (line["time"] for line in metrics if "eval/loss" in line):
            paused_s += min(end for end in pause_ends if end >= scored) - scored
    return {"checkpoints": num_checkpoints, "seconds saving": saving_s, "seconds paused after validations": paused_s}


def count_records(trials: Iterable[Sequence[float]]) -> int:
    """Returns how many checkpoints these trials write in turn, if only a score that beats all earlier ones is saved."""
    best = math.inf
    num_records = 0
    for losses in trials:
        for loss in losses:
            num_records += loss < best
            best = min(best, loss)
    return num_records


def summarize_checkpoints(sweep: Sweep) -> dict[str, float]:
    """Returns the checkpoints per validation: as measured, and over all orders if the replay agrees with that."""
    trials = list(sweep.scores.values())
    num_validations = sum(map(len, trials))
    summary = {"LISA: checkpoints per validation, as run": sweep.costs["checkpoints"] / num_validations}
    if count_records(trials) == sweep.costs["checkpoints"]:
        mean = fmean(map(count_records, permutations(trials)))
        summary["LISA: checkpoints per validation, mean over all orders (target: at most 0.5)"] = mean / num_validations
    return summary


def warm_up(checkout: Path) -> str:
    """Compiles and imports both sides' code, and returns their versions."""
    versions = whole_command.warm_up()["raylm"]
    compileall.compile_dir(checkout / "raylm", quiet=1)
    subprocess.run([sys.executable, "-c", "import optuna, ray.data, ray.tune, transformers.trainer"], check=True)
    return versions


def parse_options() -> argparse.Namespace:
    """Returns the options."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--data", type=Path, help="a JSON file of Alpaca rows (required)")
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS, help="for LoRA; 0 skips it")
    parser.add_argument("--lisa-rounds", type=int, default=1, help="0 skips LISA")
    parser.add_argument("--batch-size", type=int, default=2, help="rows per step")
    parser.add_argument("--raylm", type=Path, default=ROOT, help="the checkout to measure (default: this one)")
    parser.add_argument("--peer", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.data and not options.peer:
        parser.error("--data is required.")
    return options


def main() -> None:
    """Lets the sweeps take turns, and prints their medians and scores."""
    options = parse_options()
    if options.peer:
        search_with_transformers(options.batch_size)
        return
    rows = sorted(whole_command.read_rows(options.data, whole_command.download_model()), key=attrgetter("num_tokens"))
    num_rows = NUM_STEPS * options.batch_size
    data = TrainingSet("shortest rows", rows[:num_rows], options.batch_size)
    checkout = options.raylm.resolve()
    run = partial(run_sweep, data=data, held_out=rows[num_rows : num_rows + NUM_EVAL_ROWS], checkout=checkout)
    result: dict[str, object] = {"raylm": warm_up(checkout), "each trial": data.summary}
    lisa = take_turns({"raylm": partial(run, "raylm", "LISA")}, options.lisa_rounds)
    lora = take_turns({tool: partial(run, tool, "LoRA") for tool in MODELS}, options.rounds)
    if options.lisa_rounds:
        result |= summarize_checkpoints(lisa["raylm"][0])
    if options.rounds:
        seconds = summarize_rounds(lora, lambda sweep: sweep.costs["CPU seconds"])
        ratio = median(ours / theirs for ours, theirs in zip(*seconds.values(), strict=True))
        result[f"raylm / {PEER}, LoRA: CPU seconds (target: below 1)"] = ratio
        result["rounds"] = {"CPU seconds": seconds}
    scores = {}
    for method, sides in {"LoRA": lora, "LISA": lisa}.items():
        for tool, sweeps in sides.items():
            if sweeps:
                medians = {column: median(sweep.costs[column] for sweep in sweeps) for column in sweeps[0].costs}
                result[f"{method}: {tool}"] = {"runs": len(sweeps), **medians}
                scores[f"{method}: {tool}"] = [sweep.scores for sweep in sweeps]
    print(json.dumps(result | {"scores": scores}))


if __name__ == "__main__":
    main()
