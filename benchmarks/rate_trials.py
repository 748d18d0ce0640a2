"""The cases in model_rates.py, and how one of their trials is trained, scored and stored.

A trial is identified by its case and its settings, with numbers in place of `auto`. So when a default changes, any
stored trial that happens to match the new rule is reused. Each trial gets its own file, so processes and branches never
write to the same one.
"""

import json
import random
import shutil
import time
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

import pandas as pd
import yaml
from pydantic import TypeAdapter

import raylm
from benchmarks.defaults import BANKING, ROOT, SNIPS, Dataset, read_slots
from benchmarks.measure import machine
from raylm.config.train import TrainConfig
from raylm.config.trainer import METHODS, LisaConfig
from raylm.data.snapshots.objects import load_with_objects
from raylm.errors import DivergenceError
from raylm.optim.learning_rate import StepNoise, choose_learning_rate
from raylm.storage.files import write_atomically
from raylm.training.data.steps import MIN_STEPS, choose_batch_size
from raylm.training.run import run_training
from raylm.utils.keys import compute_key

NUM_VALIDATION_ROWS = 100
NUM_TEST_ROWS = 150
TYPICAL_ROW_TOKENS = 50

Row = dict[str, Any]


@dataclass(frozen=True)
class Model:
    """A model on the Hub. Its hidden size is listed here so that printing the results needs no download."""

    path: str
    width: int


@dataclass(frozen=True)
class Case:
    """A model, a task and the number of training rows."""

    name: str
    model: Model
    dataset: str
    num_train_rows: int = 100


@dataclass(frozen=True)
class Settings:
    """What can differ between a case's trials. `overrides` has any other settings, as dotted keys."""

    method: str
    learning_rate: float
    batch_size: int
    num_steps: int
    seed: int = 0
    overrides: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class Result:
    """A finished trial.

    Attributes:
        validation_loss: Nats per token after the last step, or None if the trial diverged. The same for `test_loss`.
        answers: One character per test row: 1 for an exact match, and 0 otherwise.
        cpu_s: CPU seconds for training and scoring.
        quiz: Like `answers`, for the quickstart's knowledge quiz. Empty if the trial didn't take it.
    """

    case: Case
    settings: Settings
    validation_loss: float | None
    test_loss: float | None
    answers: str
    cpu_s: int
    commit: str
    machine: str
    quiz: str = ""

    @property
    def accuracy(self) -> float:
        """The fraction of test rows that it got right."""
        return self.answers.count("1") / len(self.answers)


@dataclass(frozen=True)
class Store:
    """A folder with one JSON file per finished trial."""

    folder: Path

    def read(self, case: Case, settings: Settings) -> Result | None:
        """Returns a trial's result, or None if it hasn't been run."""
        file = self.folder / f"{name_trial(case, settings)}.json"
        return _RESULT.validate_json(file.read_bytes()) if file.is_file() else None

    def write(self, result: Result) -> None:
        """Stores a result."""
        self.folder.mkdir(parents=True, exist_ok=True)
        file = self.folder / f"{name_trial(result.case, result.settings)}.json"
        write_atomically(file, json.dumps(asdict(result), indent=1) + "\n")


_RESULT = TypeAdapter(Result)
DATASETS = {SNIPS.name: replace(SNIPS, max_tokens=48), BANKING.name: replace(BANKING, max_tokens=14)}
"""The longest right answers have 43 and 11 tokens."""
SMOLLM2 = Model("HuggingFaceTB/SmolLM2-135M-Instruct", width=576)
PYTHIA = Model("EleutherAI/pythia-160m", width=768)
GRANITE = Model("ibm-granite/granite-4.0-350m", width=1024)
PYTHIA_70M = Model("EleutherAI/pythia-70m", width=512)
GPT2 = Model("openai-community/gpt2", width=768)
WEIGHT_RMS = {SMOLLM2: 0.1526, PYTHIA: 0.02317, GRANITE: 0.02018, PYTHIA_70M: 0.02464, GPT2: 0.1295}
"""From `measure_weight_rms`."""
_CASES = [
    Case("pythia-snips", PYTHIA, SNIPS.name),
    Case("pythia-banking", PYTHIA, BANKING.name),
    Case("smollm2-snips", SMOLLM2, SNIPS.name),
    Case("smollm2-banking", SMOLLM2, BANKING.name),
    Case("granite-snips", GRANITE, SNIPS.name),
    Case("granite-banking", GRANITE, BANKING.name),
    Case("granite-banking-400", GRANITE, BANKING.name, num_train_rows=400),  # Snips has too few rows
    # These were added after the rule for small batches, to test it on small weights and on large ones.
    Case("pythia70m-banking", PYTHIA_70M, BANKING.name),
    Case("pythia70m-snips", PYTHIA_70M, SNIPS.name),
    Case("gpt2-banking", GPT2, BANKING.name),
]
CASES = {case.name: case for case in _CASES}


def choose_defaults(case: Case, method: str = "lora", *, is_large_batch: bool = False) -> Settings:
    """Returns the batch size and rate that `raylm train` would choose today, or the rate that a large batch gets."""
    batch_size = choose_batch_size(case.num_train_rows, TYPICAL_ROW_TOKENS)
    noise = None if is_large_batch else StepNoise(batch_size, lambda: WEIGHT_RMS[case.model])
    rate = choose_learning_rate(method, "sft", "adamw", case.model.width, noise)
    overrides = {"lisa.interval_steps": LisaConfig().interval_steps} if METHODS[method].rotates_blocks else {}
    return Settings(method, rate, batch_size, MIN_STEPS, overrides=overrides)


def name_trial(case: Case, settings: Settings) -> str:
    """Returns a file name that's unique to a trial."""
    key = compute_key(asdict(case), asdict(settings))
    return f"{case.name}-{settings.method}-{settings.learning_rate:g}-{key[:8]}"


def run_trial(case: Case, settings: Settings, *, data: Path, folder: Path, commit: str) -> Result:
    """Trains and scores a trial in this process. `folder` holds its files, and is deleted if all goes well."""
    started_s = time.process_time()
    shutil.rmtree(folder, ignore_errors=True)
    _write_splits(case, data, folder)
    quiz = ""
    try:
        metrics = _train(case, settings, folder)
        validation_loss = metrics["eval/validation/loss"]
        test_loss = metrics["eval/test/loss"]
        answers = _grade_answers(DATASETS[case.dataset], folder)
        if case.model == GRANITE:
            quiz = _grade_quiz(folder)
    except DivergenceError:
        validation_loss = None
        test_loss = None
        answers = "0" * NUM_TEST_ROWS
    shutil.rmtree(folder)
    cpu_s = round(time.process_time() - started_s)
    return Result(case, settings, validation_loss, test_loss, answers, cpu_s, commit, machine(), quiz)


def _write_splits(case: Case, data: Path, folder: Path) -> None:
    """Writes disjoint splits. All of a dataset's cases get the same test and validation rows."""
    rows = _READERS[case.dataset](data)
    distinct_rows = list({row["prompt"].lower(): row for row in rows}.values())
    random.Random(0).shuffle(distinct_rows)
    sizes = {"test": NUM_TEST_ROWS, "validation": NUM_VALIDATION_ROWS, "train": case.num_train_rows}
    folder.mkdir(parents=True)
    for split, size in sizes.items():
        lines = [json.dumps(distinct_rows.pop()) + "\n" for _ in range(size)]
        (folder / f"{split}.jsonl").write_text("".join(lines))


def _read_snips(data: Path) -> list[Row]:
    return read_slots(data / "snips/train_GetWeather.json") + read_slots(data / "snips/validate_GetWeather.json")


def _read_banking(data: Path) -> list[Row]:
    """Returns the training rows for the same ten intents as examples/banking77."""
    frame = pd.read_csv(data / "banking77/train.csv")
    intents = sorted(set(frame["category"]))[::8]
    return [
        {"prompt": row.text.strip(), "response": row.category} for row in frame.itertuples() if row.category in intents
    ]


_READERS = {SNIPS.name: _read_snips, BANKING.name: _read_banking}


def _train(case: Case, settings: Settings, folder: Path) -> dict[str, float]:
    """Trains without Ray, as `raylm train` does on a CPU, and returns the final metrics."""
    config = {
        "model.path": case.model.path,
        "data.train": f"{folder}/train.jsonl",
        "data.eval": [f"{folder}/validation.jsonl", f"{folder}/test.jsonl"],
        "data.system": DATASETS[case.dataset].system,
        "training.method": settings.method,
        "training.global_batch_size": settings.batch_size,
        "training.max_steps": settings.num_steps,
        "training.precision": "fp32",
        "training.eval_on_start": False,
        "training.evals_per_epoch": None,
        "optimizer.learning_rate": settings.learning_rate,
        "cluster.use_gpu": False,
        "run.seed": settings.seed,
        "run.output": f"{folder}/run",
    }
    run = run_training(load_with_objects(TrainConfig, config, settings.overrides), owns_process=True)
    if run.signal or run.stopped:
        raise SystemExit("The trial was stopped, so it has no result.")
    return run.metrics


def _grade_answers(dataset: Dataset, folder: Path) -> str:
    settings = {"data": f"{folder}/test.jsonl", "metrics": ["exact_match"], "max_tokens": dataset.max_tokens}
    return _grade(folder, "exact_match", settings)


def _grade_quiz(folder: Path) -> str:
    quiz = yaml.safe_load((ROOT / "examples/tasks.yaml").read_text())["tasks"]["knowledge"]
    quiz["data"] = str(ROOT / "examples" / quiz["data"])
    (folder / "quiz.yaml").write_text(yaml.safe_dump({"tasks": {"knowledge": quiz}}))
    return _grade(folder, "correct", {"tasks": f"{folder}/quiz.yaml"})


def _grade(folder: Path, column: str, settings: dict[str, object]) -> str:
    """Evaluates the run, and returns 1 for each row that's right, and 0 for the others."""
    config = {
        "model": f"{folder}/run",
        "against": None,
        "backend": "transformers",
        "dtype": "fp32",
        "use_gpu": False,
        "find_near_duplicates": False,
        "output": f"{folder}/evaluation",
    }
    evaluation = raylm.evaluate(config | settings)
    print(evaluation, flush=True)
    matches = evaluation.rows_dataframe.sort_values("id")[column]
    return "".join("1" if is_match else "0" for is_match in matches.eq(True))
