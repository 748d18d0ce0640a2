"""`raylm runs`: lists the runs in a folder and the settings that differ between them."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import astuple, dataclass, fields
from itertools import takewhile
from pathlib import Path, PurePath
from typing import Any

from raylm.config.base import flatten
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.config.yaml_files import read_yaml
from raylm.data.snapshots.folders import find_digest
from raylm.errors import ConfigError, FormatError, ModelError, RunDirError, join_names
from raylm.models.files.export_record import read_record
from raylm.models.files.folder import derive_model_name
from raylm.reports.curves import read_series
from raylm.reports.overview import (
    LAST_PHASES,
    RunState,
    cut_at_export,
    cut_at_step,
    find_last_step,
    find_state,
    select_latest,
)
from raylm.reports.sizes import RunSize, format_size
from raylm.runs.attempts import Attempt, read_attempts
from raylm.runs.events import EVENTS_FILE, read_events, read_start_time
from raylm.runs.metrics import METRICS_FILE
from raylm.runs.parents import use_originals
from raylm.runs.run_dir import ALIVE_FILE, CONFIG_FILE, FAILURE_FILE
from raylm.runs.storage import open_existing_run
from raylm.storage.filesystem import get_scheme
from raylm.storage.paths import AnyPath, to_location
from raylm.storage.urls import hide_secrets
from raylm.stored.edits import find_key
from raylm.utils.formatting import align_columns, format_date, format_value
from raylm.utils.keys import compute_key


@dataclass(frozen=True, slots=True)
class RunSummary:
    """Summary of a run, with its latest metrics.

    Like the closing summary, the metrics end at the exported step, and those from training are averaged.
    """

    run: str
    """The run's name: its path relative to the listed folder."""
    run_dir: str
    date: str
    """Local time of the first start, such as `2026-12-23 22:47`."""
    state: str
    """The current phase, or the last phase if the process has exited."""
    method: str
    objective: str
    data: str
    """Name of the first training dataset, and the number of others: `tickets.csv +2`."""
    data_digest: str | None
    """Digest of the training data's content, which tells two versions of a file apart. None if it's unknown."""
    model: str
    """The base model."""
    step: int
    train_loss: float | None
    eval_loss: float | None
    accuracy: float | None
    """Preference accuracy on the validation set if there is one, otherwise on the training set."""
    reward: float | None
    """Mean rollout reward on the validation set if there is one, otherwise on the training set."""
    tokens_per_second: float | None
    result: str
    """The main metric of the objective: `reward 0.27`, `accuracy 0.85` or `validation loss 1.168`."""
    exported: str | None
    """Path or URI of the exported model, or of the adapter if the run exports no model."""

    @property
    def model_name(self) -> str:
        """The base model's name, without its folder or publisher."""
        return derive_model_name(self.model)

    @property
    def validation_result(self) -> tuple[str, float] | None:
        """The metric and the exact value behind `result`, unless that comes from the training set."""
        for name, value in zip(_RESULTS, (self.reward, self.accuracy, self.eval_loss), strict=True):
            if value is not None and self.result.startswith(f"validation {name} "):
                return name, value
        return None


SORT_KEYS = tuple(field.name for field in fields(RunSummary))
# With these column widths, lines have at most 110 characters for usual names.
_MAX_DATA_WIDTH = 16
_MAX_MODEL_WIDTH = 21
_DIGEST_LENGTH = 6
_WEIGHTS = "model.path (weights)"
_RESULTS = ("reward", "accuracy", "loss")
"""A run's result is the first of these that it has."""
_SUMMARY_METRICS = (
    "step",
    "train/tokens_per_second",
    *(f"{part}/{name}" for part in ("train", "eval") for name in _RESULTS),
)
_HYPERPARAMETERS = (
    "training.method",
    "objective.name",
    "optimizer.learning_rate",
    "training.global_batch_size",
    "training.num_epochs",
    "training.max_steps",
    "lora.rank",
    "data.max_seq_len",
)
_COMPARISON_ORDER = (
    *_HYPERPARAMETERS,
    "lora.",
    "lisa.",
    "optimizer.",
    "schedule.",
    "objective.",
    "loss.",
    "rollout.",
    "model.",
    "data.",
    "",
)
"""Key prefixes, most important first."""
_DEPENDENT_SECTIONS = ("lora", "lisa", "fsdp", "deepspeed", "rollout")
"""Sections that only apply to some methods, strategies or objectives."""


def summarize_runs(folder: AnyPath, *, sort: str = "date") -> list[RunSummary]:
    """Returns all runs in a folder and its subfolders, sorted by one of SORT_KEYS in ascending order. Runs without that
    value, or with NaN, come last.

    Raises:
        RunDirError: There are no runs.
    """
    if not folder.is_dir():
        raise RunDirError(str(folder), "there is no such folder.", "Pass a folder that contains runs.")
    runs = _find_runs(folder)
    if not runs:
        raise RunDirError(str(folder), "contains no runs.")

    def sort_key(run: RunSummary) -> tuple[bool, Any]:
        value = getattr(run, sort)
        is_unknown = value is None or value != value
        return is_unknown, 0 if is_unknown else value

    return sorted((summarize_run(run, folder) for run in runs), key=sort_key)


def _find_runs(folder: AnyPath) -> list[AnyPath]:
    """Returns the runs in a folder and its subfolders. Skips hidden folders, such as the cache."""
    if isinstance(folder, Path):
        folders = [path.parent for path in sorted(folder.rglob(CONFIG_FILE)) if "export" not in path.parts]
        visible = [run for run in folders if not any(part.startswith(".") for part in run.relative_to(folder).parts)]
        return [run for run in visible if (run / EVENTS_FILE).is_file()]
    if (folder / CONFIG_FILE).is_file() and (folder / EVENTS_FILE).is_file():
        return [folder]
    names = sorted(name for name in folder.list_folders() if name and not name.startswith("."))
    return [run for name in names for run in _find_runs(folder / name)]


def find_origin(model: AnyPath, folder: AnyPath) -> tuple[AnyPath, int]:
    """Returns the run directory and step that produced an exported model or adapter, even if the run has moved within
    `folder`.

    Raises:
        ModelError: The model doesn't name its run.
        RunDirError: The run can't be found.
    """
    record = read_record(model)
    if record is None or not record.started:
        raise ModelError(str(model), "doesn't record which run produced it.", "Pass a folder written by `raylm train`.")
    for run in (model.parent, Path(record.run), *_find_runs(folder)):
        if read_start_time(run) == record.started:
            return run, record.step
    raise RunDirError(record.run, f"produced {model}, but was moved or deleted.", "Pass the folder with your runs.")


def compare_runs(runs: Sequence[AnyPath]) -> dict[str, list[Any]]:
    """Returns the settings in which runs differ, hyperparameters first: dotted key -> one value per run.

    A section such as `lora` is only compared between the runs that use it, so its defaults don't bury the rest.
    Inputs whose content differs are listed with their digests, as in `data.train.0 (rows)`.
    """
    configs = [_dump_settings(_read_settings(run)) for run in runs]
    trees = [flatten(config) for config in configs]
    differences = {}
    keys = {key for tree in trees for key in tree} - {"run.output"}
    for key in keys:
        values = [tree.get(key) for tree in trees]
        if not any(values) and any(other.startswith(f"{key}.") for other in keys):
            continue  # an empty list or section, whose entries in other runs show the difference
        compared = values
        section = key.partition(".")[0]
        if section in _DEPENDENT_SECTIONS and key not in _HYPERPARAMETERS:
            compared = [value for value, config in zip(values, configs, strict=True) if config.get(section)]
        if any(value != compared[0] for value in compared):
            differences[key] = values
    contents = [_digest_inputs(run) for run in runs]
    for key in {key for content in contents for key in content}:
        digests = [content.get(key) or None for content in contents]
        is_explained = key == _WEIGHTS and "model.path" in differences
        if len(set(filter(None, digests))) > 1 and not is_explained:
            differences[key] = digests
    return {key: differences[key] for key in sorted(differences, key=_rank_setting)}


def _read_last_attempt(run: AnyPath) -> Attempt | None:
    """Returns None unless the run has recorded one in a readable format."""
    with suppress(RunDirError, IndexError):
        return read_attempts(run)[-1]
    return None


def _digest_inputs(run: AnyPath) -> dict[str, str]:
    """Returns short digests of a run's training datasets, its validation set's tokens and its starting model."""
    attempt = _read_last_attempt(run)
    if attempt is None:
        return {}
    digests = {f"data.train.{index} (rows)": dataset.digest for index, dataset in enumerate(attempt.datasets)}
    if attempt.score_name.startswith("eval/loss@"):
        digests["data.eval (tokens)"] = attempt.score_name.partition("@")[2]
    if weights := attempt.fingerprint.get("model.path"):
        digests[_WEIGHTS] = compute_key(weights)
    return {key: digest[:_DIGEST_LENGTH] for key, digest in digests.items()}


def _digest_data(run: AnyPath) -> str | None:
    attempt = _read_last_attempt(run)
    digests = [dataset.digest[:_DIGEST_LENGTH] for dataset in attempt.datasets] if attempt else []
    if not digests or not all(digests):
        return None
    return digests[0] if len(digests) == 1 else compute_key(digests)[:_DIGEST_LENGTH]


def _rank_setting(key: str) -> tuple[int, str]:
    return next(index for index, prefix in enumerate(_COMPARISON_ORDER) if key.startswith(prefix)), key


def _dump_settings(config: TrainConfig) -> dict[str, Any]:
    sections = {name: getattr(config, name).model_dump(mode="json") for name in config.used_sections}
    return config.model_dump(mode="json") | sections


def format_runs_table(summaries: Sequence[RunSummary], sizes: Mapping[str, RunSize] | None = None) -> list[str]:
    """Returns the table as aligned lines of text, with a header. A dataset's name is followed by its digest if another
    run has different rows under that name.

    Args:
        sizes: Each run's size, by its name. They add three columns.
    """
    versions = defaultdict[str, set[str]](set)
    for run in summaries:
        if run.data_digest:
            versions[run.data].add(run.data_digest)

    def name_data(run: RunSummary) -> str:
        name = _shorten(run.data, _MAX_DATA_WIDTH)
        return f"{name}@{run.data_digest}" if run.data_digest and len(versions[run.data]) > 1 else name

    rows = [
        [
            run.date[:10],
            run.objective,
            name_data(run),
            _shorten(run.model_name, _MAX_MODEL_WIDTH),
            run.result,
            *(map(format_size, astuple(sizes[run.run])) if sizes else ()),
            _describe_location(run),
        ]
        for run in summaries
    ]
    size_columns = ["size", "checkpoints", "export"] if sizes else []
    return align_columns([["date", "objective", "data", "base model", "result", *size_columns, "model"], *rows])


def _describe_location(run: RunSummary) -> str:
    """Returns where the model of a run is, and the state of the run if it has not finished."""
    if run.exported is None:
        return f"none: {run.run_dir} {run.state}"
    return run.exported if run.state == "done" else f"{run.exported} ({run.state})"


def _shorten(text: str, width: int) -> str:
    """Replaces the middle of a long text, because names differ at their ends: `Llama-3.1…Instruct`."""
    left = width // 2
    return text if len(text) <= width else f"{text[:left]}…{text[left + 1 - width :]}"


def format_differences(runs: Sequence[str], differences: Mapping[str, Sequence[Any]]) -> list[str]:
    """Returns the settings in which runs differ as lines of text: the setting, then each value with its runs."""
    lines = []
    for key, values in differences.items():
        runs_by_value: dict[str, list[str]] = {}
        for run, value in zip(runs, values, strict=True):
            runs_by_value.setdefault(format_value(value), []).append(run)
        rows = [[f"  {value}", join_names(names)] for value, names in runs_by_value.items()]
        lines += [key, *align_columns(rows)]
    return lines


def summarize_run(run: AnyPath, folder: AnyPath, *, step: int | None = None) -> RunSummary:
    """Summarizes a run in `folder`, with its metrics at `step` or else at its export.

    Raises:
        RunDirError: The run's settings can't be read.
    """
    with open_existing_run(run, [METRICS_FILE, EVENTS_FILE, FAILURE_FILE, ALIVE_FILE]) as local:
        series = read_series(local.path, _SUMMARY_METRICS)
        events = read_events(local.path)
        state = find_state(local.path, events)
    metrics = select_latest(cut_at_step(series, step) if step else cut_at_export(series, run, state))
    config = _read_settings(run)
    names = [_name_dataset(source.path) for source in config.data.train]
    result = ""
    for name in _RESULTS:
        for prefix, key in (("validation ", f"eval/{name}"), ("", f"train/{name}")):
            if not result and key in metrics:
                result = f"{prefix}{name} {metrics[key]:.4g}"
    return RunSummary(
        run=str(run).removeprefix(f"{str(folder).rstrip('/')}/") if run != folder else run.name,
        run_dir=hide_secrets(to_location(run)),
        date=format_date(events[0]["time"]) if events else "",
        state=_describe_state(state),
        method=config.training.method,
        objective=config.objective.name,
        data=f"{names[0]} +{len(names) - 1}" if len(names) > 1 else "".join(names),
        data_digest=_digest_data(run),
        model=config.model.path,
        step=find_last_step(series),
        train_loss=metrics.get("train/loss"),
        eval_loss=metrics.get("eval/loss"),
        accuracy=metrics.get("eval/accuracy", metrics.get("train/accuracy")),
        reward=metrics.get("eval/reward", metrics.get("train/reward")),
        tokens_per_second=metrics.get("train/tokens_per_second"),
        result=result,
        exported=_find_export(run, _find_final_model(events)),
    )


def _find_final_model(events: Sequence[Mapping[str, Any]]) -> str:
    """Returns the model that the last attempt exported, or "". Messages from later commands may follow that event."""
    ending = takewhile(lambda event: event["phase"] in LAST_PHASES, reversed(events))
    return next((str(event["model"]) for event in ending if event.get("model")), "")


def _name_dataset(path: str) -> str:
    return "in-memory data" if find_digest(path) else PurePath(path).name


def _find_export(run: AnyPath, final_model: str) -> str | None:
    for folder, file in ((run / "export", "config.json"), (run / "adapter", "adapter_config.json")):
        if (folder / file).is_file():
            return str(hide_secrets(to_location(folder)))
    return final_model if get_scheme(final_model) else None


def _describe_state(state: RunState) -> str:
    return f"{state.name} ({state.phase})" if state.name in ("failed", "interrupted", "unfinished") else state.phase


def _read_settings(run: AnyPath) -> TrainConfig:
    """Returns a run's settings. If this release can't read them all, it's listed with the few that any format has."""
    with open_existing_run(run, [CONFIG_FILE]) as local:
        with suppress(ConfigError, FormatError):
            return use_originals(local.read_settings(), local.path)
        try:
            tree = read_yaml(local.path / CONFIG_FILE)
            model = next(iter(_list_values(tree, "model.path")), None)
            inputs = {"model": model, "data.train": _list_values(tree, "data.train.*.path")}
            config = load_config(TrainConfig, inputs, is_stored=True)
        except ConfigError:
            raise RunDirError(str(run), f"contains no readable {CONFIG_FILE}.") from None
    names = {key: str(name) for key in ("training.method", "objective.name") for name in _list_values(tree, key)}
    return config.replace(names)


def _list_values(tree: Mapping[str, Any], key: str) -> list[Any]:
    return [holder[name] for holder, name in find_key(tree, key)]
