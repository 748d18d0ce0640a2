"""Trains SmolLM2-135M on 300 real examples with default settings, and scores held-out rows with `raylm evaluate`.

    python benchmarks/defaults.py snips dpo             these cases; `all` runs the whole table
    python benchmarks/defaults.py snips --factor 1/3    a third of the default rate, compared with the default run
    python benchmarks/defaults.py                       only prepares the data and prints the results so far

A case sets only its data, system prompt, method and objective. Online cases add a reward, and save time with
`max_tokens` and `max_steps`. SFT cases also take the quickstart's knowledge quiz, to show forgetting. Finished runs and
results stay in the work folder and are reused, so delete a case's entries in runs/ and results/ to repeat it.
measure.py lists the datasets. The last line of stdout is one JSON object.
"""

import argparse
import json
import os
import random
import re
import subprocess
import sys
from contextlib import chdir
from dataclasses import dataclass, field
from fractions import Fraction
from pathlib import Path
from typing import Any

import pandas as pd
import yaml

sys.path.insert(0, str(Path(__file__).parents[1]))
import benchmarks  # noqa: F401  (ignores running Ray clusters)
import raylm
from raylm.evaluation.comparison.report import TaskResult
from raylm.evaluation.comparison.table import build_results_table, format_metric
from raylm.runs.attempts import read_attempts
from raylm.storage.files import write_atomically

ROOT = Path(__file__).resolve().parents[1]
PUBLISHED = ROOT / "benchmarks/results/defaults.json"
NUM_TRAIN_ROWS = 300
NUM_E2E_TEST_ROWS = 100
TOPIC_WORDS = {
    "card_arrival": "delivery",
    "exchange_rate": "currency",
    "request_refund": "refund",
    "passcode_forgotten": "login",
}
TOPIC_PROMPT = 'Message: "{}"\nIs its topic delivery, currency, refund or login? Answer in one word.'
FACTORS = {"1": "", "1/3": "-third-rate", "3": "-triple-rate"}
"""Learning rate factor -> suffix of the run's name."""
COLUMNS = ("learning rate", "test rows", "score (95% interval)", "compared with", "change", "knowledge quiz", "commit")


@dataclass(frozen=True)
class Dataset:
    """A folder of prepared rows, and how to train and score a model on them."""

    name: str
    system: str | None
    metrics: tuple[str, ...]
    max_tokens: int = 20
    columns: dict[str, str] = field(default_factory=dict)
    model: str = "HuggingFaceTB/SmolLM2-135M-Instruct"
    reward: dict[str, str] | None = None


@dataclass(frozen=True)
class Case:
    """A training run. varies_rate: whether the table also lists it at the other FACTORS."""

    dataset: Dataset
    target: str
    method: str = "lora"
    objective: str = "sft"
    file: str = "train.jsonl"
    varies_rate: bool = False
    max_steps: int | None = None


BANKING = Dataset("banking77", "Name the intent.", ("exact_match",), columns={"prompt": "text", "response": "category"})
SNIPS = Dataset("snips", "Extract.", ("exact_match",), max_tokens=64)
COMVE = Dataset("comve", "Why not?", ("accuracy",))
E2E = Dataset("e2e", "Describe.", ("chrf", "finished"), max_tokens=80, model="HuggingFaceTB/SmolLM2-135M")
TOPICS = Dataset("topics", None, (), max_tokens=16, reward={"path": f"{ROOT}/benchmarks/defaults.py:right_topic"})
SENTIMENT = {"path": "distilbert/distilbert-base-uncased-finetuned-sst-2-english", "label": "POSITIVE"}
OPENINGS = Dataset("openings", None, (), max_tokens=16, model="openai-community/gpt2", reward=SENTIMENT)
CASES = {
    "banking77-lora": Case(BANKING, "80%"),
    "banking77-qlora": Case(BANKING, "80%", method="qlora"),
    "banking77-lisa": Case(BANKING, "80%", method="lisa", varies_rate=True),
    "banking77-full": Case(BANKING, "80%", method="full"),
    "snips": Case(SNIPS, "45%", varies_rate=True),
    "dpo": Case(COMVE, "better", objective="dpo", varies_rate=True),
    "kto": Case(COMVE, "better", objective="kto", file="rated.jsonl"),
    "reward": Case(COMVE, "better", objective="reward"),
    "e2e": Case(E2E, "better chrF, 95% finished"),
    "grpo": Case(TOPICS, "70%", objective="grpo"),
    "raft": Case(OPENINGS, "better", objective="raft", max_steps=30),
}


def main() -> None:
    """Runs the named cases that have no result yet, and prints the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"{', '.join(CASES)} or all")
    parser.add_argument("--factor", choices=FACTORS, default="1", help="multiplies the default learning rate")
    parser.add_argument("--data", type=Path, default=os.environ.get("RAYLM_SHARED"), help="default: RAYLM_SHARED")
    parser.add_argument("--work", type=Path, default=Path.home() / ".cache/raylm-defaults", help="default: %(default)s")
    options = parser.parse_args()
    if unknown := sorted(set(options.cases) - {*CASES, "all"}):
        parser.error(f"unknown case {unknown[0]}. Use {', '.join(CASES)} or all.")
    if not options.data:
        parser.error("set RAYLM_SHARED to the folder with the datasets.")
    data = options.data.resolve()
    (options.work / "results").mkdir(parents=True, exist_ok=True)
    with chdir(options.work):
        prepare_data(data)
        runs = list_runs() if "all" in options.cases else [(name, options.factor) for name in options.cases]
        for name, factor in runs:
            run_case(name, "1")  # the baseline for other factors
            run_case(name, factor)
        print(json.dumps(build_table()))


def list_runs() -> list[tuple[str, str]]:
    """Returns the case and rate factor for each row of the table."""
    return [
        (name, factor)
        for name, case in CASES.items()
        for factor in FACTORS
        if factor == "1" or case.varies_rate or _locate_result(name, factor).is_file()
    ]


def build_table() -> dict[str, dict[str, str]]:
    """Returns the work folder's results. Other rows keep their published result, or are marked as not run."""
    published = json.loads(PUBLISHED.read_text())["result"] if PUBLISHED.is_file() else {}
    table = {}
    for name, factor in list_runs():
        file = _locate_result(name, factor)
        cells = published.get(file.stem, {"score (95% interval)": "not run"})
        if file.is_file():
            cells = json.loads(file.read_text())
        target = CASES[name].target if factor == "1" else "not better"
        table[file.stem] = {"target": target, **dict.fromkeys(COLUMNS, ""), **cells}
    return table


def run_case(name: str, factor: str) -> None:
    """Trains and evaluates a case, unless it already has a result."""
    file = _locate_result(name, factor)
    if file.is_file():
        return
    case = CASES[name]
    dataset = case.dataset
    run = f"runs/{file.stem}"
    rate = None
    against = None if case.objective == "reward" else dataset.model
    if factor != "1":
        against = f"runs/{name}"
        rate = _read_rate(against) * Fraction(factor)
    commit = _train(case, run, rate)
    test_file = f"data/{dataset.name}/test.jsonl"
    scoring: dict[str, object] = {"metrics": dataset.metrics, "max_tokens": dataset.max_tokens}
    if dataset.reward:
        scoring = {"rewards": [dataset.reward]}
    results = _evaluate(run, against, dataset.name, data=test_file, **scoring)
    cells = {
        "learning rate": f"{_read_rate(run):.2g}",
        "test rows": f"{results[0].rows:,}",
        "score (95% interval)": "; ".join(map(_describe_score, results)),
        "compared with": Path(against or "chance").name,
        "change": "; ".join(map(_describe_change, results)),
        "commit": commit,
    }
    if case.objective == "sft":  # multiple choice, so it starts no engine
        (quiz,) = _evaluate(run, dataset.model, "quiz", tasks="data/quiz.yaml", find_near_duplicates=False)
        cells["knowledge quiz"] = _describe_change(quiz)
    write_atomically(file, json.dumps(cells))


def prepare_data(source: Path) -> None:
    """Writes the rows to data/, unless they're already there."""
    quiz_file = Path("data/quiz.yaml")
    if quiz_file.is_file() and all(Path("data", case.dataset.name).is_dir() for case in CASES.values()):
        return
    for case in CASES.values():
        Path("data", case.dataset.name).mkdir(parents=True, exist_ok=True)
    script = ROOT / "examples/banking77/prepare.py"
    subprocess.run([sys.executable, script, source / "banking77"], cwd="data/banking77", check=True)
    _write_rows("snips/train", read_slots(source / "snips/train_GetWeather.json")[:NUM_TRAIN_ROWS])
    _write_rows("snips/test", read_slots(source / "snips/validate_GetWeather.json"))
    pairs = _read_pairs(source / "comve/dev.csv")[:NUM_TRAIN_ROWS]
    rated = [
        {"prompt": pair["prompt"], "completion": pair["chosen" if index % 2 else "rejected"], "label": bool(index % 2)}
        for index, pair in enumerate(pairs)
    ]
    _write_rows("comve/train", pairs)
    _write_rows("comve/rated", rated)
    _write_rows("comve/test", _read_pairs(source / "comve/test.csv"))
    # One description per input, so that no test input is trained on.
    frame = pd.read_csv(source / "e2e/devset.csv").groupby("mr").sample(random_state=0).sample(frac=1, random_state=0)
    descriptions = [{"prompt": row.mr, "response": row.ref} for row in frame.itertuples()]
    _write_rows("e2e/train", descriptions[:NUM_TRAIN_ROWS])
    _write_rows("e2e/test", descriptions[NUM_TRAIN_ROWS:][:NUM_E2E_TEST_ROWS])
    _write_rows("topics/train", _read_topics(source / "banking77/train.csv", NUM_TRAIN_ROWS))
    _write_rows("topics/test", _read_topics(source / "banking77/test.csv", 100))
    openings = _read_openings(source / "llamafactory-demo/c4_demo.jsonl")
    _write_rows("openings/train", openings[:NUM_TRAIN_ROWS])
    _write_rows("openings/test", openings[NUM_TRAIN_ROWS:][:100])
    quiz = yaml.safe_load((ROOT / "examples/tasks.yaml").read_text())["tasks"]["knowledge"]
    Path("data/quiz.jsonl").write_bytes((ROOT / "examples" / quiz["data"]).read_bytes())
    quiz_file.write_text(yaml.safe_dump({"tasks": {"knowledge": {**quiz, "data": "quiz.jsonl"}}}))


def right_topic(completions: list[str], answer: list[str]) -> list[float]:
    """Rewards a completion that names the right topic and no other."""
    named = [[word for word in TOPIC_WORDS.values() if word in text.lower()] for text in completions]
    return [float(words == [topic]) for words, topic in zip(named, answer, strict=True)]


def read_slots(file: Path) -> list[dict[str, Any]]:
    """Returns Snips' weather requests, each with its slots as the response."""
    return [
        {
            "prompt": "".join(part["text"] for part in row["data"]),
            "response": {part["entity"]: part["text"].strip() for part in row["data"] if "entity" in part},
        }
        for row in json.loads(file.read_bytes())["GetWeather"]
    ]


def _locate_result(name: str, factor: str) -> Path:
    return Path(f"results/{name}{FACTORS[factor]}.json")


def _read_rate(run: str) -> float:
    return read_attempts(Path(run))[-1].load_config().optimizer.peak_rate


def _train(case: Case, run: str, rate: float | None) -> str:
    """Trains unless the run has already finished, and returns the commit that trained it."""
    marker = Path(run, "commit.txt")
    if not marker.is_file():
        commit = subprocess.check_output(["git", "rev-parse", "--short=8", "HEAD"], cwd=ROOT, text=True)
        dataset = case.dataset
        source = {"path": f"data/{dataset.name}/{case.file}", "columns": dataset.columns}
        config = {
            "model": {"path": dataset.model},
            "data": {"train": source, "system": dataset.system},
            "training": {"method": case.method, "max_steps": case.max_steps},
            "objective": {"name": case.objective},
            "optimizer": {"learning_rate": rate or "auto"},
            "run": {"output": run, "overwrite": True},
        }
        if dataset.reward:
            config["rollout"] = {"rewards": [dataset.reward], "max_tokens": dataset.max_tokens}
        config_file = Path(f"{Path(run).name}.yaml")
        config_file.write_text(yaml.safe_dump(config))
        subprocess.run([sys.executable, "-m", "raylm.cli", "train", config_file], check=True)
        marker.write_text(commit.strip())
    return marker.read_text()


def _evaluate(run: str, against: str | None, folder: str, **settings: object) -> list[TaskResult]:
    """Runs `raylm evaluate`. Cases that share a folder reuse the base model's scores."""
    evaluation = raylm.evaluate({"model": run, "against": against, "output": f"evals/{folder}", **settings})
    print(evaluation, flush=True)
    return evaluation.results


def _describe_score(result: TaskResult) -> str:
    *_, score = result.scores.values()
    value, low, high = (format_metric(result.metric, number) for number in (score.value, score.low, score.high))
    return f"{result.metric} {value} ({low} to {high})"


def _describe_change(result: TaskResult) -> str:
    *_, old, new, _, interval, verdict = build_results_table([result])[1]
    return f"{old} → {new} ({interval}), {verdict}"


def _read_pairs(file: Path) -> list[dict[str, Any]]:
    return [
        {
            "prompt": [{"role": "user", "content": row["Incorrect Statement"]}],
            "chosen": [{"role": "assistant", "content": row["Right Reason1"]}],
            "rejected": [{"role": "assistant", "content": row["Confusing Reason1"]}],
        }
        for row in pd.read_csv(file, keep_default_na=False).to_dict("records")
    ]


def _read_topics(file: Path, count: int) -> list[dict[str, str]]:
    rows = [row for row in pd.read_csv(file).to_dict("records") if row["category"] in TOPIC_WORDS]
    return [
        {"prompt": TOPIC_PROMPT.format(row["text"].strip()), "answer": TOPIC_WORDS[row["category"]]}
        for row in random.Random(0).sample(rows, count)
    ]


def _read_openings(file: Path) -> list[dict[str, str]]:
    """Returns the first four words of sentences from web pages, shuffled and without duplicates."""
    text = " ".join(pd.read_json(file, lines=True)["text"])
    openings = sorted(set(re.findall(r"[.!?] ((?:I|It|The|This)(?: \w+){3}) ", text)))
    random.Random(0).shuffle(openings)
    return [{"text": opening} for opening in openings]


def _write_rows(name: str, rows: list[dict[str, Any]]) -> None:
    Path(f"data/{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


if __name__ == "__main__":
    main()
