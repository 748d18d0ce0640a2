"""`raylm train`, `plan`, `sweep` and `config`."""

import contextlib
import dataclasses
import json
import signal
import sys
import threading
from argparse import Namespace
from collections.abc import Iterator, Sequence

import raylm
from raylm.cli.arguments import Commands, add_command, add_group, add_settings
from raylm.cli.output import show
from raylm.cluster.connection import WORKER_ENVIRONMENT
from raylm.config.load import dump_yaml, is_yaml_file, load_config, replace_overrides
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError, ErrorReport, RaylmError
from raylm.schemas import list_schemas, locate_schema
from raylm.sdk.training import read_if_stored, start_or_resume_sweep
from raylm.storage.urls import hide_secrets, redact_secrets
from raylm.utils.environment import set_default_variables
from raylm.utils.formatting import format_command
from raylm.utils.garbage import freeze_imports
from raylm.utils.silence import log_when_silent

_TRAIN_CONFIG = "raylm.config.train:TrainConfig"


def add(commands: Commands) -> None:
    """Declares train, plan and sweep."""
    summary = "fine-tune a model: SFT, preference optimization, RLHF or distillation"
    train = add_command(commands, "train", _train, summary, "Qwen/Qwen3-0.6B data=chats.jsonl output=runs/mine")
    add_settings(train, _TRAIN_CONFIG, raylm.train)
    summary = "check a run and estimate its steps, time and memory before training"
    plan = add_command(commands, "plan", _plan, summary, "Qwen/Qwen3-8B data=chats.jsonl --memory-gib 24")
    plan.add_argument(
        "--tokens-per-second",
        type=float,
        metavar="X",
        help="measured throughput across all ranks, for the time estimate",
    )
    plan.add_argument(
        "--memory-gib", type=float, metavar="X", help="GiB of memory per rank (default: what the devices have)"
    )
    add_settings(plan, _TRAIN_CONFIG, raylm.train)
    summary = "find the best learning rate, or other hyperparameters, with Ray Tune"
    example = "Qwen/Qwen3-0.6B data=chats.jsonl"
    sweep = add_command(commands, "sweep", _sweep, summary, example)
    sweep.add_argument(
        "--resume",
        nargs="?",
        const="auto",
        metavar="DIR",
        help="continue the sweep in DIR, or in `output` if there is one",
    )
    sweep.add_argument("--retry-failed", action="store_true", help="with --resume: also retry failed trials")
    sweep.add_argument(
        "--dry-run", action="store_true", help="check the sweep and print what would run, without starting it"
    )
    add_settings(sweep, "raylm.config.sweep:SweepConfig", raylm.sweep)


def add_config(commands: Commands) -> None:
    """Declares config show, config explain and config schema."""
    config = add_group(commands, "config", "inspect configurations")
    show = add_command(config, "show", _show, "print the resolved configuration", "Qwen/Qwen3-0.6B data=chats.jsonl")
    add_settings(show, _TRAIN_CONFIG, raylm.train)
    explain_setting = add_command(config, "explain", _explain, "describe a setting", "learning_rate")
    explain_setting.add_argument("key", help="setting or section, such as optimizer.learning_rate")
    summary = "print the header that lets your editor validate a YAML file"
    schema = add_command(config, "schema", _print_schema, summary, "train")
    schema.add_argument("kind", choices=list_schemas(), help="kind of YAML file")


@contextlib.contextmanager
def _exit_cleanly() -> Iterator[None]:
    """Turns SIGTERM into SystemExit, so that started processes are cleaned up, unless the command handles SIGTERM
    itself.

    Also redirects stdout to stderr, because Ray prints messages about lost workers to stdout.
    """
    with contextlib.redirect_stdout(sys.stderr):
        if threading.current_thread() is not threading.main_thread():
            yield
            return
        previous = signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(number))
        try:
            yield
        finally:
            signal.signal(signal.SIGTERM, previous or signal.SIG_DFL)


def _train(options: Namespace) -> int:
    from raylm.data.snapshots.objects import load_with_objects

    loaded = load_with_objects(TrainConfig, options.config, options.overrides)
    with _exit_cleanly(), set_default_variables(WORKER_ENVIRONMENT), log_when_silent():
        from raylm.training.run import run_training

        try:
            result = run_training(loaded, owns_process=True)
        except RaylmError as error:
            if error.overrides:
                error.replace_remedy(f"{error.remedy}\n{_suggest_command(options, error.overrides)}")
            raise
    show(json.dumps(dataclasses.asdict(result)) if options.json else result.summarize(for_shell=True))
    return 128 + result.signal if result.signal else 0


def _suggest_command(options: Namespace, changes: Sequence[str]) -> str:
    overrides = replace_overrides(TrainConfig, options.overrides, changes)
    words = list(filter(None, ["raylm", "train", options.config, *overrides]))
    shown = list(map(redact_secrets, words))
    label = "The full command" if shown == words else "The full command (put its hidden secrets back first)"
    return f"{label}:\n  {format_command(shown)}"


@freeze_imports("torch", runs_user_code=True)
def _plan(options: Namespace) -> int:
    plan = raylm.plan(
        options.config,
        options.overrides,
        tokens_per_second=options.tokens_per_second,
        memory_gib=options.memory_gib,
    )
    if options.json:
        show(json.dumps({**dataclasses.asdict(plan), "fits": plan.fits}))
    else:
        show(plan)
    return 0 if plan.fits else 3


def _sweep(options: Namespace) -> int:
    if options.dry_run and options.resume:
        raise ConfigError("--dry-run", "can't be combined with --resume.", "Remove one of them.")
    if options.dry_run:
        _print_outline(options.config, options.overrides, as_json=options.json)
        return 0
    with _exit_cleanly(), log_when_silent():
        result = start_or_resume_sweep(
            options.config, options.overrides, {}, resume=options.resume, retry_failed=options.retry_failed
        )
    all_failed = result.best is None and "failed" in result.states and not result.signal
    output = hide_secrets(dataclasses.asdict(result))
    if all_failed:
        error = ErrorReport("TrainingError", "", "all trials failed.", f"See {output['results']} for details.")
        output["error"] = dataclasses.asdict(error)
        show(f"error: {error}", file=sys.stderr)
    show(json.dumps(output) if options.json else result)
    if all_failed:
        return 2
    if result.signal:
        return 128 + result.signal
    return 3 if result.export_failed or result.is_cut_short else 0


def _print_outline(source: str | None, overrides: list[str], *, as_json: bool) -> None:
    from raylm.config.sweep import SweepConfig

    config = load_config(SweepConfig, read_if_stored(source), overrides)
    from raylm.tuning.run import outline_sweep
    from raylm.tuning.space import format_settings

    outline = outline_sweep(config, str(source) if is_yaml_file(source) else "")
    if as_json:
        show(json.dumps(hide_secrets(dataclasses.asdict(outline))))
        return
    show(f"folder          {outline.sweep_dir}")
    show(f"search          {outline.search}")
    show(f"ranked by       {outline.metric} ({outline.mode})")
    for number, settings in enumerate(outline.first):
        show(f"trial {number:<10}{format_settings(settings)}")
    if outline.trials is None or outline.trials > len(outline.first):
        show("…")


def _show(options: Namespace) -> None:
    config = load_config(TrainConfig, options.config, options.overrides)
    if options.json:
        show(json.dumps(hide_secrets(config.model_dump(mode="json"))))
    else:
        show(dump_yaml(config).removesuffix("\n"))


def _explain(options: Namespace) -> None:
    from raylm.config.reference import explain_setting

    text = explain_setting(options.key)
    show(json.dumps(text) if options.json else text)


def _print_schema(options: Namespace) -> None:
    path = locate_schema(options.kind)
    show(json.dumps({"path": str(path)}) if options.json else f"# yaml-language-server: $schema={path}")
