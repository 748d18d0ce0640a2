"""Reads a file as a model's run did, so that other commands and later runs give it the prompts it was trained on."""

import logging
from collections.abc import Collection
from contextlib import suppress
from typing import TypeVar

from raylm.config.data import SourceConfig
from raylm.config.evaluation import EvaluateConfig
from raylm.config.generate import GenerateConfig
from raylm.config.score import ScoreConfig
from raylm.data.formats.parse import FORMATS, LINES, ParsedRow
from raylm.data.formats.parse_prompts import OPTIONAL_KEYS
from raylm.data.formats.renaming import (
    IMAGE_KEYS,
    MESSAGE_COLUMNS,
    PROMPT_SOURCE_KEYS,
    fold_name,
    get_mapped_columns,
    respell_columns,
)
from raylm.data.prompts import PromptParser, is_trained_bare
from raylm.data.schema import parse_if_json
from raylm.data.sources.resolve import NEUTRAL_KEYS, SourceFile, list_files, read_first_raw_rows, read_sample
from raylm.data.sources.selection import select_files
from raylm.data.templates.resolve import AUTO, PLAIN
from raylm.errors import ConfigError
from raylm.models.files.export_record import DatasetLayout, ExportRecord
from raylm.utils.formatting import format_labeled

logger = logging.getLogger(__name__)

CommandT = TypeVar("CommandT", GenerateConfig, ScoreConfig, EvaluateConfig)
INHERITED_SETTINGS = {"system", "role_map", "allow_special_tokens"}
_GENERATED_COLUMNS = {"row", "prompt_tokens"}
"""These mark the output of raylm generate, whose columns are already mapped."""


def check_files_exist(sources: Collection[SourceConfig]) -> None:
    """Raises DataError for a missing dataset, so that a typo doesn't wait for the model's record to download."""
    for source in sources:
        select_files(source, "the data setting", for_training=False, by_line=True)


def read_like_run(config: CommandT, record: ExportRecord, *, as_prompts: bool = False) -> CommandT:
    """Returns a command's settings with the run's columns, system prompt and template variables. The user's own win.

    Args:
        as_prompts: The command only generates from the rows, so it can drop the chat template if the run did.

    Raises:
        RaylmError: A file can't be read, or only some of the prompts need the chat template.
    """
    if not (config.data and record.layouts):
        return config
    unset = type(config).model_fields.keys() - config.model_fields_set
    settings = {name: getattr(record, name) for name in unset & INHERITED_SETTINGS}
    date = {"strftime_now": record.date.isoformat()} if record.date else {}
    settings["chat_template_kwargs"] = record.chat_template_kwargs | date | config.chat_template_kwargs
    if "template" in unset and not isinstance(config, ScoreConfig):  # scoring would lose the exported system prompt
        settings["template"] = record.template_setting or AUTO
    sources = [_add_columns(source, record, as_prompts=as_prompts) for source in config.data]
    if as_prompts and record.has_rewards:
        sources = [_prefer_prompt_column(source, record) for source in sources]
    if as_prompts and {"template", "system"} <= unset:
        bare = [source for source in sources if _is_bare(source, record)]
        if 0 < len(bare) < len(sources):
            problem = "mixes rows that the run reads with and without the chat template."
            raise ConfigError("data", problem, "Pass one dataset at a time, or set template to auto or none.")
        if bare:
            logger.info("%s", format_labeled([("template", "none, as in training")]))
            settings["template"] = PLAIN
    return config.model_copy(update={**settings, "data": tuple(sources)})


def add_training_columns(source: SourceConfig, record: ExportRecord, setting: str) -> SourceConfig:
    """Gives a dataset for further training a recorded layout, if it has all of that one's columns and no mapping."""
    if source.format != "auto" or source.columns.keys() - NEUTRAL_KEYS:
        return source
    names = _read_column_names(list_files([source], setting, by_line=record.is_online)[0])
    if names >= _GENERATED_COLUMNS:
        return source
    return _apply_best_layout(source, [layout for layout in record.layouts if _fits_fully(layout, names)], record)


def _fits_fully(layout: DatasetLayout, names: set[str]) -> bool:
    if layout.format == LINES:
        return not names
    return _fit_layout(layout, names) is layout and get_mapped_columns(respell_columns(layout.columns, names)) <= names


def _read_column_names(file: SourceFile) -> set[str]:
    rows = [parse_if_json(raw.text) for raw in read_sample(file)]
    return {name for row in rows if isinstance(row, dict) for name in row}


def _add_columns(source: SourceConfig, record: ExportRecord, *, as_prompts: bool) -> SourceConfig:
    """Gives a dataset the most specific training layout that fits it, unless the user has chosen its prompt."""
    if source.format != "auto" or source.columns.keys() & PROMPT_SOURCE_KEYS:
        return source
    file = _find_first_file(source)
    names = _read_column_names(file)
    if names >= _GENERATED_COLUMNS:
        return source
    trained = list(record.layouts)
    for dataset in record.layouts:
        is_plain_text = not as_prompts and "text" in dataset.guessed and dataset.guessed.keys() - names  # perplexity
        if dataset.guessed != file.aliases and not is_plain_text:
            roles = {key: name for name, key in dataset.guessed.items() if key != fold_name(name)}
            if as_prompts and record.has_rewards:  # rewards ask for the column by its own name
                roles.pop("response", None)
            trained.append(DatasetLayout(dataset.format, {**roles, **dataset.columns}))
    if as_prompts and not record.is_online:  # plain text has no prompt, and may include the answer
        trained = [dataset for dataset in trained if "text" not in dataset.columns and dataset.format != "text"]
    layouts = [layout for candidate in trained if (layout := _fit_layout(candidate, names))]
    return _apply_best_layout(source, layouts, record)


def _apply_best_layout(source: SourceConfig, layouts: list[DatasetLayout], record: ExportRecord) -> SourceConfig:
    best = max(layouts, key=lambda layout: len(layout.columns), default=DatasetLayout())
    ignores_images = all(() in map(dataset.columns.get, IMAGE_KEYS) for dataset in record.layouts)
    inherited = {key: name for key, name in best.columns.items() if name or ignores_images}
    if columns := inherited | source.columns:
        mapping = (
            f"{key}: {name if isinstance(name, str) else ','.join(name) or 'none'}" for key, name in columns.items()
        )
        logger.info("%s", format_labeled([("columns", ", ".join(mapping))]))
    return source.model_copy(update={"columns": columns, "format": best.format})


def _fit_layout(trained: DatasetLayout, names: Collection[str]) -> DatasetLayout | None:
    """Returns a training dataset's layout for a file with these columns, or None. The file may lack the answers."""
    keys = FORMATS[trained.format].keys if trained.format in FORMATS else ()
    needed = respell_columns({**{key: key for key in keys}, **trained.columns}, names)
    missing = {key for key in needed if needed[key] and get_mapped_columns({key: needed[key]}).isdisjoint(names)}
    if not missing:
        return trained
    columns = {key: name for key, name in trained.columns.items() if key not in missing}
    own_prompts = {*columns, *MESSAGE_COLUMNS}.intersection(names) - get_mapped_columns(needed)
    if own_prompts or missing.intersection(PROMPT_SOURCE_KEYS):
        return None
    return DatasetLayout(trained.format if trained.format in OPTIONAL_KEYS else "auto", columns)


def _prefer_prompt_column(source: SourceConfig, record: ExportRecord) -> SourceConfig:
    """With rewards, `prompt` is the prompt, even next to columns such as `question` and `answer`."""
    row, _ = _read_first_prompt(source, record)
    if source.format == "auto" and row and "prompt" in map(str.lower, row.ignored_columns):
        return source.model_copy(update={"format": "prompt_response"})
    return source


def _is_bare(source: SourceConfig, record: ExportRecord) -> bool:
    row, declared_format = _read_first_prompt(source, record)
    if row is None:
        return False
    if not record.is_online:
        if record.has_template:
            return is_trained_bare(row, has_template=True, wraps_text2text=record.wraps_text2text)
        return row.kind == "text" or bool(row.find_prompt_and_completion())  # a run on chats exports a template
    wants_chat = record.wants_chat or LINES in (source.format, declared_format)
    return row.kind == "text" and record.has_rewards and not wants_chat


def _read_first_prompt(source: SourceConfig, record: ExportRecord) -> tuple[ParsedRow | None, str]:
    """Returns a dataset's first usable row, and the format that its file declares."""
    file = _find_first_file(source)
    parser = PromptParser(file.format, file.columns, AUTO, record.role_map, None, "last", file=file)
    for raw in read_first_raw_rows(file):
        with suppress(Exception):  # the problem is reported when the row is used
            return parser.parse(parser.load(raw.text or ""), raw.format), raw.format
    return None, ""


def _find_first_file(source: SourceConfig) -> SourceFile:
    return list_files([source], "the data setting", for_training=False, by_line=True)[0]
