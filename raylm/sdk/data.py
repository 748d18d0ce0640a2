"""The Python API for Ray Data pipelines."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Literal

from raylm.errors import ConfigError
from raylm.sdk.calls import shows_log
from raylm.sdk.keywords import DEFAULT, Auto, Model, drop_defaults

if TYPE_CHECKING:
    import ray.data

    from raylm.config.train import TrainConfig

_ROW_SETTINGS = frozenset(
    {
        "train",
        "columns",
        "role_map",
        "template",
        "fallback_template",
        "chat_template_kwargs",
        "system",
        "date",
        "loss_on",
        "allow_special_tokens",
        "max_seq_len",
        "chunk_len",
        "truncation",
        "on_bad_row",
        "max_bad_ratio",
    }
)
"""The `data` settings that apply without seeing the whole dataset."""


@shows_log
def tokenize(
    dataset: ray.data.Dataset,
    model: Model,
    *,
    format: str = "auto",
    max_seq_len: int | Auto = DEFAULT,
    system: str | None = DEFAULT,
    on_bad_row: Literal["error", "quarantine"] = DEFAULT,
    **settings: Any,
) -> ray.data.Dataset:
    """Adds a lazy step to a Ray Dataset that tokenizes text for SFT, exactly as `train` would.

    Use it to feed your own `TorchTrainer` (docs/data.md#your-own-ray-data-pipeline). The call reads the first 200 rows
    to detect the columns. If the chat template has a thinking switch that you haven't set, it also searches up to
    128 MiB for reasoning.

    Args:
        dataset: Rows in any supported format, without images. Ray's readers guess types, which can change how numbers
            and times are written (docs/data.md#numbers-and-dates).
        model: Hub ID, folder, URI or run, for its tokenizer and chat template.
        format: The rows' format. Default: detected from their keys.
        max_seq_len: Maximum tokens per example. Default: what the first rows need, at least 4,096 if the model allows.
        system: System prompt for conversations that have none.
        on_bad_row: By default, a row that's malformed, too long or has nothing to train on is an error that shows it.
            `quarantine` skips such rows with a warning, up to `max_bad_ratio` of each batch.
        settings: `columns`, `role_map`, `template`, `chat_template_kwargs`, `date`, `loss_on`, `allow_special_tokens`,
            `chunk_len`, `truncation`, `max_bad_ratio`, `revision` or `trust_remote_code`
            (docs/configuration.md#raylm-train).

    Returns:
        A Dataset with one row per sequence. `input_ids` and `labels` are int64 lists of equal length, without padding.
        As in Transformers, labels aren't shifted, and -100 means no loss. A row gives several sequences if it's a long
        text, or if the chat template rewrites earlier turns.

    Raises:
        ConfigError: A setting is invalid, or doesn't apply to single rows.
        DataError: The first rows can't be used. A later bad row raises it while the Dataset runs.
        ModelError: The tokenizer or its chat template can't be used.

    Example:
        tokens = raylm.tokenize(ray.data.read_csv("tickets.csv"), "Qwen/Qwen3-0.6B")
        trainer = TorchTrainer(train_func, datasets={"train": tokens})
    """
    from raylm.config.data import find_object_type
    from raylm.config.train import TrainConfig
    from raylm.data.detection.rows import check_columns
    from raylm.data.snapshots.objects import load_with_objects
    from raylm.data.streaming.tokenize_step import add_tokenize_step, save_first_rows, search_rows
    from raylm.training.resolve import resolve_data

    if find_object_type(dataset) != "ray.data.Dataset":
        remedy = "Create one with ray.data.read_json, read_csv, from_pandas or from_items."
        raise ConfigError("dataset", f"is a {type(dataset).__name__}, not a ray.data.Dataset.", remedy)
    keywords = drop_defaults(model=model, max_seq_len=max_seq_len, system=system, on_bad_row=on_bad_row, **settings)
    loaded = load_with_objects(TrainConfig, None, {"data.train": {"path": dataset, "format": format}}, keywords)
    _check_settings(loaded.config)
    if [rows.value for rows in loaded.objects] != [dataset]:
        raise ConfigError("data", "would replace the dataset.", "Remove it. To mix datasets, use Dataset.union.")
    (rows,) = loaded.objects
    with save_first_rows(rows) as (file, typed):
        # The run that trains on these tokens exports the model's own template, and trains its end token if need be.
        config = loaded.with_paths({rows: file}).replace({"data.ensure_end_token": False})
        _, first_rows = resolve_data(config, searched_rows=search_rows(rows))
        first_rows.log_layouts()
        check_columns([replace(first_rows.files[0], column_syntax="`columns={mapping}`")], first_rows.config.role_map)
        text_only = replace(first_rows.tokenizer_source, text_only=True)
        return add_tokenize_step(rows, first_rows.copy_with(model=text_only), typed)


def _check_settings(config: TrainConfig) -> None:
    for name in sorted(config.data.model_fields_set - _ROW_SETTINGS):
        remedy = "Remove it. To select or split rows, use the Dataset's limit, random_sample or train_test_split."
        raise ConfigError(f"data.{name}", "has no effect on raylm.tokenize.", remedy)
    for name in sorted(config.model_fields_set - {"model", "data"}):
        raise ConfigError(name, "has no effect on raylm.tokenize, which only tokenizes text for SFT.", "Remove it.")
