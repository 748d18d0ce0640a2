"""Finds what an upgrade would remove from a running server: keys, limits, adapters and names.

A deployment describes the whole server and inherits nothing, so a forgotten setting would open the server. Inheriting
was rejected: the same command would then give different servers.
"""

import json
import shlex
from collections.abc import Collection, Iterator
from dataclasses import dataclass

from raylm.config.serving import LimitsConfig, ServeConfig
from raylm.errors import ServingError
from raylm.serving.middleware.api_keys import KEY_VARIABLE
from raylm.serving.plan import PlannedModel, ServePlan
from raylm.serving.status import OWN_APPLICATION_REMEDY
from raylm.utils.urls import hide_secrets

_SettingValue = str | float | list[str] | None


@dataclass(frozen=True, slots=True)
class _DroppedFeature:
    """Something that the running server has and the new version lacks.

    subject: its description for the user.
    keep: what the user has to do to keep it.
    drop: what the user has to do to drop it on purpose.
    argument: the override that keeps it, if a command line can.
    """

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


def check_upgrade(running: ServePlan, plan: ServePlan, explicit: Collection[str]) -> None:
    """Raises a ServingError that lists everything that the upgrade would drop, unless the user has asked for it.

    explicit: see `list_explicit_settings`.
    """
    dropped = [*_find_dropped_keys(running, plan, explicit), *_find_dropped_limits(running, plan, explicit)]
    for model in running.models:
        dropped += _find_dropped_in_model(model, running, plan, explicit)
    if not dropped:
        return
    lines = [
        f"  {feature.subject}. To keep: {feature.keep}. To drop: {feature.drop}." for feature in dict.fromkeys(dropped)
    ]
    arguments = [feature.argument for feature in dropped if feature.argument]
    if any(_list_dropped_names(model, plan) for model in running.models):
        lines.append(OWN_APPLICATION_REMEDY)
    if len(arguments) == len(dropped):
        lines.append(f"To keep all of them, add: {' '.join(dict.fromkeys(arguments))}")
    heading = f"has changed nothing, because the application {running.config.app_name!r} would lose:"
    problem = "\n".join([heading, *lines])
    raise ServingError("raylm deploy", problem)


def _find_dropped_keys(running: ServePlan, plan: ServePlan, explicit: Collection[str]) -> Iterator[_DroppedFeature]:
    """Compares the API keys.

    A key in the environment may be there by accident. So it replaces another key from the environment only with
    `api_key_file=null`, and it never replaces the keys of a file.
    """
    file = running.config.api_key_file
    if not running.admission.keys or running.admission.keys == plan.admission.keys:
        return
    if plan.config.api_key_file and ("api_key_file" in explicit or plan.config.api_key_file == file):
        return
    if file:
        yield _describe_dropped_setting("its API keys", "api_key_file", file)
    elif not plan.admission.keys or "api_key_file" not in explicit:
        drop = f"api_key_file=none, or api_key_file=null for a new key in {KEY_VARIABLE}"
        yield _DroppedFeature("its API key", f"set {KEY_VARIABLE} or api_key_file to the same key", drop)


def _find_dropped_limits(running: ServePlan, plan: ServePlan, explicit: Collection[str]) -> Iterator[_DroppedFeature]:
    defaults = LimitsConfig().model_dump()
    planned = plan.admission.limits.model_dump()
    for name, value in running.admission.limits.model_dump(exclude_defaults=True).items():
        key = f"limits.{name}"
        has_no_queue = name == "max_queue" and planned["max_concurrent"] is None and "limits.max_concurrent" in explicit
        if planned[name] == defaults[name] and key not in explicit and not has_no_queue:
            yield _describe_dropped_setting("a limit", key, value, default=defaults[name])


def _find_dropped_in_model(
    old: PlannedModel, running: ServePlan, plan: ServePlan, explicit: Collection[str]
) -> Iterator[_DroppedFeature]:
    """Compares a running model with each model that gets one of its names."""
    is_single = len(running.models) == len(plan.models) == 1
    dropped_names = _list_dropped_names(old, plan)
    # One list for all models, because a second `drop_names` on a command line would replace the first.
    all_dropped_names = [name for model in running.models for name in _list_dropped_names(model, plan)]
    drop = _format_override("drop_names", [*plan.config.drop_names, *all_dropped_names])
    has_successor = False
    for index, new in enumerate(plan.models):
        keys = {key.removeprefix(f"models.{index}.") for key in explicit}
        entry = "" if len(plan.models) == 1 else str(new.args.name)
        if is_single or not set(old.names).isdisjoint(new.names):
            has_successor = True
            yield from _find_dropped_names(old, dropped_names, drop, entry)
            yield from _find_dropped_adapters(old, new, keys, entry)
    if dropped_names and not has_successor:
        settings = json.dumps(hide_secrets(old.args.model_dump(mode="json", exclude_defaults=True)))
        keep = f"deploy a YAML file whose `models` has {settings}"
        yield _DroppedFeature(f"the model {old.args.name}", keep, drop)


def _list_dropped_names(old: PlannedModel, plan: ServePlan) -> list[str]:
    """Returns the names of a running model that neither the plan nor its `drop_names` has.

    A new `name` is not enough to drop the old one: its author may not know that the application has other clients.
    """
    remaining = {name for model in plan.models for name in model.names} | set(plan.config.drop_names)
    return [name for name in old.names if name not in remaining]


def _find_dropped_names(
    old: PlannedModel, dropped_names: list[str], drop: str, entry: str
) -> Iterator[_DroppedFeature]:
    """Compares the name and the aliases. drop: the override that drops them."""
    name = old.names[0]
    if name in dropped_names:
        yield _describe_dropped_setting(f"the model name {name}", "name", name, entry, drop=drop)
    if aliases := [alias for alias in old.args.aliases if alias in dropped_names]:
        subject = f"the aliases {', '.join(aliases)}"
        yield _describe_dropped_setting(subject, "aliases", old.args.aliases, entry, drop=drop)


def _find_dropped_adapters(
    old: PlannedModel, new: PlannedModel, explicit: Collection[str], entry: str
) -> Iterator[_DroppedFeature]:
    has_same_names = set(old.adapters) <= set(new.adapters)
    if old.args.adapter and not new.args.adapter and "adapter" not in explicit and not has_same_names:
        yield _describe_dropped_setting("its adapter", "adapter", old.args.adapter, entry)
    if old.args.adapters and not new.args.adapters and "adapters" not in explicit:
        yield _describe_dropped_setting("its adapters", "adapters", old.args.adapters, entry)


def _describe_dropped_setting(
    subject: str, key: str, value: _SettingValue, entry: str = "", *, default: _SettingValue = None, drop: str = ""
) -> _DroppedFeature:
    """entry: name of the model if there are several, whose settings only a YAML file can change."""
    keep = _format_override(key, value)
    drop = drop or _format_override(key, "none" if default is None else default)
    if entry:
        return _DroppedFeature(f"{subject}, in the entry {entry} of models", keep, drop)
    return _DroppedFeature(subject, keep, drop, argument=keep)


def _format_override(key: str, value: _SettingValue) -> str:
    """Returns a setting as it is typed in a shell."""
    text = hide_secrets(value) if isinstance(value, str) else json.dumps(value)
    return shlex.quote(f"{key}={text}")
