"""Turns a job request into a `raylm train` YAML file and validates it against every uploaded row."""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from pydantic import JsonValue

from raylm.config.data import SHEET_CHOICES
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.config.ui import UiConfig
from raylm.config.yaml_files import to_yaml
from raylm.errors import RaylmError, join_names, suggest_name
from raylm.optim.checks import check_optimizer_use
from raylm.optim.registry import OPTIMIZERS
from raylm.ui.fine_tuning.checks import CheckedRows, check_rows
from raylm.ui.fine_tuning.recipes import build_recipe_settings, list_models
from raylm.ui.fine_tuning.request import DpoOptions, FileLayout, JobRequest
from raylm.ui.fine_tuning.uploads import UploadStore
from raylm.ui.folder import RequestError
from raylm.utils.cores import count_cores

Settings = dict[str, JsonValue]
"""Settings of `raylm train` by dotted key."""
_HUB_ID = re.compile(r"(?!runs/|.*(\.\.|--))\w([\w.-]{0,94}\w)?/\w([\w.-]{0,94}\w)?(?<!\.gguf)(?<!\.git)", re.ASCII)
"""ORGANIZATION/NAME as the Hub allows it, except for the forms that raylm takes for a path."""


@dataclass(frozen=True, slots=True)
class CheckedJob:
    """A request that can be trained.

    Attributes:
        settings: Without `output`.
    """

    settings: Settings
    rows: CheckedRows


def format_yaml(settings: Settings, run_dir: Path) -> str:
    """Returns the YAML file for `raylm train`."""
    sections: dict[str, Settings] = {}
    for key, value in (settings | {"run.output": str(run_dir)}).items():
        section, name = key.split(".")
        sections.setdefault(section, {})[name] = value
    return to_yaml({name: sections[name] for name in TrainConfig.model_fields if name in sections})


def build_settings(config: UiConfig, request: JobRequest) -> Settings:
    """Returns a request's settings, and leaves checking the model and the rows to its run. Raises like `check_job`."""
    if request.options.learning_rate_multiplier:  # the rate that it multiplies depends on the rows
        return check_job(config, request).settings
    with _open_uploads(config, request) as paths:
        return _load_settings(config, request, paths)[0]


def check_job(config: UiConfig, request: JobRequest) -> CheckedJob:
    """Returns the settings of a request, after reading every row. Writes no files.

    Raises:
        RaylmError: The request can't be trained. The message is the CLI's, but refers to uploads by their original file
            names.
    """
    with _open_uploads(config, request) as paths:
        settings, train_config = _load_settings(config, request, paths)
        rows = check_rows(train_config)
        if multiplier := request.options.learning_rate_multiplier:
            from raylm.training.data.steps import choose_batch_size
            from raylm.training.resolve import resolve_learning_rate

            report = rows.report
            num_examples = report.sequences * (1 - report.for_evaluation / report.used)
            batch_size = choose_batch_size(num_examples, mean_tokens=report.tokens / report.sequences)
            train_config = train_config.replace_auto(global_batch_size=batch_size)
            rate = multiplier * resolve_learning_rate(train_config).optimizer.peak_rate
            settings["optimizer.learning_rate"] = float(f"{rate:.12g}")
        return CheckedJob(settings, rows)


@lru_cache(maxsize=64)  # an upload never changes
def list_upload_sheets(path: Path) -> list[str]:
    """Returns the sheets that a job may read, which are those that were tried on upload. Only a workbook has any."""
    if path.suffix != ".xlsx":
        return []
    from raylm.data.files.workbooks import list_sheets

    return list_sheets(path.read_bytes())


@contextmanager
def _open_uploads(config: UiConfig, request: JobRequest) -> Iterator[list[Path]]:
    """Yields the paths of a request's uploads. Errors within the block get the uploads' names instead."""
    store = UploadStore(Path(config.folder))
    uploads = [store.find(file_id) for file_id in request.file_ids]
    try:
        yield [store.locate(upload) for upload in uploads]
    except RaylmError as error:
        for upload in uploads:
            error.where = store.replace_path(error.where, upload)
            error.problem = store.replace_path(error.problem, upload)
            error.replace_remedy(store.replace_path(error.remedy, upload))
        raise


def _load_settings(config: UiConfig, request: JobRequest, paths: list[Path]) -> tuple[Settings, TrainConfig]:
    _check_limits(config, request)
    settings = _translate(request, paths)
    if config.use_gpu != "auto":
        settings["cluster.use_gpu"] = config.use_gpu
    train_config = load_config(TrainConfig, settings)
    check_optimizer_use(train_config)
    return settings, train_config


def _check_limits(config: UiConfig, request: JobRequest) -> None:
    _check_model(config, request.model)
    num_cores = count_cores()
    if config.cluster_address is None and (request.num_workers or 1) > num_cores:
        raise RequestError("cluster.num_workers", "exceeds this machine's core count.", f"Use at most {num_cores}.")


def _check_model(config: UiConfig, model: str) -> None:
    """Raises RequestError unless the model is listed or, if `models` isn't set, can only come from the Hub."""
    if model in list_models(config):
        return
    if config.models:
        raise RequestError("model", f"{model!r} isn't available on this server.", suggest_name(model, config.models))
    # A folder of this name would take precedence over the Hub. Chat and Evaluate run in /.
    if not _HUB_ID.fullmatch(model) or os.path.lexists(model) or os.path.lexists(f"/{model}"):
        remedy = "Use the form ORGANIZATION/NAME, such as Qwen/Qwen3-8B. Paths and URLs aren't accepted."
        raise RequestError("model", f"{model!r} isn't a Hugging Face Hub ID.", remedy)


def _translate(request: JobRequest, paths: list[Path]) -> Settings:
    """Translates a request into settings. `paths` holds the training file, then the validation file if any."""
    model = Path(request.model).expanduser()
    model_path = str(model.absolute()) if model.exists() else request.model  # a job has another working directory
    sources = [_build_source(path, layout) for path, layout in zip(paths, request.layouts, strict=True)]
    settings: Settings = {
        "model.path": model_path,
        "data.train": sources[0],
        "data.eval": sources[1] if request.validation_file else None,
        "data.eval_ratio": request.eval_ratio or None,
        "data.system": request.system or None,
        "data.max_seq_len": request.max_seq_len,
        "data.allow_image_paths": False,
        "data.on_bad_row": "quarantine" if request.skip_bad_rows else None,
        "data.max_bad_ratio": 1 if request.skip_bad_rows else None,
        "run.seed": request.seed,
        **build_recipe_settings(request.model, request.recipe),
        "training.strategy": request.strategy,
        "optimizer.name": request.optimizer,
        "lora.rank": request.lora_rank,
        "training.global_batch_size": request.options.batch_size,
        "training.num_epochs": request.options.n_epochs,
        "training.max_steps": request.max_steps,
        "cluster.num_workers": request.num_workers,
        "optimizer.learning_rate": request.learning_rate,
        "objective.name": request.objective,
    }
    if request.optimizer and OPTIMIZERS[request.optimizer].averages:  # it allows no other schedule
        settings["schedule.name"] = "constant"
    if isinstance(request.options, DpoOptions):
        settings["objective.beta"] = request.options.beta
    return {key: value for key, value in settings.items() if value is not None}


def _build_source(path: Path, layout: FileLayout) -> Settings:
    """Returns an upload's dataset settings. Raises RequestError if it's unclear which sheet to read."""
    source: Settings = {"path": str(path)}
    columns = layout.model_dump()["columns"]
    columns |= {name: [] for name in layout.ignored_columns if name not in columns}
    if columns:
        source["columns"] = columns
    if layout.format == "lines" and path.suffix in (".txt", ".md"):
        source["format"] = layout.format
    if sheets := list_upload_sheets(path):
        if layout.sheet in sheets:
            source["sheet"] = layout.sheet
        elif layout.sheet or len(sheets) > 1:
            problem = f"has no visible sheet {layout.sheet!r} with data." if layout.sheet else "has several sheets."
            raise RequestError(str(path), problem, f"Set sheet to one of {join_names(map(repr, sheets))}.")
    elif layout.encoding:
        source["encoding"] = layout.encoding
    return source | layout.model_dump(include=set(SHEET_CHOICES), exclude_none=True)
