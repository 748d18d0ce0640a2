"""The functions behind the `Converted` entries in changes.py.

They describe earlier releases, so they use literals and import nothing that could change.
"""

import json
import re
from functools import cache
from importlib.resources import files
from typing import Any

from raylm.stored.edits import Tree

_SCHEDULE_FREE_COUNTERS = ("step", "weight_sum", "lr_max")
_COUNTERS = {
    **dict.fromkeys(("adabelief", "adabound", "adamp", "adan", "ademamix", "soap", "yogi"), ("step",)),
    **dict.fromkeys(("schedulefree_adamw", "schedulefree_sgd"), _SCHEDULE_FREE_COUNTERS),
}
_EVENT_KINDS = {
    "num_attempts": "AttemptEnd",
    "precision": "TrainingStart",
    "parameters": "ModelLoaded",
    "phase": "PhaseStart",
    "activity": "Activity",
    "export_percent": "ExportProgress",
}
"""A key -> the kind of event that has it. The first match counts, and all other events are messages."""


def rename_step_counters(checkpoint: Tree) -> None:
    """Format 12 stored some optimizers' group counters as tensors under the counter's own name."""
    if checkpoint["format"] != 12 or not checkpoint["attempts"]:
        return
    counters = _COUNTERS.get(checkpoint["attempts"][-1]["settings"]["optimizer"]["name"], ())
    new_names = {}
    for name in checkpoint["shapes"]:
        parameter, _, slot = name.rpartition("/")
        if name.startswith("optimizer/") and slot in counters:
            new_names[name] = f"{parameter}/group_{slot}:number"
    checkpoint["shapes"] = {new_names.get(name, name): shape for name, shape in checkpoint["shapes"].items()}
    checkpoint["new_names"] = new_names


def add_event_kind(event: Tree) -> None:
    """Format 12's events were only told apart by their keys."""
    if "kind" not in event:
        event["kind"] = next((kind for key, kind in _EVENT_KINDS.items() if key in event), "Message")


def keep_random_search(sweep: Tree) -> None:
    """Before format 15, a sweep that named no search was random, with its own seed. `format` is its trials'."""
    sweep.pop("seed", None)
    search = sweep.get("search", {})
    if sweep.get("format", 15) < 15 and isinstance(search, dict) and search.keys().isdisjoint(("name", "object")):
        sweep["search"] = {"name": "random", **search}


def convert_report_answers(report: Tree) -> None:
    """Format 12 had a plain list of answers for each task."""
    for task, rows in report["answers"].items():
        if isinstance(rows, list):
            report["answers"][task] = _convert_answers(rows)


def convert_run_answers(evaluation: Tree) -> None:
    """Format 12 had one list of answers for all tasks."""
    rows = evaluation.get("answers")
    if isinstance(rows, list):
        evaluation["answers"] = {"all tasks": _convert_answers(rows)} if rows else {}


def add_row_kind(row: Tree) -> None:
    """Rows used to have no kind. Labels were marked, and JSON objects were recognized by their text."""
    if "kind" in row:
        return
    if "label" in row:
        row["kind"] = "labels"
    elif row.keys() & {"exact_match", "correct"} and "choices" not in row and str(row.get("expected")).startswith("{"):
        row["kind"] = "objects"


def rename_best_chrf(row: Tree) -> None:
    """chrF used to be the only score with a best case."""
    if "best_chrf" in row:
        row["best_scores"] = {"chrf": row.pop("best_chrf")}


def complete_settings(attempt: Tree) -> None:
    """Up to format 15, an attempt left out some of its defaults, and didn't say which values were given."""
    if "given" in attempt:
        return
    defaults = _read_format_15_defaults()
    settings = attempt["settings"]
    attempt["given"] = dict(_list_differences(settings, defaults["settings"]))
    method = settings["training"]["method"]
    strategy = settings["training"]["strategy"]
    for section in ("lora", "lisa", "fsdp", "deepspeed"):
        if section in (method.replace("qlora", "lora"), strategy):
            settings[section] = defaults["settings"][section] | settings.get(section, {})
    objective = settings["objective"]
    for key, value in defaults["objectives"][objective["name"]].items():
        if objective[key] is None:
            objective[key] = value
    optimizer = settings["optimizer"]
    optimizer["options"] = defaults["optimizers"].get(optimizer["name"], {}) | optimizer["options"]
    schedule = settings["schedule"]
    if schedule["name"] == ("constant" if settings.get("rollout") else "cosine"):  # what `auto` stood for
        del attempt["given"]["schedule.name"]
    if schedule["warmup_ratio"] == "auto" and schedule["warmup_steps"] is None:
        schedule["warmup_ratio"] = 0.05


def settle_choices(attempt: Tree) -> None:
    """Up to format 16, an attempt kept `auto` for some choices that followed from its other settings."""
    if "measured" in attempt:
        return
    training = attempt["settings"]["training"]
    cluster = attempt["settings"]["cluster"]
    if cluster["num_workers"] == "auto":
        cluster["num_workers"] = 1
        if training["gradient_checkpointing"] == "auto":  # a GPU run's plan would have named its workers
            training["gradient_checkpointing"] = False
    if training["strategy"] == "auto":
        training["strategy"] = "single" if cluster["num_workers"] in (1, [1, 1]) else "ddp"
    if training["compile"] == "auto":
        training["compile"] = False


def group_run_verdicts(evaluation: Tree) -> None:
    """Up to format 15, a run had the verdicts of all its evaluations, but only the latest answers and report.

    These two join the verdicts that they evidently belong to, and otherwise stand alone.
    """
    if "datasets" in evaluation:
        return
    datasets: dict[tuple[str, str], Tree] = {}
    for shown in evaluation["verdicts"]:
        key = (_name_dataset(shown["task"]), shown.pop("source"))
        datasets.setdefault(key, _start_dataset(*key))["verdicts"].append(shown)
    rest = _start_dataset("", "")
    for task, answers in evaluation["answers"].items():
        owners = [dataset for dataset in datasets.values() if _could_own(dataset, task, answers)]
        owner = owners[0] if len(owners) == 1 else rest
        owner["answers"][task] = answers
    everything = [*datasets.values(), rest]
    with_answers = [dataset for dataset in everything if dataset["answers"]]
    for dataset in with_answers or [everything[0] if len(datasets) == 1 else rest]:
        dataset["report"] = evaluation["report"]
    evaluation["datasets"] = [each for each in everything if each["verdicts"] or each["answers"] or each["report"]]


def _name_dataset(task: str) -> str:
    return re.sub("(-answers|-judged)?( without near duplicates)?$", "", task)


def _start_dataset(name: str, source: str) -> Tree:
    return {"name": name, "source": source, "file": "", "time": None, "verdicts": [], "answers": {}, "report": ""}


def _could_own(dataset: Tree, task: str, answers: Tree) -> bool:
    """Graded answers cover all of their verdict's rows. The samples that come with a loss don't."""
    counts = [shown["num_rows"] for shown in dataset["verdicts"] if shown["task"] == task]
    return bool(counts) and (answers.get("num_wrong") is None or answers["num_rows"] in counts)


def _convert_answers(rows: list[Tree]) -> Tree:
    shown = []
    for row in rows:
        texts = [{"heading": heading, "spans": [[text, False]], "grades": []} for heading, text in row["texts"].items()]
        if row["change"]:
            texts[-1]["grades"].append(row["change"])
        shown.append({"question": row["question"], "texts": texts})
    return {"rows": shown, "num_rows": len(shown)}


def _list_differences(settings: Tree, defaults: Tree) -> list[tuple[str, Any]]:
    return [
        (f"{name}.{key}", value)
        for name, section in settings.items()
        for key, value in (section or {}).items()
        if key not in defaults.get(name, {}) or value != defaults[name][key]
    ]


@cache
def _read_format_15_defaults() -> Tree:
    defaults: Tree = json.loads(files(__package__).joinpath("defaults-15.json").read_bytes())
    return defaults
