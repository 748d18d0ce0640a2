"""`raylm data`: preview, stats, convert and templates."""

import contextlib
import dataclasses
import json
import sys
import textwrap
from argparse import Namespace
from typing import TYPE_CHECKING

import raylm
from raylm.cli.arguments import MODEL_HELP, Commands, add_command, add_group, add_settings, format_override
from raylm.cli.output import show
from raylm.cluster.ray_jobs import check_outlasts_job
from raylm.errors import ConfigError, join_names
from raylm.storage.urls import to_local_path
from raylm.utils.formatting import format_count, split_sentences
from raylm.utils.garbage import freeze_imports
from raylm.utils.silence import log_when_silent

if TYPE_CHECKING:
    from raylm.config.train import TrainConfig
    from raylm.data.dataset import FileDataset
    from raylm.data.inspection.preview import PreviewRow

_EXAMPLE = "Qwen/Qwen3-0.6B data=chats.jsonl"


def add(commands: Commands) -> None:
    """Declares the `data` commands."""
    data = add_group(commands, "data", "inspect, convert and tokenize datasets")
    preview = add_command(
        data, "preview", _preview, "show rows as the model sees them, with the trained tokens marked", _EXAMPLE
    )
    preview.add_argument("--rows", type=int, default=3, help="number of rows (default 3)")
    stats = add_command(
        data, "stats", _show_stats, "count tokens, long rows and near duplicates, and fill the token cache", _EXAMPLE
    )
    convert = add_command(
        data, "convert", _convert, "write a dataset as JSON Lines", "hf://tatsu-lab/alpaca alpaca.jsonl"
    )
    convert.add_argument("source", help="file, folder, pattern, URL, hf://ORG/NAME, or {path: …, columns: …}")
    convert.add_argument("target", help="output file, such as rows.jsonl")
    convert.add_argument(
        "encoding", nargs="?", metavar="encoding=NAME", help="for text that isn't Unicode, such as cp1252"
    )
    convert.add_argument("--format", default="auto", help="dataset format (default: detected from each row's keys)")
    convert.add_argument(
        "--columns",
        action="extend",
        nargs="+",
        default=[],
        metavar="KEY=NAME",
        help="column mapping, such as question=problem",
    )
    add_command(data, "templates", _list_templates, "list chat templates and dataset formats", "")
    first = ("MODEL", f"{MODEL_HELP}; or the dataset, followed by model=MODEL")
    for command in (preview, stats):
        add_settings(command, "raylm.config.train:TrainConfig", raylm.train, first=first)


@freeze_imports("torch")
def _open_data(options: Namespace) -> "tuple[TrainConfig, FileDataset]":
    from raylm.config.load import DATA_FILE, is_yaml_file, load_config
    from raylm.config.train import TrainConfig
    from raylm.training.resolve import resolve_data

    first = options.config
    overrides = options.overrides
    has_model = any(override.startswith(("model=", "model.path=")) for override in overrides)
    if first and not is_yaml_file(first) and (has_model or DATA_FILE.search(first)):
        overrides = [format_override("data", first), *overrides]
        first = None
    config, dataset = resolve_data(load_config(TrainConfig, first, overrides))
    dataset.log_layouts()
    dataset.check_columns(config.objective.spec.row_kind)
    return config, dataset


@log_when_silent()
def _preview(options: Namespace) -> None:
    from raylm.data.inspection.preview import check_dataset, preview_rows

    config, dataset = _open_data(options)
    rows = list(preview_rows(dataset, count=options.rows))
    if not options.json:
        _print_rows(rows, config.max_seq_len)
    check_dataset(dataset, config.objective, only_first_rows=True)
    if options.json:
        show(json.dumps([dataclasses.asdict(row) for row in rows], ensure_ascii=False))


def _print_rows(rows: "list[PreviewRow]", max_seq_len: int) -> None:
    from raylm.data.inspection.preview import mark_trained

    for row in rows:
        counts = f"{len(row.tokens)} tokens, {sum(loss for _, _, loss in row.tokens)} used in the loss"
        limit = f", before max_seq_len={max_seq_len} is applied" if len(row.tokens) > max_seq_len else ""
        show(f"{row.where}  {counts}{limit}")
        marked = mark_trained([text for _, text, _ in row.tokens], [loss for _, _, loss in row.tokens])
        show(f"rejected: {row.problem}" if row.problem else marked)
        unused, notes = split_sentences(row.omitted)
        if unused:
            show(f"not used for training: {join_names(unused)}")
        for note in notes:
            show(note)


def _show_stats(options: Namespace) -> None:
    from raylm.cluster.connection import connect_when_needed
    from raylm.console.progress import show_phases
    from raylm.data.inspection.stats import compute_data_stats, format_data_stats
    from raylm.evaluation.overlap.training_rows import read_task_rows

    config, dataset = _open_data(options)
    with contextlib.redirect_stdout(sys.stderr):  # lm-evaluation-harness prints
        tasks = read_task_rows(config.evaluation) if config.evaluation else {}
    with connect_when_needed(config.cluster.address), show_phases("tokenizing") as show_progress:
        stats = compute_data_stats(dataset, tasks=tasks, address=config.cluster.address, show_progress=show_progress)
    show(json.dumps(stats, ensure_ascii=False) if options.json else "\n".join(format_data_stats(stats)))


@log_when_silent()
def _convert(options: Namespace) -> None:
    from raylm.config.data import DataConfig
    from raylm.config.load import load_config
    from raylm.data.inspection.convert import convert_dataset

    check_outlasts_job(options.target, "target")
    columns = dict(item.split("=", 1) for item in options.columns if "=" in item)
    if len(columns) != len(options.columns):
        raise ConfigError("--columns", "needs pairs such as question=q answer=a.")
    if options.encoding and not options.encoding.startswith("encoding="):
        raise ConfigError(options.encoding, "is an unexpected argument.", "The only setting is encoding=NAME.")
    encoding = options.encoding.removeprefix("encoding=") if options.encoding else columns.pop("encoding", None)
    if not options.source.startswith("{"):
        mapping = {key: names or () for key, names in columns.items()}  # `system=` leaves that column out
        source = {"path": options.source, "format": options.format, "columns": mapping}
        data_config = load_config(DataConfig, {"train": [source], "encoding": encoding})
    elif columns or options.format != "auto":
        raise ConfigError(
            options.source, "is a mapping, so it can't take --format or --columns.", "Set them inside it."
        )
    else:
        data_config = load_config(DataConfig, {"encoding": encoding}, [f"train={options.source}"])
    num_rows = convert_dataset(data_config, to_local_path(options.target))
    show(
        json.dumps({"rows": num_rows, "target": options.target})
        if options.json
        else f"{format_count(num_rows, 'row')}: {options.target}"
    )


def _list_templates(options: Namespace) -> None:
    from raylm.data.formats.parse import FORMATS
    from raylm.data.templates.presets import PRESETS

    if options.json:
        show(json.dumps({"templates": list(PRESETS), "formats": list(FORMATS)}))
        return
    show("data.template: auto (the tokenizer's own), a YAML file, one line with {input_text}, or one of")
    show(textwrap.fill(", ".join(PRESETS), 100, initial_indent="  ", subsequent_indent="  "))
    show("dataset format: auto (detected from each row's keys), or one of")
    show(*(f"  {name:24}{form.summary}" for name, form in FORMATS.items()))
