"""Commands for running or finished training runs: export, explain, runs and report."""

import argparse
import dataclasses
import json
from argparse import Namespace
from contextlib import suppress
from typing import Any

import raylm
from raylm.cli.arguments import Commands, StoreOnce, add_command
from raylm.cli.output import show
from raylm.errors import ConfigError, NotExportedError, suggest_name
from raylm.runs.best import follow_best
from raylm.storage.paths import parse_as_given, parse_path
from raylm.utils.display import shorten_paths
from raylm.utils.formatting import format_percent, quote_argument
from raylm.utils.garbage import freeze_imports


def add(commands: Commands) -> None:
    """Declares export, explain, runs and report."""
    export = add_command(
        commands,
        "export",
        _export,
        "export a checkpoint to a model folder, a GGUF file or the Hugging Face Hub",
        "runs/mine --gguf mine.gguf type=q8_0",
    )
    export.add_argument("model", metavar="RUN_OR_MODEL", help="run directory, or a model folder with --gguf or --push")
    export.add_argument(
        "--step",
        action=StoreOnce,
        type=_parse_step,
        metavar="N|best|last",
        help="checkpoint to export; best goes by checkpoint.metric "
        "(default: the exported step, or export.which if training went on)",
    )
    export.add_argument(
        "--output", action=StoreOnce, metavar="DIR", help="new folder or URI (default: replace RUN/export)"
    )
    export.add_argument("--dtype", metavar="auto|bf16|fp16|fp32", help="data type (default: the run's export.dtype)")
    export.add_argument(
        "--gguf",
        action=StoreOnce,
        nargs="+",
        metavar=("FILE", "type=TYPE"),
        help="write a GGUF file: auto, f32, f16, bf16, q8_0 or q4_0",
    )
    export.add_argument("--push", action=StoreOnce, metavar="ORG/NAME", help="upload the model to the Hugging Face Hub")
    explain = add_command(
        commands, "explain", _explain, "show the rows a run trained on, with their losses", "runs/mine"
    )
    explain.add_argument("run_dir", metavar="RUN", help="run directory (shows its hardest rows by default)")
    explain.add_argument("--step", action=StoreOnce, type=int, help="show this step's rows, highest loss first")
    explain.add_argument("--row", action=StoreOnce, metavar="FILE:LINE", help="show the steps that trained on this row")
    explain.add_argument("--rows", type=int, default=10, help="maximum number of rows (default: 10)")
    for command in (export, explain):
        command.add_argument(
            "--trust-remote-code", action="store_true", help="allow the run's custom Python code to execute"
        )
    runs = add_command(
        commands, "runs", _list_runs, "list the runs in a folder, with their results and models", "--sort eval_loss"
    )
    runs.add_argument("folder", nargs="?", default="runs", help="folder or URI to list (default: runs)")
    runs.add_argument(
        "--sort", default="date", metavar="KEY", help="--json field to sort by, such as eval_loss (ascending)"
    )
    runs.add_argument(
        "--of", action=StoreOnce, metavar="MODEL", help="find the run that produced this model or adapter folder"
    )
    runs.add_argument("--settings", action="store_true", help="also list the settings that differ between runs")
    runs.add_argument("--sizes", action="store_true", help="also show the disk space that the runs and the cache take")
    report = add_command(
        commands, "report", _write_report, "write a run's report.html, even while it's training", "runs/mine"
    )
    report.add_argument("run_dir", metavar="RUN", help="run directory or URI")


def _parse_step(text: str) -> int | str:
    if text not in ("best", "last") and not text.isdecimal():
        raise argparse.ArgumentTypeError(f"{text!r} is not a number, best or last.")
    return text if text in ("best", "last") else int(text)


@freeze_imports("torch")
def _export(options: Namespace) -> None:
    publishes = options.gguf or options.push
    result: dict[str, Any] = {}
    model = options.model
    exports = True
    if publishes and options.step is None:
        from raylm.runs.resolve import resolve_model

        with suppress(NotExportedError):
            resolve_model(model, for_publishing=True)  # raises if training went on
            exports = options.dtype is not None or options.output is not None
    if exports:
        exported = raylm.export(
            model, options.step, output=options.output, dtype=options.dtype, trust_remote_code=options.trust_remote_code
        )
        result = dataclasses.asdict(exported)
        model = result["export_dir"]  # this very step, even if training goes on
    if options.gguf:
        file, *settings = options.gguf
        result["gguf"] = dataclasses.asdict(raylm.export_gguf(model, file, **_parse_gguf_settings(file, settings)))
    if options.push:
        result["repository"] = raylm.push_to_hub(model, options.push)
    if options.json:
        show(json.dumps(result))
        return
    if "step" in result:
        show(f"exported step   {result['step']}")
        show(f"model           {shorten_paths(result['export_dir'])}")
        show(f"data type       {result['dtype']}")
        if result["kept_ratio"] is not None:
            show(f"keeps           {format_percent(result['kept_ratio'])} of the fine-tuning update")
    if file := result.get("gguf"):
        show(f"GGUF file       {shorten_paths(file['file'])} ({file['num_bytes'] / 1e6:.0f} MB, {file['type']})")
    if options.push:
        show(f"repository      {result['repository']}")
    if not publishes:
        show(f"try it          raylm chat {quote_argument(shorten_paths(result['export_dir']))}")


def _parse_gguf_settings(file: str, settings: list[str]) -> dict[str, str]:
    if file.startswith("type="):
        raise ConfigError("--gguf", "needs a file.", f"Use --gguf FILE {quote_argument(file)}.")
    if any(not setting.startswith("type=") for setting in settings):
        raise ConfigError(f"--gguf {' '.join(settings)}", "is not a setting.", "Only type=… can follow the file.")
    return {"type": settings[-1].removeprefix("type=")} if settings else {}


@freeze_imports("torch")
def _explain(options: Namespace) -> None:
    rows = raylm.explain(
        options.run_dir,
        step=options.step,
        row=options.row,
        count=options.rows,
        trust_remote_code=options.trust_remote_code,
    )
    if options.json:
        lines = [{key: value for key, value in dataclasses.asdict(row).items() if key != "spans"} for row in rows]
        show(json.dumps(lines, ensure_ascii=False))
        return
    previous_text = ""
    for row in rows:
        parts = [row.row, f"step {row.step}"]
        if row.loss is not None:
            parts.append(f"loss {row.loss:.4g}")
        if row.reward is not None:
            parts.append(f"reward {row.reward:.4g}")
        if row.copies > 1:
            parts.append(f"{row.copies} identical rows")
        show("  ".join(parts))
        if row.text != previous_text:
            show(f"{row.text.strip()}\n")
        previous_text = row.text


def _list_runs(options: Namespace) -> None:
    from raylm.reports.listing import (
        SORT_KEYS,
        compare_runs,
        find_origin,
        format_differences,
        format_runs_table,
        summarize_runs,
    )
    from raylm.reports.sizes import format_size, measure_caches, measure_run

    folder = parse_as_given(options.folder)
    if options.of:
        run, step = find_origin(follow_best(parse_path(options.of)), folder)
        show(json.dumps({"run_dir": str(run), "step": step}) if options.json else f"{run}  step {step}")
        return
    if options.sort not in SORT_KEYS:
        raise ConfigError("--sort", f"{options.sort} is not a --json field.", suggest_name(options.sort, SORT_KEYS))
    summaries = summarize_runs(folder, sort=options.sort)
    compares = options.json or options.settings
    differences = compare_runs([parse_path(summary.run_dir) for summary in summaries]) if compares else {}
    sizes = {run.run: measure_run(parse_path(run.run_dir)) for run in summaries} if options.sizes else {}
    caches = measure_caches(folder) if options.sizes else {}
    if options.json:
        listing = {"runs": summaries, "differences": differences}
        measured = {"sizes": sizes, "cache_bytes": caches} if options.sizes else {}
        show(json.dumps({**listing, **measured}, default=dataclasses.asdict))
        return
    show(*format_runs_table(summaries, sizes))
    if options.sizes:
        show("", f"runs   {format_size(sum(size.total_bytes for size in sizes.values()))}")
        for location, num_bytes in caches.items():
            show(f"cache  {format_size(num_bytes)} in {shorten_paths(location)}")
    if options.settings:
        names = [summary.run for summary in summaries]
        lines = format_differences(names, differences)
        show()
        show("Settings that differ:" if lines else "All settings are the same.", *lines)


def _write_report(options: Namespace) -> None:
    from raylm.reports.run_report import update_run_report

    page = update_run_report(options.run_dir)
    show(json.dumps({"html": page}) if options.json else page)
