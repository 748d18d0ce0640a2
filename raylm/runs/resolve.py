"""Turns what the user typed into a model: a Hub ID, folder, URI, adapter, run or sweep.

A run always means its export, never a checkpoint, so every command sees the same weights. Commands resolve their
models first, and the layers below know nothing about runs. Only small files are read, and the Hub is never asked.
"""

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from raylm.config.base import ConfigT, Mark
from raylm.config.names import map_marked
from raylm.config.trainer import METHODS, MethodSpec
from raylm.errors import ModelError, NotExportedError, RaylmError, RunDirError, StorageError
from raylm.models.files.download import MODEL_CONFIGS, parse_model_path
from raylm.models.files.export_record import ExportRecord, read_record
from raylm.models.files.folder import is_adapter, is_gguf
from raylm.models.lora.files import read_adapter_config
from raylm.models.resolved import Ancestor, ResolvedModel
from raylm.runs.attempts import Attempt, read_attempts
from raylm.runs.best import BEST, follow_best
from raylm.runs.checkpoints.layout import check_not_checkpoint, find_newest_step, format_export_command
from raylm.runs.events import read_start_time
from raylm.runs.fingerprint import fingerprint_adapter, fingerprint_model
from raylm.runs.parents import PARENT_FOLDERS
from raylm.runs.run_dir import MARKER
from raylm.storage.endpoints import TRUSTED_VARIABLE, is_named
from raylm.storage.filesystem import format_path, get_basename, get_scheme
from raylm.storage.paths import AnyPath, parse_path, to_location
from raylm.storage.urls import is_server_url
from raylm.user_code.imports import is_object_name
from raylm.utils.display import shorten_paths, warn_once

logger = logging.getLogger(__name__)

_MODEL_FOLDERS = ("export", "best/export", "adapter", "best/adapter")
"""Where a run or a sweep has its model. The adapter is alone if the disk had no room for the merged model."""


def resolve_model(name: str, *, for_publishing: bool = False) -> ResolvedModel:
    """Returns the model that a name stands for, and warns if its run has trained past it.

    A name that's neither a run nor an adapter is returned as the weights. Loading them tells whether they exist.

    Args:
        for_publishing: Makes that warning an error, unless the user has chosen the export by naming its folder.

    Raises:
        NotExportedError: The run has no export.
        ModelError: The name is a checkpoint, a GGUF file or an unusable URI, or it's unclear which step to publish.
    """
    if is_gguf(name):
        remedy = "Use the export that it was made from (RUN/export), or the original model's Hub ID."
        raise ModelError(format_path(name), "is a GGUF file, which only works as the model in `raylm chat`.", remedy)
    path = parse_model_path(name)
    check_not_checkpoint(path)
    folder = _find_model_folder(path)
    if folder is None:
        return ResolvedModel(name, name)
    model = _read_model(name, folder, name if folder == path else to_location(folder))
    if model.newer_step:
        problem = f"was exported at step {model.step}, but training went on to step {model.newer_step}."
        remedy = f"Export the newer model with `{format_export_command(folder.parent, 'last')}`"
        if for_publishing and folder != path:
            remedy += f", or pass {shorten_paths(to_location(folder))} to stay with step {model.step}."
            raise ModelError(format_path(name), problem, remedy)
        warn_once(logger, f"{folder.parent} {problem} Using step {model.step}. {remedy}.")
    return model


def resolve_starting_model(model: ResolvedModel) -> ResolvedModel:
    """Returns what a model was before training: its `base`, with the `adapter` that its run continued, if any.

    Raises:
        ModelError: One of them is unknown, deleted, replaced or unsafe to open.
        FormatError: Its run can't be read.
    """
    run = parse_path(model.run) if model.run else None
    attempts = read_attempts(run) if run else []
    problem = f"the model that it started from is gone or has changed, or its endpoint isn't in {TRUSTED_VARIABLE}."
    gone = ModelError(format_path(model.name), problem)
    if model.base is None:
        raise gone
    adapter = None
    if run and attempts and "lora.adapter" in attempts[-1].fingerprint:
        adapter = _find_parent(run, attempts[-1], "lora.adapter", fingerprint_adapter)
        if adapter is None:
            raise gone
    return ResolvedModel(adapter or model.base, None, adapter, model.base, model.base_revision)


def resolve_adapter(name: str) -> str:
    """Returns a run's or a sweep's adapter. Any other name is returned for the loader to check."""
    model = resolve_model(name)
    return model.adapter or name


def resolve_models(config: ConfigT) -> ConfigT:
    """Returns a configuration in which every setting that's marked as a model or an adapter names its files.

    Raises:
        ModelError: See `resolve_model`. Also raised for an adapter where a complete model is needed.
    """

    def resolve_weights(name: str) -> str:
        return name if is_object_name(name) else resolve_model(name).require_weights()  # a reward may be a function

    config = map_marked(config, Mark.MODEL, resolve_weights)
    return map_marked(config, Mark.ADAPTER, resolve_adapter)


def _find_model_folder(path: AnyPath) -> AnyPath | None:
    """Returns the folder with a model's or an adapter's files, or None if there isn't one."""
    path = follow_best(path)
    if isinstance(path, Path) and not path.is_dir():
        return None
    for folder in map(follow_best, (path, *(path / name for name in _MODEL_FOLDERS))):
        if any((folder / file).is_file() for file in MODEL_CONFIGS):
            # A sweep's link leads to its best run, but a link to a larger disk would lead out of the run.
            return folder.parent.resolve() / folder.name if isinstance(folder, Path) else folder
    for run, step in ((path, None), (follow_best(path / BEST), "best")):
        if (run / "checkpoints").is_dir():
            remedy = f"Export it first: {format_export_command(run, step)}"
            raise NotExportedError(str(path), "has no exported model yet.", remedy)
    return None


def _read_model(name: str, folder: AnyPath, location: str) -> ResolvedModel:
    model = ResolvedModel(name, location)
    if is_adapter(folder):
        with (folder / "adapter_config.json").open("rb") as stream:
            peft_config = read_adapter_config(stream, format_path(name))
        base = peft_config.get("base_model_name_or_path")
        if not (isinstance(base, str) and _may_follow(base, folder)):
            base = None
        model = ResolvedModel(name, None, location, base, peft_config.get("revision"))
    record = read_record(folder)
    run = folder.parent
    started = _identify_run(run)
    if started is not None and (record is None or record.started == started):
        return _add_run(model, folder, record, Ancestor(to_location(run), started))
    if record and record.started:  # a copy, or a merged or quantized model
        own_run = _locate(Ancestor(record.run, record.started), [run, run.parent, parse_path("runs")])
        return replace(model, step=record.step, ancestors=_list_ancestors(own_run))
    return model


def _add_run(model: ResolvedModel, folder: AnyPath, record: ExportRecord | None, own_run: Ancestor) -> ResolvedModel:
    """Returns a model with what its run directory knows about it."""
    run = folder.parent
    model = replace(model, run=own_run.location, ancestors=_list_ancestors(own_run))
    if attempt := _read_last_attempt(run):
        source = attempt.settings["model"]
        model = replace(
            model,
            base=_find_parent(run, attempt, "model.path", fingerprint_model),
            base_revision=source["revision"],
            is_qlora=METHODS.get(attempt.settings["training"]["method"], MethodSpec()).quantized,
        )
    if record is None:
        return model
    adapter_record = read_record(run / "adapter")
    # The adapter must not stand in for a quantized or extended copy in the run directory.
    if folder.name == "export" and adapter_record and adapter_record.step == record.step:
        model = replace(model, adapter=to_location(run / "adapter"))
    last_step = find_newest_step(run / "checkpoints")
    return replace(model, step=record.step, newer_step=last_step if record.is_outdated(last_step) else None)


def find_exported_step(run: AnyPath) -> int | None:
    """Returns the step of a run's export, or None if it has no export or has saved a newer checkpoint since."""
    record = read_record(run / "export") or read_record(run / "adapter")
    if record is None or record.is_outdated(find_newest_step(run / "checkpoints")):
        return None
    return record.step


def _find_parent(run: AnyPath, attempt: Attempt, setting: str, fingerprint: Callable[[str], str | None]) -> str | None:
    """Returns the model or adapter that a run started from, or the run's links to it if the original has changed."""
    section, name = setting.split(".")
    original: str = attempt.settings[section][name]
    if not _may_follow(original, run):
        return None
    is_stored_run = bool(get_scheme(original) and attempt.ancestors)
    if not (Path(original).is_absolute() or is_stored_run):  # published models aren't replaced, and are slow to check
        return original
    for location in (original, to_location(run / PARENT_FOLDERS[setting])):
        with suppress(ModelError, StorageError, OSError):
            if fingerprint(location) == attempt.fingerprint.get(setting):
                return location
    return None


def _list_ancestors(own_run: Ancestor) -> tuple[Ancestor, ...]:
    if own_run.is_gone:
        return (own_run,)
    run = parse_path(own_run.location)
    attempt = _read_last_attempt(run)
    earlier = attempt.ancestors if attempt else ()
    return (own_run, *(_locate(ancestor, [run.parent]) for ancestor in earlier))


def _locate(ancestor: Ancestor, folders: Sequence[AnyPath]) -> Ancestor:
    """Looks for a run where it used to be, and then in `folders`, since runs are often moved together."""
    name = get_basename(ancestor.location)
    runs = [folder / name for folder in folders]
    if _may_follow(ancestor.location, folders[0]):
        with suppress(RaylmError):
            runs.insert(0, parse_path(ancestor.location))
    for run in runs:
        if _identify_run(run) == ancestor.started:
            return Ancestor(to_location(run), ancestor.started)
    return replace(ancestor, is_gone=True)


def _may_follow(location: str, source: AnyPath) -> bool:
    """Returns whether a model or run that was read from `source` is safe to open. A server would get the user's rows
    and API key."""
    return not is_server_url(location) and is_named(location, to_location(source))


def _identify_run(folder: AnyPath) -> float | None:
    """Returns the start time of the run in a folder, or None if it isn't a run directory."""
    with suppress(StorageError, OSError):  # the user's permissions may cover only the model
        if (folder / MARKER).is_file():
            return read_start_time(folder)
    return None


def _read_last_attempt(run: AnyPath) -> Attempt | None:
    try:
        attempts = read_attempts(run)
    except RunDirError:  # an export works even if its run can't be read
        return None
    return attempts[-1] if attempts else None
