"""How a run reads a file, so that generate, score and evaluate give its model the prompts it was trained on.

The chat template comes with the export, which stays right even if the template's file is later edited or deleted.
"""

import logging
import os
from collections.abc import Collection, Sequence
from contextlib import suppress
from itertools import islice
from typing import TypeVar

from raylm.config.data import SourceConfig
from raylm.config.evaluation import EvaluateConfig
from raylm.config.generate import GenerateConfig
from raylm.config.score import ScoreConfig
from raylm.config.train import TrainConfig
from raylm.data.formats.parse import FORMATS, LINES, ParsedRow
from raylm.data.formats.parse_prompts import OPTIONAL_KEYS
from raylm.data.formats.renaming import (
    IMAGE_KEYS,
    MESSAGE_COLUMNS,
    PROMPT_SOURCE_KEYS,
    Aliases,
    fold_name,
    get_mapped_columns,
    respell_columns,
)
from raylm.data.prompts import PromptParser, is_trained_bare
from raylm.data.schema import parse_if_json
from raylm.data.sources.readers import read_rows
from raylm.data.sources.resolve import NUM_FIRST_ROWS, SourceFile, list_files, read_sample
from raylm.data.templates.presets import wraps_text2text
from raylm.data.templates.resolve import AUTO, PLAIN
from raylm.engines.tool_parsers import read_own_template
from raylm.errors import ConfigError, RaylmError
from raylm.models.resolved import ResolvedModel
from raylm.runs.attempts import read_attempts
from raylm.runs.run_dir import CONFIG_FILE
from raylm.runs.storage import open_existing_run
from raylm.storage.remote_path import parse_path
from raylm.utils.display import warn_once
from raylm.utils.formatting import format_labeled

logger = logging.getLogger(__name__)

CommandT = TypeVar("CommandT", GenerateConfig, ScoreConfig, EvaluateConfig)
INHERITED_SETTINGS = {"system", "role_map", "allow_special_tokens"}


def read_run_config(model: ResolvedModel | None, *, is_needed: bool = False) -> TrainConfig | None:
    """Returns the settings that a model's run used, or None if it has no run.

    Raises:
        RaylmError: They can't be read, and `is_needed` is set.
    """
    if model is None or model.run is None:
        return None
    try:
        with open_existing_run(model.run, [CONFIG_FILE]) as run:
            return run.read_config()
    except RaylmError as error:
        if is_needed:
            raise
        warn_once(logger, f"Continuing without the run's data settings. {error}")  # the model is still usable
        return None


def read_like_run(config: CommandT, model: ResolvedModel | None, *, as_prompts: bool = False) -> CommandT:
    """Returns a command's settings with the run's columns, system prompt and template variables. The user's own win.

    Args:
        as_prompts: The command only generates from the rows, so it can drop the chat template if the run did.

    Raises:
        RaylmError: A file can't be read, or only some of the prompts need the chat template.
    """
    run = read_run_config(model) if config.data else None
    if model is None or run is None:
        return config
    unset = type(config).model_fields.keys() - config.model_fields_set
    settings = run.data.model_dump(include=unset & INHERITED_SETTINGS)
    settings["chat_template_kwargs"] = run.data.template_options | config.chat_template_kwargs
    attempts = read_attempts(parse_path(str(model.run)))
    aliases = attempts[-1].aliases if attempts else []
    sources = [_add_image_folder(source, run) for source in config.data]
    sources = [_add_columns(source, run, aliases, as_prompts=as_prompts) for source in sources]
    if as_prompts and _has_rewards(run):
        sources = [_prefer_prompt_column(source, run) for source in sources]
    if as_prompts and {"template", "system"} <= unset:
        template = read_own_template(model.weights or str(model.adapter))
        bare = [source for source in sources if _is_bare(source, run, template)]
        if 0 < len(bare) < len(sources):
            problem = "mixes rows that the run reads with and without the chat template."
            raise ConfigError("data", problem, "Pass one dataset at a time, or set template to auto or none.")
        if bare:
            logger.info("%s", format_labeled([("template", "none, as in training")]))
            settings["template"] = PLAIN
    return config.model_copy(update={**settings, "data": tuple(sources)})


def _add_image_folder(source: SourceConfig, run: TrainConfig) -> SourceConfig:
    """Gives a dataset the `image_folder` of the training files next to it, if they agree."""
    parent = os.path.dirname(os.path.abspath(os.path.expanduser(source.path)))
    folders = {data.image_folder for data in run.data.train if os.path.dirname(os.path.abspath(data.path)) == parent}
    if source.image_folder or len(folders) != 1 or source in run.data.eval:
        return source
    return source.model_copy(update={"image_folder": folders.pop()})


def _add_columns(
    source: SourceConfig, run: TrainConfig, aliases: Sequence[Aliases], *, as_prompts: bool
) -> SourceConfig:
    """Gives a dataset the most specific training layout that fits it, unless the user has chosen its prompt."""
    if source.format != "auto" or source.columns.keys() & PROMPT_SOURCE_KEYS:
        return source
    file = _find_first_file(source)
    rows = [parse_if_json(raw.text) for raw in read_sample(file)]
    names = {name for row in rows if isinstance(row, dict) for name in row}
    if {"row", "prompt_tokens"} <= names:  # raylm generate has already mapped its output's columns
        return source
    trained = list(run.data.train)
    for dataset, guessed in zip(run.data.train, aliases, strict=False):
        is_plain_text = not as_prompts and "text" in guessed and not guessed.keys() <= names  # for perplexity
        if guessed != file.aliases and not is_plain_text:
            trained.append(_pin_roles(dataset, guessed, keeps_answer_name=as_prompts and _has_rewards(run)))
    if as_prompts and not run.objective.is_online:  # plain text has no prompt, and may include the answer
        trained = [dataset for dataset in trained if "text" not in dataset.columns and dataset.format != "text"]
    layouts = [layout for candidate in trained if (layout := _fit_layout(candidate, names))]
    best = max(layouts, key=lambda layout: len(layout.columns), default=source)
    ignores_images = all(() in map(dataset.columns.get, IMAGE_KEYS) for dataset in run.data.train)
    inherited = {key: name for key, name in best.columns.items() if name or ignores_images}
    if columns := inherited | source.columns:
        mapping = (
            f"{key}: {name if isinstance(name, str) else ','.join(name) or 'none'}" for key, name in columns.items()
        )
        logger.info("%s", format_labeled([("columns", ", ".join(mapping))]))
    return source.model_copy(update={"columns": columns, "format": best.format})


def _pin_roles(trained: SourceConfig, guessed: Aliases, *, keeps_answer_name: bool) -> SourceConfig:
    """Adds the roles that training guessed to a dataset's `columns`."""
    roles = {key: name for name, key in guessed.items() if key != fold_name(name)}
    if keeps_answer_name:  # rewards ask for the column by its own name
        roles.pop("response", None)
    return trained.model_copy(update={"columns": {**roles, **trained.columns}})


def _fit_layout(trained: SourceConfig, names: Collection[str]) -> SourceConfig | None:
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
    format_name = trained.format if trained.format in OPTIONAL_KEYS else "auto"
    return trained.model_copy(update={"columns": columns, "format": format_name})


def _prefer_prompt_column(source: SourceConfig, run: TrainConfig) -> SourceConfig:
    """With rewards, `prompt` is the prompt, even next to columns such as `question` and `answer`."""
    row, _ = _read_first_prompt(source, run)
    if source.format == "auto" and row and "prompt" in map(str.lower, row.ignored_columns):
        return source.model_copy(update={"format": "prompt_response"})
    return source


def _is_bare(source: SourceConfig, run: TrainConfig, template: str) -> bool:
    row, declared_format = _read_first_prompt(source, run)
    if row is None:
        return False
    if not run.objective.is_online:
        if template:
            return is_trained_bare(row, has_template=True, wraps_text2text=wraps_text2text(template))
        return row.kind == "text" or bool(row.find_prompt_and_completion())  # a run on chats exports a template
    wants_chat = run.data.template != AUTO or run.data.system or LINES in (source.format, declared_format)
    return row.kind == "text" and _has_rewards(run) and not wants_chat


def _has_rewards(run: TrainConfig) -> bool:
    return bool(run.objective.is_online and run.rollout and run.rollout.reward_names)


def _read_first_prompt(source: SourceConfig, run: TrainConfig) -> tuple[ParsedRow | None, str]:
    """Returns a dataset's first usable row, and the format that its file declares."""
    file = _find_first_file(source)
    parser = PromptParser(file.format, file.columns, AUTO, run.data.role_map, None, "last", file=file)
    for raw in islice(read_rows(file.path, file.options), NUM_FIRST_ROWS):
        with suppress(Exception):  # the problem is reported when the row is used
            return parser.parse(parser.load(raw.text or ""), raw.format), raw.format
    return None, ""


def _find_first_file(source: SourceConfig) -> SourceFile:
    return list_files([source], "the data setting", for_training=False, by_line=True)[0]
