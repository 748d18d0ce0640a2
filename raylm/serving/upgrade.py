"""Finds what an upgrade would remove from a running server: settings, API keys and model names.

A deployment describes the whole server and inherits nothing, so a forgotten setting would silently return to its
default. Every setting is compared unless it's listed here, so new ones are protected too. If settings were inherited
instead, the same command could produce different servers.
"""

import json
import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass

import yaml

from raylm.config.base import BaseConfig
from raylm.config.load import load_config
from raylm.config.serving import ModelArgs, ServeArgs
from raylm.errors import ConfigError, ServingError
from raylm.serving.middleware.api_keys import KEY_VARIABLE
from raylm.serving.plan import PlannedModel, ServePlan
from raylm.serving.status import OWN_APPLICATION_REMEDY
from raylm.storage.urls import hide_secrets
from raylm.utils.formatting import quote_argument

_MODEL_SETTINGS = ModelArgs.model_fields.keys() - {"name", "aliases"}
"""Settings compared per model. Names are compared across all models instead, because they can move between models."""
_SERVER_SETTINGS = ServeArgs.model_fields.keys() - {*ModelArgs.model_fields, "models", "api_key_file", "gateway"}
"""Settings compared per server. API keys are compared separately, and the gateway and address can't change."""


@dataclass(frozen=True, slots=True)
class _UpgradeLoss:
    """Something that the running server has and the new version lacks.

    Attributes:
        description: What it is and how to keep it.
        keep: The command-line override that would keep it, if there is one.
        setting: Its key in `drop_settings`, if it's a setting.
    """

    description: str
    keep: str = ""
    setting: str = ""


def check_upgrade(running: ServePlan, plan: ServePlan) -> None:
    """Raises a ServingError that lists everything the upgrade would drop, unless the user has asked for that."""
    config = plan.config
    lost_keys = list(_compare_keys(running, plan))
    losses = [*lost_keys, *_compare_settings(running.config, config, _SERVER_SETTINGS, config.drop_settings)]
    for model in running.models:
        losses += _compare_model(model, running, plan)
    if not losses:
        return
    lines = [f"changed nothing, because the application {running.config.app_name!r} would lose:"]
    lines += [f"  {loss.description}" for loss in losses]
    keep = [loss.keep for loss in losses]
    drop = ["api_key_file=none"] if lost_keys else []
    if settings := dict.fromkeys(loss.setting for loss in losses if loss.setting):
        drop.append(_format_override("drop_settings", [*config.drop_settings, *settings]))
    if names := [name for model in running.models for name in _list_lost_names(model, plan)]:
        drop.append(_format_override("drop_names", [*config.drop_names, *names]))
        lines.append(OWN_APPLICATION_REMEDY)
    gateway = ["gateway=always"] if running.has_gateway and not plan.has_gateway else []
    if all(keep):
        lines.append(f"To keep all of them, add: {' '.join(dict.fromkeys(keep + gateway))}")
    lines.append(f"To drop all of them, add: {' '.join(drop + gateway)}")
    raise ServingError("raylm deploy", "\n".join(lines))


def _compare_keys(running: ServePlan, plan: ServePlan) -> Iterator[_UpgradeLoss]:
    """Yields a loss if the upgrade would drop or replace the API keys unintentionally.

    An API key in the environment may have been left there by accident. So it never replaces keys from a file, and it
    only replaces an earlier environment key if the user passes `api_key_file=null`.
    """
    if not running.admission.keys or running.admission.keys == plan.admission.keys or plan.config.api_key_file:
        return
    if file := running.config.api_key_file:
        yield _describe_loss("its API keys", "api_key_file", file)
    elif not plan.admission.keys or "api_key_file" not in plan.config.model_fields_set:
        yield _UpgradeLoss(
            f"its API key. To keep: set {KEY_VARIABLE} or api_key_file to the same key. "
            f"To replace it with a new key in {KEY_VARIABLE}: api_key_file=null"
        )


def _compare_model(old: PlannedModel, running: ServePlan, plan: ServePlan) -> Iterator[_UpgradeLoss]:
    """Yields the names and settings that a running model would lose, comparing it with the models that replace it."""
    is_single = len(running.models) == len(plan.models) == 1
    successors = [new for new in plan.models if is_single or not set(old.names).isdisjoint(new.names)]
    lost_names = _list_lost_names(old, plan)
    name = old.names[0]
    if lost_names and not successors:
        settings = json.dumps(hide_secrets(old.requested.model_dump(mode="json", exclude_defaults=True)))
        yield _UpgradeLoss(f"the model {name}. To keep: deploy a YAML file whose `models` has {settings}")
    for new in successors:
        entry = new.names[0] if plan.config.models else ""
        if name in lost_names:
            yield _describe_loss(f"the model name {name}", "name", name, entry)
        if aliases := [alias for alias in old.args.aliases if alias in lost_names]:
            yield _describe_loss(f"the aliases {', '.join(aliases)}", "aliases", [*aliases, *new.args.aliases], entry)
        yield from _compare_settings(old.requested, new.requested, _MODEL_SETTINGS, plan.config.drop_settings, entry)


def _list_lost_names(old: PlannedModel, plan: ServePlan) -> list[str]:
    """Returns a running model's names that are neither in the new plan nor listed in `drop_names`.

    Setting a new `name` isn't enough to drop the old one, since the user may not know that other clients rely on it.
    """
    remaining = {name for model in plan.models for name in model.names} | set(plan.config.drop_names)
    return [name for name in old.names if name not in remaining]


def _compare_settings(
    old: ModelArgs, new: ModelArgs, fields: Collection[str], dropped: Collection[str], entry: str = ""
) -> Iterator[_UpgradeLoss]:
    """Yields a loss for each omitted setting that isn't in `dropped`. See `_describe_loss` for `entry`."""
    kept = new
    for key, value in _find_omitted(old, new, fields):
        if key in dropped or key.partition(".")[0] in dropped:
            continue
        try:
            kept = load_config(type(new), kept, {key: value})
        except ConfigError:
            yield _UpgradeLoss(f"{key}, which conflicts with the new settings of {entry or 'the server'}", setting=key)
        else:
            yield _describe_loss(key, key, value, entry, setting=key)


def _find_omitted(old: BaseConfig, new: BaseConfig, fields: Collection[str]) -> Iterator[tuple[str, object]]:
    """Yields the dotted key and value of each setting that `old` changes from its default and `new` doesn't mention."""
    for name, value in old.model_dump(mode="json", include=set(fields), exclude_defaults=True).items():
        successor = getattr(new, name)
        if isinstance(successor, BaseConfig):
            for key, inner in _find_omitted(getattr(old, name), successor, value):
                yield f"{name}.{key}", inner
        elif isinstance(successor, dict):
            given = new.model_dump(mode="json", include={name})[name]
            merged = _fill_omitted(value, given)
            omitted = [key for key in value if key not in given or merged[key] != given[key]]
            if any("." in key for key in omitted):  # an override would split a key such as ray.io/market-type
                yield name, merged
            else:
                yield from ((f"{name}.{key}", merged[key]) for key in omitted)
        elif name not in new.model_fields_set:
            yield name, value


def _fill_omitted(old: dict[str, object], new: dict[str, object]) -> dict[str, object]:
    """Returns `new` plus the keys that only `old` has, at any depth."""
    merged = old | new
    for key, value in new.items():
        if isinstance(value, dict) and isinstance(previous := old.get(key), dict):
            merged[key] = _fill_omitted(previous, value)
    return merged


def _describe_loss(subject: str, key: str, value: object, entry: str = "", *, setting: str = "") -> _UpgradeLoss:
    """Describes something an upgrade would drop, and how to keep it.

    Args:
        entry: The model's name if it's listed under `models`, where settings can only be changed in a YAML file.
    """
    shown = hide_secrets(value)
    note = "" if shown == value else " (with the URI's original query and password)"
    if entry:
        for part in reversed(key.split(".")):
            shown = {part: shown}
        keep = f"add {json.dumps(shown)} to the {entry} entry in models"
    else:
        keep = _format_override(key, shown)
    return _UpgradeLoss(f"{subject}. To keep: {keep}{note}", "" if entry or note else keep, setting)


def _format_override(key: str, value: object) -> str:
    """Returns a setting as it's typed in a shell. Text is quoted if YAML could read it as something else."""
    is_plain = isinstance(value, str) and re.fullmatch(r"[A-Za-z/][\w./:-]*", value) and yaml.safe_load(value) == value
    return quote_argument(f"{key}={value if is_plain else json.dumps(value, ensure_ascii=False)}")
