"""The fingerprint of an inference run: the settings, model and input that determine its results.

A run resumes only with the same fingerprint, so results of different runs are never mixed.
"""

import hashlib
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from pydantic import JsonValue

from raylm.config.base import BaseConfig
from raylm.config.data import SHEET_CHOICES
from raylm.config.engine import ENGINE_CAPACITY_KEYS
from raylm.config.placement import ACTOR_PLACEMENT_KEYS
from raylm.data.detection.resolve import SourceFile
from raylm.inference.backends.server_backend import select_body_options
from raylm.runs.changes import list_changes
from raylm.runs.fingerprint import UNKNOWN, Model, fingerprint_content, fingerprint_engine_files, fingerprint_template
from raylm.storage.filesystem import format_path
from raylm.storage.urls import hide_secrets
from raylm.utils.threads import map_in_threads

RULES_VERSION = 13
"""Bump it when the same settings start to give different results, such as after a change to prompts or scoring. An
evaluation's cache then misses, and a resumed `generate` or `score` says so."""

_MAY_CHANGE = {
    "prompts",  # they and the data are in `input`
    "data",
    "columns",
    "encoding",
    *SHEET_CHOICES,
    "output",
    "overwrite",
    "resume",
    "on_error",
    "trust_remote_code",
    "backend",
    "speculation",
    "api_key_env",
    "concurrency",
    "num_replicas",
    "num_cpus",
    "use_gpu",
    "batch_size",
    "cluster_address",
    "kv_cache_gib",
    *ACTOR_PLACEMENT_KEYS,
}


def fingerprint_inference(
    config: BaseConfig, models: Sequence[str], files: Sequence[SourceFile], prompts: Sequence[str] = ()
) -> dict[str, Any]:
    """Returns the fingerprint of a run as JSON: its `settings`, its `input` with the settings of each file, the
    `versions` of the files, and the names of the models and files whose version is `unknown`.

    Args:
        models: The model and its adapter, or the URL of a server.

    Raises:
        DataError: A file cannot be read.
    """
    settings = {key: value for key, value in config.model_dump(mode="json").items() if key not in _MAY_CHANGE}
    if "engine" in settings:
        settings["engine"] = {
            key: value for key, value in settings["engine"].items() if key not in ENGINE_CAPACITY_KEYS
        }
    if "request_options" in settings:  # headers can hold keys
        settings["request_options"] = select_body_options(settings["request_options"])
    engine = settings.get("engine", {})
    versions = {path: fingerprint_content(Model(path, settings.get("revision"))) for path in models}
    unknown = [path for path in models if versions[path] == UNKNOWN]
    settings["files of the model"] = [versions[path] or path for path in models]
    if engine_files := fingerprint_engine_files(engine):
        settings["files of the engine"] = engine_files
    if template := fingerprint_template(settings.get("template", "")):
        settings["template file"] = template
    settings |= {key: Path(settings[key]).name for key in ("model", "adapter") if settings.get(key)}  # it may move
    inputs: dict[str, str] = {"prompts": _digest(prompts)} if prompts else {}
    named = _name_files(files)
    inputs |= {name: _digest({**file.get_row_settings(), "path": ""}) for name, file in named.items()}
    file_versions = read_file_versions(files)
    unknown += [name for name in named if name not in file_versions]
    return {
        "settings": hide_secrets(settings),
        "input": inputs,
        "versions": file_versions,
        "unknown": hide_secrets(unknown),
    }


def read_file_versions(files: Sequence[SourceFile]) -> dict[str, str]:
    """Returns a fingerprint's `versions`, which leave out the files whose version is unknown."""
    versions = zip(_name_files(files), map_in_threads(fingerprint_content, files), strict=True)
    return {name: _digest(version) for name, version in versions if version != UNKNOWN}


def describe_fingerprint_changes(previous: dict[str, Any], current: dict[str, Any]) -> list[str]:
    """Describes how two fingerprints differ, in short clauses. A version known to only one of them is ignored, since
    the Hub may have been unreachable."""
    changed = list_changes(_drop_nulls(previous["settings"]), _drop_nulls(current["settings"]))
    before = previous["input"]
    now = current["input"]
    versions = current.get("versions", {})
    edited = {name for name, version in previous.get("versions", {}).items() if versions.get(name, version) != version}
    for name in {**before, **now}:
        if before.get(name) != now.get(name) or name in edited:
            if name not in before:
                how = "is new"
            elif name not in now:
                how = "is missing"
            elif name in versions and name not in edited:
                how = "has different settings, such as columns,"
            else:
                how = "has changed"
            changed.append(f"{name} {how} in the input")
    if not changed and list(before) != list(now):
        changed.append("the input order has changed")
    return changed


def _name_files(files: Sequence[SourceFile]) -> dict[str, SourceFile]:
    named: dict[str, SourceFile] = {}
    for file in files:
        name = format_path(file.path)
        while name in named:  # slices of one file
            name += "+"
        named[name] = file
    return named


def _drop_nulls(settings: dict[str, JsonValue]) -> dict[str, JsonValue]:
    return {key: value for key, value in settings.items() if value is not None}


def _digest(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, default=str).encode()).hexdigest()[:16]
