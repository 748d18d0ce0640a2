"""The training settings that the form and the fine-tuning API can change, and what each of them calls them."""

from typing import NamedTuple


class JobField(NamedTuple):
    """name: in a request, and of the form's control. label: in the form."""

    name: str
    label: str


FIELDS = {
    "model.path": JobField("model", "Model"),
    "data.train": JobField("training_file", "Training file"),
    "data.eval": JobField("validation_file", "Validation file"),
    "data.eval_ratio": JobField("eval_ratio", "Validation split"),
    "data.system": JobField("system", "System prompt"),
    "data.max_seq_len": JobField("max_seq_len", "Max sequence length"),
    "training.method": JobField("recipe", "Method"),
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
LABELS = {field.name: field.label for field in FIELDS.values()}
