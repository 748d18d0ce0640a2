"""The training settings that the form and the fine-tuning API can change, and what each of them calls them."""

import json
import re
from collections.abc import Container
from typing import NamedTuple

from raylm.config.names import find_field, list_advised_names
from raylm.config.train import TrainConfig
from raylm.errors import ColumnsError


class JobField(NamedTuple):
    """A job setting. API requests and the form's control share its `name`, and the form displays its `label`."""

    name: str
    label: str


FIELDS = {
    "model.path": JobField("model", "Model"),
    "data.train": JobField("training_file", "Training file"),
    "data.eval": JobField("validation_file", "Validation file"),
    "data.eval_ratio": JobField("eval_ratio", "Validation split"),
    "data.system": JobField("system", "System prompt"),
    "data.max_seq_len": JobField("max_seq_len", "Max sequence length"),
    "data.encoding": JobField("encoding", "Encoding"),
    "data.hidden_rows": JobField("hidden_rows", "Hidden rows"),
    "data.null_cells": JobField("null_cells", "Cells with NULL or NA"),
    "data.python_literals": JobField("python_literals", "Cells with Python lists or dicts"),
    "data.on_bad_row": JobField("skip_bad_rows", "Skip rows that can't be used"),
    "data.max_bad_ratio": JobField("skip_bad_rows", "Skip rows that can't be used"),
    "training.method": JobField("recipe", "Method"),
    "training.strategy": JobField("strategy", "Strategy"),
    "optimizer.name": JobField("optimizer", "Optimizer"),
    "training.num_epochs": JobField("n_epochs", "Epochs"),
    "training.global_batch_size": JobField("batch_size", "Batch size"),
    "training.max_steps": JobField("max_steps", "Max steps"),
    "optimizer.learning_rate": JobField("learning_rate", "Learning rate"),
    "objective.name": JobField("method", "Objective"),
    "objective.beta": JobField("beta", "DPO beta"),
    "lora.rank": JobField("lora_rank", "LoRA rank"),
    "cluster.num_workers": JobField("num_workers", "Workers"),
    "run.seed": JobField("seed", "Seed"),
}
LABELS = {field.name: field.label for field in FIELDS.values()} | {"gpu_memory_gib": "VRAM"}
_SETTING = re.compile(r"(?<![\w./'-])(?:\w+(?:\.\w+)+|\w+(?=: \{|`|=)|\w+_\w+\b(?!/))")
"""A dotted name, a short name with its value or an underscore, or a dataset's key in YAML or backticks."""


def add_form_labels(message: str, *, resume_command: str = "") -> str:
    """Returns a message unchanged, followed by the form's labels for the settings in it.

    Args:
        resume_command: Continues the run that the message is about. Shown if the form lacks one of the settings.
    """
    labels = {key: f"“{field.label}”" for key, field in FIELDS.items()}
    labels["columns"] = "the role you choose for each column"
    labels["training.resume"] = "the run's Resume button (to change a setting, use Clone run)"
    labeled = message + _list_names(message, "In the form", labels)
    if resume_command and (others := _list_other_settings(message, labels)):
        return f"{labeled}{others} To continue that way, add the change to this command: {resume_command}"
    return labeled


def add_request_fields(message: str) -> str:
    """Returns a message unchanged, followed by the API's names for the settings in it."""
    names = {key: field.name for key, field in FIELDS.items()}
    names["objective.name"] = "method.type (supervised or dpo)"
    names["data.on_bad_row"] = names["data.max_bad_ratio"] = "skip_bad_rows (true or false)"
    names["training.resume"] = "the job's /resume endpoint (to change a setting, create a new job)"
    return message + _list_names(message, "In a request", names) + _list_other_settings(message, names)


def needs_command_line(overrides: str) -> bool:
    """Returns whether overrides include a setting that jobs don't have."""
    return bool(_list_other_settings(overrides, FIELDS))


def ask_for_columns(error: ColumnsError) -> str:
    """Returns an error's message for the API."""
    example = f", such as {json.dumps(error.columns, ensure_ascii=False)}" if error.columns else ""
    return f"{error.where}: {error.problem} Set the request's columns field to the column for each role{example}."


def _find_keys(message: str) -> dict[str, str]:
    """Returns the words in a message that may be settings, each with its dotted key."""
    short_names = list_advised_names(TrainConfig)
    advised = {name: key for key, name in short_names.items() if "_" in name or f"{name}=" in message}
    return {word: advised.get(word, word) for word in _SETTING.findall(message) if word != "output"}


def _list_names(message: str, place: str, names: dict[str, str]) -> str:
    known = [f"{word} is {names[key]}" for word, key in _find_keys(message).items() if names.get(key, word) != word]
    return f" {place}, {'; '.join(known)}." if known else ""


def _list_other_settings(message: str, known: Container[str]) -> str:
    keys = _find_keys(message)
    others = [word for word, key in keys.items() if key not in known and "." in key and find_field(TrainConfig, key)]
    return f" Only the command line can set {', '.join(others)}." if others else ""
