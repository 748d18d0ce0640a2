"""The training settings that the form and the fine-tuning API can change, and what each of them calls them."""

from typing import NamedTuple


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
    "data.separator": JobField("separator", "Separator"),
    "data.first_row": JobField("first_row", "First row"),
    "data.hidden_rows": JobField("hidden_rows", "Hidden rows"),
    "data.null_cells": JobField("null_cells", "Cells with NULL or NA"),
    "data.python_literals": JobField("python_literals", "Cells with Python lists or dicts"),
    "data.on_bad_row": JobField("skip_bad_rows", "Skip rows that can't be used"),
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
