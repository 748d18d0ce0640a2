"""Writes the model card (README.md) that says how an exported model or adapter was trained.

The card is built from the attempts stored in the checkpoint, so it stays accurate for runs resumed with different
settings, on another machine, or from another run. Cards get published, so they contain no secrets or absolute paths.
"""

import json
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from raylm.config.base import flatten_settings, list_object_names
from raylm.config.deepspeed import find_overridden_settings
from raylm.config.train import TrainConfig
from raylm.config.yaml_files import to_yaml
from raylm.data.snapshots.folders import find_digest
from raylm.models.files.folder import sign_card
from raylm.models.files.hub_snapshot import is_hub_id
from raylm.runs.attempts import Attempt, DatasetRecord, describe_code_changes
from raylm.runs.changes import matches
from raylm.runs.checkpoints.layout import CheckpointMeta
from raylm.runs.environment import describe_host
from raylm.runs.metrics import read_metrics
from raylm.runs.parents import use_originals
from raylm.runs.run_dir import RunDir
from raylm.storage.files import write_atomically
from raylm.storage.urls import hide_folders, hide_secrets
from raylm.utils.formatting import escape_controls, format_command, format_count, format_value

_PACKAGES = ("raylm", "torch", "transformers", "peft")
_RESULTS = ("train/loss", "train/accuracy", "train/reward")
_PLANNED = ("cluster.num_workers", "training.strategy|micro_batch_tokens|gradient_checkpointing|compile")
"""Settings that raylm chooses for the machines. Unless the user gave them, a recipe leaves them to the reader's."""


def write_model_card(config: TrainConfig, run: RunDir, folder: Path, meta: CheckpointMeta) -> None:
    """Writes the README.md for the exported checkpoint that `meta` describes, unless the user wrote their own."""
    if (folder / "README.md").exists():
        return
    from huggingface_hub import ModelCardData

    model = use_originals(config, run.path).model
    card_data = ModelCardData(
        base_model=model.path if is_hub_id(config.model.path) else None,
        library_name="peft" if folder == run.adapter else "transformers",
        tags=["raylm", config.objective.name, config.training.method],
    )
    lines = [line for line in read_metrics(run.path) if line["step"] == meta.step]
    metrics = {key: value for line in lines for key, value in line.items()}
    results = {key: value for key, value in metrics.items() if key.startswith("eval/") or key in _RESULTS}
    datasets = [dataset for attempt in meta.attempts for dataset in attempt.datasets]
    host = describe_host()
    sections = {
        "Data": list(dict.fromkeys(map(_describe_dataset, datasets))),
        "Results": [f"- {_format_code(key)}: {format_value(value)}" for key, value in results.items()],
        "Versions": [f"- {name} {host[name]}" for name in _PACKAGES if name in host],
        "How to reproduce": ["\n\n".join(_describe_attempts(meta.attempts, meta.step))] if meta.attempts else [],
    }
    name = _format_name(config.metrics.run_name or run.path.name)
    revision = f", revision {_format_name(model.revision)}" if model.revision else ""
    text = f"---\n{card_data.to_yaml().strip()}\n---\n\n# {name}\n\n"
    text += f"{_format_name(hide_folders(model.path))}{revision}, after {format_count(meta.step, 'step')}.\n"
    text += "".join(f"\n## {title}\n\n{chr(10).join(lines)}\n" for title, lines in sections.items() if lines)
    write_atomically(folder / "README.md", sign_card(text))


def _describe_dataset(dataset: DatasetRecord) -> str:
    rows = "streamed in windows" if dataset.num_rows is None else format_count(dataset.num_rows, "row")
    version = f"digest {_format_code(dataset.digest)}" if dataset.digest else "version unknown"
    origin = " (snapshot of a Python object)" if find_digest(dataset.path) else ""
    return f"- {_format_name(hide_folders(dataset.path))}{origin}: {rows}, {version}"


def _describe_attempts(attempts: Sequence[Attempt], step: int) -> Iterator[str]:
    """Yields the paragraphs of the recipe for the weights after `step`. Omits attempts that only continue the one
    before them."""
    previous = None
    for attempt in attempts:
        if previous is None or not attempt.takes_same_steps(previous):
            yield from _describe_attempt(attempt, previous)
        previous = attempt
    if attempts[-1].num_steps != step:
        is_streamed = any(dataset.num_rows is None for dataset in attempts[-1].datasets)
        yield f"These are the weights after step {step} of {'about ' if is_streamed else ''}{attempts[-1].num_steps}."


def _describe_attempt(attempt: Attempt, previous: Attempt | None) -> Iterator[str]:
    settings = _select_public_settings(attempt)
    if previous is None:
        yield "`raylm train run.yaml`, with this `run.yaml`:"
        recipe = to_yaml(settings).strip()
        fence = _choose_backticks(recipe, minimum=3)
        yield f"{fence}yaml\n{recipe}\n{fence}"
    else:
        previous_settings = _select_public_settings(previous)
        defaults = hide_folders(hide_secrets(flatten_settings(attempt.load_config())))
        changed = {
            key: settings.get(key, defaults.get(key))
            for key in {**previous_settings, **settings}
            if previous_settings.get(key) != settings.get(key)
        }
        overrides = [
            f"{key}={value if isinstance(value, str) else json.dumps(value)}" for key, value in changed.items()
        ]
        arguments = format_command(["training.resume=auto", *overrides])
        yield f"Resumed from step {attempt.first_step} with {_format_code(arguments)}."
    if not previous and list_object_names(settings):
        yield "Values that begin with `python:` were Python objects. Pass them to `raylm.train` to reproduce the run."
    if previous:
        for change in describe_code_changes(previous.code, attempt.code):
            yield f"Before this, {change}."


def _select_public_settings(attempt: Attempt) -> dict[str, Any]:
    """Returns the settings that differ from their defaults, by dotted key."""
    config = attempt.load_config()
    changed = flatten_settings(config, changed=True) | find_overridden_settings(config)  # even if they are defaults
    kept = {key: value for key, value in changed.items() if key in attempt.given or not matches(key, _PLANNED)}
    settings: dict[str, Any] = hide_folders(hide_secrets(kept))
    settings["data.date"] = config.data.date.isoformat()  # the default is the current day
    return settings


def _format_name(name: str) -> str:
    """Returns a name as Markdown, in a code span if it has anything that a renderer might interpret."""
    return name if re.fullmatch(r"[^\W_]+([-_./ ][^\W_]+)*", name) else _format_code(name)


def _format_code(text: str) -> str:
    """Returns a code span. It stays on one line, since a new line could start a heading or an HTML block."""
    line = escape_controls(text).replace("\n", "\\n")
    backticks = _choose_backticks(line, minimum=1)
    padding = " " if "`" in line else ""  # Markdown removes it
    return f"{backticks}{padding}{line}{padding}{backticks}"


def _choose_backticks(text: str, *, minimum: int) -> str:
    """Returns a delimiter that nothing in the text can close."""
    return "`" * max([minimum, *(len(run) + 1 for run in re.findall("`+", text))])
