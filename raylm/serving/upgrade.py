"""Finds what an upgrade would remove from a running server: keys, limits, records, filters, adapters and names.

A deployment describes the whole server and inherits nothing, so a forgotten setting would open the server, or record
without its privacy filter. Inheriting was rejected: the same command would then give different servers.
"""

import json
import shlex
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from raylm.config.base import flatten
from raylm.config.limits import LimitsConfig
from raylm.config.serving import ModelArgs, ServeConfig
from raylm.errors import ServingError
from raylm.serving.middleware.auth import KEY_VARIABLE
from raylm.serving.plan import PlannedModel, ServePlan
from raylm.utils.urls import hide_secrets


@dataclass(frozen=True, slots=True)
class _Loss:
    """Something that the new version lacks. keep, drop: what the user has to do for either. argument: the setting
    that keeps it, if a command line can."""

    subject: str
    keep: str
    drop: str
    argument: str | None = None


def list_explicit_settings(config: ServeConfig) -> set[str]:
    """Returns the settings that the user has written, whatever their values are.

    Limits have the key `limits.NAME`. Settings of an entry of `models` have the key `models.INDEX.NAME`.
    """
    keys = {*config.model_fields_set, *(f"limits.{name}" for name in config.limits.model_fields_set)}
    keys -= {key for key in ("adapter", "adapters") if getattr(config, key)}  # an entry can replace one by the other
    for index, entry in enumerate(config.models):
        keys |= {f"models.{index}.{name}" for name in entry.model_fields_set}
    return keys


def list_explicit_overrides(changes: Mapping[str, Any]) -> set[str]:
    """Returns the same as `list_explicit_settings` for the settings of a command line. changes: dotted key -> value."""
    keys = set(flatten(changes))
    return keys | {f"limits.{name}" for name in LimitsConfig.model_fields if "limits" in keys}


def check_upgrade(running: ServePlan, plan: ServePlan, named: Collection[str]) -> None:
    """Raises ServingError that lists everything that the running server has, the plan lacks, and the user has not
    dropped. named: see `list_explicit_settings`."""
    losses = [*_lost_keys(running, plan, named), *_lost_limits(running, plan, named)]
    for model in running.models:
        losses += _losses_of_model(model, running, plan, named)
    if not losses:
        return
    lines = [f"  {loss.subject}. To keep: {loss.keep}. To drop: {loss.drop}." for loss in dict.fromkeys(losses)]
    arguments = [loss.argument for loss in losses if loss.argument]
    if len(arguments) == len(losses):
        lines.append(f"To keep all of them, add: {' '.join(dict.fromkeys(arguments))}")
    problem = "\n".join(["has changed nothing, because the running server would lose:", *lines])
    raise ServingError("raylm deploy", problem)


def _lost_keys(running: ServePlan, plan: ServePlan, named: Collection[str]) -> Iterator[_Loss]:
    """A key in the environment may be there by accident. It replaces another one from there only with
    `api_key_file=null`, and never the keys of a file."""
    file = running.config.api_key_file
    if not running.guard.keys or running.guard.keys == plan.guard.keys:
        return
    if plan.config.api_key_file and ("api_key_file" in named or plan.config.api_key_file == file):
        return
    if file:
        yield _lost_setting("its API keys", "api_key_file", file)
    elif not plan.guard.keys or "api_key_file" not in named:
        drop = f"api_key_file=none, or api_key_file=null for a new key in {KEY_VARIABLE}"
        yield _Loss("its API key", f"set {KEY_VARIABLE} or api_key_file to the same key", drop)


def _lost_limits(running: ServePlan, plan: ServePlan, named: Collection[str]) -> Iterator[_Loss]:
    defaults = LimitsConfig().model_dump()
    planned = plan.guard.limits.model_dump()
    for name, value in running.guard.limits.model_dump(exclude_defaults=True).items():
        key = f"limits.{name}"
        has_no_queue = name == "max_queue" and planned["max_concurrent"] is None and "limits.max_concurrent" in named
        if planned[name] == defaults[name] and key not in named and not has_no_queue:
            yield _lost_setting("a limit", key, value, default=defaults[name])


def _losses_of_model(old: PlannedModel, running: ServePlan, plan: ServePlan, named: Collection[str]) -> Iterator[_Loss]:
    """Compares a running model with each model that gets one of its names or its records."""
    is_single = len(running.models) == len(plan.models) == 1
    remaining = {name for model in plan.models for name in model.names} | set(plan.config.drop_names)
    lost_names = [name for name in old.names if name not in remaining]
    has_successor = False
    for index, new in enumerate(plan.models):
        keys = {key.removeprefix(f"models.{index}.") for key in named}
        entry = "" if len(plan.models) == 1 else str(new.args.name)
        is_successor = is_single or not set(old.names).isdisjoint(new.names)
        if is_successor:
            has_successor = True
            yield from _lost_names(old, new, lost_names, keys, entry, may_rename=is_single)
            yield from _lost_adapters(old, new, keys, entry)
        if is_successor or (old.args.record and old.args.record == new.args.record):
            yield from _lost_recording(old.args, new.args, keys, entry)
    if lost_names and not has_successor:
        settings = json.dumps(hide_secrets(old.args.model_dump(mode="json", exclude_defaults=True)))
        keep = f"deploy a YAML file whose `models` has {settings}"
        yield _Loss(f"the model {old.args.name}", keep, _argument("drop_names", lost_names))


def _lost_names(
    old: PlannedModel, new: PlannedModel, lost: list[str], named: Collection[str], entry: str, *, may_rename: bool
) -> Iterator[_Loss]:
    """lost: names of `old` that no model has any more. may_rename: whether `name` of the command replaces the name."""
    name = old.names[0]
    if name in lost and not (may_rename and "name" in named):
        drop = _argument("name", new.args.name) if may_rename else _argument("drop_names", [name])
        yield _lost_setting(f"the model name {name}", "name", name, entry, drop=drop)
    if "aliases" not in named and not set(lost).isdisjoint(old.args.aliases):
        yield _lost_setting("aliases", "aliases", old.args.aliases, entry, drop=_argument("aliases", []))


def _lost_adapters(old: PlannedModel, new: PlannedModel, named: Collection[str], entry: str) -> Iterator[_Loss]:
    has_same_names = set(old.adapters) <= set(new.adapters)
    if old.args.adapter and not new.args.adapter and "adapter" not in named and not has_same_names:
        yield _lost_setting("its adapter", "adapter", old.args.adapter, entry)
    if old.args.adapters and not new.args.adapters and "adapters" not in named:
        yield _lost_setting("its adapters", "adapters", old.args.adapters, entry)


def _lost_recording(old: ModelArgs, new: ModelArgs, named: Collection[str], entry: str) -> Iterator[_Loss]:
    if not new.record and "record" in named:
        return
    if old.record and not new.record:
        yield _lost_setting("the recording", "record", old.record, entry)
    if old.record_filter and not new.record_filter and "record_filter" not in named:
        yield _lost_setting("the filter of its records", "record_filter", old.record_filter, entry)


def _lost_setting(subject: str, key: str, value: Any, entry: str = "", *, default: Any = None, drop: str = "") -> _Loss:
    """entry: name of the model if there are several, whose settings only a YAML file can change."""
    keep = _argument(key, value)
    drop = drop or _argument(key, "none" if default is None else default)
    if entry:
        return _Loss(f"{subject}, in the entry {entry} of models", keep, drop)
    return _Loss(subject, keep, drop, argument=keep)


def _argument(key: str, value: Any) -> str:
    """Returns a setting as it is typed in a shell."""
    return shlex.quote(f"{key}={hide_secrets(value) if isinstance(value, str) else json.dumps(value)}")
